//! The repair of a data directory that a start has refused. It runs before the replica opens.
//!
//! ```text
//!   open ──error──▶ repair: ask peers, answer peers ──done──▶ open
//! ```
//!
//! Meanwhile the node takes no part in Raft, so it neither votes nor acknowledges. It answers its peers from its intact
//! files, because they may be waiting too. A step blocks on the disk, since the node does nothing else yet.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tidings_log::{CorruptedPart, Disk, LogOptions, Survey};
use tidings_types::id::NodeId;

use crate::checkpoint_fetch::CheckpointFetch;
use crate::entries_copy::EntriesCopy;
use crate::interface::Output;
use crate::log_repair::LogRepair;
use crate::open::OpenError;
use crate::repair_answer::checkpoint_part;
use crate::repair_wire::{self, Answer, RepairMessage, RepairReply, RepairRequest, Wanted};

/// Why a data directory could not be opened.
#[derive(Debug, Error)]
pub enum StartFailure {
    #[error(transparent)]
    Log(#[from] tidings_log::OpenError),
    #[error(transparent)]
    Replica(#[from] OpenError),
}

/// An input of a [`StartRepair`].
#[derive(Debug)]
pub enum StartInput {
    /// Time has passed. It must come at once, and then about as often as the tick of a replica.
    Tick {
        /// All other nodes that this node knows of, also without a link.
        peers: Vec<NodeId>,
    },
    /// A message for the replica. All messages except those of repairs are dropped.
    Message { from: NodeId, bytes: Bytes },
}

/// The repair of one failure of a start.
pub struct StartRepair {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    job: Job,
    peers: Vec<NodeId>,
    /// The parts that were corrupted, once the directory is repaired.
    repaired: Option<Vec<CorruptedPart>>,
}

enum Job {
    Log(Box<LogRepair>),
    /// The survey only serves the requests of peers.
    Checkpoint {
        fetch: Box<CheckpointFetch>,
        survey: Box<Survey>,
    },
}

impl StartRepair {
    /// Examines the directory, blocking on the disk. Returns `None` if no repair can help. `is_alone` says that the node
    /// has no peers; a repair that begins nevertheless ends with its first step. `seed` must be random.
    ///
    /// # Errors
    /// If the examination finds another reason why the directory cannot be used.
    pub fn begin(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        failure: &StartFailure,
        is_alone: bool,
        seed: u64,
    ) -> Result<Option<Self>, StartFailure> {
        let job = Job::for_failure(Arc::clone(&disk), failure, is_alone, seed)?;
        Ok(job.map(|job| Self { disk, options, job, peers: Vec::new(), repaired: None }))
    }

    /// Takes one input at this monotonic time, blocking on the disk. The outputs are only [`Output::Send`].
    ///
    /// # Errors
    /// If the disk fails or is full. The directory then has lost nothing, and another repair can begin.
    pub fn turn(
        &mut self,
        now: Duration,
        input: StartInput,
        out: &mut Vec<Output>,
    ) -> Result<(), StartFailure> {
        if self.repaired.is_some() {
            return Ok(());
        }
        match input {
            StartInput::Tick { peers } => self.peers = peers,
            StartInput::Message { from, bytes } => self.message(now, from, bytes, out)?,
        }
        match &mut self.job {
            Job::Log(repair) => {
                repair.poll(now, &self.peers, out)?;
                if repair.is_ready() {
                    self.repaired = Some(repair.finish(&*self.disk, &self.options)?);
                }
            }
            Job::Checkpoint { fetch, .. } => {
                fetch.poll(now, &self.peers, out);
                self.repaired = fetch.finish(&*self.disk)?.map(|part| vec![part]);
            }
        }
        Ok(())
    }

    /// The parts that were corrupted, once the repair is done. The directory must then be opened again.
    pub fn repaired(&self) -> Option<&[CorruptedPart]> {
        self.repaired.as_deref()
    }

    /// What the repair waits for, and what an operator can do.
    pub fn problem(&self) -> String {
        match &self.job {
            Job::Log(repair) => repair.problem(),
            Job::Checkpoint { fetch, .. } => fetch.problem(),
        }
    }

    fn message(
        &mut self,
        now: Duration,
        from: NodeId,
        bytes: Bytes,
        out: &mut Vec<Output>,
    ) -> Result<(), StartFailure> {
        if !repair_wire::is_repair_message(&bytes) {
            return Ok(());
        }
        match repair_wire::decode(bytes) {
            Ok(RepairMessage::Request(RepairRequest { id, wanted })) => {
                let reply = RepairMessage::Reply(RepairReply { id, answer: self.answer(wanted) });
                out.push(Output::Send { to: from, bytes: repair_wire::encode(&reply) });
            }
            Ok(RepairMessage::Reply(reply)) => match &mut self.job {
                Job::Log(repair) => repair.replied(now, from, &reply)?,
                Job::Checkpoint { fetch, .. } => fetch.replied(now, from, &reply),
            },
            Err(error) => tracing::warn!(%from, %error, "dropping a malformed message"),
        }
        Ok(())
    }

    fn answer(&self, wanted: Wanted) -> Answer {
        match wanted {
            Wanted::Entries(range) => EntriesCopy::of_survey(self.job.survey(), range)
                .map_or(Answer::NoCopy, Answer::Entries),
            Wanted::Checkpoint { index, at } => checkpoint_part(&*self.disk, index, at),
            _ => Answer::NoCopy,
        }
    }
}

impl Job {
    fn for_failure(
        disk: Arc<dyn Disk>,
        failure: &StartFailure,
        is_alone: bool,
        seed: u64,
    ) -> Result<Option<Self>, StartFailure> {
        let fetch = |purged, survey| Self::Checkpoint {
            fetch: Box::new(CheckpointFetch::new(purged, seed)),
            survey: Box::new(survey),
        };
        let may_be_hole = match failure {
            StartFailure::Log(tidings_log::OpenError::MissingCheckpoint { purged })
                if !is_alone =>
            {
                return Ok(Some(fetch(*purged, Survey::read(disk)?)));
            }
            StartFailure::Log(tidings_log::OpenError::MissingCheckpoint { .. }) => false,
            StartFailure::Log(error) => error.may_be_hole(),
            StartFailure::Replica(error) => matches!(error, OpenError::Read(_)),
        };
        if !may_be_hole {
            return Ok(None);
        }
        let survey = match Survey::read(disk) {
            // The start could not complete an earlier repair, and its own error says why.
            Err(tidings_log::OpenError::RepairInterrupted) => return Ok(None),
            survey => survey?,
        };
        match survey.base() {
            Err(tidings_log::OpenError::MissingCheckpoint { purged }) if !is_alone => {
                Ok(Some(fetch(purged, survey)))
            }
            base => {
                let begun = LogRepair::begin(survey, base?, is_alone, seed)?;
                Ok(begun.map(|repair| Self::Log(Box::new(repair))))
            }
        }
    }

    fn survey(&self) -> &Survey {
        match self {
            Self::Log(repair) => repair.survey(),
            Self::Checkpoint { survey, .. } => survey,
        }
    }
}

#[cfg(test)]
mod start_repair_test;
