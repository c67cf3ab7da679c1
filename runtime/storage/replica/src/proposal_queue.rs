//! Proposal queue: combines sections into entries, and limits the entries in flight.
//!
//! ```text
//!   admitted ──▶ queue ──▶ entry in flight ──▶ applied: the proposers get their results
//!                  │            │
//!                  │            └ leadership ends: unknown
//!                  └ leadership ends: refused, because they are certainly not in the log
//! ```
//!
//! An entry is proposed as soon as fewer than two are in flight, with all sections that have arrived
//! meanwhile. If the replies take longer, a further entry follows each millisecond. Only acks without
//! other sections wait longer. The queue keeps its order, because the log accepts the batches of a
//! producer only in sequence.
//!
//! Sections come in bursts, and each entry costs every node a sync and messages. So an entry that is ready can first
//! *gather* the sections of the inputs that already wait at the driver. At an idle driver, that takes no time.

use std::collections::VecDeque;
use std::time::Duration;

use tidings_types::effect::Effect;
use tidings_types::id::Token;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{
    ENTRY_HEADER_BYTES, EntryBuilder, SECTION_HEADER_BYTES, SectionKind,
};
use tidings_types::layout::records::records_bytes;
use tidings_types::limits::{
    ENTRIES_IN_FLIGHT, ENTRIES_IN_FLIGHT_MAX, ENTRY_BYTES_MAX, OUTCOMES_DELAY_MAX,
    PIPELINE_INTERVAL, SHARD_OUTCOMES_BYTES_MAX,
};
use tidings_types::offset::EntryId;

use crate::interface::{Output, Proposal, ProposeRefused};

/// The maximum number of sections in one entry. The entry header allows 65,535.
const SECTIONS_MAX: usize = 8_192;
/// The uncommitted bytes up to which events are accepted, however little space the log has prepared.
const UNCOMMITTED_BYTES_MIN: usize = 4 * ENTRY_BYTES_MAX;

/// The receiver of the result of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyTo {
    /// A batch. Its result is an effect.
    Records(Token),
    /// Acks, a transaction or a dead letter.
    Outcome(Token),
    /// Any other command.
    Command(Token),
    /// The replica itself, which needs no result.
    Own,
}

#[derive(Debug)]
struct Queued {
    proposal: Proposal,
    reply_to: ReplyTo,
    since: Duration,
}

/// An entry to propose.
#[derive(Debug)]
pub(crate) struct SealedEntry {
    pub(crate) entry: EntryBuilder,
    /// The size with which it counts towards the limits.
    pub(crate) n_bytes: usize,
    pub(crate) recipients: Vec<ReplyTo>,
}

#[derive(Debug)]
struct InFlightEntry {
    id: EntryId,
    n_bytes: usize,
    recipients: Vec<ReplyTo>,
}

/// All waiting and proposed sections when leadership ended.
#[derive(Debug, Default)]
pub(crate) struct LostProposals {
    /// The sections that may be in the log.
    pub(crate) unknown: Vec<ReplyTo>,
    /// The sections that are certainly not in the log.
    pub(crate) refused: Vec<ReplyTo>,
}

/// How far the next entry has gathered the sections of the driver's waiting inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gathering {
    /// No entry gathers sections.
    Off,
    /// The next entry is not ready yet.
    NotStarted,
    /// The next entry is ready, and waits for the driver.
    Running,
    Done,
}

/// Waiting sections, and entries in flight.
#[derive(Debug)]
pub(crate) struct ProposalQueue {
    /// Limit of all waiting and proposed bytes. Above it events are refused.
    n_bytes_max: usize,
    /// The limit that the prepared segments allow, which is lower in a small log.
    n_bytes_prepared: usize,
    /// When the newest entry was proposed.
    sealed_at: Duration,
    gathering: Gathering,
    queue: VecDeque<Queued>,
    queue_bytes: usize,
    in_flight: VecDeque<InFlightEntry>,
    in_flight_bytes: usize,
}

impl ProposalQueue {
    pub(crate) const fn new(n_bytes_max: usize) -> Self {
        Self {
            n_bytes_max,
            n_bytes_prepared: usize::MAX,
            sealed_at: Duration::ZERO,
            gathering: Gathering::Off,
            queue: VecDeque::new(),
            queue_bytes: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
        }
    }

    /// Sets whether an entry that is ready waits for [`ProposalQueue::end_gathering`].
    #[must_use]
    pub(crate) const fn with_gathering(mut self, gathers: bool) -> Self {
        self.gathering = if gathers { Gathering::NotStarted } else { Gathering::Off };
        self
    }

    /// Whether the next entry waits only for [`ProposalQueue::end_gathering`].
    pub(crate) const fn is_gathering(&self) -> bool {
        matches!(self.gathering, Gathering::Running)
    }

    pub(crate) const fn end_gathering(&mut self) {
        if self.is_gathering() {
            self.gathering = Gathering::Done;
        }
    }

    const fn reset_gathering(&mut self) {
        if !matches!(self.gathering, Gathering::Off) {
            self.gathering = Gathering::NotStarted;
        }
    }

    /// Whether an entry is in flight, or is about to be proposed.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_gathering() || !self.in_flight.is_empty()
    }

    /// Whether so many sections wait that further sections would save little.
    const fn is_full(&self) -> bool {
        self.queue_bytes >= ENTRY_BYTES_MAX / 2
    }

    pub(crate) const fn n_bytes_max(&self) -> usize {
        self.n_bytes_max
    }

    /// The bytes that wait or are in flight.
    pub(crate) const fn n_bytes(&self) -> usize {
        self.queue_bytes + self.in_flight_bytes
    }

    /// Adapts the limit to the prepared segments. Accepted events get at most half of the prepared space. If the disk
    /// becomes full, the rest is for the entries that free space.
    pub(crate) fn fit_into(&mut self, prepared_bytes: u64) {
        self.n_bytes_prepared =
            usize::try_from(prepared_bytes / 2).unwrap_or(usize::MAX).max(UNCOMMITTED_BYTES_MIN);
    }

    /// Queues a proposal, or refuses it.
    pub(crate) fn admit(
        &mut self,
        proposal: Proposal,
        now: Duration,
    ) -> Result<(), ProposeRefused> {
        let n_bytes = section_bytes(&proposal);
        if ENTRY_HEADER_BYTES + n_bytes > ENTRY_BYTES_MAX {
            return Err(ProposeRefused::TooLarge { n_bytes });
        }
        let is_records = proposal.kind == SectionKind::Records;
        let others_bytes_max = if is_records { 0 } else { SHARD_OUTCOMES_BYTES_MAX };
        if self.n_bytes() + n_bytes > self.n_bytes_max.min(self.n_bytes_prepared) + others_bytes_max
        {
            return Err(ProposeRefused::Busy);
        }
        let reply_to = match proposal.kind {
            SectionKind::Records => ReplyTo::Records(proposal.token),
            SectionKind::Acks
            | SectionKind::Transaction
            | SectionKind::KeyTransactions
            | SectionKind::MergedTransaction => ReplyTo::Outcome(proposal.token),
            SectionKind::Command if is_dead_letter(&proposal) => ReplyTo::Outcome(proposal.token),
            SectionKind::Command => ReplyTo::Command(proposal.token),
        };
        self.push(proposal, reply_to, now);
        Ok(())
    }

    /// Queues a command of the replica itself.
    pub(crate) fn admit_own(&mut self, command: Command, now: Duration) {
        let body = command.encode().into();
        let kind = SectionKind::Command;
        let proposal = Proposal { token: Token::new(0), kind, body, may_wait: false };
        self.push(proposal, ReplyTo::Own, now);
    }

    fn push(&mut self, proposal: Proposal, reply_to: ReplyTo, since: Duration) {
        self.queue_bytes += section_bytes(&proposal);
        self.queue.push_back(Queued { proposal, reply_to, since });
    }

    /// Lets the queued sections wait for no further sections. Returns whether that may make an entry ready earlier.
    pub(crate) fn hurry(&mut self) -> bool {
        self.queue.front_mut().is_some_and(|it| std::mem::take(&mut it.proposal.may_wait))
    }

    /// When the next entry is ready. `None` if nothing is waiting, or too many entries are
    /// in flight.
    pub(crate) fn ready_at(&self) -> Option<Duration> {
        let oldest = self.queue.front()?;
        if self.in_flight.len() >= ENTRIES_IN_FLIGHT_MAX {
            return None;
        }
        let can_wait = self.queue.iter().all(|queued| queued.proposal.may_wait);
        let is_full = self.is_full();
        let wait = if can_wait && !is_full { OUTCOMES_DELAY_MAX } else { Duration::ZERO };
        let is_paced = self.in_flight.len() >= ENTRIES_IN_FLIGHT && !is_full;
        let earliest = if is_paced { self.sealed_at + PIPELINE_INTERVAL } else { Duration::ZERO };
        Some(earliest.max(oldest.since + wait))
    }

    /// Takes the next entry, with all sections that fit.
    pub(crate) fn seal(&mut self, now: Duration) -> Option<SealedEntry> {
        self.ready_at().filter(|&at| at <= now)?;
        if matches!(self.gathering, Gathering::NotStarted | Gathering::Running) && !self.is_full() {
            self.gathering = Gathering::Running;
            return None;
        }
        self.reset_gathering();
        self.sealed_at = now;
        let mut n_sections = 0;
        let mut n_bytes = ENTRY_HEADER_BYTES;
        for queued in self.queue.iter().take(SECTIONS_MAX) {
            let with_it = n_bytes + section_bytes(&queued.proposal);
            if with_it > ENTRY_BYTES_MAX {
                break;
            }
            n_bytes = with_it;
            n_sections += 1;
        }
        assert!(n_sections > 0, "a section that was admitted fits into an entry");
        let sections = self.queue.iter().take(n_sections).map(|queued| &queued.proposal.body);
        let stored_bytes: usize = sections.map(|body| SECTION_HEADER_BYTES + body.len()).sum();
        let mut entry = EntryBuilder::with_capacity(ENTRY_HEADER_BYTES + stored_bytes);
        let mut recipients = Vec::with_capacity(n_sections);
        for queued in self.queue.drain(..n_sections) {
            self.queue_bytes -= section_bytes(&queued.proposal);
            entry.push(queued.proposal.kind, &queued.proposal.body);
            recipients.push(queued.reply_to);
        }
        assert_eq!(
            self.queue.is_empty(),
            self.queue_bytes == 0,
            "only waiting sections count as queued bytes"
        );
        Some(SealedEntry { entry, n_bytes, recipients })
    }

    /// Records that the entry is in the leader's log.
    pub(crate) fn appended(&mut self, id: EntryId, n_bytes: usize, recipients: Vec<ReplyTo>) {
        assert!(self.in_flight.len() < ENTRIES_IN_FLIGHT_MAX, "the entries in flight are limited");
        assert!(
            self.in_flight.back().is_none_or(|last| id.index > last.id.index),
            "entries are in flight in log order"
        );
        self.in_flight_bytes += n_bytes;
        self.in_flight.push_back(InFlightEntry { id, n_bytes, recipients });
    }

    /// Records that an entry was applied. Returns the receivers of the results of its sections, if it was proposed
    /// here.
    pub(crate) fn applied(&mut self, id: EntryId) -> Vec<ReplyTo> {
        match self.in_flight.front() {
            Some(front) if front.id.index == id.index => {}
            _ => return Vec::new(),
        }
        let Some(entry) = self.in_flight.pop_front() else { return Vec::new() };
        self.in_flight_bytes -= entry.n_bytes;
        assert_eq!(entry.id.term, id.term, "leadership ends before another entry gets this index");
        entry.recipients
    }

    pub(crate) fn clear(&mut self) -> LostProposals {
        let unknown = self.in_flight.drain(..).flat_map(|entry| entry.recipients).collect();
        let refused = self.queue.drain(..).map(|queued| queued.reply_to).collect();
        self.queue_bytes = 0;
        self.in_flight_bytes = 0;
        self.reset_gathering();
        LostProposals { unknown, refused }
    }
}

/// The size with which a section counts towards the limits. A batch counts with its uncompressed size. The dispatcher
/// limits its transactions in the same way.
fn section_bytes(Proposal { kind, body, .. }: &Proposal) -> usize {
    let is_batch = *kind == SectionKind::Records;
    SECTION_HEADER_BYTES + if is_batch { records_bytes(body) } else { body.len() }
}

fn is_dead_letter(proposal: &Proposal) -> bool {
    matches!(Command::parse(&proposal.body), Ok(Command::AddDeadLetter { is_forced: false, .. }))
}

/// Reports the results of the sections of one entry, which was applied with these effects.
pub(crate) fn report_applied(recipients: Vec<ReplyTo>, effects: &[Effect], out: &mut Vec<Output>) {
    // Replies are in the order of their sections.
    let mut replies = effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::CommandApplied { section, reply } => Some((*section, reply)),
            _ => None,
        })
        .peekable();
    for (number, reply_to) in (0..).zip(recipients) {
        let reply = replies.next_if(|&(section, _)| section == number).map(|(_, reply)| reply);
        match (reply_to, reply) {
            (ReplyTo::Outcome(token), _) | (ReplyTo::Records(token), None) => {
                out.push(Output::OutcomeApplied { token });
            }
            // A batch has a reply of this kind only if it was malformed.
            (ReplyTo::Command(token) | ReplyTo::Records(token), Some(reply)) => {
                out.push(Output::CommandApplied { token, reply: reply.clone() });
            }
            (ReplyTo::Command(_), None) | (ReplyTo::Own, _) => {}
        }
    }
}

/// Reports the proposals that get no result from the log, because leadership has ended.
pub(crate) fn report_lost(lost: LostProposals, out: &mut Vec<Output>) {
    let unknown = lost.unknown.into_iter().filter_map(token);
    out.extend(unknown.map(|token| Output::ProposalUnknown { token }));
    report_refused(lost.refused, ProposeRefused::NotLeader, out);
}

/// Reports proposals that are certainly not in the log.
pub(crate) fn report_refused(
    recipients: Vec<ReplyTo>,
    reason: ProposeRefused,
    out: &mut Vec<Output>,
) {
    let tokens = recipients.into_iter().filter_map(token);
    out.extend(tokens.map(|token| Output::ProposalRefused { token, reason }));
}

fn token(reply_to: ReplyTo) -> Option<Token> {
    match reply_to {
        ReplyTo::Records(token) | ReplyTo::Outcome(token) | ReplyTo::Command(token) => Some(token),
        ReplyTo::Own => None,
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::limits::SHARD_UNCOMMITTED_BYTES_MAX;
    use tidings_types::offset::{LogIndex, Term};

    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    fn proposal(token: u64, kind: SectionKind, n_bytes: usize, may_wait: bool) -> Proposal {
        Proposal { token: Token::new(token), kind, body: vec![0; n_bytes].into(), may_wait }
    }

    fn append(proposals: &mut ProposalQueue, index: u64) -> Vec<ReplyTo> {
        let sealed = proposals.seal(NOW).expect("an entry is ready");
        let position = EntryId { index: LogIndex::new(index), term: Term::new(1) };
        proposals.appended(position, sealed.n_bytes, sealed.recipients.clone());
        sealed.recipients
    }

    #[test]
    fn entries_take_all_waiting_sections() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX);
        for token in 1..=3 {
            let batch = proposal(token, SectionKind::Records, ENTRY_BYTES_MAX / 2, false);
            proposals.admit(batch, NOW).unwrap();
        }
        let acks = proposal(4, SectionKind::Acks, 40, true);
        proposals.admit(acks, NOW).unwrap();
        // Two halves and their headers exceed an entry, so each goes alone.
        assert_eq!(append(&mut proposals, 1), [ReplyTo::Records(Token::new(1))]);
        assert_eq!(append(&mut proposals, 2), [ReplyTo::Records(Token::new(2))]);
        let first = proposals.applied(EntryId { index: LogIndex::new(1), term: Term::new(1) });
        assert_eq!(first, [ReplyTo::Records(Token::new(1))]);
        let both = [ReplyTo::Records(Token::new(3)), ReplyTo::Outcome(Token::new(4))];
        assert_eq!(append(&mut proposals, 3), both);
        proposals.admit(proposal(5, SectionKind::Acks, 9, true), NOW).unwrap();
        let lost = proposals.clear();
        assert_eq!(lost.unknown.len(), 3);
        assert_eq!(lost.refused, [ReplyTo::Outcome(Token::new(5))]);
        assert_eq!((proposals.queue_bytes, proposals.in_flight_bytes), (0, 0));
    }

    #[test]
    fn entries_beyond_the_second_one_follow_at_an_interval() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX);
        let mut now = NOW;
        for number in 0..=ENTRIES_IN_FLIGHT_MAX {
            let batch = proposal(number as u64, SectionKind::Records, 99, false);
            proposals.admit(batch, now).unwrap();
            now += if number < ENTRIES_IN_FLIGHT { Duration::ZERO } else { PIPELINE_INTERVAL };
            assert_eq!(proposals.ready_at(), (number < ENTRIES_IN_FLIGHT_MAX).then_some(now));
            if let Some(sealed) = proposals.seal(now) {
                proposals.appended(
                    EntryId { index: LogIndex::new(number as u64), term: Term::new(1) },
                    99,
                    sealed.recipients,
                );
            }
        }
    }

    #[test]
    fn burst_of_sections_shares_one_entry() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX).with_gathering(true);
        for index in 1..=2 {
            // The end of an earlier gathering must not count for this entry.
            proposals.end_gathering();
            for token in 1..=3 {
                proposals.admit(proposal(token, SectionKind::Records, 99, false), NOW).unwrap();
                assert!(proposals.seal(NOW).is_none() && proposals.is_gathering());
            }
            proposals.end_gathering();
            assert_eq!(append(&mut proposals, index).len(), 3);
            assert!(!proposals.is_gathering());
        }
    }

    #[test]
    fn gathering_ends_with_a_large_entry_and_with_leadership() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX).with_gathering(true);
        let batch = |n_bytes| proposal(1, SectionKind::Records, n_bytes, false);
        proposals.admit(batch(99), NOW).unwrap();
        assert!(proposals.seal(NOW).is_none());
        assert_eq!(proposals.clear().refused.len(), 1);
        assert!(!proposals.is_gathering());
        proposals.admit(batch(ENTRY_BYTES_MAX / 2), NOW).unwrap();
        assert!(proposals.seal(NOW).is_some() && !proposals.is_gathering());
    }

    #[test]
    fn acks_alone_wait_for_other_sections() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX);
        let acks = |token| proposal(token, SectionKind::Acks, 40, true);
        proposals.admit(acks(1), NOW).unwrap();
        assert!(proposals.seal(NOW).is_none());
        assert_eq!(proposals.ready_at(), Some(NOW + OUTCOMES_DELAY_MAX));
        let sealed = proposals.seal(NOW + OUTCOMES_DELAY_MAX).unwrap();
        assert_eq!(sealed.recipients.len(), 1);
        proposals.admit(acks(2), NOW).unwrap();
        proposals.admit(proposal(3, SectionKind::Transaction, 9, false), NOW).unwrap();
        assert_eq!(proposals.seal(NOW).unwrap().recipients.len(), 2);
        proposals.admit(acks(4), NOW).unwrap();
        assert!(proposals.hurry() && proposals.seal(NOW).is_some());
    }

    /// When the queue is full for events, outcomes must still be accepted.
    #[test]
    fn proposals_over_the_limit_are_refused() {
        let mut proposals = ProposalQueue::new(SHARD_UNCOMMITTED_BYTES_MAX);
        let batch = |token| proposal(token, SectionKind::Records, ENTRY_BYTES_MAX / 2, false);
        let n_taken =
            (0..100).take_while(|&token| proposals.admit(batch(token), NOW).is_ok()).count();
        assert_eq!(n_taken, 2 * SHARD_UNCOMMITTED_BYTES_MAX / ENTRY_BYTES_MAX);
        assert_eq!(proposals.admit(batch(0), NOW), Err(ProposeRefused::Busy));
        proposals.admit(proposal(0, SectionKind::Acks, 99, true), NOW).unwrap();
        let huge = proposal(0, SectionKind::Transaction, ENTRY_BYTES_MAX, false);
        let refused = proposals.admit(huge, NOW);
        assert!(matches!(refused, Err(ProposeRefused::TooLarge { .. })));
    }
}
