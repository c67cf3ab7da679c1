//! What is known about this cell: in the replicated state, in the link of its leader, and in its bridges.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_actors::status::bridge::bridge_group;
use tidings_api::{
    BridgeInfo, BridgeState, CellInfo, CellState, GroupInfo, MoveInfo, RecoveryInfo, time_text,
};
use tidings_node::handle::NodeHandle;
use tidings_state_machine::StateMachine;
use tidings_types::cell::command::RecoveryReport;
use tidings_types::cell::ownership::Role;
use tidings_types::cell::{Cell, CellSettings, ENTRANCE_PREFIX, SENDER_GROUP};

/// What only the leader of a cell knows about its link.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LinkView {
    /// `None` if the broker may have messages that the link does not know of.
    pub(crate) n_unread: Option<u64>,
    pub(crate) unread_age_ms: Option<u64>,
}

/// What the replicated state knows about a cell.
pub(crate) struct CellFacts {
    pub(crate) settings: CellSettings,
    pub(crate) state: CellState,
    pub(crate) partitions: Vec<u16>,
    pub(crate) moves: Vec<MoveInfo>,
    pub(crate) last_recovery: Option<Arc<RecoveryReport>>,
}

impl LinkView {
    /// `None` unless this node runs the link.
    pub(crate) fn of(node: &NodeHandle) -> Option<Self> {
        let status = node.cell_link()?.status().borrow().clone();
        let is_known = status.n_unread > 0 || (status.has_caught_up && status.failures.is_empty());
        Some(Self {
            n_unread: is_known.then_some(status.n_unread),
            unread_age_ms: status.unread_since_ms.map(|it| node.wall_ms().saturating_sub(it)),
        })
    }
}

impl CellFacts {
    /// `None` unless the cluster is a cell.
    pub(crate) fn of(state: &StateMachine) -> Option<Self> {
        let link = state.link();
        let tenures = state.ownership()?.tenures();
        let owned = tenures.filter(|(_, it)| matches!(it.role, Role::Owned | Role::Frozen));
        Some(Self {
            settings: state.cell_settings()?,
            state: match &link.recovery {
                Some(recovery) if recovery.ends.is_none() => CellState::Searching,
                Some(_) => CellState::Recovering,
                None if link.is_admitted => CellState::Running,
                None => CellState::Joining,
            },
            partitions: owned.map(|(partition, _)| partition).collect(),
            moves: Vec::new(),
            last_recovery: link.last_recovery.clone(),
        })
    }

    /// Adds the backlogs that the leader, the group of the sender and the merged bridges know of.
    pub(crate) fn info(
        &self,
        link: Option<&LinkView>,
        groups: &[GroupInfo],
        bridges: &[BridgeInfo],
    ) -> CellInfo {
        let Cell { number, n_partitions, .. } = self.settings.cell;
        let sender = groups.iter().find(|it| it.name == SENDER_GROUP && it.lag > 0);
        let entrances = || bridges.iter().filter(|it| is_entrance(it));
        let n_at_entrances: u64 = entrances().filter_map(|it| it.lag).sum();
        let ages = entrances().map(|it| it.lag_age_ms).chain(link.map(|it| it.unread_age_ms));
        let state = match link_bridge(bridges).map(|it| &it.state) {
            Some(BridgeState::Paused) => CellState::Paused,
            Some(BridgeState::Failing) => CellState::Failing,
            _ => self.state.clone(),
        };
        CellInfo {
            number,
            state,
            partitions: self.partitions.clone(),
            n_partitions,
            unsent: sender.map_or(0, |it| it.lag),
            unsent_age_ms: sender.map(|it| it.oldest_unsettled_ms),
            unread: link.and_then(|it| Some(it.n_unread? + n_at_entrances)),
            unread_age_ms: ages.max().flatten(),
            moves: self.moves.clone(),
            last_recovery: self.last_recovery.as_deref().map(|report| RecoveryInfo {
                ended_at: time_text(report.ended_ms),
                left_out: report.n_left_out,
                changed: report.n_changed,
                missing: report.n_missing,
            }),
        }
    }
}

pub(crate) fn is_link(bridge: &BridgeInfo) -> bool {
    bridge_group(&bridge.name) == SENDER_GROUP
}

pub(crate) fn link_bridge(bridges: &[BridgeInfo]) -> Option<&BridgeInfo> {
    bridges.iter().find(|it| is_link(it))
}

pub(crate) fn is_entrance(bridge: &BridgeInfo) -> bool {
    bridge_group(&bridge.name).starts_with(ENTRANCE_PREFIX)
}
