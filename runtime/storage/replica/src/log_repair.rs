//! The repair of a log that cannot be opened: fills its gaps with the entries of peers, and writes it again.
//!
//! ```text
//!   for each gap   own doubtful entries ─▶ each peer in turn ─┬─ the entries continue the chain ─▶ next gap
//!                           ▲                                 ├─ a cut is safe ─▶ the log ends before the gap
//!                           └──────────── pause ──────────────┘
//! ```
//!
//! A cut gives up intact entries, and if every node did that, entries with two good copies would be lost. So a log is
//! cut in only two cases:
//! - A running voter cannot send the entries, because it has purged them or has other entries, and its log is at least
//!   as up to date. It then has every committed entry that this log has.
//! - All peers have shown all their entries at these indexes, and none has the entries of this log. They were never
//!   committed, unless all these peers are learners.
//!
//! If a running peer has purged the entries, a later checkpoint becomes the base of this log. The entries after it stay,
//! and the repair of the archive fetches the events before it. An own checkpoint is better than a cut, because the rows
//! stay too. The checkpoint of that peer is the last resort. A gap that is too large for the memory is treated as if
//! running peers had purged it.
//!
//! The entries that the log gives up are [kept](Survey::keep_and_rewrite). A peer can use them only until it gives up
//! its own entries, so peers that do not run yet get a head start.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tidings_log::{
    Checkpoint, CorruptedPart, Disk, EntrySpool, FetchedEntry, Gap, LogBase, LogEntry, LogOptions,
    OpenError, Rewrite, Survey, TailLoss, checkpoint,
};
use tidings_state_machine::StateMachine;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::Checksum;
use tidings_types::offset::{EntryId, LogIndex};

use crate::apply::topic_starts;
use crate::checkpoint_fetch::CheckpointFetch;
use crate::entries_copy::{Coverage, EntriesCopy};
use crate::history::{checksum_after, has_checksum, is_chained};
use crate::interface::Output;
use crate::reapply::EarlierState;
use crate::repair::CopySearch;
use crate::repair_wire::{Answer, RepairReply, Wanted};
use crate::skipped_entries::SkippedEntries;
use crate::storage::{self, ConsensusState};
use crate::wire;

/// The pause after all peers were asked in vain.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The time in which peers that start together fill each other's gaps, before any of them gives up entries. A node that
/// gives them up can lose its rows too, and the store of the running peer may be the one that is corrupted.
const HEAD_START: Duration = Duration::from_secs(5);
/// The runs of missing entries that the problem names.
const NAMED_RUNS_MAX: usize = 8;
/// The memory for fetched entries, beyond which a repair takes no more entries from running peers, and holds those of
/// waiting peers in a file.
const FETCHED_BYTES_MAX: usize = if cfg!(test) { 24 << 10 } else { 128 << 20 };

pub(crate) struct LogRepair {
    survey: Survey,
    base: LogBase,
    /// The gaps that are not filled yet. The first one is being worked on.
    gaps: VecDeque<Gap>,
    rewrite: Rewrite,
    /// Whether a running peer must confirm that it has the entries that the base skips. If none does in a round, this
    /// node archives their events itself.
    awaits_cover: bool,
    skipped: SkippedEntries,
    search: CopySearch,
    /// The peer that has filled the last gap. It is asked first.
    helper: Option<NodeId>,
    round: Option<Round>,
    paused_until: Duration,
    /// The end of the head start, which begins with the first round that fails.
    head_start_end: Option<Duration>,
    /// The peers that were silent in the last round, if that round has failed.
    silent: Option<Vec<NodeId>>,
    next_base: Option<NextBase>,
    /// The base of the corrupted log, if `base` is a later checkpoint.
    old_base: Option<LogIndex>,
    seed: u64,
}

/// The search for a checkpoint in or beyond the first gap. The rounds go on meanwhile.
struct NextBase {
    fetch: CheckpointFetch,
    /// The running peers that have purged the start of the gap.
    peers: Vec<NodeId>,
}

/// One attempt to fill a gap, in which each peer is asked once.
struct Round {
    range: Range<LogIndex>,
    /// The newest version of each entry. A peer's entries replace those of earlier peers.
    entries: BTreeMap<LogIndex, FetchedEntry>,
    spool: EntrySpool,
    /// The peers that have shown all that they have, or are silent.
    asked: BTreeMap<NodeId, Option<PeerFacts>>,
    asking: Option<Asking>,
    /// The memory of its entries, and of the entries of earlier gaps.
    n_bytes: usize,
}

/// The peer that is being asked.
struct Asking {
    peer: NodeId,
    next: LogIndex,
    facts: PeerFacts,
}

/// What a peer's copies have shown.
#[derive(Clone, Copy, Default)]
struct PeerFacts {
    coverage: Coverage,
    running_end: Option<EntryId>,
    is_learner: bool,
    /// The entries that it has sent from its log.
    n_entries: u64,
}

impl LogRepair {
    /// Fills the gaps for which this node's own entries are enough. `None` if the log has no holes, or if the repair
    /// needs a peer and the node is alone.
    pub(crate) fn begin(
        survey: Survey,
        base: LogBase,
        is_alone: bool,
        seed: u64,
    ) -> Result<Option<Self>, OpenError> {
        let gaps = survey.gaps(base.id());
        if gaps.is_empty() && survey.corrupted_files().next().is_none() && !base.skips_entries {
            return Ok(None);
        }
        let last = survey.last(base.id()).index;
        let mut repair = Self {
            rewrite: Rewrite { base: base.id(), last, fetched: BTreeMap::new() },
            // A hole may hide a purge up to the base, but the checkpoint of an earlier purge may just as well be lost.
            awaits_cover: base.skips_entries || !is_alone && base.id().index > survey.purged(),
            skipped: SkippedEntries::new(seed.wrapping_add(1 << 63)),
            gaps: VecDeque::new(),
            survey,
            base,
            search: CopySearch::new(seed),
            helper: None,
            round: None,
            paused_until: Duration::ZERO,
            head_start_end: None,
            silent: None,
            next_base: None,
            old_base: None,
            seed,
        };
        for gap in gaps {
            let own = repair.own_entries(gap.first..gap.anchor.index.next())?;
            // The checksum before this gap may depend on an earlier gap.
            if !(repair.gaps.is_empty() && repair.fill(gap, &own, is_alone)?) {
                repair.gaps.push_back(gap);
            }
        }
        let needs_peer = !repair.is_ready() || repair.survey.tail_loss() == TailLoss::Entries;
        Ok((!(is_alone && needs_peer)).then_some(repair))
    }

    pub(crate) const fn survey(&self) -> &Survey {
        &self.survey
    }

    /// The memory of the entries of the gaps that are filled.
    #[cfg(test)]
    pub(crate) fn filled_bytes(&self) -> usize {
        self.rewrite.fetched.values().map(FetchedEntry::memory_bytes).sum()
    }

    /// Whether the log can be written.
    pub(crate) fn is_ready(&self) -> bool {
        self.gaps.is_empty() && !self.awaits_cover
    }

    /// Writes the repaired log, and returns the parts that were corrupted.
    pub(crate) fn finish(
        &self,
        disk: &dyn Disk,
        options: &LogOptions,
    ) -> Result<Vec<CorruptedPart>, OpenError> {
        assert!(self.is_ready(), "every gap is filled or cut off");
        let state =
            self.base.checkpoint.as_ref().and_then(|it| StateMachine::decode(&it.state).ok());
        let starts = state.as_ref().map(topic_starts).unwrap_or_default();
        self.survey.archive_given_up::<EarlierState>(&self.rewrite, &starts)?;
        if let Some((old_base, fetched)) = self.old_base.zip(self.base.checkpoint.as_ref()) {
            let what = "writing the checkpoint before the repaired log".to_owned();
            // After a crash before the swap, the next repair needs the old base again.
            checkpoint::write_keeping(disk, fetched, &[old_base, fetched.index])
                .map_err(|source| OpenError::Io { what, source })?;
        }
        self.survey.keep_and_rewrite(options, &self.rewrite)?;
        let files = self.survey.corrupted_files().map(CorruptedPart::File);
        Ok(files.chain(self.missing(self.rewrite.base.index.next())).collect())
    }

    /// Sends the next request, if one is due.
    pub(crate) fn poll(
        &mut self,
        now: Duration,
        peers: &[NodeId],
        out: &mut Vec<Output>,
    ) -> Result<(), OpenError> {
        if let Some(NextBase { fetch, peers }) = &mut self.next_base {
            fetch.poll(now, peers, out);
        }
        if self.awaits_cover && self.silent.is_some() {
            self.skipped.poll(&self.survey, &self.base, now, peers, out)?;
            self.awaits_cover = !self.skipped.are_archived();
        }
        while !self.is_ready() && now >= self.paused_until {
            let mut round = match self.round.take() {
                Some(round) => round,
                None => self.begin_round()?,
            };
            let unasked = peers.iter().copied().filter(|peer| !round.asked.contains_key(peer));
            let unasked = unasked.min_by_key(|&peer| Some(peer) != self.helper);
            let next = round.range.start;
            let first_request = |peer| Asking { peer, next, facts: PeerFacts::default() };
            let Some(asking) = round.asking.take().or(unasked.map(first_request)) else {
                self.end_round(&round, now)?;
                continue;
            };
            self.search.want(Some(Wanted::Entries(asking.next..round.range.end)));
            self.search.poll(now, &[asking.peer], out);
            if self.search.failure().is_none() {
                self.round = Some(Round { asking: Some(asking), ..round });
                break;
            }
            self.search.want(None);
            round.asked.insert(asking.peer, None);
            self.round = Some(round);
        }
        Ok(())
    }

    pub(crate) fn replied(
        &mut self,
        now: Duration,
        from: NodeId,
        reply: &RepairReply,
    ) -> Result<(), OpenError> {
        if let Some(NextBase { fetch, .. }) = &mut self.next_base {
            fetch.replied(now, from, reply);
            if let Some(fetched) = fetch.take() {
                self.start_after(fetched);
            }
        }
        self.skipped.replied(now, from, reply)?;
        let Some(Answer::Entries(copy)) = self.search.replied(now, from, reply) else {
            return Ok(());
        };
        self.search.want(None);
        let Some(mut round) = self.round.take() else { return Ok(()) };
        if let Some(facts) = round.add(copy)?
            && let Some(&gap) = self.gaps.front()
        {
            let is_of_one_log = facts.n_entries == round.range.end.since(round.range.start);
            if self.fill(gap, &round.entries, is_of_one_log)? {
                self.gaps.pop_front();
                self.next_base = None;
                self.helper = Some(from);
                self.silent = None;
                return Ok(());
            }
        }
        self.round = Some(round);
        Ok(())
    }

    /// What the repair waits for, and what an operator can do.
    pub(crate) fn problem(&self) -> String {
        let skipped = self.skipped.missing().filter(|_| self.awaits_cover);
        let skipped = skipped.map(|it| Gap {
            first: it.start,
            anchor: EntryId { index: it.end, ..self.rewrite.base },
        });
        let Some(gap) = self.gaps.front().copied().or(skipped) else {
            return "the log and the checkpoint at its start are corrupted; this node waits for a \
                    running node that has their entries. Start the other nodes"
                .to_owned();
        };
        let runs = self.missing(gap.first).take(NAMED_RUNS_MAX).map(|run| run.to_string());
        let mut runs = runs.collect::<Vec<_>>().join(", ");
        if runs.is_empty() {
            runs = format!("a part before entry {}", gap.anchor.index);
        }
        match self.silent.as_deref() {
            None => format!("the log has lost {runs}; this node asks its peers for a good copy"),
            Some([]) => format!(
                "the log has lost {runs}, and no other node has a good copy. This node keeps asking. \
                 If no node can start, restore a backup: `tidings backup restore --help`"
            ),
            Some(silent) => {
                let names: Vec<_> = silent.iter().map(ToString::to_string).collect();
                format!(
                    "the log has lost {runs}, and no node that has replied has a good copy. Start {}",
                    names.join(" and ")
                )
            }
        }
    }

    /// The entries from this index on that have no intact frame.
    fn missing(&self, first: LogIndex) -> impl Iterator<Item = CorruptedPart> {
        let end = self.survey.last(self.rewrite.base).index.next();
        let runs = self.survey.missing(first..end).into_iter();
        runs.map(|run| CorruptedPart::Entries { first: *run.start(), last: *run.end() })
    }

    fn own_entries(
        &self,
        range: Range<LogIndex>,
    ) -> Result<BTreeMap<LogIndex, FetchedEntry>, OpenError> {
        let entries = self.survey.read_entries(range, usize::MAX)?;
        Ok(entries.into_iter().map(|entry| (entry.index, entry.into())).collect())
    }

    /// Without a gap, the round asks for no entry, and only for the ends of the peers' logs.
    fn begin_round(&self) -> Result<Round, OpenError> {
        let end = self.rewrite.last.next();
        let range = self.gaps.front().map_or(end..end, |gap| gap.first..gap.anchor.index.next());
        let entries = self.own_entries(range.clone())?;
        let held = entries.values().chain(self.rewrite.fetched.values());
        let n_bytes = held.map(FetchedEntry::memory_bytes).sum();
        let spool = self.survey.spool();
        Ok(Round { range, entries, spool, asked: BTreeMap::new(), asking: None, n_bytes })
    }

    /// Decides about a gap that no peer could fill.
    fn end_round(&mut self, round: &Round, now: Duration) -> Result<(), OpenError> {
        let own = self.survey.last(self.rewrite.base);
        let reaches = |facts: &PeerFacts, last: EntryId| {
            let is_up_to_date = |end: EntryId| (end.term, end.index) >= (last.term, last.index);
            facts.coverage != Coverage::Corrupted && facts.running_end.is_some_and(is_up_to_date)
        };
        let covers = |facts: &PeerFacts| reaches(facts, own);
        // The base is committed, so a log that reaches it has all the entries that it skips.
        let base = self.rewrite.base;
        self.awaits_cover &= !round.asked.values().flatten().any(|facts| reaches(facts, base));
        // A learner never leads, so entries that only it has kept would be lost.
        let voters = || round.asked.values().flatten().filter(|facts| !facts.is_learner);
        let is_running =
            |facts: &Option<PeerFacts>| facts.is_some_and(|it| it.running_end.is_some());
        let head_start_end = *self.head_start_end.get_or_insert(now + HEAD_START);
        let may_give_up = now >= head_start_end || round.asked.values().all(is_running);
        let purgers = if may_give_up { round.purgers() } else { Vec::new() };
        if let Some(gap) = self.gaps.front().filter(|_| !purgers.is_empty())
            && let Some(later) = self.survey.own_checkpoint(gap.first)?
        {
            self.start_after(later);
            return Ok(());
        }
        let is_covered = may_give_up && voters().any(covers);
        let is_complete = |facts: &Option<PeerFacts>| {
            facts.is_some_and(|facts| facts.coverage == Coverage::Complete)
        };
        let mut indexes = (round.range.start.get()..round.range.end.get()).map(LogIndex::new);
        let first_unknown = indexes.find(|index| !round.entries.contains_key(index));
        let anchor = self.gaps.front().map(|gap| gap.anchor.index);
        let is_uncommitted = voters().next().is_some()
            && round.asked.values().all(is_complete)
            && self.survey.commit() < first_unknown.or(anchor).unwrap_or_default();
        if let Some(gap) = self.gaps.front().filter(|_| is_covered || is_uncommitted) {
            let last = LogIndex::new(gap.first.get() - 1);
            tracing::warn!(%last, is_covered, "cutting the log before a hole; no committed entry is lost");
            self.rewrite.last = last;
            self.gaps.clear();
        }
        self.seek_base(purgers);
        let silent = round.asked.iter().filter(|(_, facts)| facts.is_none());
        self.silent = Some(silent.map(|(&peer, _)| peer).collect());
        self.paused_until = now + ROUND_PAUSE;
        Ok(())
    }

    /// Asks for a checkpoint, if a gap is left that these peers have purged.
    fn seek_base(&mut self, peers: Vec<NodeId>) {
        let running = self.next_base.take().map(|it| it.fetch);
        if let Some(gap) = self.gaps.front().filter(|_| !peers.is_empty()) {
            let first_id = self.seed.wrapping_add(gap.first.get() << 32);
            let fetch = running.unwrap_or_else(|| CheckpointFetch::new(gap.first, first_id));
            self.next_base = Some(NextBase { fetch, peers });
        }
    }

    /// Makes a later checkpoint the base. A gap that ends with it stays, without entries, because its anchor must
    /// still continue the chain.
    fn start_after(&mut self, later: Checkpoint) {
        self.old_base.get_or_insert(self.rewrite.base.index);
        self.base = LogBase { checkpoint: Some(later), skips_entries: true };
        let base = self.base.id();
        tracing::warn!(base = %base.index, "the log starts again after a later checkpoint");
        let last = self.survey.last(base).index;
        self.rewrite = Rewrite { base, last, fetched: BTreeMap::new() };
        self.gaps.retain(|gap| base.index < gap.anchor.index && gap.anchor.index <= last);
        if let Some(gap) = self.gaps.front_mut() {
            gap.first = gap.first.max(base.index.next());
        }
        self.awaits_cover = false;
        self.next_base = None;
        self.round = None;
        self.silent = None;
        self.search.want(None);
    }

    /// Takes the entries of a gap, if they continue the chain on both sides. The first checksum after the gap confirms
    /// that. If there is none, the entries must be of one log that also has the anchor: logs with a common entry are equal
    /// up to it.
    fn fill(
        &mut self,
        gap: Gap,
        entries: &BTreeMap<LogIndex, FetchedEntry>,
        is_of_one_log: bool,
    ) -> Result<bool, OpenError> {
        let before_anchor = entries.range(gap.first..gap.anchor.index);
        if (before_anchor.clone().count() as u64) < gap.anchor.index.since(gap.first) {
            return Ok(false);
        }
        let anchor = self.entry(gap.anchor.index)?;
        let peers_anchor = entries.get(&anchor.index).map(FetchedEntry::read).transpose()?;
        let is_common = is_of_one_log && peers_anchor.as_ref() == Some(&anchor);
        let mut checksum = self.checksum_before(gap.first)?;
        let after_gap = self.entries_until_checksum(anchor.index)?;
        let is_confirmed = after_gap.last().and_then(of_log).as_ref().is_some_and(has_checksum);
        let in_gap = before_anchor.clone().map(|(_, entry)| entry.read());
        for entry in in_gap.chain(after_gap.into_iter().map(Ok)) {
            let Some(entry) = of_log(&entry?).filter(|entry| is_chained(checksum, entry)) else {
                return Ok(false);
            };
            checksum = checksum_after(checksum, &entry);
        }
        let is_filled = is_confirmed || is_common;
        if is_filled {
            self.rewrite
                .fetched
                .extend(before_anchor.map(|(&index, entry)| (index, entry.clone())));
        }
        Ok(is_filled)
    }

    /// The entries from an anchor on, up to the first that has a checksum, or else up to the next gap or the end.
    fn entries_until_checksum(&self, anchor: LogIndex) -> Result<Vec<LogEntry>, OpenError> {
        let mut entries = vec![self.entry(anchor)?];
        let mut next = anchor.next();
        while !entries.last().and_then(of_log).as_ref().is_some_and(has_checksum)
            && next <= self.rewrite.last
            && !self.survey.has_doubtful(next..next.next())
            && let Some(entry) = self.survey.read_entries(next..next.next(), 0)?.pop()
        {
            entries.push(entry);
            next = next.next();
        }
        Ok(entries)
    }

    /// The checksum of the entry before a gap. All earlier gaps must be filled.
    fn checksum_before(&self, first: LogIndex) -> Result<Checksum, OpenError> {
        let mut without_checksum = Vec::new();
        let mut stored = None;
        for index in (self.rewrite.base.index.next().get()..first.get()).rev() {
            match of_log(&self.entry(LogIndex::new(index))?) {
                Some(entry) if has_checksum(&entry) => {
                    stored = Some(Checksum::stored_in(&entry.data));
                    break;
                }
                entry => without_checksum.extend(entry),
            }
        }
        let start = stored.unwrap_or_else(|| self.base_checksum());
        Ok(without_checksum.iter().rev().fold(start, checksum_after))
    }

    fn base_checksum(&self) -> Checksum {
        // No entry continues the chain of a checkpoint that cannot be decoded.
        let state = self.base.checkpoint.as_ref().and_then(|it| ConsensusState::decode(it).ok());
        state.and_then(|it| it.history.checksum(it.history.last())).unwrap_or_default()
    }

    /// An entry outside of the gaps that are left.
    fn entry(&self, index: LogIndex) -> Result<LogEntry, OpenError> {
        if let Some(entry) = self.rewrite.fetched.get(&index) {
            return entry.read();
        }
        let intact = self.survey.read_entries(index..index.next(), 0)?.pop();
        Ok(intact.expect("an entry outside of the gaps is intact"))
    }
}

impl Round {
    /// The running peers that have purged the start of the gap.
    fn purgers(&self) -> Vec<NodeId> {
        let has_purged =
            |facts: PeerFacts| facts.coverage == Coverage::Purged && facts.running_end.is_some();
        let peers = self.asked.iter().filter(|(_, facts)| facts.is_some_and(has_purged));
        peers.map(|(&peer, _)| peer).collect()
    }

    /// Adds a copy of the peer that is being asked. Returns the facts about that peer if it was its last copy.
    fn add(&mut self, copy: EntriesCopy) -> Result<Option<PeerFacts>, OpenError> {
        let Some(Asking { peer, next, mut facts }) = self.asking.take() else { return Ok(None) };
        facts.coverage = facts.coverage.max(copy.coverage);
        facts.running_end = copy.running_end;
        facts.is_learner = copy.is_learner;
        if self.n_bytes >= FETCHED_BYTES_MAX && facts.running_end.is_some() {
            facts.coverage = facts.coverage.max(Coverage::Purged);
            self.asked.insert(peer, Some(facts));
            return Ok(Some(facts));
        }
        let wanted = next..self.range.end;
        for entry in copy.entries.into_iter().filter(|it| wanted.contains(&it.index)) {
            // A peer also sends entries that it has given up, or doubts. A later leader may have replaced those.
            let is_in_log = match copy.running_end {
                Some(end) => copy.coverage == Coverage::Complete && entry.index <= end.index,
                None => copy.coverage != Coverage::Corrupted,
            };
            facts.n_entries += u64::from(is_in_log);
            self.hold(entry)?;
        }
        if copy.next > next && copy.next < self.range.end {
            self.asking = Some(Asking { peer, next: copy.next, facts });
            return Ok(None);
        }
        self.asked.insert(peer, Some(facts));
        Ok(Some(facts))
    }

    fn hold(&mut self, entry: LogEntry) -> Result<(), OpenError> {
        let index = entry.index;
        let known = self.entries.get(&index).map(FetchedEntry::read).transpose()?;
        if known.as_ref() == Some(&entry) {
            return Ok(());
        }
        let has_capacity = self.n_bytes < FETCHED_BYTES_MAX;
        let held = if has_capacity { entry.into() } else { self.spool.put(&entry)? };
        self.n_bytes += held.memory_bytes();
        self.n_bytes -= self.entries.insert(index, held).map_or(0, |old| old.memory_bytes());
        Ok(())
    }
}

/// The entry for raft-rs; `None` if its kind is unknown.
fn of_log(entry: &LogEntry) -> Option<raft::eraftpb::Entry> {
    wire::entry_type(entry.kind).map(|_| storage::of_log(entry.clone()))
}
