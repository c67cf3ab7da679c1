//! Notices: the messages that a node sends on a socket without a request.

use tidings_api::NodesNotice;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::http_consumers::token::Token;

/// Most notices that wait for one socket.
const QUEUED_NOTICES_MAX: usize = 256;

/// What a node can tell a socket's client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// This node will stop, so the client should send its next requests elsewhere.
    Draining,
    /// A leased event is cancelled, so the client should interrupt its handler.
    Cancel { service: String, token: Token },
    /// The URLs of the cluster's nodes.
    Nodes(NodesNotice),
}

/// Sends notices to the client of one socket. It is cheap to clone, and does not keep the socket open.
#[derive(Clone, Debug)]
pub struct Notifier(Sender<Notice>);

impl Notifier {
    /// A notifier, and the queue from which its socket takes the notices.
    pub fn channel() -> (Self, Receiver<Notice>) {
        let (sender, receiver) = channel(QUEUED_NOTICES_MAX);
        (Self(sender), receiver)
    }

    /// Queues a notice. It is lost if the socket has closed or its client does not read, so it can only hasten what the
    /// client would also learn from a response.
    pub fn send(&self, notice: Notice) {
        let _ = self.0.try_send(notice);
    }
}
