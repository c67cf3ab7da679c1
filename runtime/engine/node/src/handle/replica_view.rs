//! The replicated state as the services and publishers of a node see it: through its own replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::catalog::stored_times::StoredTimes;
use tidings_actors::cluster::{
    BoxFuture, CancelError, CancelRequest, CancelScheduled, Cancelled, Cluster, GroupPosition,
    NewSchema, OldReader, ReadStateError, RunLookupError, RunQuery, StoreQuery, StoreReading, Wait,
    WaitEnd, WatchQuery,
};
use tidings_actors::error::{CallError, CommandError};
use tidings_api::RunResultInfo;
use tidings_state_machine::StateMachine;
use tidings_types::effect::Refused;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::watch::Update;
use tracing::warn;

use crate::handle::parts::ServerParts;
use crate::peers::{ServedGroups, TopicsBehindBroker};
use crate::replica::group_position;
use crate::storage::keyed_state::Lookup;
use crate::storage::reader::FORGET_SEARCH_BYTES;

/// How long another node may take to name the groups that it serves. A node that needs longer to name its groups cannot
/// be relied on to serve them.
const SERVED_TIMEOUT: Duration = Duration::from_millis(500);

impl Cluster for ServerParts {
    fn catch_up(&self) -> BoxFuture<'_, Result<(), CommandError>> {
        Box::pin(self.replica.catch_up())
    }

    fn learn_topic(&self, _: &TopicName, _: TopicId) {}

    fn learn_group(&self, _: &GroupName, _: GroupId) {}

    /// Does not wait, because a node has the cell in its settings.
    fn learn_cell(&self) -> BoxFuture<'_, Result<(), CommandError>> {
        Box::pin(async { Ok(()) })
    }

    fn forget_retired_types<'a>(
        &'a self,
        group: &'a GroupName,
        handled: &'a EventFilters,
        add_handled: Command,
    ) -> BoxFuture<'a, Result<(), CommandError>> {
        Box::pin(self.forget_types_except(group, handled, add_handled))
    }

    fn find_renamed_field(
        &self,
        new: NewSchema,
    ) -> BoxFuture<'_, Result<Option<String>, CommandError>> {
        Box::pin(async move {
            if self.find_renamed_field_here(&new).await?.is_none() {
                return Ok(None);
            }
            // The other side may have been fixed, and this node may not have applied that yet.
            self.replica.catch_up().await?;
            Ok(self.find_renamed_field_here(&new).await?.map(|field| field.to_string()))
        })
    }

    fn is_subscribed<'a>(
        &'a self,
        group: &'a GroupName,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<bool, CommandError>> {
        let here = move || {
            let group = group.clone();
            let topic = topic.clone();
            self.replica
                .read_state(move |state| state.subscriptions().find(&group, &topic).is_some())
        };
        Box::pin(async move {
            if here().await? {
                return Ok(true);
            }
            // The group may be new, and this node may not have applied that yet.
            self.replica.catch_up().await?;
            Ok(here().await?)
        })
    }

    fn wait(&self, wait: Wait) -> BoxFuture<'_, Result<WaitEnd, CallError>> {
        Box::pin(self.wait_at_owner(wait))
    }

    fn read_store(&self, query: StoreQuery) -> BoxFuture<'_, Result<StoreReading, ReadStateError>> {
        Box::pin(async move {
            let query = Arc::new(query);
            if let Some(reading) = self.read_at_once(&query).await {
                return Ok(reading);
            }
            self.replica.catch_up().await.map_err(|_| ReadStateError::no_leader())?;
            self.read_at_owner(query).await
        })
    }

    fn watch(
        &self,
        query: WatchQuery,
        wait: Duration,
    ) -> BoxFuture<'_, Result<Vec<Update>, ReadStateError>> {
        Box::pin(async move {
            self.replica.catch_up().await.map_err(|_| ReadStateError::no_leader())?;
            self.next_updates(query, wait).await
        })
    }

    fn stored_times(
        &self,
        event: TopicOffset,
    ) -> BoxFuture<'_, Result<StoredTimes, ReadStateError>> {
        Box::pin(self.read_stored_times(event))
    }

    fn note_old_reader(&self, reader: OldReader) {
        if self.catalog.groups.id_of(&reader.group).is_some() {
            self.old_readers.note(reader);
        }
    }

    fn run_result(&self, query: RunQuery) -> BoxFuture<'_, Result<RunResultInfo, RunLookupError>> {
        Box::pin(self.wait_for_run(query))
    }

    fn cancel(&self, request: CancelRequest) -> BoxFuture<'_, Result<Cancelled, CancelError>> {
        Box::pin(self.cancel_events(request))
    }

    fn cancel_scheduled_elsewhere(
        &self,
        request: CancelScheduled,
    ) -> BoxFuture<'_, Result<Cancelled, CancelError>> {
        Box::pin(self.cancel_scheduled_outside_log(request))
    }

    fn position(&self, group: GroupName) -> BoxFuture<'_, Option<GroupPosition>> {
        Box::pin(async {
            // This comes first, so that the state has the backlog of each topic that is not behind.
            let behind_broker = self.topics_behind_broker().await?;
            self.replica.catch_up().await.ok()?;
            let find = move |state: &StateMachine| group_position(state, &group, &behind_broker);
            self.replica.read_state(find).await.ok()?
        })
    }

    fn served_elsewhere(
        &self,
        names: BTreeSet<GroupName>,
    ) -> BoxFuture<'_, Result<Vec<(GroupId, GroupName)>, CommandError>> {
        Box::pin(async {
            let find = move |state: &StateMachine| {
                names.iter().filter_map(|name| state.group(name)).collect()
            };
            let mut groups: Vec<_> = self.replica.read_state(find).await?;
            let served = self.peers.call_all(&ServedGroups, SERVED_TIMEOUT).await;
            groups.retain(|group| {
                let mut of_members =
                    group.members.iter().filter_map(|member| served.get(&member.node));
                // An instance whose handlers block too stays in the group, because this node has left.
                of_members.any(|names| names.contains(&group.name))
                    || group.members.iter().any(|member| member.node.is_instance())
            });
            Ok(groups.into_iter().map(|group| (group.id, group.name)).collect())
        })
    }
}

impl ServerParts {
    /// Answers the query of a handler without asking the leader or the PubSub actor. `None` for other queries, and if
    /// this node does not have the expected data.
    async fn read_at_once(&self, query: &Arc<StoreQuery>) -> Option<StoreReading> {
        if !query.is_self_checking() {
            return None;
        }
        let group = self.catalog.groups.id_of(query.group())?;
        Lookup { group, query: Arc::clone(query) }.read(&self.storage).await.ok()?.result.ok()
    }

    /// The shared topics whose backlog the leader has yet to read from the broker. `None` if no leader answers.
    async fn topics_behind_broker(&self) -> Option<Vec<TopicName>> {
        let own = self.bridges.topics_behind_broker();
        if own.is_empty() || self.replica.is_leader() {
            return Some(own);
        }
        self.pubsub.call_leader(&TopicsBehindBroker, CALL_TIMEOUT).await.ok()
    }

    /// The pending events of a type that the group forgets are acknowledged without a handler, which is a loss.
    async fn forget_types_except(
        &self,
        group: &GroupName,
        handled: &EventFilters,
        add_handled: Command,
    ) -> Result<(), CommandError> {
        let name = group.clone();
        let read = move |state: &StateMachine| {
            let known = state.group(&name)?;
            Some((known.id, known.filters.select(|it| !state.groups().must_keep(known.id, it))))
        };
        let Some((id, forgettable)) = self.replica.read_state(read).await? else { return Ok(()) };
        let retired = forgettable.select(|it| !handled.covers(it));
        // Otherwise the group would leave the topics of a retired pattern that the new handlers take over.
        if !retired.patterns().is_empty() {
            self.run(add_handled).await?;
        }
        for filter in retired.iter() {
            warn!(
                service = %group,
                event_type = filter.kind(),
                topic = %filter.topic,
                "the service no longer handles this type; its pending and later events are skipped"
            );
            let group = id;
            let filters = EventFilters::from(vec![filter.clone()]);
            let unsettled = self
                .reader()
                .unsettled_of_type(group, &filters, handled, FORGET_SEARCH_BYTES)
                .await?;
            match self
                .run(Command::ForgetType { group, filters, n_unsettled: unsettled.n_events })
                .await
            {
                // Another node with the same bridge has been faster.
                Ok(()) | Err(CommandError::Refused(Refused::NoSuchType)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Runs a command, and waits until this node has applied it.
    async fn run(&self, command: Command) -> Result<(), CommandError> {
        self.pubsub.run(command).await?;
        self.replica.catch_up().await.map_err(|_| CommandError::Unknown)
    }
}
