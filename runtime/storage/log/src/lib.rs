//! The node's durable log: segment files, a writer thread, recovery and reads.
//!
//! It is both the Raft log and the event store, so each event is written and synced once.
//! [`open::open`] checks the data directory and returns three parts: the [`log::Log`] for the
//! replica (no I/O), the [`writer::Writer`] for the thread that owns the files, and a
//! [`replay::Replay`] of the entries to apply. Any number of [`reader::Reader`]s can be created
//! from the log. Events that outlive their entries move to the [`Archive`].
//!
//! Boundaries:
//! - Up to `segment`, no module knows Raft's rules, only bytes.
//! - [`log`] does no I/O, [`writer`] knows nothing of events, and [`reader`] never scans frames.
//! - Only [`thread`] waits, and each of its waits has a timeout or ends with a message.
//!
//! The `README.md` of this crate explains the data directory, disk space and failures.

// In reading order; each module uses only the modules above it.
mod archive_name;

pub mod error;

pub mod disk;

pub mod options;

pub mod entry;

mod queue;

pub mod small_file;

pub mod page_file;

pub mod identity;

pub mod corruption_marker;

pub mod checkpoint;

mod fill_throttle;

mod segment;

mod segment_swap;

mod frames;

mod salvage;

mod segment_head;

mod segment_entries;

mod intact_frames;

mod section_index;

mod section_cache;

mod index_file;

mod event_index;

pub mod block;

mod key_list;

mod chunk_cache;

mod erasure_filter;

mod archive_file;

mod archive_set;

mod suspects;

mod kept_entries;

mod archive_index;

mod event_tail;

mod corruption;

mod repair_record;

mod spare_space;

mod shared;

mod section_reader;

pub mod reader;

mod entry_reader;

mod inventory;

mod verify;

mod corrupted_segments;

mod checked_reads;

mod index_rebuild;

mod scrub;

mod terms;

pub mod write_job;

pub mod log;

mod maintenance;

mod archive;

mod intact_events;

mod archive_patch;

mod compaction;

mod wipe;

mod segment_writer;

pub mod writer;

mod directory_scan;

mod recovery;

pub mod replay;

pub mod open;

mod restore;

mod survey;

mod entry_spool;

mod rewrite;

mod skipped_events;

mod given_up;

pub mod thread;

pub mod check;

#[cfg(test)]
mod support_test;

#[cfg(test)]
mod recovery_test;

#[cfg(test)]
mod log_test;

#[cfg(test)]
mod crash_test;

#[cfg(test)]
mod thread_test;

#[cfg(test)]
mod faults_test;

#[cfg(test)]
mod archive_test;

#[cfg(test)]
mod compaction_test;

#[cfg(test)]
mod archive_patch_test;

pub use archive::Archive;
pub use archive_file::ArchiveFile;
pub use archive_index::TopicStarts;
pub use archive_name::ArchiveName;
pub use archive_patch::{Patch, Repaired};
pub use archive_set::ArchiveSet;
pub use block::{Block, DiskSpace, TailRead};
pub use checkpoint::Checkpoint;
pub use compaction::{Compactor, Horizons};
pub use corruption_marker::RESTORING;
pub use disk::{Disk, MemoryDisk, RealDisk};
pub use entry::{HardState, LogEntry};
pub use entry_spool::{EntrySpool, FetchedEntry};
pub use erasure_filter::ErasureFilter;
pub use error::{OpenError, ReadError, WriteError};
pub use identity::{Identity, TailCut};
pub use index_rebuild::Reapply;
pub use intact_frames::TailLoss;
pub use log::Log;
pub use open::{OpenedLog, ReadOnlyLog, open, open_read_only};
pub use options::LogOptions;
pub use reader::Reader;
pub use repair_record::{CorruptedPart, FinishedRepair, RepairProgress, RepairRecord, Repairs};
pub use replay::Replay;
pub use restore::Restore;
pub use rewrite::Rewrite;
pub use scrub::Scrubber;
pub use skipped_events::SkippedEvents;
pub use survey::{Gap, LogBase, Survey};
pub use suspects::Suspect;
pub use thread::{WriterHandle, WriterThread};
pub use write_job::{Persisted, Rolled, WriteJob};
pub use writer::Writer;
