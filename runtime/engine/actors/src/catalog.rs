//! The topics and groups of the cluster as this process knows them, which it can look up without asking an actor.
//!
//! A node fills the catalog from its log, and an instance from the answers of the leader.

pub mod groups;
pub(crate) mod known_readers;
pub mod registrations;
pub mod stored_times;
pub mod topics;

use std::sync::atomic::{AtomicU16, Ordering};

use tidings_core::worker_batches::Delivery;
use tidings_types::cell::CellSettings;
use tidings_types::id::TopicId;
use tidings_types::layout::stored_time::StoredTime;
use tidings_types::offset::TopicOffset;
use tidings_types::version::ClusterVersion;
use tokio::sync::watch;

use crate::catalog::groups::GroupTable;
use crate::catalog::known_readers::KnownReaders;
use crate::catalog::registrations::SchemaRegistrations;
use crate::catalog::stored_times::{RecentPages, StoredTimes};
use crate::catalog::topics::TopicTable;

/// The names and ids of topics and groups.
#[derive(Debug, Default)]
pub struct Catalog {
    pub topics: TopicTable,
    pub groups: GroupTable,
    pub(crate) known_readers: KnownReaders,
    pub schemas: SchemaRegistrations,
    /// The cell to which the cluster belongs.
    pub cell: watch::Sender<Option<CellSettings>>,
    /// The cluster version, or 0 until it is known.
    version: AtomicU16,
    stored_times: RecentPages,
}

impl Catalog {
    pub fn set_version(&self, version: ClusterVersion) {
        self.version.store(version.get(), Ordering::Relaxed);
    }

    pub(crate) fn has_version(&self, version: ClusterVersion) -> bool {
        self.version.load(Ordering::Relaxed) >= version.get()
    }

    /// Checks that every node can store what a feature of the second cluster version writes.
    ///
    /// # Errors
    /// The reason why the feature has to wait.
    pub fn check_upgraded(&self, feature: &str) -> Result<(), String> {
        if self.has_version(ClusterVersion::SECOND) {
            return Ok(());
        }
        Err(format!(
            "{feature} waits until every node runs this release; see docs/operations/upgrade.md"
        ))
    }

    /// When an event was first stored, in milliseconds since 1970. `None` if that is lost, or a broker stores the event.
    ///
    /// # Errors
    /// Those of `read_page`, which returns the times from a position on. It is called only if no recent page has the event.
    pub async fn stored_ms<E, F: Future<Output = Result<StoredTimes, E>>>(
        &self,
        delivery: &Delivery,
        read_page: impl FnOnce(TopicOffset) -> F,
    ) -> Result<Option<u64>, E> {
        let &Delivery { topic, offset, epoch, ref event, .. } = delivery;
        match StoredTime::of(event, || self.topics.name(topic)) {
            StoredTime::Carried { stored_ms } => return Ok(Some(stored_ms)),
            StoredTime::InLog if event.origin().is_none() => {}
            StoredTime::InLog | StoredTime::Unknown => return Ok(None),
        }
        if let Some(stored_ms) = self.stored_times.get(epoch, delivery.address()) {
            return Ok(Some(stored_ms));
        }
        let page = read_page(delivery.address()).await?;
        let stored_ms = page.of(offset);
        if stored_ms.is_some() {
            self.stored_times.insert(epoch, topic, page);
        }
        Ok(stored_ms)
    }

    /// The name by which users know a topic, or its id if the name is unknown.
    pub fn topic_text(&self, topic: TopicId) -> String {
        self.topics.name(topic).map_or_else(|| topic.to_string(), |name| name.shown().to_owned())
    }
}
