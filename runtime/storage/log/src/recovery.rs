//! Recovery plan for a data directory: whether the log can start, and from which checkpoint.

use std::collections::BTreeMap;
use std::io;

use tidings_types::offset::{EntryId, LogIndex, Position, Term};

use crate::checkpoint::{self, Checkpoint, Origin};
use crate::directory_scan::{LogEnd, UsedSegment, failed, read_segment};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::index_file::{self, IndexHead, unless_unreadable};
use crate::section_index::{SectionIndex, parse_local};
use crate::segment::index_name;
use crate::segment_entries::{ClosedSegment, SegmentEntries};
use crate::terms::Terms;

/// Everything that is needed to start the log.
pub(crate) struct RecoveryPlan {
    /// The segments before the last segment.
    pub(crate) earlier: Vec<EarlierSegment>,
    pub(crate) start: RecoveryStart,
    pub(crate) terms: Terms,
    /// Term and position of each entry after the starting point.
    pub(crate) entries: Vec<(Term, Position)>,
}

pub(crate) enum EarlierSegment {
    /// A segment with an index file.
    Indexed(IndexHead),
    /// A segment without an index file, so all its frames were read.
    Unindexed(ClosedSegment),
}

/// The terms of a segment's entries.
struct SegmentTerms {
    runs: Vec<EntryId>,
    last: Option<LogIndex>,
    reset: Option<EntryId>,
}

impl SegmentTerms {
    fn of(entries: &SegmentEntries) -> Self {
        Self { runs: entries.runs(), last: entries.last(), reset: entries.reset }
    }
}

/// The state to start from.
#[derive(Default)]
pub(crate) struct RecoveryStart {
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) local: BTreeMap<u64, SectionIndex>,
    /// Paths of newer checkpoints that are corrupted; they must be removed.
    pub(crate) corrupted: Vec<String>,
}

fn io_error(what: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { what: what.to_owned(), source }
}

impl EarlierSegment {
    pub(crate) fn max_index(&self) -> LogIndex {
        match self {
            Self::Indexed(head) => head.max_index,
            Self::Unindexed(closed) => closed.entries.max_index,
        }
    }

    fn segment_terms(&self) -> SegmentTerms {
        match self {
            Self::Indexed(head) => {
                SegmentTerms { runs: head.runs.clone(), last: head.last(), reset: head.reset }
            }
            Self::Unindexed(closed) => SegmentTerms::of(&closed.entries),
        }
    }

    fn entries(
        &self,
        disk: &dyn Disk,
        used: &UsedSegment,
        closed_at: Position,
    ) -> Result<SegmentEntries, OpenError> {
        let number = used.segment.number;
        match self {
            Self::Unindexed(closed) => Ok(closed.entries.clone()),
            Self::Indexed(head) => {
                let rest = unless_unreadable(head.read_rest(disk, number));
                match rest.map_err(failed("reading the index of", number))? {
                    Some((_, entries)) => Ok(entries),
                    None => read_segment(disk, used, closed_at).map(|(entries, _)| entries),
                }
            }
        }
    }
}

/// Checks the scanned directory and chooses the starting point.
pub(crate) fn plan_recovery(
    disk: &dyn Disk,
    used: &[UsedSegment],
    log_end: &LogEnd,
) -> Result<RecoveryPlan, OpenError> {
    let purged = log_end.head.purged;
    let last = log_end.head.last;
    check_first(used, log_end)?;
    let commit = log_end.head.hard_state.commit;
    if last.index < commit {
        let what = "the hard state";
        return Err(OpenError::LogTooShort { last: last.index, what, index: commit });
    }
    let mut earlier = Vec::new();
    for (before, after) in used.iter().zip(used.iter().skip(1)) {
        let head = unless_unreadable(index_file::read_head(disk, &before.segment));
        let head = head.map_err(failed("reading the index of", before.segment.number))?;
        earlier.push(match head {
            Some(head) if head.follows(before.head.last.index, after.head.last.index) => {
                EarlierSegment::Indexed(head)
            }
            _ => {
                let (segment_entries, _) = read_segment(disk, before, after.head.closed_at)?;
                EarlierSegment::Unindexed(ClosedSegment {
                    segment: before.segment,
                    entries: segment_entries,
                })
            }
        });
    }
    let terms = collect_terms(used, &earlier, log_end);
    let mut start = find_start(disk, used, &earlier, log_end)?;
    let from = start.checkpoint.as_ref().map_or(purged.index, |checkpoint| checkpoint.index);
    if let Some(checkpoint) = &start.checkpoint
        && terms.term(checkpoint.index).is_some_and(|term| term != checkpoint.term)
    {
        let file = format!("checkpoint {}", checkpoint.index);
        return Err(OpenError::IrreparableFile { file, why: "its term differs from the log" });
    }
    let entries = entries_after(disk, used, &earlier, log_end, from)?;
    // Entries that are applied again are also indexed again.
    if let Some(&(_, first)) = entries.first() {
        for sections in start.local.values_mut().flat_map(|part| part.by_topic.values_mut()) {
            sections.retain(|section| section.position < first);
        }
    }
    Ok(RecoveryPlan { earlier, start, terms, entries })
}

/// Checks that no segment before the first segment is missing: it must be the first ever, or a
/// purge must have removed the earlier segments.
fn check_first(used: &[UsedSegment], log_end: &LogEnd) -> Result<(), OpenError> {
    let Some(first) = used.first() else { return Ok(()) };
    let is_after_reset = first.segment.first <= log_end.head.reset_at;
    let is_left_by_purge = first.head.last.index <= log_end.head.purged.index;
    let is_first_ever = first.segment.number == 0;
    if is_first_ever || is_left_by_purge || is_after_reset {
        return Ok(());
    }
    Err(OpenError::MissingSegment { segment: first.segment.number - 1 })
}

fn collect_terms(used: &[UsedSegment], earlier: &[EarlierSegment], log_end: &LogEnd) -> Terms {
    let mut terms = Terms::new(used.first().map_or_else(Default::default, |first| first.head.last));
    let segment_terms = earlier
        .iter()
        .map(EarlierSegment::segment_terms)
        .chain([SegmentTerms::of(&log_end.entries)]);
    for SegmentTerms { runs, last, reset } in segment_terms {
        if let Some(reset) = reset {
            terms = Terms::new(reset);
        }
        let Some((last, &EntryId { index: first, .. })) = last.zip(runs.first()) else { continue };
        if first <= terms.base().index {
            // This segment replaced entries of a purged segment. The terms after the purge are
            // known.
            terms = Terms::new(EntryId { index: LogIndex::new(first.get() - 1), term: Term::ZERO });
        }
        terms.put_runs(&runs, last);
    }
    if terms.base().index < log_end.head.purged.index {
        terms.purge(log_end.head.purged);
    }
    terms
}

/// Chooses the newest checkpoint for which the state, all later entries and the index of each
/// segment are available.
fn find_start(
    disk: &dyn Disk,
    used: &[UsedSegment],
    earlier: &[EarlierSegment],
    log_end: &LogEnd,
) -> Result<RecoveryStart, OpenError> {
    let purged = log_end.head.purged.index;
    let last = log_end.head.last.index;
    let mut unindexed = None;
    let mut corrupted = Vec::new();
    for (index, origin) in checkpoint::list(disk).map_err(io_error("listing checkpoints"))? {
        // A received snapshot is only valid with its Reset frame, which purges the log up to it.
        let is_pending = origin == Origin::Installed && purged < index;
        if index < purged || is_pending {
            continue;
        }
        let checkpoint = checkpoint::read(disk, index, origin);
        let checkpoint = checkpoint.map_err(io_error("reading a checkpoint"))?;
        let Some(checkpoint) = checkpoint else {
            tracing::warn!(%index, "checkpoint is corrupted; trying an older one");
            corrupted.push(checkpoint::path(index, origin));
            continue;
        };
        if last < index {
            return Err(OpenError::LogTooShort { last, what: "a checkpoint", index });
        }
        let Ok(local) = parse_local(checkpoint.local.clone().into()) else {
            corrupted.push(checkpoint::path(index, origin));
            continue;
        };
        // The archive has the events of purged entries, so that checkpoint needs no index, and can come from a peer.
        let without_index = segment_without_index(used, earlier, log_end, &local, index);
        match without_index.filter(|_| index > purged) {
            None => return Ok(RecoveryStart { checkpoint: Some(checkpoint), local, corrupted }),
            Some(number) => {
                tracing::warn!(
                    %index,
                    segment = number,
                    "index file is missing or corrupted; rebuilding it from an older checkpoint"
                );
                unindexed = Some(number);
            }
        }
    }
    if purged == LogIndex::ZERO {
        return Ok(RecoveryStart { corrupted, ..RecoveryStart::default() });
    }
    Err(match unindexed {
        Some(number) => {
            let why = "no checkpoint is old enough to rebuild it";
            OpenError::CorruptedFile { file: index_name(number), why }
        }
        None => OpenError::MissingCheckpoint { purged },
    })
}

/// The first segment with entries up to `index` that has no index, in a file or the checkpoint.
fn segment_without_index(
    used: &[UsedSegment],
    earlier: &[EarlierSegment],
    log_end: &LogEnd,
    local: &BTreeMap<u64, SectionIndex>,
    index: LogIndex,
) -> Option<u64> {
    let all = earlier.iter().map(Some).chain([None]);
    let kept = used.iter().zip(all).filter(|(used, _)| !log_end.is_replaced(&used.segment));
    let mut unindexed = kept.filter_map(|(used, earlier)| match earlier {
        Some(EarlierSegment::Indexed(_)) => None,
        Some(EarlierSegment::Unindexed(closed)) => Some((used.segment.number, &closed.entries)),
        None => Some((used.segment.number, &log_end.entries)),
    });
    let missing = unindexed.find(|(number, entries)| {
        let holds_some = !entries.entries.is_empty() && entries.first <= index;
        // A crash may have prevented the removal of a purged segment.
        let is_needed = holds_some && log_end.head.purged.index < entries.max_index;
        is_needed && !local.contains_key(number)
    });
    missing.map(|(number, _)| number)
}

/// The entries after an index. Later entries replace earlier entries with the same or a higher
/// index.
fn entries_after(
    disk: &dyn Disk,
    used: &[UsedSegment],
    earlier: &[EarlierSegment],
    log_end: &LogEnd,
    from: LogIndex,
) -> Result<Vec<(Term, Position)>, OpenError> {
    // Start at the last segment that can contain the next entry.
    let start = used.iter().rposition(|used| used.head.last.index <= from).unwrap_or(0);
    let mut entries = Vec::new();
    for (idx, segment) in used.iter().enumerate().skip(start) {
        let closed_at = used.get(idx + 1).map_or(log_end.cut, |after| after.head.closed_at);
        let segment_entries = match earlier.get(idx) {
            Some(earlier) => earlier.entries(disk, segment, closed_at)?,
            None => log_end.entries.clone(),
        };
        if segment_entries.reset.is_some() {
            entries.clear();
        }
        if segment_entries.entries.is_empty() {
            continue;
        }
        let n_kept = segment_entries.first.get().saturating_sub(from.get() + 1) as usize;
        if entries.len() < n_kept {
            return Err(OpenError::Corrupted {
                segment: segment.segment.number,
                position: segment.segment.first,
                why: "entries are missing",
            });
        }
        entries.truncate(n_kept);
        let later = segment_entries.iter().filter(|entry| entry.id.index > from);
        entries.extend(later.map(|entry| (entry.id.term, entry.position)));
    }
    if from.plus(entries.len() as u64) != log_end.head.last.index {
        let last = log_end.head.last.index;
        let what = "the list of entries";
        let index = from.plus(entries.len() as u64);
        return Err(OpenError::LogTooShort { last, what, index });
    }
    Ok(entries)
}
