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
//! - Each batch that was sent ends in exactly one [`PublishedBatch`].
//! - Batches are proposed in order, and no batch is proposed while an earlier batch waits to be
//!   compressed or proposed. So the log sees a gap only if a proposal was lost.
//! - The log keeps the results of at least as many batches as can be in flight, so the result of
//!   each of them can be requested again.
//! - A possibly stored batch is given up before the log forgets its producer. After that, sequence
//!   number 0 would count as a first batch and be stored twice.
//! - Events with chosen ids are not resent after their deadline. Their callers may have published them again through
//!   another process, and a flood can make the log forget these ids within seconds.
//! - Replies can be lost, late or repeated. Only a refusal of a proposal refers to
//!   one proposal for certain.

mod open_batches;

#[cfg(test)]
#[path = "producer/producer_test.rs"]
mod tests;

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::backoff::Backoff;
use tidings_types::effect::{BatchReply, Refused};
use tidings_types::id::{ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::records::{Records, RecordsBuilder, renumber};
use tidings_types::limits::{
    COMPRESSED_BATCH_BYTES_MIN, PIPELINE_INTERVAL, PRODUCER_BATCHES_IN_FLIGHT,
    PRODUCER_BATCHES_IN_FLIGHT_MAX, PRODUCER_BYTES_IN_FLIGHT, PRODUCER_IDLE_MAX,
    PUBLISH_REFUSED_PAUSE, PUBLISH_RESEND_AFTER, PUBLISH_RESEND_AFTER_MAX, PUBLISH_TIMEOUT,
};
use tidings_types::seam::Rng;
use tidings_types::sync::{BatchCell, NextBatch, Permit, SealedBatch};

use crate::compression::{CompressedBatch, CompressionJob};
use crate::error::{BatchResult, PublishError};
use crate::message::NotProposed;
use crate::output::PublishedBatch;
use crate::stored::StoredBatch;

pub(crate) use open_batches::BatchSender;
pub use open_batches::{OpenBatches, refuse};

/// The first token of proposals. Other tokens of the driver must be smaller.
const PROPOSAL_TOKEN_MIN: u64 = 1 << 63;

/// How long a possibly stored batch is resent after its deadline. Resending keeps it ahead of later batches, and no
/// proposal is on its way for this long.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

// The margin is wide, because the clock of the log can be 10 % off, and entries can be delayed.
const _: () = assert!(2 * GIVE_UP_AFTER.as_secs() <= PRODUCER_IDLE_MAX.as_secs());

/// Whether a token identifies a proposal of a producer.
pub const fn is_proposal(token: Token) -> bool {
    token.get() >= PROPOSAL_TOKEN_MIN
}

/// Sends the batches of a process, in order.
#[derive(Debug)]
pub struct Producer<R> {
    /// Generates producer ids, which must not be predictable.
    rng: R,
    producer: ProducerId,
    next_number: Sequence,
    /// Whether the log has replied to a batch of this producer id.
    is_known: bool,
    /// Whether the log has forgotten the producer id, or a batch was given up. The id is replaced when all of its
    /// batches have ended.
    is_renewing: bool,
    /// Sent batches without a reply: numbered batches first, each in the order of sending.
    in_flight: VecDeque<ProducerBatch>,
    /// When the newest batch was sent.
    sent_at: Duration,
    has_leader: bool,
    n_proposals: u64,
    /// The time before which nothing is proposed after a refusal.
    paused_until: Duration,
    /// When everything is resent, unless there is a reply before.
    resend_at: Option<Duration>,
    resend_backoff: Backoff,
    wake_at: Option<Duration>,
    n_compressions: u64,
    /// Jobs for the driver.
    compressions: Vec<CompressionJob>,
    /// Records sections for the leader, each with the token of its proposal.
    proposals: VecDeque<(Token, Bytes)>,
    /// Batches that have ended.
    published: Vec<PublishedBatch>,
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
            sent_at: Duration::ZERO,
            has_leader: false,
            n_proposals: 0,
            paused_until: Duration::ZERO,
            resend_at: None,
            resend_backoff: Backoff::new(PUBLISH_RESEND_AFTER, PUBLISH_RESEND_AFTER_MAX),
            wake_at: None,
            n_compressions: 0,
            compressions: Vec::new(),
            proposals: VecDeque::new(),
            published: Vec::new(),
        }
    }

    pub const fn producer(&self) -> ProducerId {
        self.producer
    }

    /// When [`Producer::advance`] must be called if nothing else happens.
    pub(crate) const fn wake_at(&self) -> Option<Duration> {
        self.wake_at
    }

    /// Takes the next records section for the leader, and the token of its proposal.
    pub fn next_proposal(&mut self) -> Option<(Token, Bytes)> {
        self.proposals.pop_front()
    }

    /// Takes the new jobs. Each result must be passed to [`Producer::batch_compressed`].
    pub fn take_compressions(&mut self) -> impl Iterator<Item = CompressionJob> {
        self.compressions.drain(..)
    }

    /// Takes the batches that have ended, so that their callers get the results.
    pub fn take_published(&mut self) -> impl Iterator<Item = PublishedBatch> {
        self.published.drain(..)
    }

    /// When the open batch should be sent, unless something else happens before. Until then it should grow.
    ///
    /// To be called again after each turn. A batch that has waited for [`PUBLISH_TIMEOUT`] is sent to fail.
    pub(crate) fn send_at(&self, next: &NextBatch, now: Duration) -> Duration {
        let has_capacity = self.in_flight.len() < PRODUCER_BATCHES_IN_FLIGHT_MAX
            && self.in_flight.iter().map(|batch| batch.n_bytes).sum::<usize>()
                < PRODUCER_BYTES_IN_FLIGHT;
        if !(has_capacity && self.can_propose(now) && self.has_free_number()) {
            next.opened + PUBLISH_TIMEOUT
        } else if next.is_full || self.in_flight.len() < PRODUCER_BATCHES_IN_FLIGHT {
            now
        } else {
            self.sent_at + PIPELINE_INTERVAL
        }
    }

    /// Sends a batch. Its deadline counts from the time when its first event was added.
    ///
    /// # Panics
    /// If the batch is empty, or if too many batches are in flight.
    pub fn send(&mut self, now: Duration, topic: TopicId, batch: SealedBatch<BatchResult>) {
        assert!(batch.builder.n_events() > 0, "a batch has an event");
        let mut batch = ProducerBatch::new(topic, batch);
        assert!(
            self.in_flight.len() < PRODUCER_BATCHES_IN_FLIGHT_MAX || now >= batch.deadline,
            "a batch is sent only when `send_at` allows it"
        );
        if batch.n_bytes >= COMPRESSED_BATCH_BYTES_MIN && now < batch.deadline {
            self.n_compressions += 1;
            self.compressions.push(batch.start_compression(self.n_compressions));
        }
        self.in_flight.push_back(batch);
        self.sent_at = now;
        self.advance(now);
    }

    /// Takes the result of a compression job. Its batch may have failed meanwhile.
    pub fn batch_compressed(
        &mut self,
        now: Duration,
        CompressedBatch { id, section }: CompressedBatch,
    ) {
        let mut contents = self.in_flight.iter_mut().map(|batch| &mut batch.content);
        if let Some(content) =
            contents.find(|it| matches!(it, Content::Compressing(job) if *job == id))
        {
            *content = Content::Sealed(section, (ProducerId::NONE, Sequence::new(0)));
        }
        self.advance(now);
    }

    /// Takes the log's reply to a batch, of any producer.
    pub fn batch_replied(&mut self, now: Duration, reply: BatchReply) {
        self.apply_reply(reply);
        self.advance(now);
    }

    /// Notes that a proposal was certainly not made.
    pub(crate) fn proposal_refused(&mut self, now: Duration, proposal: Token, reason: NotProposed) {
        if let Some(batch) = self.proposed_with(proposal) {
            batch.proposal = None;
            batch.refusal = match reason {
                NotProposed::NotLeader | NotProposed::Busy => None,
                NotProposed::StorageFull => Some(PublishError::StorageFull),
                NotProposed::QuotaExceeded(exceeded) => Some(exceeded.into()),
            };
            self.paused_until = now + PUBLISH_REFUSED_PAUSE;
        }
        self.advance(now);
    }

    /// Notes that there will be no reply to a proposal.
    pub(crate) fn proposal_unknown(&mut self, now: Duration, proposal: Token) {
        if let Some(batch) = self.proposed_with(proposal) {
            batch.lose_proposal();
        }
        self.advance(now);
    }

    /// Sets whether there is a leader to propose to. Each `true` resends all batches.
    pub fn set_has_leader(&mut self, now: Duration, has_leader: bool) {
        self.has_leader = has_leader;
        self.resend_at = None;
        self.resend_backoff.reset();
        if has_leader {
            self.paused_until = Duration::ZERO;
            self.in_flight.iter_mut().for_each(ProducerBatch::lose_proposal);
        }
        self.advance(now);
    }

    /// The node is stopping: all callers get a result now.
    pub(crate) fn stop(&mut self) {
        for mut batch in self.in_flight.drain(..) {
            let is_not_stored = batch.is_not_stored();
            let error = if is_not_stored { PublishError::Stopping } else { PublishError::Unknown };
            self.published.extend(batch.finish(Err(error)));
        }
    }

    /// Does everything that is due, or that the last change has made possible.
    pub(crate) fn advance(&mut self, now: Duration) {
        self.resend_if_due(now);
        self.is_renewing |= self
            .in_flight
            .iter()
            .any(|batch| batch.is_possibly_stored && now >= batch.deadline + GIVE_UP_AFTER);
        self.release_numbers();
        self.renew();
        self.fail_overdue(now);
        self.propose(now);
        if self.has_leader && self.in_flight.iter().any(|batch| batch.proposal.is_some()) {
            self.resend_at.get_or_insert(now + self.resend_backoff.delay());
        }
        self.wake_at = self.next_wake(now);
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let numbers = || self.in_flight.iter().map(|batch| batch.number);
        debug_assert!(numbers().is_sorted_by_key(|it| it.is_none()), "numbered batches come first");
        debug_assert!(
            numbers().flatten().chain([self.next_number]).is_sorted_by(|a, b| a < b),
            "the numbers in flight ascend, up to the next number"
        );
        debug_assert!(
            self.in_flight.iter().all(|it| it.number.is_some() || it.is_not_stored()),
            "a batch that may reach the log keeps its number"
        );
        assert!(
            self.n_open_numbers() <= PRODUCER_BATCHES_IN_FLIGHT_MAX as u64,
            "the log keeps the result of each batch in flight"
        );
    }

    fn apply_reply(&mut self, reply: BatchReply) {
        let BatchReply { producer, sequence, result, duplicates } = reply;
        if producer != self.producer {
            return;
        }
        let Some(idx) = self.in_flight.iter().position(|it| it.number == Some(sequence)) else {
            return; // A repeated reply.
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
        // The leader refuses such batches of an instance itself, and then the log does not count their
        // numbers. An earlier proposal of the batch may have passed.
        let may_have_missed_log = matches!(result, Err(Refused::Malformed | Refused::Forbidden(_)));
        self.is_renewing |= may_have_missed_log;
        let mut batch = self.in_flight.remove(idx).expect("just found");
        let result = result.map(|offset_range| StoredBatch::new(offset_range, duplicates));
        let result = result.map_err(|refused| match refused {
            Refused::ResultExpired { .. } => PublishError::Unknown,
            _ if may_have_missed_log && batch.is_possibly_stored => PublishError::Unknown,
            refused => PublishError::Refused(refused),
        });
        self.published.extend(batch.finish(result));
    }

    /// Handles a gap: the batch at `idx` reached the log before the batch with the `expected` number. So earlier
    /// batches that were proposed before it are lost. Batches that were proposed later are still on their way, and
    /// resending them for each gap would multiply them.
    fn on_gap(&mut self, idx: usize, expected: Sequence) {
        let Some(gap) = self.in_flight.get(idx).and_then(|batch| batch.proposal) else { return };
        for batch in self.in_flight.iter_mut().take(idx + 1) {
            let is_awaited = batch.number.is_some_and(|number| number >= expected);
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

    fn proposed_with(&mut self, proposal: Token) -> Option<&mut ProducerBatch> {
        self.in_flight.iter_mut().find(|batch| batch.proposal == Some(proposal))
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
    fn renew(&mut self) {
        if !self.is_renewing {
            return;
        }
        // The log may no longer detect repeats of these batches, so they must not be resent.
        self.in_flight.retain_mut(|batch| {
            let is_lost = batch.is_possibly_stored && batch.proposal.is_none();
            if is_lost {
                self.published.extend(batch.finish(Err(PublishError::Unknown)));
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
    fn fail_overdue(&mut self, now: Duration) {
        self.in_flight.retain_mut(|batch| {
            let is_over = batch.has_callers() && (batch.refusal.is_some() || now >= batch.deadline);
            if batch.number.is_some() || !is_over {
                return true;
            }
            let error = batch.refusal.take().unwrap_or(PublishError::Unavailable);
            self.published.extend(batch.finish(Err(error)));
            false
        });
        for batch in &mut self.in_flight {
            if batch.has_callers() && now >= batch.deadline {
                self.published.extend(batch.finish(Err(PublishError::Unknown)));
                batch.withdraw_if_it_has_ids();
            }
        }
    }

    fn propose(&mut self, now: Duration) {
        if !self.can_propose(now) {
            return;
        }
        for idx in 0..self.in_flight.len() {
            let has_free_number = self.has_free_number();
            let batch = self.in_flight.get_mut(idx).expect("within the length");
            if batch.proposal.is_some() {
                continue;
            }
            let is_compressing = matches!(batch.content, Content::Compressing(_));
            if is_compressing || batch.number.is_none() && !has_free_number {
                return;
            }
            let sequence = *batch.number.get_or_insert(self.next_number);
            self.next_number = self.next_number.max(sequence.next());
            let proposal = Token::new(PROPOSAL_TOKEN_MIN + self.n_proposals);
            self.n_proposals += 1;
            batch.proposal = Some(proposal);
            batch.refusal = None;
            let section = batch.seal(self.producer, sequence);
            self.proposals.push_back((proposal, section));
        }
    }

    fn can_propose(&self, now: Duration) -> bool {
        self.has_leader && !self.is_renewing && now >= self.paused_until
    }

    /// Whether the log would keep the result of the first batch in flight beside one more.
    fn has_free_number(&self) -> bool {
        self.n_open_numbers() < PRODUCER_BATCHES_IN_FLIGHT_MAX as u64
    }

    /// How many numbers are given out, from the number of the first batch in flight on.
    fn n_open_numbers(&self) -> u64 {
        let first =
            self.in_flight.front().and_then(|batch| batch.number).unwrap_or(self.next_number);
        self.next_number.get() - first.get()
    }

    fn next_wake(&self, now: Duration) -> Option<Duration> {
        let without_result = self.in_flight.iter().filter(|batch| batch.has_callers());
        let deadlines = without_result.map(|batch| batch.deadline);
        let pause = Some(self.paused_until).filter(|&until| self.has_leader && now < until);
        deadlines.chain(pause).chain(self.resend_at).min()
    }
}

fn new_producer(rng: &mut impl Rng) -> ProducerId {
    let number = u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64());
    let producer = ProducerId::new(number.to_le_bytes());
    assert!(producer != ProducerId::NONE, "the generator returned only zeros");
    producer
}

/// A batch that was sent and has no reply from the log.
///
/// ```text
///   new ──number──▶ numbered ──propose──▶ proposed ──reply──▶ done
///    ▲                 │ ▲                   │
///    └── not stored ───┘ └── refused, lost ──┘
/// ```
///
/// A batch is *not stored* as long as each of its proposals was certainly refused. If the result of
/// one proposal is unknown, the batch is *possibly stored* from then on.
#[derive(Debug)]
struct ProducerBatch {
    topic: TopicId,
    n_bytes: usize,
    /// The waiting publishers; `None` once they have their result.
    callers: Option<Callers>,
    /// The time by which the batch's callers get a result.
    deadline: Duration,
    /// The batch's number in the producer's order, from the first proposal on.
    number: Option<Sequence>,
    /// The proposal that has no reply yet.
    proposal: Option<Token>,
    /// Whether an earlier proposal may be in the log, or on its way there.
    is_possibly_stored: bool,
    /// The refusal of the last proposal, if the callers get it without waiting for their deadline.
    refusal: Option<PublishError>,
    content: Content,
}

/// The publishers that wait for the result of a batch.
#[derive(Debug)]
struct Callers {
    cell: Arc<BatchCell<BatchResult>>,
    permit: Permit,
    opened: Duration,
}

#[derive(Debug)]
enum Content {
    Open(RecordsBuilder),
    /// The [`CompressionJob`] with this id has the events.
    Compressing(u64),
    Sealed(Bytes, (ProducerId, Sequence)),
    /// A placeholder, only during a change.
    Taken,
}

impl ProducerBatch {
    fn new(topic: TopicId, sealed: SealedBatch<BatchResult>) -> Self {
        let SealedBatch { builder, cell, permit, opened, .. } = sealed;
        Self {
            topic,
            n_bytes: builder.n_bytes(),
            callers: Some(Callers { cell, permit, opened }),
            deadline: opened + PUBLISH_TIMEOUT,
            number: None,
            proposal: None,
            is_possibly_stored: false,
            refusal: None,
            content: Content::Open(builder),
        }
    }

    fn start_compression(&mut self, id: u64) -> CompressionJob {
        let Content::Open(builder) = mem::replace(&mut self.content, Content::Compressing(id))
        else {
            unreachable!("only a new batch is compressed");
        };
        CompressionJob { id, topic: self.topic, builder }
    }

    /// Whether the callers still wait for their result.
    const fn has_callers(&self) -> bool {
        self.callers.is_some()
    }

    /// The result for the callers; `None` if they already have a result.
    fn finish(&mut self, result: BatchResult) -> Option<PublishedBatch> {
        let Callers { cell, permit, opened } = self.callers.take()?;
        Some(PublishedBatch { cell, result, topic: self.topic, opened, permit })
    }

    /// Leaves only the number of a batch that has chosen ids. The log refuses an empty batch, but counts its number. So
    /// an earlier proposal is either stored before all later batches, or never.
    fn withdraw_if_it_has_ids(&mut self) {
        if let Content::Sealed(section, (producer, sequence)) = &mut self.content
            && Records::parse(section.clone()).is_ok_and(|records| records.has_duplicate_checks())
        {
            *section = RecordsBuilder::with_capacity(0).finish(self.topic, *producer, *sequence);
        }
    }

    /// Whether no proposal of the batch can be in the log or on its way.
    const fn is_not_stored(&self) -> bool {
        self.proposal.is_none() && !self.is_possibly_stored
    }

    /// Gives up waiting for the reply to the current proposal, if there is one. It may still have reached the log.
    fn lose_proposal(&mut self) {
        self.is_possibly_stored |= self.proposal.take().is_some();
    }

    /// The section with this number.
    ///
    /// # Panics
    /// If a possibly stored batch would get another number: its events could be stored twice.
    fn seal(&mut self, producer: ProducerId, sequence: Sequence) -> Bytes {
        let number = (producer, sequence);
        let section = match mem::replace(&mut self.content, Content::Taken) {
            Content::Open(builder) => builder.finish(self.topic, producer, sequence),
            Content::Sealed(section, sealed) if sealed == number => section,
            Content::Sealed(section, _) => {
                assert!(!self.is_possibly_stored, "a possibly stored batch keeps its number");
                renumber(section, producer, sequence)
            }
            Content::Compressing(_) => unreachable!("a batch is proposed after its compression"),
            Content::Taken => unreachable!("the content is always set below"),
        };
        self.content = Content::Sealed(section.clone(), number);
        section
    }
}
