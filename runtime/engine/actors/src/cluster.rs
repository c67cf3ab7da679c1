//! How services and publishers query the replicated state, in a node and in an instance alike.
//!
//! A node answers them from its own replica, and an instance asks the leader. [`Cluster`] is the one place where the
//! two differ for the code that runs services.

mod cancel;
mod histories;
mod reads;
mod runs;

use std::any::Any;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_api::RunResultInfo;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::schema::RegisteredSchema;
use tidings_types::watch::Update;

use crate::catalog::stored_times::StoredTimes;
use crate::error::{CallError, CommandError};

pub use crate::cluster::cancel::{
    CancelError, CancelOutcome, CancelRequest, CancelScheduled, CancelTarget, Cancelled,
    SparedEvent,
};
pub use crate::cluster::histories::{ChangesQuery, ChangesReading, OldReader, WatchQuery};
pub use crate::cluster::reads::{
    EntryQuery, EntryReading, EntrySelection, KeyQuery, KeyReading, KeyState, KeysQuery,
    KeysReading, ReadStateError, STORE_QUERY_BYTES_MAX, StoreQuery, StoreReading,
};
pub use crate::cluster::runs::{RunLookupError, RunQuery};

/// A future whose type is erased.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The way in which a process learns the replicated state of its cluster.
pub trait Cluster: Any + Send + Sync {
    /// Waits until the [catalog](crate::catalog) has what the cluster had committed when this was called.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), CommandError>>;

    /// Takes the id of a topic from the reply to a command. A process with a log learns it from there instead.
    fn learn_topic(&self, name: &TopicName, topic: TopicId);

    /// Takes the id of a group from the reply to a command. A process with a log learns it from there instead.
    fn learn_group(&self, name: &GroupName, group: GroupId);

    /// Waits until the catalog has the cell of the cluster.
    fn learn_cell(&self) -> BoxFuture<'_, Result<(), CommandError>>;

    /// Lets a group forget the types that are no longer `handled`, after counting their pending events, which needs the
    /// log. `add_handled` adds the handled types to the group.
    fn forget_retired_types<'a>(
        &'a self,
        group: &'a GroupName,
        handled: &'a EventFilters,
        add_handled: Command,
    ) -> BoxFuture<'a, Result<(), CommandError>>;

    /// Describes the optional field whose value a handler would lose if this schema were registered. An instance
    /// acts with its own credential.
    fn find_renamed_field(
        &self,
        new: NewSchema,
    ) -> BoxFuture<'_, Result<Option<String>, CommandError>>;

    /// Whether a group exists and reads a topic.
    fn is_subscribed<'a>(
        &'a self,
        group: &'a GroupName,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<bool, CommandError>>;

    /// Waits until a group has reached a goal, in the cell that handles the event. The wait outlasts changes of the
    /// leader, so its caller must set a deadline.
    fn wait(&self, wait: Wait) -> BoxFuture<'_, Result<WaitEnd, CallError>>;

    /// Reads keyed state. Unless the query is [self-checking](StoreQuery::is_self_checking), the result has everything
    /// that the cluster had committed when this was called.
    fn read_store(&self, query: StoreQuery) -> BoxFuture<'_, Result<StoreReading, ReadStateError>>;

    /// A watcher's next updates, or none after at most `wait`. They are never older than what any node has shown before.
    fn watch(
        &self,
        query: WatchQuery,
        wait: Duration,
    ) -> BoxFuture<'_, Result<Vec<Update>, ReadStateError>>;

    /// When this event and some later ones were appended. Handlers use [`Catalog::stored_ms`](crate::catalog::Catalog::stored_ms).
    fn stored_times(
        &self,
        event: TopicOffset,
    ) -> BoxFuture<'_, Result<StoredTimes, ReadStateError>>;

    /// Lets the status show a reader that is too old. An instance tells the leader in the background.
    fn note_old_reader(&self, reader: OldReader);

    /// A workflow run's status, once it has finished or the query's wait is over. An instance acts with its own
    /// credential, and waits only for a few seconds.
    fn run_result(&self, query: RunQuery) -> BoxFuture<'_, Result<RunResultInfo, RunLookupError>>;

    /// Cancels events, and waits until that is committed. An instance acts with its own credential, and never as an
    /// operator, whatever the request says.
    fn cancel(&self, request: CancelRequest) -> BoxFuture<'_, Result<Cancelled, CancelError>>;

    /// Deletes the scheduled events that wait in an outbox or in another cell. An instance acts with its own credential.
    fn cancel_scheduled_elsewhere(
        &self,
        request: CancelScheduled,
    ) -> BoxFuture<'_, Result<Cancelled, CancelError>>;

    /// The position of a group as the leader has it. It is `None` without a leader, if the group does not exist, and
    /// while the cell is still reading the backlog of one of its topics from the broker.
    fn position(&self, group: GroupName) -> BoxFuture<'_, Option<GroupPosition>>;

    /// The groups among these that have another member whose handlers run. The group of a broadcast service has no
    /// other member.
    fn served_elsewhere(
        &self,
        groups: BTreeSet<GroupName>,
    ) -> BoxFuture<'_, Result<Vec<(GroupId, GroupName)>, CommandError>>;
}

/// A schema that is about to be registered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewSchema {
    pub topic: TopicName,
    pub schema: RegisteredSchema,
}

/// A wait for the progress of a group on a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Wait {
    pub group: GroupName,
    pub topic: TopicName,
    pub goal: Goal,
}

/// The progress for which a caller waits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Goal {
    /// The group reads the topic. This wait ends at once.
    Subscribed,
    Settled(Offset),
    /// The request of this credential has its answer.
    Answered {
        offset: Offset,
        id: IdHash,
        caller: Option<CredentialName>,
    },
}

/// How a wait has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitEnd {
    /// The group does not exist, or does not read the topic.
    NotSubscribed,
    Reached,
    Answered(Answer),
}

/// How far a group has come in all of its topics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupPosition {
    /// The epoch of the group. A seek begins a new epoch, in which this position no longer counts.
    pub epoch: GroupEpoch,
    pub topics: Vec<TopicPosition>,
}

impl GroupPosition {
    /// Whether the group has settled the events that its topics had at an earlier look. The topics of a pattern come
    /// and go.
    pub fn has_reached(&self, earlier: &Self) -> bool {
        earlier.topics.iter().all(|goal| {
            let position = self.topics.iter().find(|position| position.topic == goal.topic);
            position.is_none_or(|position| position.floor >= goal.end)
        })
    }
}

/// How far a group has come in one topic.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TopicPosition {
    pub topic: TopicId,
    pub floor: Offset,
    /// The next offset of the topic.
    pub end: Offset,
}
