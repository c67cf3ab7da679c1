//! Runs an instance in a test. It has the real handshake and links, over streams in memory.

use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use tidings_actors::instance::handle::InstanceHandle;
use tidings_actors::instance::uplink::{Dialer, IoFuture};
use tidings_actors::instance::{InstanceOptions, RunningInstance, StartError, start_on};
use tidings_actors::process::Runtimes;
use tidings_actors::time::clock::RuntimeClock;
use tidings_actors::time::clock_agreement::difference_ms;
use tidings_link::instances::Connection;
use tidings_types::id::NodeId;
use tidings_types::seam::Clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::instances::port::admit;
use crate::testkit::network::TestNetwork;

const BUFFER_BYTES: usize = 64 * 1_024;
/// How often held bytes check whether the network is back.
const CUT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An instance in memory.
pub struct TestInstanceCore {
    /// Access to the instance.
    pub handle: InstanceHandle,
    running: RunningInstance,
    cut: Arc<Cut>,
}

/// A fault of the network of an instance.
#[derive(Default)]
struct Cut {
    is_isolated: AtomicBool,
    /// Whether connections end, instead of holding their bytes back.
    ends_connections: AtomicBool,
}

impl TestInstanceCore {
    /// Starts an instance that reaches all nodes of the network, whatever the addresses in its options.
    ///
    /// # Errors
    /// As [`instance::start`](tidings_actors::instance::start).
    pub async fn start(
        network: &TestNetwork,
        options: InstanceOptions,
    ) -> Result<Self, StartError> {
        let clock = RuntimeClock::start();

        let cut = Arc::default();
        clock.set_wall_clock(difference_ms(network.wall_ms(), clock.wall_ms()));
        let runtimes = Runtimes::all_on(&Handle::current());
        let dialer = TestDialer { network: network.clone(), cut: Arc::clone(&cut) };
        let options = InstanceOptions { drain_timeout: Duration::from_secs(60), ..options };
        let running = start_on(options, Arc::new(clock), runtimes, dialer).await?;
        Ok(Self { handle: running.handle.clone(), running, cut })
    }

    /// Holds back all bytes from and to the instance, or lets them pass again.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.cut.is_isolated.store(is_isolated, Ordering::Relaxed);
        self.cut.ends_connections.store(false, Ordering::Relaxed);
    }

    /// Isolates the instance, and ends its connections without a goodbye.
    pub fn disconnect(&self) {
        self.set_isolated(true);
        self.cut.ends_connections.store(true, Ordering::Relaxed);
    }

    /// Stops the instance after its handlers have finished and their outcomes are committed.
    pub async fn drain(self) {
        self.running.finish_handlers().await;
        self.running.stop().await;
    }

    /// Stops the instance like SIGKILL.
    pub async fn crash(self) {
        self.running.crash().await;
    }
}

impl fmt::Debug for TestInstanceCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestInstanceCore").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// Dials the nodes of a test network. The port of an address is the id of its node.
#[derive(Clone)]
struct TestDialer {
    network: TestNetwork,
    cut: Arc<Cut>,
}

impl TestDialer {
    /// Copies one direction of a connection. Its end passes a cut no more than its bytes do.
    async fn relay(
        self,
        node: NodeId,
        mut from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let n_bytes = from.read(&mut buffer).await?;
            if self.cut.ends_connections.load(Ordering::Relaxed) {
                return to.shutdown().await;
            }
            while self.cut.is_isolated.load(Ordering::Relaxed) || self.network.is_isolated(node) {
                sleep(CUT_POLL_INTERVAL).await;
            }
            match buffer.get(..n_bytes).unwrap_or_default() {
                [] => return to.shutdown().await,
                bytes => to.write_all(bytes).await?,
            }
        }
    }
}

impl Dialer for TestDialer {
    fn resolve(&self, _: String) -> IoFuture<Vec<SocketAddr>> {
        let address = |node: NodeId| SocketAddr::from((Ipv4Addr::LOCALHOST, node.get() as u16));
        Box::pin(ready(Ok(self.network.known().into_iter().map(address).collect())))
    }

    fn dial(&self, address: SocketAddr) -> IoFuture<Connection> {
        let id = NodeId::new(address.port().into());
        let is_cut = self.cut.is_isolated.load(Ordering::Relaxed) || self.network.is_isolated(id);
        let Some(node) = self.network.handle(id).filter(|_| !is_cut) else {
            return Box::pin(ready(Err(io::ErrorKind::HostUnreachable.into())));
        };
        let (client, near) = duplex(BUFFER_BYTES);
        let (server, far) = duplex(BUFFER_BYTES);
        let (from_client, to_client) = split(near);
        let (from_server, to_server) = split(far);
        let core = node.core().clone();
        core.spawn(self.clone().relay(id, from_client, to_server));
        core.spawn(self.clone().relay(id, from_server, to_client));
        let connection = |stream| Connection::new(stream, [0; 32], address.to_string());
        let server = connection(server);
        core.spawn(async move { admit(&node.port(), server).await });
        Box::pin(ready(Ok(connection(client))))
    }
}
