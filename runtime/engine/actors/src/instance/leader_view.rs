//! The replicated state as an instance sees it: through the answers of the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tidings_api::RunResultInfo;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{
    LEADER_WAIT_MAX, LINK_UNCONFIRMED_BYTES_MAX, SCHEMA_BYTES_MAX, STATE_BYTES_MAX,
    STORE_PAGE_BYTES_MAX,
};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::version::ClusterVersion;
use tidings_types::watch::Update;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Catalog;
use crate::catalog::stored_times::StoredTimes;
use crate::cluster::{
    BoxFuture, CancelError, CancelRequest, CancelScheduled, Cancelled, Cluster, Goal,
    GroupPosition, NewSchema, OldReader, ReadStateError, RunLookupError, RunQuery,
    STORE_QUERY_BYTES_MAX, StoreQuery, StoreReading, Wait, WaitEnd, WatchQuery,
};
use crate::error::{CallError, CommandError};
use crate::instance::rpcs::{
    DescribeCluster, Position, ReadStoredTimes, ServedElsewhere, call, send,
};
use crate::messages::pubsub_client::{PubSubClient, RETRY_INTERVAL};
use crate::messages::rpc::Rpc;

/// The reads of the store that an instance has under way. Their pages share the link with its deliveries.
const READS_MAX: usize = 32;
/// How often the leader is told that the state of one group is too new.
const OLD_READER_INTERVAL: Duration = Duration::from_secs(10);

const _: () = assert!(
    (READS_MAX * (STORE_PAGE_BYTES_MAX + STATE_BYTES_MAX)) as u64 <= LINK_UNCONFIRMED_BYTES_MAX / 2,
    "the leader ends a link with too many queued bytes"
);

/// The [`Cluster`] of an instance.
pub(crate) struct LeaderView {
    pubsub: PubSubClient,
    catalog: Arc<Catalog>,
    /// Whether the leader has described the cluster at least once.
    has_view: AtomicBool,
    reads: Semaphore,
    /// When the leader was last told that the state of each group is too new.
    old_reads: Mutex<BTreeMap<GroupName, Instant>>,
}

impl LeaderView {
    pub(crate) const fn new(pubsub: PubSubClient, catalog: Arc<Catalog>) -> Self {
        Self {
            pubsub,
            catalog,
            has_view: AtomicBool::new(false),
            reads: Semaphore::const_new(READS_MAX),
            old_reads: Mutex::new(BTreeMap::new()),
        }
    }

    /// Renews the ids of the topics that the instance knows, and learns the topics that its groups read. Returns the
    /// nodes of the cluster.
    pub(crate) async fn refresh(&self) -> Result<Vec<NodeId>, CommandError> {
        let catalog = &self.catalog;
        let topics: BTreeSet<_> = catalog.topics.names().into_iter().collect();
        let groups = catalog.groups.ids().into_iter().collect();
        let rpc = DescribeCluster { topics: topics.clone(), groups };
        let view = call(&self.pubsub, &rpc).await?;
        catalog.topics.renew(&topics, view.topics);
        catalog.cell.send_replace(view.cell);
        catalog.set_version(view.version);
        self.has_view.store(true, Ordering::Release);
        catalog.topics.set_limits(&view.full_schedules, &view.disk_quotas);
        Ok(view.nodes)
    }

    /// Whether the cluster has reached a version. An older leader would decline that version's RPCs until they time out.
    async fn has_version(&self, version: ClusterVersion) -> Result<bool, CommandError> {
        if !self.catalog.has_version(version) {
            self.refresh().await?;
        }
        Ok(self.catalog.has_version(version))
    }
}

impl Cluster for LeaderView {
    fn catch_up(&self) -> BoxFuture<'_, Result<(), CommandError>> {
        Box::pin(async { self.refresh().await.map(drop) })
    }

    fn learn_topic(&self, name: &TopicName, topic: TopicId) {
        self.catalog.topics.insert(name.clone(), topic);
    }

    fn learn_group(&self, name: &GroupName, group: GroupId) {
        self.catalog.groups.insert(group, name);
    }

    fn learn_cell(&self) -> BoxFuture<'_, Result<(), CommandError>> {
        if self.has_view.load(Ordering::Acquire) {
            Box::pin(ready(Ok(())))
        } else {
            self.catch_up()
        }
    }

    /// Does nothing, because an instance cannot read the log.
    fn forget_retired_types<'a>(
        &'a self,
        _: &'a GroupName,
        _: &'a EventFilters,
        _: Command,
    ) -> BoxFuture<'a, Result<(), CommandError>> {
        Box::pin(ready(Ok(())))
    }

    fn find_renamed_field(
        &self,
        new: NewSchema,
    ) -> BoxFuture<'_, Result<Option<String>, CommandError>> {
        Box::pin(async move {
            // The registration reports a schema that is too large.
            if new.schema.json.len() > SCHEMA_BYTES_MAX
                || !self.has_version(ClusterVersion::SECOND).await?
            {
                return Ok(None);
            }
            call(&self.pubsub, &new).await?
        })
    }

    fn is_subscribed<'a>(
        &'a self,
        group: &'a GroupName,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<bool, CommandError>> {
        Box::pin(async {
            let wait = Wait { group: group.clone(), topic: topic.clone(), goal: Goal::Subscribed };
            let end = call(&self.pubsub, &wait).await?;
            Ok(end == Some(WaitEnd::Reached))
        })
    }

    fn wait(&self, wait: Wait) -> BoxFuture<'_, Result<WaitEnd, CallError>> {
        Box::pin(async move {
            loop {
                match call(&self.pubsub, &wait).await {
                    Ok(Some(end)) => return Ok(end),
                    Ok(None) => {}
                    Err(CommandError::Call(CallError::Stopped)) => return Err(CallError::Stopped),
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            }
        })
    }

    fn read_store(&self, query: StoreQuery) -> BoxFuture<'_, Result<StoreReading, ReadStateError>> {
        Box::pin(async move {
            let request = query.to_request();
            let n_bytes = request.body.len();
            if n_bytes > STORE_QUERY_BYTES_MAX {
                let reason =
                    format!("query of {n_bytes} bytes exceeds {STORE_QUERY_BYTES_MAX} bytes");
                return Err(ReadStateError::BadQuery { reason });
            }
            let turn = timeout(LEADER_WAIT_MAX, self.reads.acquire()).await;
            let _turn = turn.map_err(|_| ReadStateError::no_leader())?;
            let reply = send(&self.pubsub, request).await;
            let reply = reply.map_err(|_| ReadStateError::no_leader())?;
            StoreQuery::decode_reply(&reply)
                .unwrap_or_else(|error| Err(ReadStateError::unavailable(error)))
        })
    }

    /// The leader decides how long it waits. The updates come with a read, because only few reads may share the link.
    fn watch(
        &self,
        query: WatchQuery,
        _: Duration,
    ) -> BoxFuture<'_, Result<Vec<Update>, ReadStateError>> {
        Box::pin(async move {
            if query.after.is_some()
                && !call(&self.pubsub, &query).await.map_err(|_| ReadStateError::no_leader())?
            {
                return Ok(Vec::new());
            }
            self.read_store(StoreQuery::Updates(query)).await?.into_updates()
        })
    }

    fn stored_times(
        &self,
        event: TopicOffset,
    ) -> BoxFuture<'_, Result<StoredTimes, ReadStateError>> {
        Box::pin(async move {
            call(&self.pubsub, &ReadStoredTimes(event))
                .await
                .map_err(|_| ReadStateError::no_leader())?
        })
    }

    fn note_old_reader(&self, reader: OldReader) {
        let mut old_reads = self.old_reads.lock();
        if old_reads.get(&reader.group).is_some_and(|at| at.elapsed() < OLD_READER_INTERVAL) {
            return;
        }
        old_reads.insert(reader.group.clone(), Instant::now());
        let pubsub = self.pubsub.clone();
        Handle::current().spawn(async move { call(&pubsub, &reader).await });
    }

    fn run_result(&self, query: RunQuery) -> BoxFuture<'_, Result<RunResultInfo, RunLookupError>> {
        Box::pin(
            async move { call(&self.pubsub, &query).await.map_err(RunLookupError::unavailable)? },
        )
    }

    fn cancel(&self, request: CancelRequest) -> BoxFuture<'_, Result<Cancelled, CancelError>> {
        Box::pin(
            async move { call(&self.pubsub, &request).await.map_err(CancelError::unfinished)? },
        )
    }

    fn cancel_scheduled_elsewhere(
        &self,
        request: CancelScheduled,
    ) -> BoxFuture<'_, Result<Cancelled, CancelError>> {
        Box::pin(
            async move { call(&self.pubsub, &request).await.map_err(CancelError::unfinished)? },
        )
    }

    fn position(&self, group: GroupName) -> BoxFuture<'_, Option<GroupPosition>> {
        Box::pin(async { call(&self.pubsub, &Position(group)).await.ok()? })
    }

    fn served_elsewhere(
        &self,
        groups: BTreeSet<GroupName>,
    ) -> BoxFuture<'_, Result<Vec<(GroupId, GroupName)>, CommandError>> {
        Box::pin(async { call(&self.pubsub, &ServedElsewhere(groups)).await })
    }
}
