//! Notices: the messages that a node sends on a socket without a request.

use serde::Serialize;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Most notices that wait for one socket.
const QUEUED_NOTICES_MAX: usize = 256;

/// A notice. Its fields are the body of its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Notice {
    /// This node will stop, so the client should send its next requests elsewhere.
    Draining,
    /// An event of a lease is cancelled, so the client should interrupt its handler.
    Cancel { lease: String, topic: String, offset: u64 },
    /// A lease has ended with its node. The client should keep its handlers running for up to `hold_ms`, until another
    /// lease resumes their events.
    HandedOver { lease: String, hold_ms: u64 },
}

impl Notice {
    /// The name in the head of its message.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Draining => "draining",
            Self::Cancel { .. } => "cancel",
            Self::HandedOver { .. } => "handed_over",
        }
    }
}

/// Sends notices to the client of one socket. It is cheap to clone, and does not keep the socket open.
///
/// A request for a lease has it among its extensions if the request came on a socket.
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
