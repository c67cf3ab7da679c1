//! Watches the links of instances, and finds the instances and memberships that must end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_state_machine::StateMachine;
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::limits::INSTANCE_SILENT_MAX;

use crate::authorization::Principal;

/// How often the leader looks for silent instances and for withdrawn permissions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The silence after which a hosted instance without groups is closed. The client of a hosted instance gets a new
/// instance at another node, so nobody waits for the old instance.
const HOSTED_SILENT_MAX: Duration = Duration::from_secs(3);

/// The instances, as one node sees them.
#[derive(Debug, Default)]
pub(super) struct InstanceMonitor {
    linked: BTreeSet<NodeId>,
    /// The instances whose last link has ended without a goodbye, as after a crash.
    broken: BTreeSet<NodeId>,
    /// For how many checks in a row each open instance has had no link to this leader. Checks are counted
    /// instead of time, so that a leader which was suspended closes no instance.
    n_silent_checks: BTreeMap<ProcessId, u32>,
    /// The instances that are members of a group which their credential no longer allows.
    barred: BTreeSet<NodeId>,
    /// The nodes that still ping, although an instance that they host has fallen silent. The threads that run all their
    /// instances are probably stuck.
    stuck_hosts: BTreeSet<NodeId>,
    check_at: Duration,
}

impl InstanceMonitor {
    pub(super) fn link_up(&mut self, instance: NodeId) {
        self.linked.insert(instance);
        self.broken.remove(&instance);
    }

    pub(super) fn linked(&self) -> Vec<NodeId> {
        self.linked.iter().copied().collect()
    }

    pub(super) fn is_broken(&self, instance: NodeId) -> bool {
        self.broken.contains(&instance)
    }

    /// Whether the pings of an instance must be ignored, so that the failure detector removes it from its
    /// groups. It then rejoins the groups that it may join. A removal at once would give its events to other
    /// members while its member lease still lets it start them.
    pub(super) fn is_barred(&self, instance: NodeId) -> bool {
        self.barred.contains(&instance)
    }

    pub(super) fn is_stuck(&self, host: NodeId) -> bool {
        self.stuck_hosts.contains(&host)
    }

    pub(super) fn note_stuck(&mut self, host: NodeId) {
        self.stuck_hosts.insert(host);
    }

    pub(super) fn note_running(&mut self, host: NodeId) {
        self.stuck_hosts.remove(&host);
    }

    /// When the next [check](Self::check) is due.
    pub(super) const fn check_at(&self) -> Duration {
        self.check_at
    }

    /// Starts a term in which this node leads. Silence under an earlier leadership of this node does not count.
    pub(super) fn start_leading(&mut self) {
        self.n_silent_checks.clear();
        self.barred.clear();
        self.stuck_hosts.clear();
    }

    pub(super) fn link_down(&mut self, instance: NodeId, is_broken: bool) {
        self.linked.remove(&instance);
        if is_broken {
            self.broken.insert(instance);
        }
    }

    /// Finds the instances that are [barred](Self::is_barred), and returns the commands that close silent
    /// instances. The commands are repeated until they are applied.
    pub(super) fn check(
        &mut self,
        now: Duration,
        leader: ProcessId,
        state: &StateMachine,
    ) -> Vec<Command> {
        if now < self.check_at {
            return Vec::new();
        }
        self.check_at = now + CHECK_INTERVAL;
        let count = |process: ProcessId| {
            let before = self.n_silent_checks.get(&process).copied().unwrap_or_default();
            (process, if self.linked.contains(&process.node) { 0 } else { before + 1 })
        };
        let open = state
            .access()
            .instances()
            .map(|(node, it)| ProcessId { node, incarnation: it.incarnation });
        self.n_silent_checks = open.map(count).collect();
        let silent = self.n_silent_checks.iter();
        let silent = silent.filter(|&(process, &n_checks)| {
            is_gone(process.node, n_checks * CHECK_INTERVAL, leader, state)
        });
        let closes = silent.map(|(&ProcessId { node, incarnation }, _)| Command::CloseInstance {
            instance: node,
            incarnation,
        });
        let is_forbidden = |&(group, ProcessId { node, .. }): &(GroupId, ProcessId)| {
            Principal::of(state, node).is_some_and(|it| it.check_membership(group).is_err())
        };
        self.barred = state
            .groups()
            .memberships()
            .filter(is_forbidden)
            .map(|(_, member)| member.node)
            .collect();
        closes.collect()
    }
}

/// Whether an instance that has had no link for this time is closed.
fn is_gone(id: NodeId, silent: Duration, leader: ProcessId, state: &StateMachine) -> bool {
    match state.instance(id).and_then(|instance| instance.host) {
        _ if silent > INSTANCE_SILENT_MAX => true,
        Some(host) if host.node == leader.node && host.incarnation < leader.incarnation => true,
        // The failure detector knows when its member lease has expired.
        Some(_) => {
            silent > HOSTED_SILENT_MAX
                && state.groups().memberships().all(|(_, member)| member.node != id)
        }
        None => false,
    }
}
