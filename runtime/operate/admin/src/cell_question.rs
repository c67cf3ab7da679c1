//! The questions that the admins of two cells ask each other, and the way to the owner of a key.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidings_actors::error::CommandError;
use tidings_api::{AuditRecord, EraseRequest};
use tidings_cells::moves::Choice;
use tidings_node::handle::cell_calls::{CellCall, CellError};
use tidings_types::cell::{Channel, ForeignKey};
use tidings_types::effect::Refused;
use tidings_types::name::{CredentialName, GroupName, ScheduleName, TopicName};
use tidings_types::retry::RetryClass;
use tidings_types::schema::RegisteredSchema;

use crate::admin::Admin;
use crate::error::{FindError, SeekError, StateError};
use crate::seek_terms::CellSeek;

/// The time for the check of a move, which measures its data and asks a further cell.
const MOVE_TIMEOUT: Duration = Duration::from_secs(7);
/// The time for a seek, which waits for running handlers.
const SEEK_TIMEOUT: Duration = Duration::from_secs(7);

/// A question for the leader of a cell. The answer is the result of the method with a similar name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum CellQuestion {
    /// The answer is the number of the cell. Sent to a partition, it comes after all that the broker has confirmed.
    Number,
    Status,
    KeyState {
        group: GroupName,
        key: String,
        with_asks: bool,
    },
    SetState {
        group: GroupName,
        key: String,
        state: String,
        version: Option<u32>,
    },
    RemoveState {
        group: GroupName,
        key: String,
    },
    RunSchedule(ScheduleName),
    CancelScheduled(ScheduledSelection),
    /// Begins an erasure in that cell alone, or asks how far it is.
    Erase(Box<EraseRequest>),
    /// The answer is `true` once the broker has all events that the cell has stored.
    Flush,
    /// The answer is `true` once the other cells have the answers that the cell has given to their tickets.
    FlushTicketAnswers,
    /// The answer is `true` if the cell gets the events of other cells for its read models.
    HasMirrors,
    PendingErasures(Option<u64>),
    Holdings,
    Move(MoveOrder),
    Change {
        change: Change,
        /// The credential that has asked for it, unless that was an administrator.
        credential: Option<CredentialName>,
    },
    /// Asks the cell whether it could be retired.
    CheckRetirement,
    /// Tells a cell that the cell with this number is retired.
    Retire(u16),
    Seek {
        seek: CellSeek,
        /// As for a change.
        credential: Option<CredentialName>,
    },
}

/// A change that an operator makes in all cells.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    SetPaused {
        group: GroupName,
        is_paused: bool,
    },
    RegisterSchema {
        topic: TopicName,
        schema: RegisteredSchema,
    },
    RemoveSchemas {
        topic: TopicName,
        event_type: String,
        owner: Option<String>,
        keeps_newest: bool,
    },
}

/// What one cell of a move is to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum MoveOrder {
    Plan {
        to: u16,
        choice: Choice,
    },
    Start {
        to: u16,
        choice: Choice,
    },
    Abort,
    /// For the receiver of a move whose sender does not answer.
    EndImport {
        from: u16,
    },
}

/// A question, with the record of the operator's request if it is a change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FromCell {
    pub(crate) question: CellQuestion,
    pub(crate) audit: Option<AuditRecord>,
}

/// The question of the node's admin that carries the question of a cell.
#[derive(Serialize)]
pub(crate) enum ToAdmin {
    Cell(FromCell),
}

/// The scheduled events to cancel.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledSelection {
    pub id: String,
    /// Selects among equal ids.
    pub topic: Option<TopicName>,
    /// Selects among equal ids. The source of an event without that header is empty.
    pub source: Option<String>,
    /// Only the events that this credential has scheduled or its groups have emitted, in the topics to which it may
    /// publish.
    pub credential: Option<CredentialName>,
}

/// The error of a request that only the owner of its key can carry out.
pub(crate) trait KeyError: From<FindError> + Serialize + DeserializeOwned {
    fn cause(&self) -> Option<&FindError>;

    fn retry_class(&self) -> RetryClass;

    /// The partition of the key, if the request has failed because this cell does not own it.
    fn foreign_partition(&self) -> Option<u16> {
        match self.cause()? {
            FindError::Command(CommandError::Refused(Refused::ForeignKey(ForeignKey {
                partition,
                ..
            }))) => Some(*partition),
            _ => None,
        }
    }
}

impl KeyError for FindError {
    fn cause(&self) -> Option<&FindError> {
        Some(self)
    }

    fn retry_class(&self) -> RetryClass {
        self.retry()
    }
}

impl KeyError for StateError {
    fn cause(&self) -> Option<&FindError> {
        match self {
            Self::Find(find) => Some(find),
            _ => None,
        }
    }

    fn retry_class(&self) -> RetryClass {
        self.retry()
    }
}

impl KeyError for SeekError {
    fn cause(&self) -> Option<&FindError> {
        match self {
            Self::Find(find) => Some(find),
            _ => None,
        }
    }

    fn retry_class(&self) -> RetryClass {
        self.retry()
    }
}

impl CellQuestion {
    pub(crate) const fn with(self, audit: Option<AuditRecord>) -> ToAdmin {
        ToAdmin::Cell(FromCell { question: self, audit })
    }

    const fn call(&self, channel: Channel) -> CellCall {
        match self {
            // A late repeat of an edit would undo what handlers have done since.
            Self::SetState { .. } | Self::RemoveState { .. } | Self::RunSchedule(_) => {
                CellCall::once(channel)
            }
            // A late repeat would undo the next change.
            Self::Change { .. } => CellCall::once(channel),
            // A repeat would deliver the events once more.
            Self::Seek { .. } => CellCall { within: SEEK_TIMEOUT, ..CellCall::once(channel) },
            Self::Move(MoveOrder::Plan { .. }) => {
                CellCall { within: MOVE_TIMEOUT, ..CellCall::repeatable(channel) }
            }
            // A late repeat would begin an aborted move again, or abort the next one.
            Self::Move(_) => CellCall { within: MOVE_TIMEOUT, ..CellCall::once(channel) },
            _ => CellCall::repeatable(channel),
        }
    }
}

impl Admin {
    /// The number of this cell. `None` if the cluster is no cell.
    pub(crate) fn number_if_cell(&self) -> Option<u16> {
        Some(self.node.cell_number()).filter(|&number| number > 0)
    }

    pub(crate) async fn ask_cell<T: DeserializeOwned>(
        &self,
        channel: Channel,
        question: CellQuestion,
        audit: Option<AuditRecord>,
    ) -> Result<T, CellError> {
        self.node.ask_cell_admin(question.call(channel), &question.with(audit)).await
    }

    /// Returns the result of this cell, unless that says that another cell owns the key. Then that cell is asked.
    pub(crate) async fn or_ask_owner<T: DeserializeOwned, E: KeyError>(
        &self,
        here: Result<T, E>,
        question: CellQuestion,
        audit: Option<AuditRecord>,
    ) -> Result<T, E> {
        let Some(partition) = here.as_ref().err().and_then(E::foreign_partition) else {
            return here;
        };
        let answer = self.ask_cell(Channel::Partition(partition), question, audit).await;
        answer.map_err(FindError::Cell)?
    }
}
