//! Flushes: requests that the relay of an outbox publishes the rows that are committed by now.

use tokio::sync::watch;

/// The flushes of one outbox. They are numbered, so one round of the relay serves all that were requested before it.
#[derive(Debug, Default)]
pub struct Flushes {
    n_requested: watch::Sender<u64>,
    finished: watch::Sender<Finished>,
}

#[derive(Debug, Default)]
struct Finished {
    /// The number of the last flush that has ended.
    number: u64,
    is_complete: bool,
}

impl Flushes {
    /// Requests a flush, and waits for its end. That never comes while the relay does not run. Returns `false` if
    /// rows still wait for capacity in their topics.
    pub async fn request(&self) -> bool {
        let mut number = 0;
        self.n_requested.send_modify(|n_requested| {
            *n_requested += 1;
            number = *n_requested;
        });
        // This fails only without a sender, and `self` has one.
        let mut finished = self.finished.subscribe();
        finished.wait_for(|it| it.number >= number).await.is_ok_and(|it| it.is_complete)
    }

    /// The number of all requests so far. A relay reads it before it looks for rows.
    pub fn n_requested(&self) -> u64 {
        *self.n_requested.borrow()
    }

    /// Ends the flushes up to this number. They are not complete if rows wait for capacity in their topics.
    pub fn finish(&self, number: u64, is_complete: bool) {
        self.finished.send_replace(Finished { number, is_complete });
    }

    /// Waits for a request after this number.
    pub async fn requested_after(&self, number: u64) {
        // This fails only without a sender, and `self` has one.
        let _ = self.n_requested.subscribe().wait_for(|&n_requested| n_requested > number).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_round_that_has_begun_before_a_request_does_not_end_it() {
        let flushes = Flushes::default();
        let before = flushes.n_requested();
        let mut request = pin!(flushes.request());
        assert!(timeout(Duration::ZERO, &mut request).await.is_err());
        flushes.finish(before, true);
        assert!(timeout(Duration::ZERO, &mut request).await.is_err());
        flushes.requested_after(before).await;
        flushes.finish(flushes.n_requested(), false);
        assert!(!request.await);
    }
}
