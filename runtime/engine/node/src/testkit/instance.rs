//! Runs an instance in a test. It has the real handshake and links, over streams in memory.

use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use tidings_link::instances::{Connection, Refusal};
use tidings_types::id::NodeId;
use tidings_types::seam::Clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::handle::NodeHandle;
use crate::lifecycle::instance::{InstanceOptions, Place, connect_and_wire};
use crate::lifecycle::instance_port::admit;
use crate::lifecycle::node::StartError;
use crate::lifecycle::running_instance::InstanceParts;
use crate::lifecycle::wiring::NodeActors;
use crate::messages::uplink::{Dialer, IoFuture};
use crate::testkit::network::TestNetwork;
use crate::time::clock::RuntimeClock;
use crate::time::clock_agreement::difference_ms;

const BUFFER_BYTES: usize = 64 * 1_024;
/// How often held bytes check whether the network is back.
const CUT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An instance in memory.
pub struct TestInstanceCore {
    /// Access to the instance.
    pub handle: NodeHandle,
    actors: NodeActors,
    parts: InstanceParts,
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
    /// As [`instance::start`](crate::lifecycle::instance::start).
    pub async fn start(
        network: &TestNetwork,
        options: InstanceOptions,
    ) -> Result<Self, StartError> {
        let clock = RuntimeClock::start();
        let runtime = Handle::current();
        let cut = Arc::default();
        clock.set_wall_clock(difference_ms(network.wall_ms(), clock.wall_ms()));
        let core = runtime.clone();
        let pubsub_thread = runtime.clone();
        let place =
            Place { clock: Arc::new(clock), core, pubsub_thread, services_runtime: runtime };
        let dialer = TestDialer { network: network.clone(), cut: Arc::clone(&cut) };
        let (actors, parts) = connect_and_wire(options, place, dialer).await?;
        Ok(Self { handle: actors.handle.clone(), actors, parts, cut })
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

    /// Waits until the cluster refuses the instance for good.
    pub async fn refusal(&self) -> Refusal {
        self.parts.uplink.refusal().await
    }

    /// Stops the instance after its handlers have finished and their outcomes are committed.
    pub async fn drain(self) {
        self.actors.drain(Duration::from_secs(60)).await;
        self.parts.stop(&self.actors).await;
    }

    /// Stops the instance like SIGKILL.
    pub async fn crash(mut self) {
        self.parts.uplink_task.shutdown().await;
        self.actors.stop().await;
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
        core.spawn(async move { admit(&node, server).await });
        Box::pin(ready(Ok(connection(client))))
    }
}
