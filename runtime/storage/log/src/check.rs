//! Offline check of a data directory for `tidings node check`, without changing anything.

use std::fmt;

use tidings_types::id::{ClusterId, Incarnation};
use tidings_types::offset::{LogIndex, Position};

use crate::archive_file::ArchiveFile;
use crate::archive_index::{self, ArchiveIndex};
use crate::corruption_marker;
use crate::directory_scan::{DirectoryScan, LogEnd, read_segment, scan};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::identity::{Identity, TailCut};
use crate::recovery::plan_recovery;
use crate::small_file;

/// Result of checking a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// Identity of the node as of its last start.
    pub identity: Option<Identity>,
    /// The last time that a start cut off an invalid tail.
    pub tail_cut: Option<TailCut>,
    /// All segments with frames that could be identified.
    pub segments: Vec<SegmentReport>,
    /// Index of the last entry.
    pub last_index: LogIndex,
    /// Entries up to this index were purged.
    pub purged: LogIndex,
    pub end: Position,
    /// Index of the checkpoint that a start would use.
    pub checkpoint: Option<LogIndex>,
    pub diagnosis: Diagnosis,
}

/// Result of checking one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    pub number: u64,
    /// First position in the segment.
    pub first: Position,
    /// Number of intact frames before the first corrupted frame.
    pub n_frames: u64,
    /// Position of the first corrupted frame, if any.
    pub bad: Option<Position>,
}

/// How a start would treat the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Diagnosis {
    /// Create a new log.
    Empty,
    /// Continue the log.
    Sound,
    /// Cut off an unfinished write or a corrupted last batch, then continue the log.
    Torn {
        /// Position of the first invalid byte.
        cut: Position,
    },
    /// Refuse to start.
    Refused {
        /// The error message.
        why: String,
    },
}

impl Diagnosis {
    /// Whether a start would succeed.
    pub const fn is_sound(&self) -> bool {
        !matches!(self, Self::Refused { .. })
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => write!(f, "empty"),
            Self::Sound => write!(f, "sound"),
            Self::Torn { cut } => write!(
                f,
                "sound up to an unfinished write or a corrupted last batch at position {cut}"
            ),
            Self::Refused { why } => write!(f, "refused: {why}"),
        }
    }
}

/// Checks a directory and reads every frame and archive file. A start reads only the last segment.
pub fn check(disk: &dyn Disk) -> LogReport {
    let mut report = LogReport {
        identity: None,
        tail_cut: None,
        segments: Vec::new(),
        last_index: LogIndex::ZERO,
        purged: LogIndex::ZERO,
        end: Position::ZERO,
        checkpoint: None,
        diagnosis: Diagnosis::Empty,
    };
    if let Err(error) = inspect(disk, &mut report) {
        report.diagnosis = Diagnosis::Refused { why: error.to_string() };
    }
    report
}

fn inspect(disk: &dyn Disk, report: &mut LogReport) -> Result<(), OpenError> {
    corruption_marker::check(disk)?;
    let mut scan = scan(disk)?;
    report.identity = scan.identity.as_ref().map(|file| file.identity);
    report.tail_cut = scan.identity.as_ref().and_then(|file| file.tail_cut);
    let Some(log_end) = scan.log_end.take() else {
        let had_log = report.identity.is_some_and(|id| id.incarnation > Incarnation::new(0));
        return if had_log { Err(OpenError::MissingSegment { segment: 0 }) } else { Ok(()) };
    };
    report.last_index = log_end.head.last.index;
    report.purged = log_end.head.purged.index;
    report.end = log_end.cut;
    report.diagnosis = Diagnosis::Sound;
    if log_end.is_torn {
        report.diagnosis = Diagnosis::Torn { cut: log_end.cut };
    }
    let result = read_segments(disk, &scan, &log_end, &mut report.segments);
    let plan = plan_recovery(disk, &scan.used, &log_end)?;
    report.checkpoint = plan.start.checkpoint.map(|checkpoint| checkpoint.index);
    result?;
    report.identity.map_or(Ok(()), |owner| read_archive(disk, owner.cluster))
}

fn read_archive(disk: &dyn Disk, cluster: ClusterId) -> Result<(), OpenError> {
    let failed = |source| OpenError::Io { what: "reading the archive".to_owned(), source };
    for name in ArchiveIndex::read(disk, cluster).map_err(failed)?.files.iter() {
        let file = archive_index::path(cluster, name);
        let bytes = small_file::read(disk, &file).map_err(failed)?.unwrap_or_default();
        ArchiveFile::verify(name, bytes.into())
            .map_err(|it| OpenError::CorruptedFile { file, why: it.why })?;
    }
    Ok(())
}

/// Reads all segments, even after an error. Returns the first error.
fn read_segments(
    disk: &dyn Disk,
    scan: &DirectoryScan,
    log_end: &LogEnd,
    reports: &mut Vec<SegmentReport>,
) -> Result<(), OpenError> {
    let mut first_error = Ok(());
    for (used, after) in scan.used.iter().zip(scan.used.iter().skip(1)) {
        let number = used.segment.number;
        let first = used.segment.first;
        let mut report = SegmentReport { number, first, n_frames: 0, bad: None };
        match read_segment(disk, used, after.head.closed_at) {
            Ok((_, n_frames)) => report.n_frames = n_frames,
            Err(error) => {
                if let OpenError::Corrupted { position, .. } = error {
                    report.bad = Some(position);
                }
                first_error = first_error.and(Err(error));
            }
        }
        reports.push(report);
    }
    if let Some(last) = scan.used.last() {
        let bad = log_end.is_torn.then_some(log_end.cut);
        let number = last.segment.number;
        let first = last.segment.first;
        reports.push(SegmentReport { number, first, n_frames: log_end.n_frames, bad });
    }
    first_error
}
