//! Shares one connection's bandwidth among the readers that pull messages through it.
//!
//! A reader without a backlog waits with a request for its share of the window, so all such requests together cannot
//! flood the link. A reader with a backlog, or with a message beyond its share, takes turns with the others for more.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::jetstream::Context;

use crate::flow::{Flow, Reservation};

/// When a request for a backlog expires. Its turn must end if the server holds the messages back, and its bytes must not
/// stay available for a later burst.
pub(super) const BACKLOG_PULL_TIMEOUT: Duration = Duration::from_millis(250);
const SHARE_BYTES_MIN: usize = 8 << 10;
/// The readers with a backlog that fit into the window together.
const TURNS_MAX: usize = 8;
/// More than the largest message that a server can accept.
const MESSAGE_BYTES_MAX: usize = 65 << 20;

/// A connection that brings messages.
pub(super) struct Lane {
    pub(super) context: Context,
    incoming: Arc<Flow>,
    n_readers: AtomicUsize,
}

/// Decides how many bytes the requests of one reader ask for.
pub(super) struct Allowance {
    lane: Arc<Lane>,
    has_backlog: bool,
    /// The bytes that its last large message has needed.
    n_needed: usize,
}

/// The bytes that one request may bring, and what it has brought.
pub(super) struct Grant {
    pub(super) n_bytes: usize,
    /// Present while the request works off a backlog.
    reservation: Option<Reservation>,
    n_messages: usize,
    n_arrived: usize,
    /// The messages that wait at the server after the last one.
    n_pending: u64,
}

/// Why a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It has brought exactly its bytes, or its number of messages.
    Filled,
    /// The next message exceeds the rest of its bytes.
    Exceeded,
    /// The server had nothing more for it, or has dropped it.
    Expired,
}

impl Lane {
    pub(super) fn new(context: Context) -> Arc<Self> {
        Arc::new(Self { context, incoming: Arc::default(), n_readers: AtomicUsize::new(0) })
    }
}

impl Allowance {
    pub(super) fn new(lane: Arc<Lane>) -> Self {
        lane.n_readers.fetch_add(1, Ordering::Relaxed);
        Self { lane, has_backlog: false, n_needed: 0 }
    }

    /// Waits until the next request may be sent. The server accepts requests of at most `bytes_max`.
    pub(super) fn grant(&self, bytes_max: usize) -> impl Future<Output = Grant> + use<> {
        let Self { has_backlog, n_needed, .. } = *self;
        let incoming = Arc::clone(&self.lane.incoming);
        let n_readers = self.lane.n_readers.load(Ordering::Relaxed);
        async move {
            let window = incoming.window_bytes();
            let mut n_bytes = (window / n_readers).max(SHARE_BYTES_MIN).min(bytes_max);
            let mut reservation = None;
            if has_backlog {
                n_bytes = n_bytes.max(window / TURNS_MAX).max(n_needed).min(bytes_max);
                reservation = Some(incoming.reserve(n_bytes).await);
            }
            Grant { n_bytes, reservation, n_messages: 0, n_arrived: 0, n_pending: 0 }
        }
    }

    pub(super) fn end(&mut self, mut grant: Grant, end: End) {
        self.has_backlog = end == End::Exceeded || (end == End::Filled && grant.n_pending > 0);
        match (end, grant.n_messages) {
            (End::Exceeded, 0) => {
                self.n_needed = MESSAGE_BYTES_MAX.min(self.n_needed.max(2 * grant.n_bytes));
            }
            (_, 2..) => self.n_needed /= 2,
            _ => {}
        }
        if end != End::Expired && grant.n_messages > 0 {
            grant.release();
        }
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.lane.n_readers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Grant {
    /// Whether the request is for messages that wait already.
    pub(super) const fn is_for_backlog(&self) -> bool {
        self.reservation.is_some()
    }

    /// Counts a message that has used this many bytes of the request. Returns whether it has reached either limit.
    pub(super) fn take(&mut self, n_bytes: usize, n_pending: u64, messages_max: usize) -> bool {
        self.n_messages += 1;
        self.n_arrived += n_bytes;
        self.n_pending = n_pending;
        if n_pending == 0 {
            self.release();
        }
        self.n_messages >= messages_max || self.n_arrived >= self.n_bytes
    }

    fn release(&mut self) {
        if let Some(reservation) = self.reservation.take() {
            reservation.end(self.n_arrived);
        }
    }
}
