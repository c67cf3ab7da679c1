//! The RPCs between the admins of two cells.
//!
//! A change carries the operator's `audit` record, which the receiving cell stores too.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_actors::cluster::Cancelled;
use tidings_actors::error::CommandError;
use tidings_actors::messages::rpc::rpc;
use tidings_api::{
    AuditRecord, CellStatusInfo, EraseInfo, EraseRequest, ErasureList, KeyStateInfo, MoveInfo,
    RestartRunRequest, RestartedRunInfo, ResumedRunInfo, RunDetail, RunSelector, ScheduleInfo,
    SeekInfo, StateEditInfo, TimerInfo,
};
use tidings_cells::moves::Choice;
use tidings_node::handle::cell_pages::CellPage;
use tidings_types::cell::ForeignKey;
use tidings_types::effect::Refused;
use tidings_types::name::{CredentialName, GroupName, ScheduleName, TopicName};
use tidings_types::retry::RetryClass;
use tidings_types::schema::RegisteredSchema;

use crate::cell_facts::Holdings;
use crate::error::{EraseError, FindError, MoveError, RetireError, SeekError, StateError};
use crate::rpcs::seek_terms::CellSeek;

/// Reports the cell's status.
#[derive(Serialize, Deserialize)]
pub(crate) struct CellStatus;
rpc!(CellStatus, "cell_status", CellStatusInfo);

/// Reads a key's state.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadState {
    pub(crate) group: GroupName,
    pub(crate) key: String,
    pub(crate) with_asks: bool,
}
rpc!(ReadState, "read_state", Result<KeyStateInfo, StateError>);

/// Selects a page of keys or timers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateQuery {
    /// Only keys that start with these bytes.
    pub prefix: Bytes,
    /// The cursor of the previous page; empty for the first page.
    pub cursor: Bytes,
    /// The most items on the page, at least 1.
    pub limit: usize,
    /// Whether a page of keys has their open asks, and the keys that have nothing else.
    pub with_asks: bool,
    /// Whether the page has only the rows in this cell's store.
    pub this_cell: bool,
}

/// Reads the receiver's part of a page of keys.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListStates {
    pub(crate) group: GroupName,
    pub(crate) query: StateQuery,
}
rpc!(ListStates, "list_states", Result<CellPage<KeyStateInfo>, StateError>);

/// Reads the receiver's part of a page of timers.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListTimers {
    pub(crate) group: GroupName,
    pub(crate) query: StateQuery,
}
rpc!(ListTimers, "list_timers", Result<CellPage<TimerInfo>, StateError>);

/// Replaces a key's state.
#[derive(Serialize, Deserialize)]
pub(crate) struct SetState {
    pub(crate) group: GroupName,
    pub(crate) key: String,
    pub(crate) state: String,
    pub(crate) version: Option<u32>,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(SetState, "set_state", Result<StateEditInfo, StateError>);

/// Deletes a key's state.
#[derive(Serialize, Deserialize)]
pub(crate) struct RemoveState {
    pub(crate) group: GroupName,
    pub(crate) key: String,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(RemoveState, "remove_state", Result<StateEditInfo, StateError>);

/// Reads a workflow run with its timeline.
#[derive(Serialize, Deserialize)]
pub(crate) struct ShowRun {
    pub(crate) group: GroupName,
    pub(crate) selector: RunSelector,
}
rpc!(ShowRun, "show_run", Result<RunDetail, StateError>);

/// Resumes a workflow run.
#[derive(Serialize, Deserialize)]
pub(crate) struct ResumeRun {
    pub(crate) group: GroupName,
    pub(crate) selector: RunSelector,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(ResumeRun, "resume_run", Result<ResumedRunInfo, StateError>);

/// Restarts a finished workflow run.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestartRun {
    pub(crate) group: GroupName,
    pub(crate) request: RestartRunRequest,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(RestartRun, "restart_run", Result<RestartedRunInfo, StateError>);

/// Publishes a cron tick now.
#[derive(Serialize, Deserialize)]
pub(crate) struct RunSchedule {
    pub(crate) name: ScheduleName,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(RunSchedule, "run_schedule", Result<ScheduleInfo, FindError>);

/// Cancels scheduled events, unless the selection is ambiguous.
#[derive(Serialize, Deserialize)]
pub(crate) struct CancelSelected {
    pub(crate) selection: ScheduledSelection,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(CancelSelected, "cancel_selected", Result<Cancelled, FindError>);

/// Starts an erasure in that cell alone, or polls its progress.
#[derive(Serialize, Deserialize)]
pub(crate) struct Erase {
    pub(crate) request: EraseRequest,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(Erase, "erase", Result<EraseInfo, EraseError>);

/// Returns `true` once the broker has all events that the cell has stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct FlushLink;
rpc!(FlushLink, "flush_link", bool);

/// Returns `true` once the other cells have received this cell's answers to their tickets.
#[derive(Serialize, Deserialize)]
pub(crate) struct FlushTicketAnswers;
rpc!(FlushTicketAnswers, "flush_ticket_answers", bool);

/// Returns whether the cell mirrors other cells' events for its read models.
#[derive(Serialize, Deserialize)]
pub(crate) struct HasMirrors;
rpc!(HasMirrors, "has_mirrors", bool);

/// Returns whether the cell exchanges keyed copies with other cells. Since cluster version 2.
#[derive(Serialize, Deserialize)]
pub(crate) struct SharesCopies;
rpc!(SharesCopies, "shares_copies", bool);

/// Lists the erasures that are not wiped yet, or only the one with this ID.
#[derive(Serialize, Deserialize)]
pub(crate) struct PendingErasures(pub(crate) Option<u64>);
rpc!(PendingErasures, "pending_erasures", ErasureList);

/// Lists the cell's partitions and moves.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListHoldings;
rpc!(ListHoldings, "list_holdings", Holdings);

/// Plans, starts or aborts a partition move.
#[derive(Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) order: MoveOrder,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(Move, "move", Result<MoveInfo, MoveError>);

/// Applies a change. Returns how many things it matched, or `None` if the cell lacks the group or topic.
#[derive(Serialize, Deserialize)]
pub(crate) struct ApplyChange {
    pub(crate) change: Change,
    /// `None` for an administrator.
    pub(crate) credential: Option<CredentialName>,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(ApplyChange, "apply_change", Result<Option<u32>, FindError>);

/// Moves a subscription. Returns `None` if the cell lacks it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Seek {
    pub(crate) seek: CellSeek,
    /// `None` for an administrator.
    pub(crate) credential: Option<CredentialName>,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(Seek, "seek", Result<Option<SeekInfo>, SeekError>);

/// Checks whether the cell could be retired. Returns notes for the operator.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckRetirement;
rpc!(CheckRetirement, "check_retirement", Result<Vec<String>, RetireError>);

/// Records that a cell is retired.
#[derive(Serialize, Deserialize)]
pub(crate) struct Retire {
    pub(crate) cell: u16,
    pub(crate) audit: Option<AuditRecord>,
}
rpc!(Retire, "retire", Result<(), FindError>);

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
pub(crate) trait KeyError: From<FindError> {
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
