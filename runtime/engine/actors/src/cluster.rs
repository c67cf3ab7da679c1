//! The questions about the replicated state that services and publishers have, in a node and in an instance alike.
//!
//! A node answers them from its own replica, and an instance asks the leader. [`Cluster`] is the one place where the
//! two differ for the code that runs services.

use std::any::Any;
use std::collections::BTreeSet;
use std::pin::Pin;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::cell::ForeignKey;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset};

use crate::error::{CallError, CommandError};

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

    /// Whether a group exists and reads a topic.
    fn is_subscribed<'a>(
        &'a self,
        group: &'a GroupName,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<bool, CommandError>>;

    /// Waits until a group has reached a goal. The wait outlasts changes of the leader, so its caller must set a
    /// deadline.
    fn wait(&self, wait: Wait) -> BoxFuture<'_, Result<WaitEnd, CallError>>;

    /// Reads the state of a key, with everything that the cluster had committed when this was called.
    fn read_key(&self, query: KeyQuery) -> BoxFuture<'_, Result<KeyReading, ReadStateError>>;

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

/// A request for the state of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyQuery {
    pub group: GroupName,
    pub key: String,
    pub event: Option<(TopicName, Offset)>,
}

/// The result of [`Cluster::read_key`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeyReading {
    /// The version of the state's type, and the state as JSON. `None` if the key has no state.
    pub state: Option<(u32, String)>,
    /// The last error of the event, if it is a dead letter of the group.
    pub dead_letter: Option<String>,
}

/// Why the state of a key cannot be read. Nothing was changed, so the read can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadStateError {
    /// The service has never started in this cluster, or is not stateful.
    #[error("the cluster has no stateful group with this name")]
    NotStateful,
    /// An instance can read only the groups that its credential names.
    #[error("the credential of this instance does not name the group")]
    Forbidden,
    /// Another cell has the state of the key.
    #[error(transparent)]
    ForeignKey(#[from] ForeignKey),
    /// No leader answers, or the store cannot be read.
    #[error("{reason}")]
    Unavailable {
        /// The text of the error.
        reason: String,
    },
}

impl ReadStateError {
    /// A read that has failed with this error.
    pub fn unavailable(error: impl ToString) -> Self {
        Self::Unavailable { reason: error.to_string() }
    }

    /// A read for which no leader has answered.
    pub fn no_leader() -> Self {
        Self::unavailable("no leader has answered in time")
    }
}
