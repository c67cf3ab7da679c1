//! The topics and groups of the cluster as this process knows them, which it can look up without asking an actor.
//!
//! A node fills the catalog from its log, and an instance from the answers of the leader.

pub mod groups;
pub(crate) mod known_readers;
pub mod registrations;
pub mod topics;

use std::sync::atomic::{AtomicU16, Ordering};

use tidings_types::cell::CellSettings;
use tidings_types::id::TopicId;
use tidings_types::version::ClusterVersion;
use tokio::sync::watch;

use crate::catalog::groups::GroupTable;
use crate::catalog::known_readers::KnownReaders;
use crate::catalog::registrations::SchemaRegistrations;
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

    /// Checks that a handler with `key_by` may run. A cell can have one if it was declared during an upgrade.
    ///
    /// # Errors
    /// The reason why its events have to wait.
    pub fn check_key_by(&self) -> Result<(), String> {
        if self.cell.borrow().is_some() {
            return Err("a cell cannot run a handler with key_by".to_owned());
        }
        self.check_upgraded("key_by")
    }

    /// The name by which users know a topic, or its id if the name is unknown.
    pub fn topic_text(&self, topic: TopicId) -> String {
        self.topics.name(topic).map_or_else(|| topic.to_string(), |name| name.shown().to_owned())
    }
}
