//! Lets the transfers that share a link take turns, so that together they stay within its [`Window`].

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::window::Window;

/// One direction of the link to a broker.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    state: Mutex<State>,
    /// Held by the first of the waiting transfers, so that they start in order.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    window: Window,
    n_reserved: usize,
    n_waiting: usize,
}

/// Counts a transfer as waiting for as long as it lives.
struct Waiting<'a>(&'a Flow);

/// A part of the window. Dropping it gives it back, and leaves the window's size as it is.
#[derive(Debug)]
pub(crate) struct Reservation {
    flow: Arc<Flow>,
    n_bytes: usize,
    began: Instant,
}

impl Flow {
    #[cfg(feature = "nats")]
    pub(crate) fn window_bytes(&self) -> usize {
        self.state.lock().window.n_bytes()
    }

    /// Waits until some of the window is free. The transfer may exceed the rest, so one of any size gets its turn.
    pub(crate) async fn reserve(self: &Arc<Self>, n_bytes: usize) -> Reservation {
        // Handing the queue from task to task is slow, so it is used only while the window is full.
        let is_first = self.state.lock().n_waiting == 0;
        if is_first && let Some(reservation) = self.try_reserve(n_bytes) {
            return reservation;
        }
        let _waiting = Waiting::new(self);
        let _first = self.queue.lock().await;
        loop {
            match self.try_reserve(n_bytes) {
                Some(reservation) => return reservation,
                None => self.released.notified().await,
            }
        }
    }

    fn try_reserve(self: &Arc<Self>, n_bytes: usize) -> Option<Reservation> {
        let mut state = self.state.lock();
        if state.n_reserved >= state.window.n_bytes() {
            return None;
        }
        state.n_reserved += n_bytes;
        Some(Reservation { flow: Arc::clone(self), n_bytes, began: Instant::now() })
    }
}

impl<'a> Waiting<'a> {
    fn new(flow: &'a Flow) -> Self {
        flow.state.lock().n_waiting += 1;
        Self(flow)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state.lock().n_waiting -= 1;
    }
}

impl Reservation {
    /// Ends the transfer, and lets the window follow its speed. `n_crossed` bytes are known to have arrived.
    pub(crate) fn end(self, n_crossed: usize) {
        self.flow.state.lock().window.adapt(self.n_bytes, n_crossed, self.began.elapsed());
    }

    /// Ends a transfer that arrives as a whole or not at all.
    pub(crate) fn end_with<T, E>(self, result: &Result<T, E>) {
        let n_crossed = if result.is_ok() { self.n_bytes } else { 0 };
        self.end(n_crossed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.flow.state.lock().n_reserved -= self.n_bytes;
        self.flow.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn a_transfer_that_ends_does_not_overtake_one_that_waits() {
        let flow = Arc::<Flow>::default();
        let first = flow.reserve(usize::MAX).now_or_never();
        let mut waiting = pin!(flow.reserve(usize::MAX));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(first);
        assert!(flow.reserve(1).now_or_never().is_none());
        assert!(waiting.now_or_never().is_some());
    }

    /// Sent at once, the last transfers would wait 100 s for the link.
    #[tokio::test(start_paused = true)]
    async fn many_transfers_keep_a_slow_link_busy_and_none_waits_long_in_it() {
        let flow = Arc::<Flow>::default();
        let link = tokio::sync::Mutex::new(());
        let transfer = async |_| {
            let reservation = flow.reserve(250_000).await;
            let began = Instant::now();
            let _turn = link.lock().await;
            sleep(Duration::from_millis(100)).await;
            reservation.end(250_000);
            began.elapsed()
        };
        let began = Instant::now();
        let longest = join_all((0..1_000).map(transfer)).await.into_iter().max();
        assert_eq!(began.elapsed(), Duration::from_secs(100));
        assert!(longest <= Some(Duration::from_secs(1)), "{longest:?}");
    }
}
