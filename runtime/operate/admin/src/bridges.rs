//! Bridges to other brokers: merged from the report of each node and from their groups.

use std::collections::{BTreeMap, BTreeSet};

use tidings_actors::error::CallError;
use tidings_actors::status::bridge::{bridge_group, bridge_name};
use tidings_actors::status::retries::RetryError;
use tidings_api::{
    BridgeDirection, BridgeInfo, BridgeState, CheckInfo, RetryRejectedInfo, RetryRejectedRequest,
    ServiceInfo, ServiceState,
};
use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::Scope;
use tidings_types::name::GroupName;

use crate::admin::Admin;

/// Reports on bridges, outboxes and webhooks.
#[derive(Clone, Copy)]
pub struct Bridges<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
}

impl Admin {
    pub const fn bridges(&self) -> Bridges<'_> {
        Bridges { admin: self, node: &self.node }
    }
}

impl Bridges<'_> {
    /// The bridges that nodes of the cluster run.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn list(self) -> Result<Vec<BridgeInfo>, CallError> {
        let of_nodes = self.admin.cluster().view_of(Scope::NOTHING).await?;
        let scope = Scope::Groups(of_nodes.bridges().map(|it| bridge_group(&it.name)).collect());
        let view = self.admin.cluster().view_of(scope.clone()).await?;
        let groups = self.node.read_state(move |state| {
            scope.group_ids(state).into_iter().filter_map(|id| state.group_by_id(id)).collect()
        });
        let groups = self.admin.groups().infos(groups.await?, &view).await?;
        Ok(merge_bridges(of_nodes.bridges(), &groups))
    }

    /// Retries the next rejected messages of a bridge, with the settings that it has on this node.
    ///
    /// # Errors
    /// If this node does not run such a bridge, or if the messages cannot be read or stored.
    pub async fn retry_rejected(
        self,
        group: &GroupName,
        request: RetryRejectedRequest,
    ) -> Result<RetryRejectedInfo, RetryError> {
        self.node.bridge(group).ok_or(RetryError::NoReader)?.retries().request(request).await
    }
}

/// The readiness check of a bridge of this node. A node is ready without other brokers.
///
/// Everybody may read the checks, so they leave out the error, which can quote a payload.
pub(crate) fn bridge_check(group: &GroupName, bridge: BridgeInfo) -> CheckInfo {
    let is_degraded = bridge.state == BridgeState::Failing;
    CheckInfo { check: group.to_string(), ok: true, is_degraded, detail: bridge.state.to_string() }
}

/// One description of each bridge. `of_nodes` has a description for each node that runs it.
pub(crate) fn merge_bridges(
    of_nodes: impl Iterator<Item = BridgeInfo>,
    groups: &[ServiceInfo],
) -> Vec<BridgeInfo> {
    let mut merged = BTreeMap::<String, BridgeInfo>::new();
    for bridge in of_nodes {
        let known = merged.remove(&bridge.name);
        let both = match known {
            Some(known) => add(known, bridge),
            None => bridge,
        };
        merged.insert(both.name.clone(), both);
    }
    merged.into_values().map(|bridge| with_group(bridge, groups)).collect()
}

/// Whether a group belongs to a bridge that is failing.
pub(crate) fn is_failing_bridge(
    of_nodes: impl Iterator<Item = BridgeInfo>,
    group: &ServiceInfo,
) -> bool {
    let Some(name) = bridge_name(&group.name) else { return false };
    let own = of_nodes.filter(|bridge| bridge.name == name);
    merge_bridges(own, std::slice::from_ref(group))
        .iter()
        .any(|bridge| bridge.state == BridgeState::Failing)
}

/// Adds the reports of two nodes. Positions come from the node that copied last.
fn add(one: BridgeInfo, other: BridgeInfo) -> BridgeInfo {
    let (newer, older) =
        if one.last_copied_at < other.last_copied_at { (other, one) } else { (one, other) };
    let both = |one: Option<u64>, other: Option<u64>, add: fn(u64, u64) -> u64| match (one, other) {
        (Some(one), Some(other)) => Some(add(one, other)),
        (one, other) => one.or(other),
    };
    // Nodes can share the partitions of Kafka, and each node tells how long a queue of RabbitMQ is.
    let add_lags = if newer.url.starts_with("amqp") { u64::max } else { u64::saturating_add };
    // One node that reaches the broker can read everything. But each node has its own share of events to write.
    let rank = |bridge: &BridgeInfo| match bridge.state {
        BridgeState::Failing if bridge.direction == BridgeDirection::Out => 3,
        BridgeState::Running => 2,
        BridgeState::Failing => 1,
        _ => 0,
    };
    let stated = if rank(&newer) < rank(&older) { &older } else { &newer };
    let failed = if newer.last_error_at < older.last_error_at { &older } else { &newer };
    let warnings: BTreeSet<_> = newer.warnings.iter().chain(&older.warnings).cloned().collect();
    BridgeInfo {
        warnings: warnings.into_iter().collect(),
        recent_loss: newer.recent_loss.clone().or_else(|| older.recent_loss.clone()),
        state: stated.state.clone(),
        state_since: stated.state_since.clone(),
        last_error: failed.last_error.clone(),
        last_error_at: failed.last_error_at.clone(),
        lag: both(newer.lag, older.lag, add_lags),
        lag_age_ms: newer.lag_age_ms.max(older.lag_age_ms),
        copied_per_second: newer.copied_per_second + older.copied_per_second,
        copied: newer.copied + older.copied,
        repeated: both(newer.repeated, older.repeated, u64::saturating_add),
        refused: newer.refused + older.refused,
        retried: newer.retried + older.retried,
        skipped: newer.skipped + older.skipped,
        ..newer
    }
}

/// Adds the state of its group to a bridge. A bridge out is a group that reads its topic. Both directions can be paused
/// as groups.
fn with_group(mut bridge: BridgeInfo, groups: &[ServiceInfo]) -> BridgeInfo {
    let name = bridge_group(&bridge.name);
    let Some(group) = groups.iter().find(|group| group.name == name) else { return bridge };
    if group.state != ServiceState::Running {
        bridge.state = (&group.state).into();
        bridge.state_since = group.state_since.clone();
    }
    // The broker may take other keys meanwhile, and the next attempt can be minutes away.
    if group.state == ServiceState::Running
        && group.retrying > 0
        && bridge.state != BridgeState::Failing
    {
        bridge.state = BridgeState::Failing;
        bridge.state_since = None;
    }
    // After a restart, only the group remembers the error.
    bridge.last_error = bridge.last_error.or_else(|| group.last_error.clone());
    if bridge.direction == BridgeDirection::Out {
        bridge.lag = Some(group.lag);
        bridge.refused = group.dead_letters;
    }
    bridge
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge(node: &str, state: BridgeState, copied: u64, at: &str) -> BridgeInfo {
        BridgeInfo {
            name: "orders".to_owned(),
            direction: BridgeDirection::In,
            node: Some(node.to_owned()),
            state,
            copied,
            skipped: 1,
            last_copied_at: Some(at.to_owned()),
            ..BridgeInfo::default()
        }
    }

    /// Each node runs the bridge, and one of them copies: that node reports the position.
    #[test]
    fn nodes_add_up_to_one_bridge() {
        let nodes = || {
            let older = bridge("n1", BridgeState::Failing, 10, "2026-01-01");
            [
                older,
                bridge("n2", BridgeState::Running, 5, "2026-01-02"),
                bridge("n3", BridgeState::Idle, 0, ""),
            ]
        };
        let merged = merge_bridges(nodes().into_iter(), &[]);
        let [found] = merged.as_slice() else { panic!("{merged:?}") };
        assert_eq!((found.node.as_deref(), found.copied, found.skipped), (Some("n2"), 15, 3));
        assert_eq!(found.state, BridgeState::Running);

        let name = "bridge.orders".to_owned();
        let group = ServiceInfo { name, state: ServiceState::Paused, ..ServiceInfo::default() };
        assert_eq!(merge_bridges(nodes().into_iter(), &[group])[0].state, BridgeState::Paused);
    }

    /// Events that one node cannot send, or that the broker does not take, wait while other events
    /// are copied.
    #[test]
    fn a_bridge_that_writes_only_some_events_is_failing() {
        let writing = |node, state| BridgeInfo {
            direction: BridgeDirection::Out,
            ..bridge(node, state, 1, "2026-01-01")
        };
        let nodes = [writing("n1", BridgeState::Running), writing("n2", BridgeState::Failing)];
        assert_eq!(merge_bridges(nodes.into_iter(), &[])[0].state, BridgeState::Failing);

        let group = ServiceInfo {
            name: "bridge.orders".to_owned(),
            state: ServiceState::Running,
            retrying: 1,
            last_error: Some("no queue takes it".to_owned()),
            ..ServiceInfo::default()
        };
        let found =
            merge_bridges([writing("n1", BridgeState::Running)].into_iter(), &[group]).remove(0);
        assert_eq!(
            (found.state, found.last_error.as_deref()),
            (BridgeState::Failing, Some("no queue takes it"))
        );
    }
}
