//! Failure detector: removes group members that stop sending pings.
//!
//! The detector runs beside the dispatcher of the leader, on the node's monotonic clock. A member
//! without a ping for [`MEMBER_TIMEOUT`] is removed by a command. By then its lease has expired: it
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
use tidings_types::id::{GroupId, Incarnation, NodeId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{CHECK_DELAYED_AFTER, MEMBER_TIMEOUT, PING_INTERVAL};

use crate::session::SessionId;

/// An input of the failure detector.
#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// This node leads. With the same groups and at the same time as for the dispatcher.
    Lead(&'a [GroupSnapshot]),
    /// This node no longer leads.
    Follow,
    /// Applied entries. The dispatcher must get them first, so that a removed member learns of it
    /// before its pings get replies again.
    Effects(&'a [Effect]),
    /// The dispatcher's [`Output::Pinged`](crate::dispatcher::Output::Pinged), in order.
    Pinged {
        member: NodeId,
        session: SessionId,
        /// When it was sent, by the member's clock.
        sent: Duration,
        /// Whether the replica has a leader lease now.
        has_leader_lease: bool,
    },
    /// The time of an [`Output::WakeAt`] has come.
    Wake,
}

/// An action that the failure detector requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send [`ToMember::Pong`](crate::session::ToMember::Pong) to the member, after all earlier
    /// messages of the dispatcher.
    Pong {
        member: NodeId,
        session: SessionId,
        /// As in the ping.
        sent: Duration,
    },
    /// Propose this `LeaveGroup`. It is repeated until it is applied.
    Propose(Command),
    /// Send [`Input::Wake`] at this time.
    WakeAt(Duration),
}

/// Watches the members of all groups. Works only while this node leads.
#[derive(Debug)]
pub struct FailureDetector {
    timeout_factor: u32,
    is_leading: bool,
    groups: BTreeMap<GroupId, Vec<(NodeId, Incarnation)>>,
    /// The members, by process, because pings of a restarted node say nothing about its earlier
    /// incarnation, which may still be a member.
    members: BTreeMap<(NodeId, Incarnation), MemberHeartbeat>,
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
    pub const fn new(timeout_factor: u32) -> Self {
        Self {
            timeout_factor,
            is_leading: false,
            groups: BTreeMap::new(),
            members: BTreeMap::new(),
            checked_at: Duration::ZERO,
        }
    }

    /// Takes an input at the given monotonic time, and appends the resulting outputs.
    pub fn step(&mut self, now: Duration, input: Input<'_>, out: &mut Vec<Output>) {
        match input {
            Input::Lead(snapshots) => {
                self.stop_leading();
                self.is_leading = true;
                self.checked_at = now;
                for snapshot in snapshots {
                    self.set_members(snapshot.group, &snapshot.members, now);
                }
                out.push(Output::WakeAt(now + self.check_interval()));
            }
            Input::Follow => self.stop_leading(),
            Input::Effects(effects) if self.is_leading => {
                for effect in effects {
                    match effect {
                        Effect::GroupChanged(group) => {
                            self.set_members(group.group, &group.members, now)
                        }
                        Effect::GroupRemoved { group } => drop(self.groups.remove(group)),
                        Effect::MembersChanged { group, members, .. } => {
                            self.set_members(*group, members, now);
                        }
                        _ => {}
                    }
                }
            }
            Input::Pinged { member, session, sent, has_leader_lease } if self.is_leading => {
                let heartbeat = self.members.get_mut(&(member, session.incarnation));
                if let Some(heartbeat) = heartbeat {
                    heartbeat.last_ping_at = now;
                    if !heartbeat.removing.is_empty() {
                        return;
                    }
                }
                // A process that is not a member yet gets replies, too. It holds no events.
                if has_leader_lease {
                    out.push(Output::Pong { member, session, sent });
                }
            }
            Input::Wake if self.is_leading => self.check_members(now, out),
            Input::Effects(_) | Input::Pinged { .. } | Input::Wake => {}
        }
    }

    fn stop_leading(&mut self) {
        self.is_leading = false;
        self.groups.clear();
        self.members.clear();
    }

    fn check_interval(&self) -> Duration {
        PING_INTERVAL * self.timeout_factor
    }

    fn set_members(&mut self, group: GroupId, members: &[(NodeId, Incarnation)], now: Duration) {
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

    fn check_members(&mut self, now: Duration, out: &mut Vec<Output>) {
        let is_late =
            CHECK_DELAYED_AFTER * self.timeout_factor < now.saturating_sub(self.checked_at);
        if self.check_interval() <= now.saturating_sub(self.checked_at) {
            self.checked_at = now;
        }
        let timeout = MEMBER_TIMEOUT * self.timeout_factor;
        for (&(node, incarnation), heartbeat) in &mut self.members {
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
                if members.contains(&(node, incarnation)) {
                    heartbeat.removing.insert(group);
                    out.push(Output::Propose(Command::LeaveGroup { group, node, incarnation }));
                }
            }
        }
        out.push(Output::WakeAt(now + self.check_interval()));
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::offset::GroupEpoch;

    use super::*;

    const GROUP: GroupId = GroupId::new(1);
    const ANN: NodeId = NodeId::new(1);
    const BEN: NodeId = NodeId::new(2);

    fn reassigned(members: &[NodeId]) -> Vec<Effect> {
        let members = members.iter().map(|&node| (node, Incarnation::new(1))).collect();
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
            harness.step(Input::Lead(&[]));
            harness.step(Input::Effects(&reassigned(&[ANN, BEN])));
            harness
        }

        fn step(&mut self, input: Input<'_>) -> Vec<Output> {
            let mut out = Vec::new();
            self.failure_detector.step(self.now, input, &mut out);
            out.retain(|output| !matches!(output, Output::WakeAt(_)));
            out
        }

        fn ping(&mut self, member: NodeId, has_leader_lease: bool) -> bool {
            self.ping_of(member, 1, has_leader_lease)
        }

        fn ping_of(&mut self, member: NodeId, incarnation: u64, has_leader_lease: bool) -> bool {
            let session = SessionId { incarnation: Incarnation::new(incarnation), number: 1 };
            let sent = self.now;
            !self.step(Input::Pinged { member, session, sent, has_leader_lease }).is_empty()
        }

        /// Steps the detector every 100 ms while the member pings, and returns its outputs.
        fn pass(&mut self, millis: u64, member: NodeId, has_leader_lease: bool) -> Vec<Output> {
            let mut out = Vec::new();
            for _ in 0..millis / 100 {
                self.now += PING_INTERVAL;
                self.ping(member, has_leader_lease);
                out.extend(self.step(Input::Wake));
            }
            out
        }
    }

    fn leave(node: NodeId) -> Output {
        let incarnation = Incarnation::new(1);
        Output::Propose(Command::LeaveGroup { group: GROUP, node, incarnation })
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
        harness.step(Input::Effects(&reassigned(&[ANN])));
        harness.step(Input::Effects(&reassigned(&[ANN, BEN])));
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
        harness.step(Input::Follow);
        assert!(!harness.ping(ANN, true));
        assert_eq!(harness.pass(3_000, BEN, true), []);
    }

    /// A leader that was suspended for a minute must not remove members that could not reach it.
    #[test]
    fn suspended_leader_removes_no_members() {
        let mut harness = Harness::new();
        harness.pass(800, ANN, true);
        harness.now += Duration::from_secs(60);
        assert_eq!(harness.step(Input::Wake), []);
        assert_eq!(harness.pass(900, ANN, true), []);
        assert_eq!(harness.pass(100, ANN, true), [leave(BEN)]);
    }
}
