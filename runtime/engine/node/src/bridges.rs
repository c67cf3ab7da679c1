//! The bridges that this node runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::service::ServiceSpec;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_api::BridgeInfo;
use tidings_types::cell::{INGRESS_PREFIX, SENDER_GROUP};
use tidings_types::name::{GroupName, TopicName};
use tokio::time::timeout;

/// How long the relays of the outboxes get for a flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of each bridge of this node, by group.
#[derive(Debug)]
pub(crate) struct Bridges(BTreeMap<GroupName, Arc<BridgeStatus>>);

impl Bridges {
    /// The bridges among these services.
    pub(crate) fn among(services: &[ServiceSpec]) -> Self {
        Self(
            services
                .iter()
                .filter_map(|spec| Some((spec.group.clone(), spec.bridge.clone()?)))
                .collect(),
        )
    }

    /// Pauses or resumes the bridge with this group, if there is one.
    pub(crate) fn set_paused(&self, group: &str, is_paused: bool) {
        if let Some(bridge) = self.0.get(group) {
            bridge.set_paused(is_paused);
        }
    }

    pub(crate) fn get(&self, group: &GroupName) -> Option<&BridgeStatus> {
        self.0.get(group).map(Arc::as_ref)
    }

    pub(crate) fn has_outbox(&self) -> bool {
        self.0.values().any(|bridge| bridge.flushes().is_some())
    }

    /// Waits until the relays of this node have published the rows that are committed by now. Returns `false` if an
    /// outbox is paused, if rows wait for capacity, and after [`FLUSH_TIMEOUT`].
    pub(crate) async fn flush_outboxes(&self) -> bool {
        let flush = async {
            let mut is_complete = true;
            for bridge in self.0.values() {
                if let Some(flushes) = bridge.flushes() {
                    is_complete &= !bridge.is_paused() && flushes.request().await;
                }
            }
            is_complete
        };
        timeout(FLUSH_TIMEOUT, flush).await.unwrap_or(false)
    }

    pub(crate) fn forget_error_texts(&self) {
        self.0.values().for_each(|bridge| bridge.forget_error_text());
    }

    pub(crate) fn describe(&self, wall_ms: u64) -> BTreeMap<GroupName, BridgeInfo> {
        self.0.iter().map(|(group, bridge)| (group.clone(), bridge.info(wall_ms))).collect()
    }

    /// The shared topics of a cell whose ingress topic or whose packs have a backlog at the broker. Only the leader reads, so
    /// on another node these are all shared topics.
    pub(crate) fn topics_behind_broker(&self) -> Vec<TopicName> {
        let are_packs_behind = self.0.get(SENDER_GROUP).is_some_and(|link| !link.has_caught_up());
        let behind =
            self.0.iter().filter(|(_, status)| are_packs_behind || !status.has_caught_up());
        let topics = behind.filter_map(|(group, _)| group.as_str().strip_prefix(INGRESS_PREFIX));
        topics.filter_map(|topic| TopicName::new(topic).ok()).collect()
    }
}
