//! The repair of events: one suspect after another gets a patch, whose holes the peers fill.
//!
//! ```text
//!   salvaging ─▶ fetching, one hole at a time ─┬─▶ repairing
//!                                              └─▶ no good copy: the suspect waits, and is tried again
//! ```
//!
//! A peer sends only events that it can read, and the gaps of its own compactions and erasures. So events that it lacks
//! or has trimmed stay holes. Only offsets that an operator has given up become gaps without a copy.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tidings_log::{ArchiveFile, CorruptedPart, Patch, Reader, RepairProgress, Repaired, Suspect};
use tidings_state_machine::StateMachine;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::seam::TurnTime;

use crate::interface::{DiskTask, Output};
use crate::repair::CopySearch;
use crate::repair_wire::{Answer, RepairReply, Wanted};

/// The pause before a suspect is tried again. Each try reads its whole file.
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The repair of the events of one replica.
pub(crate) struct ArchiveRepair {
    reader: Reader,
    search: CopySearch,
    job: Option<Job>,
    /// The suspects whose last try has failed.
    waiting: BTreeMap<Suspect, Waiting>,
}

/// What a repair needs to know about the cluster.
#[derive(Clone, Copy)]
pub(crate) struct ClusterFacts<'a> {
    pub(crate) state: &'a StateMachine,
    pub(crate) peers: &'a [NodeId],
    pub(crate) is_leader: bool,
}

/// One try to repair a suspect.
struct Job {
    suspect: Suspect,
    /// The last erasure that the state had forgotten when the try began. Each peer that helps must have applied it.
    forgotten: LogIndex,
    /// `None` while a disk task has it, or makes it.
    patch: Option<Box<Patch>>,
    /// The offset before which all peers were asked for the remaining holes.
    searched: Offset,
    /// The peers that have not replied to the last of these requests.
    silent: Vec<NodeId>,
    has_given_up: bool,
}

struct Waiting {
    retry_at: Duration,
    /// The parts that the record of repairs shows for the suspect.
    shown: Vec<CorruptedPart>,
}

impl ArchiveRepair {
    pub(crate) const fn new(reader: Reader, seed: u64) -> Self {
        // The other searches of a replica have the same seed.
        let search = CopySearch::new(seed ^ u64::from_le_bytes(*b"  events"));
        Self { reader, search, job: None, waiting: BTreeMap::new() }
    }

    /// Whether any suspect is being repaired, or waits for its next try.
    pub(crate) fn is_running(&self) -> bool {
        self.job.is_some() || !self.waiting.is_empty()
    }

    /// Begins a try, asks a peer, or ends the try, whichever is due.
    pub(crate) fn advance(
        &mut self,
        now: Duration,
        cluster: ClusterFacts<'_>,
        out: &mut Vec<Output>,
    ) {
        let forgotten = cluster.state.erasures().last_forgotten_erasure();
        // The patch may have events of an erasure that is forgotten by now, and nothing could identify them.
        if self.job.take_if(|job| job.patch.is_some() && job.forgotten != forgotten).is_some() {
            self.search.want(None);
        }
        let Some(job) = &mut self.job else { return self.begin(now, forgotten, out) };
        let Some(patch) = &mut job.patch else { return };
        let topic = job.suspect.topic();
        for offsets in cluster.state.losses().given_up(topic) {
            job.has_given_up |= patch.give_up(&offsets);
        }
        while !patch.is_full()
            && let Some(events) = patch.holes().iter().find(|it| it.end > job.searched).cloned()
        {
            let end = events.end;
            self.search.want(Some(Wanted::Events { topic, events, applied_min: forgotten }));
            self.search.poll(now, cluster.peers, out);
            let Some(silent) = self.search.failure() else { return };
            job.searched = end;
            job.silent = silent;
        }
        self.search.want(None);
        if let Some(patch) = job.patch.take_if(|patch| patch.is_worth_writing()) {
            let erasures = cluster.state.erasures().after(LogIndex::ZERO).collect();
            out.push(Output::Run(DiskTask::RepairArchive { patch, erasures }));
        } else {
            self.end_without_copy(now, cluster);
        }
    }

    /// Begins with the suspect that has waited longest, and with new suspects before all others.
    fn begin(&mut self, now: Duration, forgotten: LogIndex, out: &mut Vec<Output>) {
        let retry_at = |suspect: &Suspect| self.waiting.get(suspect).map(|it| it.retry_at);
        let next = self.reader.archive().suspects().into_iter().min_by_key(retry_at);
        if let Some(suspect) = next.filter(|it| retry_at(it) <= Some(now)) {
            self.job = Some(Job {
                suspect,
                forgotten,
                patch: None,
                searched: Offset::ZERO,
                silent: Vec::new(),
                has_given_up: false,
            });
            out.push(Output::Run(DiskTask::SalvageEvents(suspect)));
        }
    }

    /// Takes the patch with the intact events of this node. `None` if the suspect needs no repair any more.
    pub(crate) fn salvaged(&mut self, patch: Option<Box<Patch>>) {
        let Some(job) = &mut self.job else { return };
        if patch.is_none() {
            self.end();
            return;
        }
        job.patch = patch;
        if !self.waiting.contains_key(&job.suspect) {
            self.reader.repairs().update(&part_of(job.suspect), RepairProgress::Running);
        }
    }

    pub(crate) fn replied(&mut self, now: Duration, from: NodeId, reply: &RepairReply) {
        let Some(Answer::Events(file)) = self.search.replied(now, from, reply) else { return };
        let Some(patch) = self.job.as_mut().and_then(|job| job.patch.as_mut()) else { return };
        match ArchiveFile::parse(file) {
            Ok((_, blocks)) => blocks.iter().for_each(|block| patch.add(block)),
            Err(error) => tracing::warn!(%from, %error, "dropping a malformed copy of events"),
        }
    }

    pub(crate) fn repaired(&mut self, repaired: Repaired, now: TurnTime) {
        match self.end().filter(|_| repaired == Repaired::Wholly) {
            Some(Job { suspect, has_given_up: true, .. }) => {
                tracing::warn!(part = %part_of(suspect), "events that were given up are gaps now");
            }
            Some(Job { suspect, .. }) => {
                self.reader.repairs().finish(part_of(suspect), now.wall_ms)
            }
            None => {}
        }
    }

    /// Records that a disk task has failed, for example on a full disk.
    pub(crate) fn failed(&mut self, now: Duration) {
        let Some(Job { suspect, .. }) = self.job.take() else { return };
        self.wait(suspect, vec![part_of(suspect)], &RepairProgress::Running, now);
    }

    /// Ends a try after which holes remain, and reports them.
    fn end_without_copy(&mut self, now: Duration, cluster: ClusterFacts<'_>) {
        let Some(Job { suspect, patch: Some(patch), silent, .. }) = self.job.take() else { return };
        let topic = suspect.topic();
        let start =
            cluster.state.retention().retained_start(topic).unwrap_or(Offset::new(u64::MAX));
        let retained = patch.holes().iter().map(|hole| hole.start.max(start)..hole.end);
        let mut lost: Vec<_> = retained.filter(|hole| !hole.is_empty()).collect();
        if cluster.is_leader {
            lost.iter().for_each(|hole| self.reader.check_retained(topic, hole.clone()));
        } else if !self.reader.is_corrupted() {
            // A follower can lack events because an entry that it has not applied yet trims them.
            lost.clear();
        }
        let parts = lost.into_iter().map(|hole| events_part(topic, hole)).collect();
        self.wait(suspect, parts, &RepairProgress::NoCopy { silent }, now);
    }

    /// Lets a suspect wait for its next try, and shows these parts for it meanwhile.
    fn wait(
        &mut self,
        suspect: Suspect,
        shown: Vec<CorruptedPart>,
        progress: &RepairProgress,
        now: Duration,
    ) {
        self.hide(suspect, &shown);
        shown.iter().for_each(|part| self.reader.repairs().update(part, progress.clone()));
        self.waiting.insert(suspect, Waiting { retry_at: now + RETRY_AFTER, shown });
    }

    /// Ends the try, and forgets its suspect.
    fn end(&mut self) -> Option<Job> {
        let job = self.job.take()?;
        self.hide(job.suspect, &[]);
        Some(job)
    }

    /// Takes the parts of a suspect out of the record of repairs, except for the `kept` parts.
    fn hide(&mut self, suspect: Suspect, kept: &[CorruptedPart]) {
        let shown =
            self.waiting.remove(&suspect).map_or_else(|| vec![part_of(suspect)], |it| it.shown);
        for part in shown.iter().filter(|part| !kept.contains(part)) {
            self.reader.repairs().cancel(part);
        }
    }
}

const fn part_of(suspect: Suspect) -> CorruptedPart {
    events_part(suspect.topic(), suspect.offsets())
}

const fn events_part(topic: TopicId, offsets: Range<Offset>) -> CorruptedPart {
    CorruptedPart::Events { topic, first: offsets.start, end: offsets.end }
}
