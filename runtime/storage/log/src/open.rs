//! Opens a data directory: checks it, repairs the end of the log, and returns the parts of the log.
//!
//! Nothing is changed before all checks have passed. An invalid tail is recorded in IDENTITY before
//! it is cut off. Then everything after the newest durable mark is written again, because it may
//! only be in the page cache. The space after the end of the log is zeroed, so that no frame of an
//! unfinished write reappears. Both are synced before any entry counts as persisted. Finally the
//! incarnation is incremented durably.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use tidings_types::id::{Incarnation, NodeId};
use tidings_types::offset::{EntryId, LogIndex, Position};
use tidings_types::version::ClusterVersion;

use crate::archive_index::{self, ArchiveIndex};
use crate::checkpoint::{self, Checkpoint, Origin};
use crate::corruption_marker;
use crate::directory_scan::{DirectoryScan, LogEnd, failed, frames, scan};
use crate::disk::{Disk, File};
use crate::entry::HardState;
use crate::error::OpenError;
use crate::fill_throttle::FillThrottle;
use crate::identity::{Identity, IdentityFile, KnownEnd, TailCut};
use crate::index_file;
use crate::log::{Log, LogStart};
use crate::options::LogOptions;
use crate::recovery::{EarlierSegment, RecoveryPlan, RecoveryStart, plan_recovery};
use crate::replay::Replay;
use crate::section_index::SectionIndex;
use crate::segment::{self, Segment, zero};
use crate::segment_entries::SegmentEntries;
use crate::segment_head::SegmentHead;
use crate::segment_swap::SegmentSwap;
use crate::segment_writer::SegmentWriter;
use crate::shared::Shared;
use crate::spare_space::drop_ballast_if_needed;
use crate::terms::Terms;
use crate::writer::{RetainedSegment, Writer, WriterStart};

/// An opened log, with everything that the replica needs to start.
pub struct OpenedLog {
    pub identity: Identity,
    pub log: Log,
    /// The writer, which owns the files.
    pub writer: Writer,
    /// The state to start from.
    pub checkpoint: Option<Checkpoint>,
    /// The last durable hard state.
    pub hard_state: HardState,
    /// Index and term of the last purged entry.
    pub purged: EntryId,
    /// The entries after the checkpoint, or after the purged entries.
    pub replay: Replay,
}

/// The log of a stopped node, which can only be read.
pub struct ReadOnlyLog {
    pub identity: Identity,
    pub log: Log,
    /// The state to start from.
    pub checkpoint: Option<Checkpoint>,
    /// The last durable hard state.
    pub hard_state: HardState,
    /// The entries after the checkpoint.
    pub replay: Replay,
    /// Whether an unfinished write or a corrupted last batch follows the last entry.
    pub is_torn: bool,
    /// Why the node must not start again, if it has halted or was removed.
    pub halt_reason: Option<String>,
}

fn io_failed(what: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { what: what.to_owned(), source }
}

/// Opens a data directory. An empty directory is initialized with the identity `fresh`, except for
/// its incarnation.
///
/// # Errors
/// If the directory cannot be used; nothing in it is changed then.
pub fn open(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    fresh: Identity,
) -> Result<OpenedLog, OpenError> {
    corruption_marker::check(&*disk)?;
    open_unmarked(disk, options, fresh)
}

/// Opens the log of a stopped node without changing its directory, also if that node must not start again.
///
/// # Errors
/// If the directory has no log, or a start would refuse its files.
pub fn open_read_only(disk: Arc<dyn Disk>) -> Result<ReadOnlyLog, OpenError> {
    let halt_reason = match corruption_marker::check(&*disk) {
        Err(OpenError::MustBeReplaced { why }) => Some(why),
        checked => checked.map(|()| None)?,
    };
    let mut scan = scan(&*disk)?;
    let (file, log_end) = scan.identity.take().zip(scan.log_end.take()).ok_or(OpenError::NoLog)?;
    let plan = plan_recovery(&*disk, &scan.used, &log_end)?;
    let LoadedLog { log, replay, checkpoint, .. } =
        load(&disk, &LogOptions::default(), &file, &scan, &log_end, plan)?;
    let identity = file.identity;
    let hard_state = log_end.head.hard_state;
    let is_torn = log_end.is_torn;
    Ok(ReadOnlyLog { identity, log, checkpoint, hard_state, replay, is_torn, halt_reason })
}

/// [`open`], without a look at the markers.
pub(crate) fn open_unmarked(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    fresh: Identity,
) -> Result<OpenedLog, OpenError> {
    let free = disk.free_bytes().map_err(io_failed("reading the free disk space"))?;
    SegmentSwap::read(&*disk)?.map_or(Ok(()), |swap| swap.complete(&*disk))?;
    let mut scan = scan(&*disk)?;
    // A node with data starts on a full disk, because only a running node can delete data.
    if scan.log_end.is_none() && free < options.free_bytes_min {
        return Err(OpenError::NotEnoughSpace { free, needed: options.free_bytes_min });
    }
    let file = scan.identity.take().unwrap_or_else(|| IdentityFile {
        version: ClusterVersion::FIRST,
        identity: Identity { incarnation: Incarnation::new(0), ..fresh },
        known: KnownEnd::default(),
        tail_cut: None,
        first_voters: options.first_voters.clone(),
    });
    let identity = file.identity;
    if let Some(expected) = options.expect_cluster
        && identity.cluster != expected
    {
        return Err(OpenError::OtherCluster { found: identity.cluster, expected });
    }
    if identity.node != fresh.node {
        return Err(OpenError::OtherNode { found: identity.node, expected: fresh.node });
    }
    drop_ballast_if_needed(&*disk, free);
    match scan.log_end.take() {
        Some(log_end) => reopen(disk, &options, file, &scan, log_end),
        None if identity.incarnation == Incarnation::new(0) => create(disk, &options, file, &scan),
        None => Err(OpenError::MissingSegment { segment: 0 }),
    }
}

fn next_incarnation(identity: Identity) -> Identity {
    Identity { incarnation: Incarnation::new(identity.incarnation.get() + 1), ..identity }
}

fn write_identity(disk: &dyn Disk, file: &IdentityFile) -> Result<(), OpenError> {
    file.write(disk).map_err(io_failed("writing the identity"))
}

/// Records that the end of the log is about to be cut off. Afterwards the log shows no trace of it.
fn record_cut(disk: &dyn Disk, file: &mut IdentityFile, log_end: &LogEnd) -> Result<(), OpenError> {
    let last = log_end.head.last.index;
    let incarnation = next_incarnation(file.identity).incarnation;
    tracing::warn!(
        last_entry = %last,
        position = %log_end.cut,
        "cutting off the end of the log: it is an unfinished write or a corrupted last batch"
    );
    file.tail_cut =
        Some(TailCut { incarnation, last, is_pending: true, needs_peer: file.needs_peer() });
    write_identity(disk, file)
}

/// Increments the incarnation durably, and returns the identity of this start.
fn record_start(
    disk: &dyn Disk,
    file: &mut IdentityFile,
    known: KnownEnd,
) -> Result<Identity, OpenError> {
    file.identity = next_incarnation(file.identity);
    file.known = known;
    write_identity(disk, file).map(|()| file.identity)
}

/// Lets an operator correct the settings of a first start, as long as the node has neither voted
/// nor stored an entry. The node never becomes a lone voter in this way, because a lone voter would
/// lead at once.
fn correct_first_voters(file: &mut IdentityFile, configured: &[NodeId], head: &SegmentHead) {
    let has_promised = head.hard_state != HardState::default() || head.last.index != LogIndex::ZERO;
    if !has_promised && file.tail_cut.is_none() && configured.len() != 1 {
        file.first_voters = configured.to_vec();
    }
}

/// Creates the log in a new directory.
fn create(
    disk: Arc<dyn Disk>,
    options: &LogOptions,
    mut identity_file: IdentityFile,
    scan: &DirectoryScan,
) -> Result<OpenedLog, OpenError> {
    write_identity(&*disk, &identity_file)?;
    let identity = next_incarnation(identity_file.identity);
    identity_file.identity = identity;
    disk.make_dir(segment::DIR).map_err(io_failed("creating the log directory"))?;
    let spare = scan.spare.iter().map(|segment| segment::path(segment.number));
    let mut unused: Vec<String> = spare.chain(scan.stale.iter().cloned()).collect();
    // Last one first, so that a crash in between leaves no gap.
    unused.sort_by(|a, b| b.cmp(a));
    remove(&*disk, segment::DIR, unused.into_iter())?;

    let stamp = disk.stamp();
    let segment = Segment {
        number: 0,
        first: Position::ZERO,
        size: options.first_segment_bytes,
        salt: stamp.salt,
        created_ms: stamp.created_ms,
        cluster: identity.cluster,
        node: identity.node,
    };
    let file = segment.prepare(&*disk, &FillThrottle::Off).map_err(failed("preparing", 0))?;
    let shared = Arc::new(Shared::new(disk.clone(), identity, options));
    shared.events().index.add_segment(segment, SectionIndex::default());
    let head = SegmentHead { incarnation: identity.incarnation, ..SegmentHead::default() };
    let mut writer = Writer::new(WriterStart {
        shared: shared.clone(),
        identity: identity_file.clone(),
        options: options.clone(),
        writer: SegmentWriter::new(segment, file, segment.first_frame()),
        head,
        entries: SegmentEntries::default(),
        prepared: VecDeque::new(),
        retained: VecDeque::new(),
    });
    let written = writer.write_head().and_then(|()| writer.flush());
    written.map_err(|error| OpenError::Io {
        what: "writing the first frame".to_owned(),
        source: io::Error::other(error),
    })?;
    // From here on, a directory without frames means that the log was lost.
    identity_file.known = KnownEnd { segment: 0, durable: writer.durable() };
    write_identity(&*disk, &identity_file)?;
    let entries = Arc::new(Vec::new());
    let first = LogIndex::ZERO.next();
    let log = Log::new(LogStart {
        shared,
        terms: Terms::default(),
        applied: LogIndex::ZERO,
        replayed: entries.clone(),
        replayed_bytes: 0,
        closed: VecDeque::new(),
        checkpoints: Vec::new(),
        tail_bytes_max: options.tail_bytes_max,
        version: identity_file.version,
        first_voters: identity_file.first_voters,
        tail_cut: identity_file.tail_cut,
    });
    Ok(OpenedLog {
        identity,
        log,
        writer,
        checkpoint: None,
        hard_state: HardState::default(),
        purged: EntryId::default(),
        replay: Replay::new(disk, vec![segment], entries, first),
    })
}

/// Syncs all file names that were found. A process that was killed between a rename and the sync of
/// the directory leaves a name that a power failure would remove again.
fn sync_dirs(disk: &dyn Disk) -> Result<(), OpenError> {
    for dir in [segment::DIR, checkpoint::DIR, archive_index::DIR] {
        if !disk.list(dir).map_err(io_failed("listing a directory"))?.is_empty() {
            disk.sync_dir(dir).map_err(io_failed("syncing a directory"))?;
        }
    }
    Ok(())
}

/// Opens an existing log.
fn reopen(
    disk: Arc<dyn Disk>,
    options: &LogOptions,
    mut identity_file: IdentityFile,
    scan: &DirectoryScan,
    log_end: LogEnd,
) -> Result<OpenedLog, OpenError> {
    let plan = plan_recovery(&*disk, &scan.used, &log_end)?;
    let last = scan.used.last().expect("a log with an end has a last segment").segment;
    sync_dirs(&*disk)?;
    if log_end.is_torn {
        record_cut(&*disk, &mut identity_file, &log_end)?;
    }
    let file = repair(&*disk, options, &last, &log_end)?;
    remove_stale(&*disk, scan, &plan.start)?;
    let prepared = open_spares(&*disk, &scan.spare)?;
    correct_first_voters(&mut identity_file, &options.first_voters, &log_end.head);
    let known = KnownEnd { segment: last.number, durable: log_end.cut };
    let identity = record_start(&*disk, &mut identity_file, known)?;

    let LoadedLog { log, replay, checkpoint, retained } =
        load(&disk, options, &identity_file, scan, &log_end, plan)?;
    let LogEnd { mut head, entries, cut, .. } = log_end;
    let hard_state = head.hard_state;
    let purged = head.purged;
    head.incarnation = identity.incarnation;
    let writer = Writer::new(WriterStart {
        shared: log.reader().shared,
        identity: identity_file,
        options: options.clone(),
        writer: SegmentWriter::new(last, file, cut),
        head,
        entries,
        prepared,
        retained,
    });
    Ok(OpenedLog { identity, log, writer, checkpoint, hard_state, purged, replay })
}

/// The parts of an existing log that a start builds without writing.
struct LoadedLog {
    log: Log,
    /// The entries after the checkpoint.
    replay: Replay,
    checkpoint: Option<Checkpoint>,
    /// The segments before the last one.
    retained: VecDeque<RetainedSegment>,
}

/// Builds the indexes of an existing log. It only reads.
fn load(
    disk: &Arc<dyn Disk>,
    options: &LogOptions,
    identity_file: &IdentityFile,
    scan: &DirectoryScan,
    log_end: &LogEnd,
    RecoveryPlan { earlier, mut start, terms, entries }: RecoveryPlan,
) -> Result<LoadedLog, OpenError> {
    let shared = Arc::new(Shared::new(disk.clone(), identity_file.identity, options));
    shared.set_durable(log_end.cut);
    shared.failed_reads.repaired.get_or_init(|| repaired_files(&**disk, &earlier, &start));
    shared.events().archive = ArchiveIndex::read(&**disk, shared.owner.cluster)
        .map_err(io_failed("listing the archive"))?;
    let segments: Vec<Segment> = scan.used.iter().map(|used| used.segment).collect();
    let mut retained = VecDeque::new();
    let mut closed = VecDeque::new();
    for (segment, earlier) in segments.iter().zip(earlier) {
        let number = segment.number;
        let size = segment.size;
        let max_index =
            if log_end.is_replaced(segment) { LogIndex::ZERO } else { earlier.max_index() };
        retained.push_back(RetainedSegment { number, size, max_index });
        let index = &mut shared.events().index;
        match earlier {
            EarlierSegment::Indexed(head) => index.add_indexed(*segment, &head.topics),
            EarlierSegment::Unindexed(closed_segment) => {
                let sections = start.local.remove(&segment.number).unwrap_or_default();
                index.add_segment(*segment, sections);
                closed.push_back(closed_segment);
            }
        }
    }
    let last = *segments.last().expect("a log with an end has a last segment");
    shared.events().index.add_segment(last, start.local.remove(&last.number).unwrap_or_default());

    let purged = log_end.head.purged.index;
    let entries = Arc::new(entries);
    let applied = start.checkpoint.as_ref().map_or(purged, |checkpoint| checkpoint.index);
    let log = Log::new(LogStart {
        shared,
        terms,
        applied,
        replayed: entries.clone(),
        replayed_bytes: entries.first().map_or(0, |&(_, first)| log_end.cut.since(first)),
        closed,
        checkpoints: usable_checkpoints(&**disk, purged)?,
        tail_bytes_max: options.tail_bytes_max,
        version: identity_file.version,
        first_voters: identity_file.first_voters.clone(),
        tail_cut: identity_file.tail_cut,
    });
    let replay = Replay::new(disk.clone(), segments, entries, applied.next());
    Ok(LoadedLog { log, replay, checkpoint: start.checkpoint, retained })
}

/// The corrupted checkpoints that the start drops, and the corrupted index files that it builds again.
fn repaired_files(
    disk: &dyn Disk,
    earlier: &[EarlierSegment],
    start: &RecoveryStart,
) -> Vec<String> {
    let unused = earlier.iter().filter_map(|earlier| match earlier {
        EarlierSegment::Unindexed(closed) => Some(index_file::path(closed.segment.number)),
        EarlierSegment::Indexed(_) => None,
    });
    unused.filter(|path| disk.open(path).is_ok()).chain(start.corrupted.iter().cloned()).collect()
}

/// A prepared segment and its file.
type Spare = (Segment, Arc<dyn File>);

fn open_spares(disk: &dyn Disk, spares: &[Segment]) -> Result<VecDeque<Spare>, OpenError> {
    let open = |segment: &Segment| {
        let file = disk.open(&segment::path(segment.number));
        Ok((*segment, file.map_err(failed("opening", segment.number))?))
    };
    spares.iter().map(open).collect()
}

/// The checkpoints that a new replica could start from. A snapshot without its Reset is not valid.
fn usable_checkpoints(disk: &dyn Disk, purged: LogIndex) -> Result<Vec<LogIndex>, OpenError> {
    let all = checkpoint::list(disk).map_err(io_failed("listing checkpoints"))?;
    let usable = |&(index, origin): &(LogIndex, Origin)| origin == Origin::Own || index == purged;
    Ok(all.into_iter().filter(usable).map(|(index, _)| index).collect())
}

/// Makes everything up to the end of the log durable, and zeroes the space after it.
fn repair(
    disk: &dyn Disk,
    options: &LogOptions,
    last: &Segment,
    log_end: &LogEnd,
) -> Result<Arc<dyn File>, OpenError> {
    let repairing = || failed("repairing the end of", last.number);
    let mut frames = frames(disk, *last)?;
    let from = log_end.mark.max(last.first_frame());
    let unsynced = frames.raw(from, log_end.cut).map_err(repairing())?;
    let file = frames.file().clone();
    file.write_at(&mut [IoSlice::new(&unsynced)], last.at(from)).map_err(repairing())?;
    let cut = last.at(log_end.cut);
    // No write reaches beyond `zero_bytes`, but corruption can, and every start would find it again.
    let beyond = log_end.cut.plus(options.zero_bytes).min(last.end());
    let is_corrupted = log_end.is_torn && !frames.is_zero_from(beyond).map_err(repairing())?;
    let end = if is_corrupted { last.size } else { last.size.min(cut + options.zero_bytes) };
    zero(&*file, cut, end).map_err(repairing())?;
    file.sync().map_err(repairing())?;
    Ok(file)
}

/// Removes unfinished files and corrupted checkpoints. A purge up to a corrupted checkpoint would make
/// the next start impossible.
fn remove_stale(
    disk: &dyn Disk,
    scan: &DirectoryScan,
    start: &RecoveryStart,
) -> Result<(), OpenError> {
    remove(disk, segment::DIR, scan.stale.iter().cloned())?;
    remove(disk, checkpoint::DIR, start.corrupted.iter().cloned())
}

fn remove(
    disk: &dyn Disk,
    dir: &str,
    paths: impl Iterator<Item = String>,
) -> Result<(), OpenError> {
    for path in paths {
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(dir));
        removed.map_err(|source| OpenError::Io { what: format!("removing {path}"), source })?;
    }
    Ok(())
}
