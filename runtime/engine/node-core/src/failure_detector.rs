//! Failure detector: removes group members that stop sending pings.
//!
//! The detector runs beside the dispatcher of the leader, on the node's monotonic clock. A member
//! without a ping for [`MEMBER_TIMEOUT`] is removed by a command. By then its member lease has expired: it
//! starts events only for [`MEMBER_LEASE`](tidings_types::limits::MEMBER_LEASE) after it sent a
//! ping that got a reply, and pings get replies only while the leader lease is valid.
//!
//! ```text
//!   old leader:   heartbeat ─ 250 ms ─▶ last reply
//!   member:                ping sent ─────── 700 ms ───────▶ starts no more events
//!   new leader:                 starts ──────────── 1,000 ms ────────────▶ proposes LeaveGroup
//! ```
//!
//! A node that was suspended does not know which members were silent meanwhile. So when its own
//! check is late, the timeout of every member starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::{GroupId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{CHECK_DELAYED_AFTER, MEMBER_TIMEOUT, PING_INTERVAL};

/// Watches the members of all groups. Works only while this node leads.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    timeout_factor: u32,
    is_leading: bool,
    groups: BTreeMap<GroupId, Vec<ProcessId>>,
    /// The members, by process, because pings of a restarted node say nothing about its earlier
    /// incarnation, which may still be a member.
    members: BTreeMap<ProcessId, MemberHeartbeat>,
    checked_at: Duration,
}

/// A process that is a member of a group.
#[derive(Clone, Debug)]
struct MemberHeartbeat {
    last_ping_at: Duration,
    /// Groups that it is being removed from, proposed last at `proposed_at`. Until all of that is
    /// applied its pings get no reply, because other members may get its events.
    removing: BTreeSet<GroupId>,
    proposed_at: Duration,
}

impl FailureDetector {
    /// A detector that does not lead. The members must have the same `timeout_factor`: 1, or more
    /// for longer timeouts.
    pub(crate) const fn new(timeout_factor: u32) -> Self {
        Self {
            timeout_factor,
            is_leading: false,
            groups: BTreeMap::new(),
            members: BTreeMap::new(),
            checked_at: Duration::ZERO,
        }
    }

    /// Starts a term in which this node leads, and has these groups.
    pub(crate) fn start_leading(&mut self, now: Duration, snapshots: &[GroupSnapshot]) {
        self.stop_leading();
        self.is_leading = true;
        self.checked_at = now;
        for snapshot in snapshots {
            self.set_members(snapshot.group, &snapshot.members, now);
        }
    }

    /// Follows the members of all groups. The dispatcher must get the effects first, so that a
    /// removed member learns of its removal before its pings get replies again.
    pub(crate) fn apply_effects(&mut self, now: Duration, effects: &[Effect]) {
        if !self.is_leading {
            return;
        }
        for effect in effects {
            match effect {
                Effect::GroupChanged(group) => self.set_members(group.group, &group.members, now),
                Effect::GroupRemoved { group } => drop(self.groups.remove(group)),
                Effect::MembersChanged { group, members, .. } => {
                    self.set_members(*group, members, now);
                }
                _ => {}
            }
        }
    }

    /// Notes the ping of a process. Returns whether the ping gets a reply.
    pub(crate) fn pinged(
        &mut self,
        now: Duration,
        member: ProcessId,
        has_leader_lease: bool,
    ) -> bool {
        if let Some(heartbeat) = self.members.get_mut(&member) {
            heartbeat.last_ping_at = now;
            if !heartbeat.removing.is_empty() {
                return false;
            }
        }
        // A process that is not a member yet gets replies, too. It holds no events.
        self.is_leading && has_leader_lease
    }

    /// Starts the timeout of a member again, although it has sent no ping. Its member lease is not renewed.
    pub(crate) fn note_alive(&mut self, now: Duration, member: ProcessId) {
        if let Some(heartbeat) = self.members.get_mut(&member) {
            heartbeat.last_ping_at = now;
        }
    }

    /// When the members must be checked again, after a check at `now`.
    pub(crate) fn next_check(&self, now: Duration) -> Option<Duration> {
        self.is_leading.then(|| now + self.check_interval())
    }

    pub(crate) fn stop_leading(&mut self) {
        self.is_leading = false;
        self.groups.clear();
        self.members.clear();
    }

    fn check_interval(&self) -> Duration {
        PING_INTERVAL * self.timeout_factor
    }

    fn set_members(&mut self, group: GroupId, members: &[ProcessId], now: Duration) {
        self.groups.insert(group, members.to_vec());
        for (member, heartbeat) in &mut self.members {
            heartbeat.removing.retain(|&of| of != group || members.contains(member));
        }
        let listed: BTreeSet<_> = self.groups.values().flatten().copied().collect();
        self.members.retain(|member, _| listed.contains(member));
        for member in listed {
            let removing = BTreeSet::new();
            self.members.entry(member).or_insert(MemberHeartbeat {
                last_ping_at: now,
                removing,
                proposed_at: now,
            });
        }
    }

    /// Returns the commands that remove silent members. A command is repeated until it is applied.
    pub(crate) fn check_members(&mut self, now: Duration) -> Vec<Command> {
        let mut commands = Vec::new();
        let is_late =
            now.saturating_sub(self.checked_at) > CHECK_DELAYED_AFTER * self.timeout_factor;
        if now.saturating_sub(self.checked_at) >= self.check_interval() {
            self.checked_at = now;
        }
        let timeout = MEMBER_TIMEOUT * self.timeout_factor;
        for (member, heartbeat) in &mut self.members {
            if is_late {
                heartbeat.last_ping_at = now;
            }
            let silent_since = if heartbeat.removing.is_empty() {
                heartbeat.last_ping_at
            } else {
                heartbeat.proposed_at
            };
            if now.saturating_sub(silent_since) < timeout {
                continue;
            }
            heartbeat.proposed_at = now;
            for (&group, members) in &self.groups {
                if members.contains(member) {
                    let ProcessId { node, incarnation } = *member;
                    heartbeat.removing.insert(group);
                    commands.push(Command::LeaveGroup { group, node, incarnation });
                }
            }
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{Incarnation, NodeId};
    use tidings_types::offset::GroupEpoch;

    use super::*;

    const GROUP: GroupId = GroupId::new(1);
    const ANN: NodeId = NodeId::new(1);
    const BEN: NodeId = NodeId::new(2);

    fn reassigned(members: &[NodeId]) -> Vec<Effect> {
        let members = members
            .iter()
            .map(|&node| ProcessId { node, incarnation: Incarnation::new(1) })
            .collect();
        vec![Effect::MembersChanged {
            group: GROUP,
            epoch: GroupEpoch::FIRST,
            members,
            removals: Vec::new(),
        }]
    }

    struct Harness {
        failure_detector: FailureDetector,
        now: Duration,
    }

    impl Harness {
        fn new() -> Self {
            let mut harness =
                Self { failure_detector: FailureDetector::new(1), now: Duration::from_secs(9) };
            harness.failure_detector.start_leading(harness.now, &[]);
            harness.set_members(&[ANN, BEN]);
            harness
        }

        fn set_members(&mut self, members: &[NodeId]) {
            self.failure_detector.apply_effects(self.now, &reassigned(members));
        }

        fn check(&mut self) -> Vec<Command> {
            self.failure_detector.check_members(self.now)
        }

        fn ping(&mut self, member: NodeId, has_leader_lease: bool) -> bool {
            self.ping_of(member, 1, has_leader_lease)
        }

        fn ping_of(&mut self, member: NodeId, incarnation: u64, has_leader_lease: bool) -> bool {
            let member = ProcessId { node: member, incarnation: Incarnation::new(incarnation) };
            self.failure_detector.pinged(self.now, member, has_leader_lease)
        }

        /// Checks every 100 ms while the member pings, and returns the commands.
        fn pass(&mut self, millis: u64, member: NodeId, has_leader_lease: bool) -> Vec<Command> {
            let mut out = Vec::new();
            for _ in 0..millis / 100 {
                self.now += PING_INTERVAL;
                self.ping(member, has_leader_lease);
                out.extend(self.check());
            }
            out
        }
    }

    fn leave(node: NodeId) -> Command {
        let incarnation = Incarnation::new(1);
        Command::LeaveGroup { group: GROUP, node, incarnation }
    }

    /// A member must be removed after a second without pings, not before, and again if the command
    /// is lost. Until it is removed its pings must get no reply, or it would start events that
    /// another member has.
    #[test]
    fn silent_member_is_removed() {
        let mut harness = Harness::new();
        assert_eq!(harness.pass(900, ANN, true), []);
        assert_eq!(harness.pass(100, ANN, true), [leave(BEN)]);
        assert!(!harness.ping(BEN, true));
        assert_eq!(harness.pass(900, ANN, true), []);
        assert_eq!(harness.pass(100, ANN, true), [leave(BEN)]);
        harness.set_members(&[ANN]);
        harness.set_members(&[ANN, BEN]);
        assert!(harness.ping(BEN, true));
        assert_eq!(harness.pass(900, ANN, true), []);
    }

    /// Pings of a restarted node must not keep its earlier incarnation in the group. Otherwise the
    /// keys of the earlier incarnation would be blocked as long as the node runs.
    #[test]
    fn pings_count_for_one_incarnation_only() {
        let mut harness = Harness::new();
        for _ in 0..9 {
            assert_eq!(harness.pass(100, ANN, true), []);
            assert!(harness.ping_of(BEN, 2, true));
        }
        assert_eq!(harness.pass(100, ANN, true), [leave(BEN)]);
        assert!(harness.ping_of(BEN, 2, true), "the removal concerns the earlier incarnation");
    }

    /// Only a leader with a lease may renew the lease of a member, but every ping counts as a sign
    /// of life.
    #[test]
    fn leader_without_a_lease_does_not_reply() {
        let mut harness = Harness::new();
        assert!(!harness.ping(ANN, false));
        assert_eq!(harness.pass(900, ANN, false), []);
        assert_eq!(harness.pass(500, ANN, false), [leave(BEN)]);
        harness.failure_detector.stop_leading();
        assert!(!harness.ping(ANN, true));
        assert_eq!(harness.pass(3_000, BEN, true), []);
    }

    /// A leader that was suspended for a minute must not remove members that could not reach it.
    #[test]
    fn suspended_leader_removes_no_members() {
        let mut harness = Harness::new();
        harness.pass(800, ANN, true);
        harness.now += Duration::from_secs(60);
        assert_eq!(harness.check(), []);
        assert_eq!(harness.pass(900, ANN, true), []);
        assert_eq!(harness.pass(100, ANN, true), [leave(BEN)]);
    }
}
