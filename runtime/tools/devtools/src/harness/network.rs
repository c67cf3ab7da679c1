//! TCP proxies on loopback between the processes of a run, which cut and delay links without root.
//!
//! A cut is silence, as in a real network: the proxy keeps its connections open, and passes the held
//! bytes on when the cut ends. Even the end of a connection waits for that.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const CHUNK_BYTES: usize = 16 * 1024;
/// The most chunks that are under way in one direction. Then the sender has to wait.
const CHUNKS_MAX: usize = 1_024;
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// One direction of a link: the numbers of the sending and of the receiving process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Direction {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl Direction {
    const fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// How a direction of a link is disturbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disturbance {
    /// Nothing arrives.
    Cut,
    /// Everything arrives this much later.
    Delay(Duration),
}

type Disturbances = BTreeMap<Direction, Disturbance>;

/// The ports through which processes dial each other. They are open, and nothing is passed on yet.
#[derive(Debug, Default)]
pub struct Proxies(Vec<Proxy>);

#[derive(Debug)]
struct Proxy {
    listener: std::net::TcpListener,
    dialled: Direction,
    target: SocketAddr,
}

/// The running proxies, which end when it is dropped.
pub(super) struct Network {
    disturbances: watch::Sender<Disturbances>,
    _proxies: JoinSet<()>,
}

impl Proxies {
    /// Returns the address at which the process `from` reaches the port `target` of the process `to`.
    ///
    /// # Errors
    /// If no port is free.
    pub fn add(&mut self, from: u32, to: u32, target: SocketAddr) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        self.0.push(Proxy { listener, dialled: Direction { from, to }, target });
        Ok(address)
    }
}

impl Network {
    pub(super) fn start(Proxies(proxies): Proxies) -> io::Result<Self> {
        let disturbances = watch::Sender::default();
        let mut tasks = JoinSet::new();
        for Proxy { listener, dialled, target } in proxies {
            let listener = TcpListener::from_std(listener)?;
            tasks.spawn(accept(listener, dialled, target, disturbances.subscribe()));
        }
        Ok(Self { disturbances, _proxies: tasks })
    }

    /// Disturbs these directions, and no others, until [`Network::heal`].
    pub(super) fn disturb(&self, directions: &[Direction], how: Disturbance) {
        self.disturbances.send_replace(directions.iter().map(|it| (*it, how)).collect());
    }

    pub(super) fn heal(&self) {
        self.disturbances.send_replace(Disturbances::new());
    }
}

async fn accept(
    listener: TcpListener,
    dialled: Direction,
    target: SocketAddr,
    disturbances: watch::Receiver<Disturbances>,
) {
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((dialler, _)) => {
                connections.spawn(connect(dialler, dialled, target, disturbances.clone()));
            }
            // The dialler waits meanwhile, or tries again.
            Err(_) => sleep(ACCEPT_AGAIN).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Serves one connection. An error closes it, which both processes notice.
async fn connect(
    mut dialler: TcpStream,
    dialled: Direction,
    target: SocketAddr,
    mut disturbances: watch::Receiver<Disturbances>,
) -> io::Result<()> {
    wait_while_cut(dialled, &mut disturbances).await?;
    let mut target = TcpStream::connect(target).await?;
    dialler.set_nodelay(true)?;
    target.set_nodelay(true)?;
    let (from_dialler, to_dialler) = dialler.split();
    let (from_target, to_target) = target.split();
    let forth = pass_on(from_dialler, to_target, dialled, disturbances.clone());
    let back = pass_on(from_target, to_dialler, dialled.reversed(), disturbances);
    let (forth, back) = tokio::join!(forth, back);
    forth.and(back)
}

/// Copies one direction of a connection, including its end.
async fn pass_on(
    mut reader: ReadHalf<'_>,
    mut writer: WriteHalf<'_>,
    direction: Direction,
    mut disturbances: watch::Receiver<Disturbances>,
) -> io::Result<()> {
    let (sender, mut under_way) = mpsc::channel(CHUNKS_MAX);
    let delays = disturbances.clone();
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(n_bytes @ 1..) = reader.read(&mut buffer).await {
            let due = match delays.borrow().get(&direction) {
                Some(Disturbance::Delay(delay)) => Some(Instant::now() + *delay),
                _ => None,
            };
            let chunk = buffer.get(..n_bytes).unwrap_or_default().to_vec();
            if sender.send((due, chunk)).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = under_way.recv().await {
            if let Some(due) = due {
                sleep_until(due).await;
            }
            wait_while_cut(direction, &mut disturbances).await?;
            writer.write_all(&chunk).await?;
        }
        wait_while_cut(direction, &mut disturbances).await?;
        writer.shutdown().await
    };
    tokio::join!(read, write).1
}

async fn wait_while_cut(
    direction: Direction,
    disturbances: &mut watch::Receiver<Disturbances>,
) -> io::Result<()> {
    let is_open = |all: &Disturbances| all.get(&direction) != Some(&Disturbance::Cut);
    disturbances.wait_for(is_open).await.map(drop).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const MOMENT: Duration = Duration::from_millis(100);

    /// The two ends of a connection from process 2 to process 1.
    async fn link() -> (Network, [TcpStream; 2]) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut proxies = Proxies::default();
        let address = proxies.add(2, 1, listener.local_addr().unwrap()).unwrap();
        let network = Network::start(proxies).unwrap();
        let second = TcpStream::connect(address).await.unwrap();
        (network, [listener.accept().await.unwrap().0, second])
    }

    #[tokio::test]
    async fn a_cut_is_silence_in_one_direction_and_loses_nothing() {
        let (network, [mut first, mut second]) = link().await;
        network.disturb(&[Direction { from: 2, to: 1 }], Disturbance::Cut);
        second.write_u8(7).await.unwrap();
        first.write_u8(8).await.unwrap();
        assert_eq!(second.read_u8().await.unwrap(), 8);
        drop(second);
        assert!(timeout(MOMENT, first.read_u8()).await.is_err(), "neither a byte nor the end");
        network.heal();
        let mut held = Vec::new();
        first.read_to_end(&mut held).await.unwrap();
        assert_eq!(held, [7]);
    }

    #[tokio::test]
    async fn a_delay_makes_bytes_late() {
        let (network, [mut first, mut second]) = link().await;
        network.disturb(&[Direction { from: 1, to: 2 }], Disturbance::Delay(MOMENT));
        let began = Instant::now();
        first.write_u8(7).await.unwrap();
        assert_eq!(second.read_u8().await.unwrap(), 7);
        assert!(began.elapsed() >= MOMENT);
    }
}
