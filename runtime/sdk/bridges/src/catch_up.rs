//! Lets the workers of a bridge catch up with the leader together.
//!
//! A leader that is too busy to answer is asked again and again. With a request from each worker, it would stay too busy.

use tidings_actors::error::CommandError;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The start and the result of the last request.
#[derive(Debug, Default)]
pub(crate) struct SharedCatchUp(Mutex<Option<(Instant, Result<(), CommandError>)>>);

impl SharedCatchUp {
    /// Runs `request`, unless another caller begins one after this call.
    pub(crate) async fn run(
        &self,
        request: impl Future<Output = Result<(), CommandError>>,
    ) -> Result<(), CommandError> {
        let called = Instant::now();
        let mut last = self.0.lock().await;
        match &*last {
            Some((began, result)) if *began > called => result.clone(),
            _ => last.insert((Instant::now(), request.await)).1.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures_util::future::join_all;

    use super::*;

    /// The first request may have been answered before the other callers have got their events.
    #[tokio::test(start_paused = true)]
    async fn the_callers_during_one_request_share_the_next_request() {
        let shared = SharedCatchUp::default();
        let n_requests = Cell::new(0);
        let request = async || {
            n_requests.set(n_requests.get() + 1);
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        join_all((0..8).map(|_| shared.run(request()))).await;
        assert_eq!(n_requests.get(), 2);
    }
}
