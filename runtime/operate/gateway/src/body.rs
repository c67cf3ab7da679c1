//! Reads request bodies within bounds: size, time, the memory of all bodies, and a credential's quota of it.
//!
//! A body whose declared length is too large is refused before it is read. Memory is counted in
//! proportion to what has arrived, so a client that declares much and sends little does not hold the budget.

use std::sync::Arc;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use tidings_api::error_codes;
use tidings_http::limits::BODY_TIMEOUT;
use tidings_node::credentials::quotas::Reservation;
use tidings_types::limits::EVENT_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::limits::UNCOUNTED_BYTES_MAX;
use crate::problem::Problem;

/// Large bodies leave this fraction of the budget to small ones, such as heartbeats.
const SMALL_FRACTION: usize = 8;
/// A body takes memory for up to this many times the bytes that have arrived. In a crowd, a few bodies are then
/// completed, where all would be refused halfway.
const AHEAD_FACTOR: usize = 8;

/// The memory budget that all bodies share. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct BodyBudget {
    free: Arc<Semaphore>,
    capacity: usize,
}

/// A complete body; returns its memory to the budget when dropped.
#[derive(Debug)]
pub(crate) struct RequestBody {
    pub(crate) bytes: Bytes,
    memory: HeldMemory,
}

/// A part of the budget, and of a credential's quota of it. It is free again when this is dropped.
#[derive(Debug)]
pub(crate) struct HeldMemory {
    budget: BodyBudget,
    permit: Option<OwnedSemaphorePermit>,
    quota: Option<Reservation>,
}

impl BodyBudget {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(capacity)), capacity }
    }

    pub(crate) const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Fails unless a holder of `n_held` bytes can take `n_added` more. Large holders leave a part to small ones.
    fn check_room(&self, n_held: usize, n_added: usize) -> Result<(), Problem> {
        let is_small = n_held + n_added <= UNCOUNTED_BYTES_MAX;
        let n_kept = if is_small { 0 } else { self.capacity / SMALL_FRACTION };
        if n_added + n_kept <= self.free.available_permits() {
            Ok(())
        } else {
            Err(self.exhausted())
        }
    }

    fn exhausted(&self) -> Problem {
        let detail = format!("request bodies already use all of {} bytes", self.capacity);
        Problem::new(error_codes::TOO_MANY_REQUESTS, detail)
    }

    /// Reads a body of at most `bytes_max`. If its sender has a credential, the bytes are added to `quota`.
    ///
    /// # Errors
    /// If the body is too large, too slow or incomplete, or the budget is used up. Nothing was
    /// done.
    pub(crate) async fn read(
        &self,
        body: Body,
        bytes_max: usize,
        quota: Option<Reservation>,
    ) -> Result<RequestBody, Problem> {
        // Without a declared length the lower bound is 0, and the limit applies while reading.
        let n_declared = body.size_hint().lower();
        if usize::try_from(n_declared).map_or(true, |n_bytes| n_bytes > bytes_max) {
            return Err(too_large(n_declared, bytes_max));
        }
        self.check_room(0, n_declared as usize)?;
        match timeout(BODY_TIMEOUT, self.collect(body, bytes_max, quota)).await {
            Ok(request_body) => request_body,
            Err(_) => {
                let detail = format!("body did not arrive within {BODY_TIMEOUT:?}");
                Err(Problem::new(error_codes::BODY_SLOW, detail))
            }
        }
    }

    async fn collect(
        &self,
        mut body: Body,
        bytes_max: usize,
        quota: Option<Reservation>,
    ) -> Result<RequestBody, Problem> {
        let mut request_body = RequestBody { bytes: Bytes::new(), memory: self.memory(quota) };
        let mut joined = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| Problem::new(error_codes::BODY_LOST, error.to_string()))?;
            let Ok(data) = frame.into_data() else { continue };
            let n_bytes = request_body.bytes.len() + joined.len() + data.len();
            if n_bytes > bytes_max {
                return Err(too_large(n_bytes as u64, bytes_max));
            }
            let n_held = request_body.memory.n_bytes();
            if n_bytes > n_held {
                let n_declared = n_bytes + body.size_hint().lower() as usize;
                request_body.memory.grow(n_declared.min(AHEAD_FACTOR * n_bytes) - n_held)?;
            }
            // Most bodies arrive in one piece, which needs no copy.
            if request_body.bytes.is_empty() && joined.is_empty() {
                request_body.bytes = data;
                continue;
            }
            joined.reserve(request_body.memory.n_bytes() - joined.len());
            joined.extend_from_slice(&std::mem::take(&mut request_body.bytes));
            joined.extend_from_slice(&data);
        }
        if !joined.is_empty() {
            request_body.bytes = joined.freeze();
        }
        Ok(request_body)
    }

    /// An empty part of the budget. The bytes by which it grows are also added to `quota`.
    pub(crate) fn memory(&self, quota: Option<Reservation>) -> HeldMemory {
        HeldMemory { budget: self.clone(), permit: None, quota }
    }
}

impl HeldMemory {
    pub(crate) fn n_bytes(&self) -> usize {
        self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Counts a body that has already arrived, with the limits of [`BodyBudget::read`].
    pub(crate) fn hold(mut self, bytes: Bytes, bytes_max: usize) -> Result<RequestBody, Problem> {
        if bytes.len() > bytes_max {
            return Err(too_large(bytes.len() as u64, bytes_max));
        }
        self.grow(bytes.len())?;
        Ok(RequestBody { bytes, memory: self })
    }

    /// Takes `n_bytes` more.
    ///
    /// # Errors
    /// If the budget or the quota has no capacity for them. Nothing is taken.
    pub(crate) fn grow(&mut self, n_bytes: usize) -> Result<(), Problem> {
        let n_permits = u32::try_from(n_bytes).unwrap_or(u32::MAX);
        let free = Arc::clone(&self.budget.free);
        self.budget.check_room(self.n_bytes(), n_bytes)?;
        let permit = free.try_acquire_many_owned(n_permits).map_err(|_| self.budget.exhausted())?;
        self.quota.iter_mut().try_for_each(|quota| quota.grow(n_bytes))?;
        match &mut self.permit {
            Some(held) => held.merge(permit),
            none => *none = Some(permit),
        }
        Ok(())
    }
}

/// The error for a body that exceeds its limit. A body may exceed the size of its events only to leave room for their
/// encoding. So the error also names the limit of the events, which the sender has to keep as well.
fn too_large(n_bytes: u64, bytes_max: usize) -> Problem {
    let mut detail = format!("body of {n_bytes} bytes or more exceeds {bytes_max} bytes");
    if bytes_max > EVENT_BYTES_MAX {
        detail += &format!(
            "; an event, a batch, or the events of one handler call may take {EVENT_BYTES_MAX} bytes"
        );
    }
    Problem::new(error_codes::BODY_TOO_LARGE, detail)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::{Frame, SizeHint};

    use super::*;
    use crate::limits::BODIES_BYTES_MAX;

    /// A body in pieces, which then ends or stalls.
    struct Pieces {
        pieces: VecDeque<Bytes>,
        /// The declared bytes that have not arrived; 0 for a chunked body.
        n_declared: u64,
        ends: bool,
    }

    impl hyper::body::Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            match self.pieces.pop_front() {
                Some(piece) => {
                    self.n_declared = self.n_declared.saturating_sub(piece.len() as u64);
                    Poll::Ready(Some(Ok(Frame::data(piece))))
                }
                None if self.ends => Poll::Ready(None),
                None => Poll::Pending,
            }
        }

        fn size_hint(&self) -> SizeHint {
            let mut hint = SizeHint::new();
            hint.set_lower(self.n_declared);
            hint
        }
    }

    fn pieces(pieces: &[&'static str], ends: bool) -> Body {
        let pieces = pieces.iter().map(|piece| Bytes::from_static(piece.as_bytes())).collect();
        Body::new(Pieces { pieces, n_declared: 0, ends })
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_are_joined_and_bounded() {
        let budget = BodyBudget::new(BODIES_BYTES_MAX);
        let body = budget.read(pieces(&["ab", "", "cd", "e"], true), 5, None).await.unwrap();
        assert_eq!(body.bytes, "abcde");
        assert_eq!(budget.free.available_permits(), BODIES_BYTES_MAX - 5);
        drop(body);

        // One byte too many is refused, with and without a declared length, and its memory is
        // returned.
        let undeclared = budget.read(pieces(&["abc", "def"], true), 5, None).await.unwrap_err();
        let declared = budget.read(Body::from("abcdef"), 5, None).await.unwrap_err();
        for refused in [undeclared, declared] {
            assert_eq!(refused.code(), error_codes::BODY_TOO_LARGE);
        }
        assert_eq!(budget.free.available_permits(), BODIES_BYTES_MAX);

        // A client that stalls in the middle times out.
        let slow = budget.read(pieces(&["abc"], false), 5, None).await.unwrap_err();
        assert_eq!(slow.code(), error_codes::BODY_SLOW);
        assert_eq!(budget.free.available_permits(), BODIES_BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_holds_memory_in_proportion_to_what_has_arrived() {
        let budget = BodyBudget::new(1_000);
        for (n_declared, n_held) in [(500, 2 * AHEAD_FACTOR), (10, 10)] {
            let pieces = [Bytes::from_static(b"ab")].into();
            let body = Body::new(Pieces { pieces, n_declared, ends: false });
            let (_, n_free) = tokio::join!(biased; budget.read(body, 500, None), async {
                budget.free.available_permits()
            });
            assert_eq!(n_free, 1_000 - n_held);
        }
    }

    /// The budget bounds all bodies together: with nearly all of it in use, one more is refused.
    #[tokio::test]
    async fn bodies_share_one_memory() {
        let budget = BodyBudget::new(BODIES_BYTES_MAX);
        let n_held = u32::try_from(BODIES_BYTES_MAX - 1).unwrap();
        let held = Arc::clone(&budget.free).try_acquire_many_owned(n_held).unwrap();
        let refused = budget.read(Body::from("ab"), 5, None).await.unwrap_err();
        assert_eq!(refused.code(), error_codes::TOO_MANY_REQUESTS);
        drop(held);
        assert!(budget.read(Body::from("ab"), 5, None).await.is_ok());
    }
}
