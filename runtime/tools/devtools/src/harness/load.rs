//! Sends requests at a fixed rate over many connections, each with at most one request in flight.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tidings_client::Connection;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Pause between attempts to connect.
const CONNECT_AGAIN: Duration = Duration::from_millis(5);
/// The time that a stop waits for responses, which is longer than any request.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);

/// The current process of a node, and its port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// Number of node processes so far; 0 before the first.
    pub incarnation: u64,
    /// The HTTP port, or `None` while the node is not ready.
    pub port: Option<u16>,
}

/// A running load. Dropping it cancels all requests.
pub struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
}

/// One connection of a load.
pub struct LoadClient {
    pub client: Connection,
    /// Index of the node that gets the next request.
    node: usize,
    /// The indexes of the nodes that it uses, unless it uses all.
    pub(super) nodes: Option<Range<usize>>,
    shared: Arc<Shared>,
}

struct Shared {
    /// Requests per second.
    rate: u64,
    wall: Duration,
    addresses: watch::Receiver<Vec<Address>>,
    began: Instant,
    next: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    /// Starts `n_clients` tasks, which get their numbers from [`LoadClient::next`].
    pub fn start<F: Future<Output = ()> + Send + 'static>(
        n_clients: u32,
        rate: u64,
        wall: Duration,
        addresses: watch::Receiver<Vec<Address>>,
        run: impl Fn(u32, LoadClient) -> F,
    ) -> Self {
        let next = AtomicU64::new(0);
        let is_over = AtomicBool::new(false);
        let shared = Shared { rate, wall, addresses, began: Instant::now(), next, is_over };
        let shared = Arc::new(shared);
        let mut clients = JoinSet::new();
        for number in 0..n_clients {
            let client = Connection::local(0);
            let node = number as usize;
            let client = LoadClient { client, node, nodes: None, shared: Arc::clone(&shared) };
            clients.spawn(run(number, client));
        }
        Self { shared, clients }
    }

    pub fn began(&self) -> Instant {
        self.shared.began
    }

    /// Stops sending and waits for the responses to requests in flight.
    pub async fn stop(mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let all = async { while self.clients.join_next().await.is_some() {} };
        // At a low rate some clients still wait for their next number and have nothing in flight.
        let _ = timeout(STOP_TIMEOUT, all).await;
    }
}

impl LoadClient {
    /// Reserves the next `n` numbers, waits until they are due, and connects to a node. Returns the
    /// first number; `None` at the end of the load.
    ///
    /// Numbers that became due while all nodes were down are sent immediately after a restart.
    pub async fn next(&mut self, n: u64) -> Option<u64> {
        let first = self.wait_for_next(n).await?;
        self.connect().await.then_some(first)
    }

    /// As [`next`](Self::next), for a client that chooses its nodes before it connects.
    pub(super) async fn wait_for_next(&mut self, n: u64) -> Option<u64> {
        let first = self.shared.next.fetch_add(n, Ordering::Relaxed);
        let due = Duration::from_secs_f64(first as f64 / self.shared.rate as f64);
        if due >= self.shared.wall {
            return None;
        }
        sleep_until(self.shared.began + due).await;
        Some(first)
    }

    /// Connects to the next node that is ready, to repeat a request there. Returns `false` at the end of the load.
    pub async fn connect_elsewhere(&mut self) -> bool {
        self.node += 1;
        self.connect().await
    }

    /// Connects to a node that is ready. Returns `false` at the end of the load.
    pub(super) async fn connect(&mut self) -> bool {
        while !self.shared.is_over.load(Ordering::Relaxed) {
            let (port, n_nodes) = {
                let addresses = self.shared.addresses.borrow();
                let nodes = self.nodes.clone().unwrap_or(0..addresses.len().max(1));
                let address = addresses.get(nodes.start + self.node % nodes.len());
                (address.and_then(|address| address.port), nodes.len())
            };
            if let Some(port) = port {
                self.client.switch_to(port);
                if self.client.connect().await.is_ok() {
                    return true;
                }
            }
            self.node += 1;
            if self.node.is_multiple_of(n_nodes) {
                sleep(CONNECT_AGAIN).await;
            }
        }
        false
    }
}
