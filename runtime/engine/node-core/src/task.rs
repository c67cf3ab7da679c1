//! Tasks: disk work that a process requests and its driver runs on another thread.

mod corruption;

mod keyed_state;

pub mod scheduled;

pub mod ask_pages;

pub mod complete_asks;

pub mod journals;

pub mod passed_over;

mod in_memory;

use bytes::Bytes;
use tidings_log::disk::Disk;
use tidings_log::{Block, Reader};
use tidings_replica::{self as replica, DiskTask, DiskTaskResult, WipeError, Written};
use tidings_store::{Store, StoreError};
use tidings_types::id::{GroupId, Token, TopicId};
use tidings_types::layout::ask_page::PageRow;
use tidings_types::offset::Offset;
use tidings_types::step::OpenSteps;
use tracing::error;

use crate::task::ask_pages::PageRead;
use crate::task::complete_asks::{AskRead, FoundAsks};
use crate::task::journals::{FoundJournals, JournalSweep, StepRead};
pub(crate) use crate::task::keyed_state::StoreResult;
pub use crate::task::keyed_state::{StoreQuery, StoreRead};
use crate::task::passed_over::TopicRead;
use crate::task::scheduled::{Found, ScheduleRead};

/// A piece of disk work. No two tasks of one kind run at the same time, except for the reads of groups.
#[derive(Debug)]
pub enum Task {
    /// Write a checkpoint, a snapshot, the archive or the store, or read for a follower.
    Replica(DiskTask),
    /// Read events for a group that is behind the events in memory.
    ReadEvents(EventRead),
    /// Read rows or timers for a stateful group.
    ReadStore(StoreRead),
    /// Read the scheduled events that are due or cancelled.
    ReadScheduled(ScheduleRead),
    /// Read the complete asks whose events may be settled.
    ReadAsks(AskRead),
    /// Read the step results that an attempt replays.
    ReadSteps(Box<StepRead>),
    /// Find the ended journals that can be discarded.
    SweepJournals(JournalSweep),
    /// Read spilled asks that are needed in memory.
    ReadAskPages(PageRead),
    /// Read events for a group that has a new handler for events which it has passed over.
    ReadPassedOver(TopicRead),
}

/// A request of the dispatcher for events of a topic. Each request has exactly one result.
#[derive(Clone, Copy, Debug)]
pub struct EventRead {
    pub group: GroupId,
    pub topic: TopicId,
    /// The first event.
    pub from: Offset,
    /// The approximate size after which the read stops.
    pub max_bytes: usize,
}

/// The result of an [`EventRead`].
#[derive(Clone, Debug)]
pub(crate) enum ReadResult {
    /// Consecutive blocks, which can be gaps. The first block starts at or before the requested offset.
    Blocks(Vec<Block>),
    /// There is no event at or after the requested offset.
    End,
    /// The read failed, with this error text.
    Failed(String),
}

/// The result of a [`Task`], for the process that asked for it.
#[derive(Debug)]
pub struct TaskResult(pub(crate) Done);

#[derive(Debug)]
pub(crate) enum Done {
    Replica(replica::Input, Option<Written>),
    EventsRead(EventRead, ReadResult),
    StoreRead(StoreResult),
    /// `None` if the read failed.
    StepsRead(Token, Option<Box<OpenSteps>>),
    JobRead(JobRead),
}

/// The result of a background job's read; `None` if the read failed.
#[derive(Debug)]
pub(crate) enum JobRead {
    Scheduled(Option<Found>),
    Asks(Option<FoundAsks>),
    Journals(Option<FoundJournals>),
    AskPages(Option<Vec<(PageRow, Bytes)>>),
    PassedOver(Option<Vec<Block>>),
}

impl TaskResult {
    /// Whether the task succeeded.
    pub const fn is_ok(&self) -> bool {
        !matches!(
            self.0,
            Done::Replica(
                _,
                Some(
                    Written::Checkpoint(Err(_))
                        | Written::Archive(Err(_))
                        | Written::Store(Err(_))
                        | Written::Wipe(Err(_))
                )
            ) | Done::EventsRead(_, ReadResult::Failed(_))
                | Done::StoreRead(StoreResult { rows: Err(_), .. })
                | Done::JobRead(
                    JobRead::Scheduled(None)
                        | JobRead::Asks(None)
                        | JobRead::Journals(None)
                        | JobRead::AskPages(None)
                        | JobRead::PassedOver(None)
                )
        )
    }

    /// The error after which the driver must end the process, and must not pass this result on.
    pub const fn fatal_error(&self) -> Option<&StoreError> {
        match self.written() {
            Some(Written::Store(Err(error)) | Written::Wipe(Err(WipeError::Store(error))))
                if matches!(error, StoreError::SyncFailed { .. }) =>
            {
                Some(error)
            }
            _ => None,
        }
    }

    /// The outcome of a task that writes.
    pub const fn written(&self) -> Option<&Written> {
        match &self.0 {
            Done::Replica(_, written) => written.as_ref(),
            Done::EventsRead(..) | Done::StoreRead(_) | Done::StepsRead(..) | Done::JobRead(_) => {
                None
            }
        }
    }
}

impl Task {
    /// Runs the task, which can take a long time. After an error, the process tries again. The
    /// reader logs and remembers every read that fails because of corruption.
    pub fn run(self, disk: &dyn Disk, reader: &Reader, store: &Store) -> TaskResult {
        TaskResult(match self {
            Self::Replica(task) => {
                let DiskTaskResult { input, written } = task.run(disk, reader, store);
                Done::Replica(input, written)
            }
            Self::ReadStore(read) => Done::StoreRead(read.run(store)),
            Self::ReadEvents(read) => {
                let result = match reader.read_disk(read.topic, read.from, read.max_bytes) {
                    Ok(blocks) if blocks.is_empty() => ReadResult::End,
                    Ok(blocks) => ReadResult::Blocks(blocks),
                    Err(error) => ReadResult::Failed(error.to_string()),
                };
                Done::EventsRead(read, result)
            }
            Self::ReadScheduled(read) => {
                let found = read.run(store);
                // Corruption has its own log line, and lasts.
                if let Err(error) = &found
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read scheduled events; trying again");
                }
                Done::JobRead(JobRead::Scheduled(found.ok()))
            }
            Self::ReadPassedOver(read) => {
                let blocks = read.run(reader);
                if let Err(error) = &blocks
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read the events that a new handler missed; trying again");
                }
                Done::JobRead(JobRead::PassedOver(blocks.ok()))
            }
            Self::ReadAskPages(read) => {
                let found = read.run(store);
                if let Err(error) = &found
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read spilled asks; trying again");
                }
                Done::JobRead(JobRead::AskPages(found.ok()))
            }
            Self::ReadAsks(read) => {
                let found = read.run(store);
                if let Err(error) = &found
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read the asks that are complete; trying again");
                }
                Done::JobRead(JobRead::Asks(found.ok()))
            }
            Self::ReadSteps(read) => {
                let token = read.token;
                let page = read.run(store);
                if let Err(error) = &page
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read step results; the event will be retried");
                }
                Done::StepsRead(token, page.ok().flatten().map(Box::new))
            }
            Self::SweepJournals(sweep) => {
                let found = sweep.run(store);
                if let Err(error) = &found
                    && !reader.is_corrupted()
                {
                    error!(%error, "cannot read the step history; trying again");
                }
                Done::JobRead(JobRead::Journals(found.ok()))
            }
        })
    }
}
