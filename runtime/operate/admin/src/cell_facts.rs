//! What is known about this cell: in the replicated state, in the link of its leader, and in its bridges.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_actors::status::bridge::bridge_group;
use tidings_api::{
    BridgeInfo, BridgeState, CellInfo, CellState, MoveInfo, MovePhase, RecoveryInfo, ServiceInfo,
    time_text,
};
use tidings_cells::status::Part;
use tidings_node::handle::NodeHandle;
use tidings_state_machine::{IncomingPhase, Moves, OutgoingPhase, StateMachine};
use tidings_types::cell::{Cell, CellSettings, INGRESS_PREFIX, SENDER_GROUP};
use tidings_types::layout::cell_command::RecoveryReport;
use tidings_types::ownership::Role;

/// What only the leader of a cell knows about its link.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LinkView {
    /// `None` if the broker may have messages that the link does not know of.
    pub(crate) n_unread: Option<u64>,
    pub(crate) unread_age_ms: Option<u64>,
    /// What the move away from this cell waits for.
    export_failure: Option<String>,
    /// What the move to this cell waits for.
    import_failure: Option<String>,
}

/// The partitions that a cell owns, and its moves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Holdings {
    pub(crate) partitions: Vec<u16>,
    pub(crate) moves: Vec<MoveInfo>,
    /// Whether it has a move, or still deletes the data of one.
    pub(crate) is_moving: bool,
}

/// What the replicated state knows about a cell.
pub(crate) struct CellFacts {
    pub(crate) settings: CellSettings,
    pub(crate) state: CellState,
    partitions: Vec<u16>,
    moves: Vec<MoveInfo>,
    is_moving: bool,
    pub(crate) last_recovery: Option<Arc<RecoveryReport>>,
}

impl LinkView {
    /// `None` unless this node runs the link.
    pub(crate) fn of(node: &NodeHandle) -> Option<Self> {
        let status = node.cell_link()?.status().borrow().clone();
        let failure = |part| status.failures.get(&part).cloned();
        let is_reading = status.has_caught_up && failure(Part::Partitions).is_none();
        let is_known = status.n_unread > 0 || is_reading;
        Some(Self {
            export_failure: failure(Part::Export),
            import_failure: failure(Part::Import).or_else(|| failure(Part::Unpacking)),
            n_unread: is_known.then_some(status.n_unread),
            unread_age_ms: status.unread_since_ms.map(|it| node.wall_ms().saturating_sub(it)),
        })
    }
}

impl CellFacts {
    /// `None` unless the cluster is a cell.
    pub(crate) fn of(state: &StateMachine) -> Option<Self> {
        let link = state.cells().link();
        let tenures = state.cells().ownership()?.tenures();
        let owned = tenures
            .filter(|(_, it)| matches!(it.role, Role::Arriving | Role::Owned | Role::Frozen));
        let number = state.cell()?.number;
        Some(Self {
            settings: state.cells().settings()?,
            state: match &link.recovery {
                _ if link.retired.contains(&number) => CellState::Retired,
                Some(recovery) if recovery.ends.is_none() => CellState::Searching,
                Some(_) => CellState::Recovering,
                None if link.is_admitted => CellState::Running,
                None => CellState::Joining,
            },
            partitions: owned.map(|(partition, _)| partition).collect(),
            moves: moves_of(state, number),
            is_moving: state.moves().check_no_move().is_err(),
            last_recovery: link.last_recovery.clone(),
        })
    }

    pub(crate) fn holdings(&self, link: Option<&LinkView>) -> Holdings {
        let with_obstacle = |info: &MoveInfo| {
            let waits_for = match link {
                None => Some("the `cell` bridge is not running".to_owned()),
                Some(link) if info.from == self.settings.cell.number => link.export_failure.clone(),
                Some(link) => link.import_failure.clone(),
            };
            MoveInfo { waits_for, ..info.clone() }
        };
        let moves = self.moves.iter().map(with_obstacle).collect();
        Holdings { partitions: self.partitions.clone(), moves, is_moving: self.is_moving }
    }

    /// Adds the backlogs that the leader, the group of the sender and the merged bridges know of.
    pub(crate) fn info(
        &self,
        link: Option<&LinkView>,
        groups: &[ServiceInfo],
        bridges: &[BridgeInfo],
    ) -> CellInfo {
        let Cell { number, n_partitions, .. } = self.settings.cell;
        let sender = groups.iter().find(|it| it.name == SENDER_GROUP && it.lag > 0);
        let ingress_topics = || bridges.iter().filter(|it| is_ingress(it));
        let n_at_ingress_topics: u64 = ingress_topics().filter_map(|it| it.lag).sum();
        let ages = ingress_topics().map(|it| it.lag_age_ms).chain(link.map(|it| it.unread_age_ms));
        let state = match link_bridge(bridges).map(|it| &it.state) {
            Some(BridgeState::Paused) => CellState::Paused,
            Some(BridgeState::Failing) => CellState::Failing,
            _ => self.state.clone(),
        };
        let Holdings { partitions, moves, .. } = self.holdings(link);
        CellInfo {
            number,
            state,
            partitions,
            n_partitions,
            unsent: sender.map_or(0, |it| it.lag),
            unsent_age_ms: sender.map(|it| it.oldest_unsettled_ms),
            unread: link.and_then(|it| Some(it.n_unread? + n_at_ingress_topics)),
            unread_age_ms: ages.max().flatten(),
            moves,
            last_recovery: self.last_recovery.as_deref().map(|report| RecoveryInfo {
                ended_at: time_text(report.ended_ms),
                left_out: report.n_left_out,
                changed: report.n_changed,
                missing: report.n_missing,
            }),
        }
    }
}

/// The moves of the cell with this number: the one away from it, those whose data it still deletes, and the one to it.
fn moves_of(state: &StateMachine, number: u16) -> Vec<MoveInfo> {
    let Moves { outgoing, incoming, releases, .. } = state.moves().table();
    let mut moves = Vec::from_iter(outgoing.as_ref().map(|it| MoveInfo {
        from: number,
        to: it.to,
        partitions: it.epochs.keys().copied().collect(),
        phase: match it.phase {
            OutgoingPhase::Copying => MovePhase::Copying,
            _ => MovePhase::HandingOver,
        },
        copied_bytes: it.n_copied_bytes,
        estimated_bytes: Some(it.n_bytes.max(it.n_copied_bytes)),
        ..MoveInfo::default()
    }));
    for (&to, release) in releases.iter() {
        let is_vacated = |(&partition, &epoch): (&u16, &u32)| {
            let tenure = state.cells().ownership()?.tenure(partition)?;
            let is_moving = outgoing.as_ref().is_some_and(|it| it.epochs.contains_key(&partition));
            (tenure.role == Role::Vacated && tenure.epoch == epoch && !is_moving)
                .then_some(partition)
        };
        let partitions: Vec<_> = release.epochs.iter().filter_map(is_vacated).collect();
        if !partitions.is_empty() {
            let phase = MovePhase::CleaningUp;
            moves.push(MoveInfo { from: number, to, partitions, phase, ..MoveInfo::default() });
        }
    }
    moves.extend(incoming.as_ref().map(|it| MoveInfo {
        from: it.from,
        to: number,
        partitions: it.epochs.keys().copied().collect(),
        phase: match it.phase {
            IncomingPhase::Copying => MovePhase::Copying,
            _ => MovePhase::HandingOver,
        },
        ..MoveInfo::default()
    }));
    moves
}

pub(crate) fn is_link(bridge: &BridgeInfo) -> bool {
    bridge_group(&bridge.name) == SENDER_GROUP
}

pub(crate) fn link_bridge(bridges: &[BridgeInfo]) -> Option<&BridgeInfo> {
    bridges.iter().find(|it| is_link(it))
}

pub(crate) fn is_ingress(bridge: &BridgeInfo) -> bool {
    bridge_group(&bridge.name).starts_with(INGRESS_PREFIX)
}
