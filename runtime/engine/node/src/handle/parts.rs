//! The parts that a node has beside those of every process.

use std::sync::Arc;
use std::time::Duration;

use tidings_actors::catalog::Catalog;
use tidings_actors::messages::pubsub_client::PubSubClient;
use tidings_actors::publish::TopicStore;
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::retention::Retention;
use tidings_types::seam::Clock;
use tokio::sync::Semaphore;

use crate::bridges::Bridges;
use crate::cell::CellParts;
use crate::credentials::group_topics::GroupTopics;
use crate::credentials::quotas::Quotas;
use crate::credentials::refused_services::RefusedServices;
use crate::credentials::table::CredentialTable;
use crate::credentials::turns::Turns;
use crate::instances::Instances;
use crate::machine::shortages::Shortages;
use crate::machine::suspensions::Suspensions;
use crate::metrics::NodeMetrics;
use crate::observer::Observer;
use crate::old_readers::OldReaders;
use crate::peers::{FlushOutboxes, Peers};
use crate::replica::ReplicaClient;
use crate::runs::backlog::BacklogCaches;
use crate::schemas::SchemaTable;
use crate::storage::Storage;
use crate::storage::reader::EventReader;
use crate::test_mode::TestMode;
use crate::watched_keys::WatchedKeys;

/// The parts to which a node's handle gives access. Code that needs only a few of them keeps those, and no handle.
pub(crate) struct ServerParts {
    pub(crate) pubsub: PubSubClient,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) topic_store: Option<Arc<dyn TopicStore>>,
    pub(crate) replica: Arc<ReplicaClient>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) instances: Arc<Instances>,
    pub(crate) bridges: Arc<Bridges>,
    pub(crate) cell: CellParts,
    pub(crate) credentials: CredentialTable,
    pub(crate) group_topics: Arc<GroupTopics>,
    pub(crate) quotas: Quotas,
    pub(crate) refused_services: RefusedServices,
    pub(crate) old_readers: OldReaders,
    pub(crate) watched_keys: WatchedKeys,
    pub(crate) turns: Turns,
    /// The turns of the cancellations that read a large backlog.
    pub(crate) large_searches: Semaphore,
    pub(crate) backlog_caches: BacklogCaches,
    pub(crate) schemas: SchemaTable,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) shortages: Arc<Shortages>,
    pub(crate) suspensions: Arc<Suspensions>,
    pub(crate) retention: Retention,
    pub(crate) wipe_within: Duration,
    pub(crate) drain_timeout: Duration,
    /// Set if a test can advance the time of this node.
    pub(crate) test_mode: Option<TestMode>,
    /// The clock of HTTP clients and their leases. Unlike the node's own, it never jumps in test mode.
    pub(crate) client_clock: Arc<dyn Clock>,
}

impl ServerParts {
    /// Forgets what the node has derived from the groups and topics of the replicated state, after a change.
    pub(crate) fn invalidate_caches(&self) {
        self.schemas.invalidate();
        self.group_topics.clear();
    }

    /// Whether this cluster has outboxes, and publishes their rows. All cells have their settings, but only the first
    /// runs their relays.
    pub(crate) fn relays_outboxes(&self) -> bool {
        self.bridges.has_outbox()
            && self.catalog.cell.borrow().as_ref().is_none_or(|it| it.cell.number <= 1)
    }

    /// See [`NodeHandle::flush_outboxes`](crate::handle::NodeHandle::flush_outboxes).
    pub(crate) async fn flush_outboxes(&self) -> bool {
        if !self.relays_outboxes() {
            return true;
        }
        if self.replica.is_leader() {
            return self.bridges.flush_outboxes().await;
        }
        self.pubsub.call_leader(&FlushOutboxes, CALL_TIMEOUT).await.unwrap_or(false)
    }

    pub(crate) fn reader(&self) -> EventReader {
        EventReader {
            storage: Arc::clone(&self.storage),
            replica: Arc::clone(&self.replica),
            catalog: Arc::clone(&self.catalog),
            topic_store: self.topic_store.clone(),
        }
    }
}
