//! ractor_cluster, reduced to the part that a link needs: a session over our own connection.
//!
//! All of its peculiarities end here:
//!
//! - It always opens a port of its own, and handles the connections there one after the other. We
//!   give it no certificate, and occupy it with a connection that never says anything.
//! - An old session to a peer can win against a new session. So a session is stopped, and its end
//!   awaited, before the next one starts.
//! - Stopping a reference to a remote actor ends the whole session. So only a function to send
//!   leaves this file.
//! - Its registries are global: there can be only one [`Sessions`] in a process.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use ractor::message::SerializedMessage;
use ractor::{Actor, ActorCell, ActorId, ActorRef};
use ractor_cluster::node::{NodeConnectionMode, NodeServerSessionInformation};
use ractor_cluster::{
    IncomingEncryptionMode, NodeEventSubscription, NodeServer, NodeServerMessage,
    NodeSessionMessage,
};
use tidings_types::id::{ClusterId, NodeId};
use tidings_types::limits::FRAME_BYTES_MAX;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tracing::error;

use crate::body::Body;
use crate::cluster::connection::ClusterStream;
use crate::cluster::frame::{Frame, TRAILER_BYTES};
use crate::cluster::link::Outlet;

/// The bytes that ractor_cluster adds to a frame, at most.
const ENVELOPE_BYTES_MAX: usize = 1_024;
/// How long a session may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts to find a free port for the listener that we do not need.
const PORT_ATTEMPTS: usize = 10;

pub(crate) struct Sessions {
    server: ActorRef<NodeServerMessage>,
    /// Keeps the listener busy.
    _silent: TcpStream,
}

impl Sessions {
    /// Starts the server that runs the sessions of ractor_cluster.
    ///
    /// # Errors
    /// If no port on the loopback interface is free.
    pub(crate) async fn start(node: NodeId, cluster: ClusterId) -> std::io::Result<Self> {
        let mut attempt = 1;
        loop {
            // ractor_cluster can choose a port itself, but does not tell which.
            let port = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
            let listener = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            // The name must be unique, host part included: equal hosts count as one node. Inside
            // mutual TLS the cookie protects nothing more.
            let server = NodeServer::new(
                port,
                cluster.to_string(),
                node.to_string(),
                node.to_string(),
                Some(IncomingEncryptionMode::Tls(crate::cluster::tls::refuse_everybody())),
                Some(NodeConnectionMode::Isolated),
            )
            .with_listen_addr(listener.ip())
            .with_max_inbound_frame_size(
                (FRAME_BYTES_MAX + TRAILER_BYTES + ENVELOPE_BYTES_MAX) as u64,
            );
            match Actor::spawn(None, server, ()).await {
                Ok((server, _)) => {
                    return Ok(Self { server, _silent: TcpStream::connect(listener).await? });
                }
                Err(error) if attempt == PORT_ATTEMPTS => {
                    return Err(std::io::Error::other(error.to_string()));
                }
                // Another process has taken the port in between.
                Err(_) => attempt += 1,
            }
        }
    }

    /// Starts a session. The earlier session with the same peer must have ended.
    pub(crate) fn open(&self, stream: ClusterStream, is_server: bool) -> Session {
        let (sender, events) = unbounded_channel();
        let label = stream.label.clone();
        let subscription = Box::new(Subscription { label: label.clone(), sender });
        let subscribe = NodeServerMessage::SubscribeToEvents { id: label.clone(), subscription };
        let stream = Box::new(stream);
        // If the server has stopped, `events` is closed, and the session counts as ended.
        let _ = self.server.cast(subscribe);
        let _ = self.server.cast(NodeServerMessage::ConnectionOpenedExternal { stream, is_server });
        let server = self.server.clone();
        Session { label, server, events, actor: None, is_ready: false, has_ended: false }
    }

    pub(crate) async fn stop(&self) {
        if self.server.stop_and_wait(None, Some(STOP_TIMEOUT)).await.is_err() {
            self.server.kill();
        }
    }
}

/// One session with one peer.
pub(crate) struct Session {
    label: String,
    server: ActorRef<NodeServerMessage>,
    events: UnboundedReceiver<Event>,
    actor: Option<ActorRef<NodeSessionMessage>>,
    is_ready: bool,
    has_ended: bool,
}

enum Event {
    Opened(ActorRef<NodeSessionMessage>),
    /// This side has handled all that the peer sent first, its list of actors included.
    Ready,
    Ended,
}

impl Session {
    /// Waits until frames can be sent to this actor of the peer. `None` if the session has ended,
    /// or if the peer does not have the actor.
    pub(crate) async fn find(&mut self, actor: u64) -> Option<Outlet> {
        while !self.is_ready && !self.has_ended {
            self.next_event().await;
        }
        let children = self.actor.as_ref()?.get_cell().get_children();
        let is_it =
            |cell: &ActorCell| matches!(cell.get_id(), ActorId::Remote { pid, .. } if pid == actor);
        let target = children.into_iter().find(is_it)?;
        // The link limits the bytes in this queue. The task ends with the outlet.
        let (outlet, frames) = unbounded_channel();
        Handle::current().spawn(forward(frames, target));
        Some(Box::new(move |frame| outlet.send(frame).is_ok()))
    }

    pub(crate) async fn ended(&mut self) {
        while !self.has_ended {
            self.next_event().await;
        }
    }

    /// Stops the session. The connection must be closed already, or a blocked writer stays behind.
    pub(crate) async fn stop(mut self) {
        let mut is_killed = false;
        while !self.has_ended {
            if let Some(session) = &self.actor {
                session.stop(None);
            }
            if timeout(STOP_TIMEOUT, self.next_event()).await.is_ok() {
                continue;
            }
            if is_killed {
                error!(session = self.label, "a session of ractor_cluster does not end");
                break;
            }
            is_killed = true;
            self.actor.iter().for_each(|session| session.kill());
        }
        // This fails only if the server has stopped.
        let _ = self.server.cast(NodeServerMessage::UnsubscribeToEvents(self.label));
    }

    async fn next_event(&mut self) {
        match self.events.recv().await {
            Some(Event::Opened(session)) => self.actor = Some(session),
            Some(Event::Ready) => self.is_ready = true,
            Some(Event::Ended) | None => self.has_ended = true,
        }
    }
}

/// Encodes frames on the thread of the links, and sends them to an actor of the peer.
async fn forward(mut frames: UnboundedReceiver<Frame<Body>>, target: ActorCell) {
    while let Some(frame) = frames.recv().await {
        let variant = String::new();
        let args = frame.encode();
        let cast = SerializedMessage::Cast { variant, args, metadata: None };
        if target.send_serialized(cast).is_err() {
            return;
        }
    }
}

/// Passes the events of one session on.
struct Subscription {
    label: String,
    sender: UnboundedSender<Event>,
}

impl Subscription {
    fn pass(
        &self,
        session: NodeServerSessionInformation,
        event: impl FnOnce(ActorRef<NodeSessionMessage>) -> Event,
    ) {
        if session.peer_addr == self.label {
            // This fails only if the link does not need the session any more.
            let _ = self.sender.send(event(session.actor));
        }
    }
}

impl NodeEventSubscription for Subscription {
    fn node_session_opened(&self, session: NodeServerSessionInformation) {
        self.pass(session, Event::Opened);
    }

    fn node_session_authenticated(&self, _: NodeServerSessionInformation) {}

    fn node_session_ready(&self, session: NodeServerSessionInformation) {
        self.pass(session, |_| Event::Ready);
    }

    fn node_session_disconnected(&self, session: NodeServerSessionInformation) {
        self.pass(session, |_| Event::Ended);
    }
}
