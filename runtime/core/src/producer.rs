//! Producer: numbers batches, and resends them until the log replies.
//!
//! ```text
//!   in flight   5 possibly stored │ 6 proposed │ 7 proposed │ new │ new
//!               └──────────── numbered, in order ───────────┘
//! ```
//!
//! A batch gets its sequence number with its first proposal. It keeps the number until the log
//! replies, even after its callers were told that the outcome is unknown. Another batch with the
//! same number, or the same batch with another number, could be stored twice. A number is released
//! only when no proposal of its batch or of a later batch can reach the log any more.
//!
//! Invariants:
//! - Each batch that was sent ends in exactly one [`Output::Done`].
//! - Batches are proposed in order, and no batch is proposed while an earlier batch waits to be
//!   proposed. So the log
//!   sees a gap only if a proposal was lost.
//! - The log keeps the results of at least as many batches as can be in flight, so the result of
//!   each of them can be requested again.
//! - A possibly stored batch is given up before the log forgets its producer. After that, sequence
//!   number 0 would count as a first batch and be stored twice.
//! - Inputs can be lost, late or repeated. Only [`Input::ProposalRefused`] refers to one proposal
//!   for certain.

mod batch;

mod message;

mod open_batches;

mod sender;

#[cfg(test)]
#[path = "producer/producer_test.rs"]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::effect::{BatchReply, OffsetRange, Refused};
use tidings_types::id::{ProducerId, Sequence, Token};
use tidings_types::limits::{
    PRODUCER_BATCHES_IN_FLIGHT, PRODUCER_BATCHES_IN_FLIGHT_MAX, PRODUCER_IDLE_MAX,
    PUBLISH_REFUSED_PAUSE, PUBLISH_RESEND_AFTER, PUBLISH_RESEND_AFTER_MAX, PUBLISH_TIMEOUT,
};
use tidings_types::seam::Rng;
use tidings_types::sync::NextBatch;

use crate::error::PublishError;
use crate::message::NotProposed;
use crate::producer::batch::ProducerBatch;

pub use message::{Input, Output};
pub use open_batches::{OpenBatches, refuse};
pub(crate) use sender::BatchSender;

/// Tokens of proposals start here. Other tokens of the driver must be smaller.
const PROPOSAL_TOKEN_MIN: u64 = 1 << 63;

/// How long a possibly stored batch is resent after its deadline. This is half of the time for
/// which the log remembers a producer: the clock of the log can be 10 % slow, and entries can be
/// delayed.
const GIVE_UP_AFTER: Duration = Duration::from_secs(PRODUCER_IDLE_MAX.as_secs() / 2);

/// Whether a token identifies a proposal of a producer.
pub const fn is_proposal(token: Token) -> bool {
    PROPOSAL_TOKEN_MIN <= token.get()
}

/// Sends the batches of a process, in order.
#[derive(Debug)]
pub struct Producer<R> {
    /// Generates producer ids, which must not be predictable.
    rng: R,
    producer: ProducerId,
    next_number: Sequence,
    /// The log has replied to a batch of this producer id.
    is_known: bool,
    /// The log has forgotten the producer id, or soon will. It is replaced when all of its batches
    /// have ended.
    is_renewing: bool,
    /// Sent batches without a reply: numbered batches first, each in the order of sending.
    in_flight: VecDeque<ProducerBatch>,
    has_leader: bool,
    n_proposals: u64,
    /// After a refusal nothing is proposed before this time.
    paused_until: Duration,
    /// When everything is resent, unless there is a reply before.
    resend_at: Option<Duration>,
    resend_backoff: Backoff,
    /// The last requested wake-up.
    wake_at: Option<Duration>,
}

impl<R: Rng> Producer<R> {
    /// A producer with a new id and without a leader.
    ///
    /// The generator must give other numbers than at any earlier start. Under an id that the log
    /// knows, new batches would count as repeats of old batches and never be stored.
    pub fn new(mut rng: R) -> Self {
        Self {
            producer: new_producer(&mut rng),
            rng,
            next_number: Sequence::new(0),
            is_known: false,
            is_renewing: false,
            in_flight: VecDeque::new(),
            has_leader: false,
            n_proposals: 0,
            paused_until: Duration::ZERO,
            resend_at: None,
            resend_backoff: Backoff::new(PUBLISH_RESEND_AFTER, PUBLISH_RESEND_AFTER_MAX),
            wake_at: None,
        }
    }

    pub const fn producer(&self) -> ProducerId {
        self.producer
    }

    /// Number of sent batches without a reply from the log.
    pub fn n_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether the open batch should be sent now. Otherwise it should grow.
    ///
    /// To be called again after each step, and at [`PUBLISH_TIMEOUT`] after the batch was opened: a
    /// batch that has waited so long is sent to fail.
    pub fn can_send(&self, next: &NextBatch, now: Duration) -> bool {
        if next.opened + PUBLISH_TIMEOUT <= now {
            return true;
        }
        let n_in_flight_max =
            if next.is_full { PRODUCER_BATCHES_IN_FLIGHT_MAX } else { PRODUCER_BATCHES_IN_FLIGHT };
        self.can_propose(now) && self.in_flight.len() < n_in_flight_max && self.has_free_number()
    }

    /// Takes an input, and appends the resulting outputs.
    ///
    /// # Panics
    /// If a batch is empty, or is sent although [`Producer::can_send`] does not allow it.
    pub fn step(&mut self, now: Duration, input: Input, outputs: &mut Vec<Output>) {
        match input {
            Input::Send { token, topic, builder, opened } => {
                assert!(builder.n_events() > 0, "a batch has an event");
                let deadline = opened + PUBLISH_TIMEOUT;
                let has_capacity = self.in_flight.len() < PRODUCER_BATCHES_IN_FLIGHT_MAX;
                assert!(
                    has_capacity || deadline <= now,
                    "a batch is sent only when `can_send` allows it"
                );
                self.in_flight.push_back(ProducerBatch::new(token, deadline, topic, builder));
            }
            Input::BatchReply(reply) => self.on_reply(reply, outputs),
            Input::ProposalRefused { proposal, reason } => self.on_refused(now, proposal, reason),
            Input::ProposalUnknown { proposal } => {
                let is_proposed = |batch: &&mut ProducerBatch| batch.proposal == Some(proposal);
                self.in_flight
                    .iter_mut()
                    .find(is_proposed)
                    .into_iter()
                    .for_each(ProducerBatch::lose_proposal);
            }
            Input::HasLeader(has_leader) => self.on_leader(has_leader),
            Input::Wake => self.wake_at = None,
            Input::Stop => return self.stop(outputs),
        }
        self.resend_if_due(now);
        let is_old = |batch: &ProducerBatch| {
            batch.is_possibly_stored && batch.deadline + GIVE_UP_AFTER <= now
        };
        self.is_renewing |= self.in_flight.iter().any(is_old);
        self.release_numbers();
        self.renew(outputs);
        self.fail_overdue(now, outputs);
        self.propose(now, outputs);
        if self.has_leader && self.in_flight.iter().any(|batch| batch.proposal.is_some()) {
            self.resend_at.get_or_insert(now + self.resend_backoff.delay());
        }
        self.request_wake(now, outputs);
    }

    fn on_reply(&mut self, reply: BatchReply, outputs: &mut Vec<Output>) {
        let BatchReply { producer, sequence, result } = reply;
        let mut numbers = self.in_flight.iter().map(|batch| batch.number);
        let idx = numbers.position(|number| number == Some(sequence));
        let Some(idx) = idx.filter(|_| producer == self.producer) else {
            return; // A repeated reply, or a reply to another producer.
        };
        let expected = match &result {
            Err(Refused::SequenceGap { expected, .. }) => Some(*expected),
            Err(Refused::ProducerExpired) if !self.is_known && self.is_first_in_flight(idx) => {
                Some(Sequence::new(0))
            }
            _ => None,
        };
        if let Some(expected) = expected {
            self.on_gap(idx, expected);
            return;
        }
        self.resend_at = None;
        self.resend_backoff.reset();
        if result == Err(Refused::ProducerExpired) {
            self.is_renewing = true;
            let batch = self.in_flight.get_mut(idx).expect("just found");
            batch.proposal = None;
            return;
        }
        self.is_known = true;
        // It is unknown whether the log counts the number of a malformed section.
        self.is_renewing |= result == Err(Refused::Malformed);
        let batch = self.in_flight.remove(idx).expect("just found");
        let result = result.map_err(|refused| match refused {
            Refused::ResultExpired { .. } => PublishError::Unknown,
            refused => PublishError::Refused(refused),
        });
        notify(&batch, result, outputs);
    }

    /// The batch at `idx` reached the log before the batch with the `expected` number. So earlier
    /// batches that were proposed before it are lost. Batches that were proposed later are still on
    /// their way, and resending them for each gap would multiply them.
    fn on_gap(&mut self, idx: usize, expected: Sequence) {
        let Some(gap) = self.in_flight.get(idx).and_then(|batch| batch.proposal) else { return };
        for batch in self.in_flight.iter_mut().take(idx + 1) {
            let is_awaited = batch.number.is_some_and(|number| expected <= number);
            if is_awaited && batch.proposal.is_some_and(|proposal| proposal <= gap) {
                // The reply can be a repeat, so it need not belong to the latest proposal.
                batch.lose_proposal();
            }
        }
    }

    /// Whether the producer's first batch is in flight and the reply is for a later batch, at
    /// `idx`. From an unknown producer the log accepts only sequence number 0.
    fn is_first_in_flight(&self, idx: usize) -> bool {
        let first = self.in_flight.front().and_then(|batch| batch.number);
        idx > 0 && first == Some(Sequence::new(0))
    }

    fn on_refused(&mut self, now: Duration, proposal: Token, reason: NotProposed) {
        let is_proposed = |batch: &&mut ProducerBatch| batch.proposal == Some(proposal);
        if let Some(batch) = self.in_flight.iter_mut().find(is_proposed) {
            batch.proposal = None;
            batch.is_disk_full = reason == NotProposed::StorageFull;
            self.paused_until = now + PUBLISH_REFUSED_PAUSE;
        }
    }

    fn on_leader(&mut self, has_leader: bool) {
        self.has_leader = has_leader;
        self.resend_at = None;
        self.resend_backoff.reset();
        if has_leader {
            self.paused_until = Duration::ZERO;
            self.in_flight.iter_mut().for_each(ProducerBatch::lose_proposal);
        }
    }

    fn stop(&mut self, outputs: &mut Vec<Output>) {
        for batch in self.in_flight.drain(..) {
            let is_not_stored = batch.is_not_stored();
            let error = if is_not_stored { PublishError::Stopping } else { PublishError::Unknown };
            notify(&batch, Err(error), outputs);
        }
    }

    fn resend_if_due(&mut self, now: Duration) {
        if self.resend_at.is_some_and(|at| at <= now) {
            self.resend_at = None;
            self.resend_backoff.next_delay();
            self.in_flight.iter_mut().for_each(ProducerBatch::lose_proposal);
        }
    }

    /// Releases the last numbers, as far as no proposal can carry them.
    fn release_numbers(&mut self) {
        for batch in self.in_flight.iter_mut().rev() {
            let Some(number) = batch.number else { continue };
            if !batch.is_not_stored() {
                return;
            }
            batch.number = None;
            self.next_number = number;
        }
    }

    /// Takes a new producer id as soon as no batch under the old id can get a reply.
    fn renew(&mut self, outputs: &mut Vec<Output>) {
        if !self.is_renewing {
            return;
        }
        // The log can no longer detect repeats of these batches, so they must not be resent.
        self.in_flight.retain(|batch| {
            let is_lost = batch.is_possibly_stored && batch.proposal.is_none();
            if is_lost {
                notify(batch, Err(PublishError::Unknown), outputs);
            }
            !is_lost
        });
        self.release_numbers();
        if self.in_flight.iter().all(|batch| batch.number.is_none()) {
            self.producer = new_producer(&mut self.rng);
            self.next_number = Sequence::new(0);
            self.is_known = false;
            self.is_renewing = false;
        }
    }

    /// Fails batches after their deadline. Batches that may be in the log are still resent until
    /// there is a reply.
    fn fail_overdue(&mut self, now: Duration, outputs: &mut Vec<Output>) {
        self.in_flight.retain(|batch| {
            let is_over = !batch.is_reported && (batch.is_disk_full || batch.deadline <= now);
            if batch.number.is_some() || !is_over {
                return true;
            }
            let is_full = batch.is_disk_full;
            let error = if is_full { PublishError::StorageFull } else { PublishError::Unavailable };
            notify(batch, Err(error), outputs);
            false
        });
        for batch in &mut self.in_flight {
            if batch.deadline <= now {
                notify(batch, Err(PublishError::Unknown), outputs);
                batch.is_reported = true;
            }
        }
    }

    fn propose(&mut self, now: Duration, outputs: &mut Vec<Output>) {
        if !self.can_propose(now) {
            return;
        }
        for idx in 0..self.in_flight.len() {
            let has_free_number = self.has_free_number();
            let batch = self.in_flight.get_mut(idx).expect("within the length");
            if batch.proposal.is_some() {
                continue;
            }
            if batch.number.is_none() && !has_free_number {
                return;
            }
            let sequence = *batch.number.get_or_insert(self.next_number);
            self.next_number = self.next_number.max(sequence.next());
            let proposal = Token::new(PROPOSAL_TOKEN_MIN + self.n_proposals);
            self.n_proposals += 1;
            batch.proposal = Some(proposal);
            batch.is_disk_full = false;
            let section = batch.seal(self.producer, sequence);
            outputs.push(Output::Propose { proposal, sequence, section });
        }
    }

    fn can_propose(&self, now: Duration) -> bool {
        self.has_leader && !self.is_renewing && self.paused_until <= now
    }

    /// Whether the log would keep the result of the first batch in flight beside one more.
    fn has_free_number(&self) -> bool {
        let first =
            self.in_flight.front().and_then(|batch| batch.number).unwrap_or(self.next_number);
        self.next_number.get() - first.get() < PRODUCER_BATCHES_IN_FLIGHT_MAX as u64
    }

    fn request_wake(&mut self, now: Duration, outputs: &mut Vec<Output>) {
        let without_result = self.in_flight.iter().filter(|batch| !batch.is_reported);
        let deadlines = without_result.map(|batch| batch.deadline);
        let pause = Some(self.paused_until).filter(|&until| self.has_leader && now < until);
        let Some(at) = deadlines.chain(pause).chain(self.resend_at).min() else { return };
        // An earlier wake-up is enough: the next wake-up is requested then.
        if self.wake_at.is_none_or(|asked| asked <= now || at < asked) {
            self.wake_at = Some(at);
            outputs.push(Output::WakeAt(at));
        }
    }
}

fn notify(
    batch: &ProducerBatch,
    result: Result<OffsetRange, PublishError>,
    outputs: &mut Vec<Output>,
) {
    if !batch.is_reported {
        outputs.push(Output::Done { token: batch.token, result });
    }
}

fn new_producer(rng: &mut impl Rng) -> ProducerId {
    let number = u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64());
    let producer = ProducerId::new(number.to_le_bytes());
    assert!(producer != ProducerId::NONE, "the generator returned only zeros");
    producer
}
