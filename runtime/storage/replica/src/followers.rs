//! The leader's view of its followers: which of them answer, how fast, and which keep up.
//!
//! A number of entries says little about being behind, so time is used, as in Kafka: a follower has
//! caught up if it has everything that was committed a moment ago.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::id::NodeId;
use tidings_types::limits::LEADER_LEASE;
use tidings_types::offset::Term;

use crate::options::TimeoutProfile;

/// The silence after which a follower counts as not responding. The value is multiplied by the timeout factor.
const SILENT_MAX: Duration = Duration::from_secs(1);
/// The age of the oldest entries that a follower may lack. A follower that lacks older entries has not caught up. Times
/// the timeout factor.
const BEHIND_MAX: Duration = Duration::from_secs(2);
/// The time within which a follower that is behind must come closer, and a silent follower must answer.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which every round trip must have been too long before that is reported.
const SLOW_AFTER: Duration = Duration::from_secs(3);

/// The leader's view of one member of the cluster, which can be the leader itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub node: NodeId,
    /// Whether the member has answered within the last second, or three with relaxed timeouts.
    pub responds: bool,
    /// Whether the member has everything that was committed two seconds ago, or six with relaxed timeouts.
    pub is_caught_up: bool,
    /// Whether for five seconds the member has not answered, or has been behind without coming closer.
    pub is_stuck: bool,
    /// Committed entries that it has not acknowledged.
    pub entries_behind: u64,
    /// The round trip of heartbeats, if it has been too long for the timeouts for three seconds.
    pub long_round_trip: Option<Duration>,
    /// Whether the member's disk is full.
    pub is_full: bool,
    /// Whether a read has found corruption in its data.
    pub is_corrupted: bool,
}

impl MemberStatus {
    /// A member with nothing wrong.
    pub const fn healthy(node: NodeId) -> Self {
        Self {
            node,
            responds: true,
            is_caught_up: true,
            is_stuck: false,
            entries_behind: 0,
            long_round_trip: None,
            is_full: false,
            is_corrupted: false,
        }
    }
}

impl TimeoutProfile {
    /// The longest round trip between nodes that these timeouts allow. The leader lease starts when
    /// a heartbeat is sent and is usable only once the reply is back. Without the lease, nothing is
    /// delivered or read.
    pub fn round_trip_max(self) -> Duration {
        LEADER_LEASE * self.factor() * 4 / 5
    }
}

/// The followers of one term.
#[derive(Debug)]
pub(crate) struct Followers {
    timeouts: TimeoutProfile,
    term: Term,
    all: BTreeMap<u64, Follower>,
}

#[derive(Debug, Default)]
struct Follower {
    /// When the leader began to watch it.
    since: Duration,
    answered_at: Option<Duration>,
    /// The round trip of the newest heartbeat that it has answered.
    round_trip: Duration,
    /// Since when all round trips were too long, and the newest round trip.
    slow: Option<(Duration, Duration)>,
    /// The commit index at an earlier time, which it has not reached yet.
    target: Target,
    /// The latest time whose committed entries the member has completely.
    caught_up_at: Option<Duration>,
    /// The most bytes of a snapshot that it has had. A transfer that starts over is no progress.
    snapshot_bytes: u64,
    /// The current interval, while it answers and is behind.
    interval: Option<Interval>,
    is_stuck: bool,
}

/// The leader's commit index at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Target {
    commit: u64,
    at: Duration,
}

/// How far the log of a follower has come, beside the commit index of its leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replication {
    /// The last entry that the follower has.
    pub(crate) matched: u64,
    pub(crate) commit: u64,
}

/// The position of a follower at the start of a [`PROGRESS_INTERVAL`].
#[derive(Clone, Copy, Debug)]
struct Interval {
    start: Duration,
    entries_behind: u64,
    snapshot_bytes: u64,
}

impl Followers {
    pub(crate) const fn new(timeouts: TimeoutProfile) -> Self {
        Self { timeouts, term: Term::ZERO, all: BTreeMap::new() }
    }

    fn follower(&mut self, term: Term, node: u64, now: Duration) -> &mut Follower {
        if self.term != term {
            self.term = term;
            self.all.clear();
        }
        self.all.entry(node).or_insert_with(|| Follower { since: now, ..Follower::default() })
    }

    /// Records that a follower has answered in this term. `sent` is the send time of the heartbeat, if the answer was
    /// to a heartbeat.
    pub(crate) fn answered(
        &mut self,
        term: Term,
        node: u64,
        sent: Option<Duration>,
        now: Duration,
    ) {
        let round_trip_max = self.timeouts.round_trip_max();
        let follower = self.follower(term, node, now);
        follower.answered_at = Some(now);
        if let Some(round_trip) = sent.map(|sent| now.saturating_sub(sent)) {
            follower.round_trip = round_trip;
            let since = follower.slow.map_or(now, |(since, _)| since);
            follower.slow = (round_trip > round_trip_max).then_some((since, round_trip));
        }
    }

    /// Whether the heartbeats of a follower take half the time that the timeouts allow.
    pub(crate) fn is_delayed(&self, node: u64) -> bool {
        self.all.get(&node).is_some_and(|it| it.round_trip > self.timeouts.round_trip_max() / 2)
    }

    /// Records that a follower has received this many bytes of a snapshot.
    pub(crate) fn snapshot_received(&mut self, term: Term, node: u64, n_bytes: u64, now: Duration) {
        let follower = self.follower(term, node, now);
        follower.snapshot_bytes = follower.snapshot_bytes.max(n_bytes);
    }

    /// Updates whether a follower has caught up or is stuck. To be called at each tick.
    pub(crate) fn tick(
        &mut self,
        term: Term,
        node: u64,
        Replication { matched, commit }: Replication,
        now: Duration,
    ) {
        let timeouts = self.timeouts;
        let follower = self.follower(term, node, now);
        if matched >= commit {
            follower.caught_up_at = Some(now);
            follower.snapshot_bytes = 0;
            follower.target = Target { commit, at: now };
        } else if matched >= follower.target.commit {
            if follower.target.commit > 0 {
                follower.caught_up_at = Some(follower.target.at);
            }
            follower.target = Target { commit, at: now };
        }
        if follower.is_caught_up(now, timeouts) || !follower.responds(now, timeouts) {
            follower.interval = None;
            follower.is_stuck = false;
            return;
        }
        let entries_behind = commit - matched;
        let snapshot_bytes = follower.snapshot_bytes;
        let next = Interval { start: now, entries_behind, snapshot_bytes };
        let interval = follower.interval.get_or_insert(next);
        if now >= interval.start + PROGRESS_INTERVAL {
            follower.is_stuck = entries_behind >= interval.entries_behind
                && snapshot_bytes <= interval.snapshot_bytes;
            *interval = next;
        }
    }

    /// The status of a follower, except for its disk.
    pub(crate) fn status(
        &self,
        term: Term,
        node: NodeId,
        Replication { matched, commit }: Replication,
        now: Duration,
    ) -> MemberStatus {
        let new = Follower { since: now, ..Follower::default() };
        let known = self.all.get(&node.get().into()).filter(|_| self.term == term);
        let follower = known.unwrap_or(&new);
        let silent = now.saturating_sub(follower.answered_at.unwrap_or(follower.since));
        let responds = follower.responds(now, self.timeouts);
        let slow = follower.slow.filter(|(since, _)| responds && now >= *since + SLOW_AFTER);
        MemberStatus {
            responds,
            is_caught_up: matched >= commit || follower.is_caught_up(now, self.timeouts),
            is_stuck: follower.is_stuck || silent >= PROGRESS_INTERVAL,
            entries_behind: commit.saturating_sub(matched),
            long_round_trip: slow.map(|(_, round_trip)| round_trip),
            ..MemberStatus::healthy(node)
        }
    }
}

impl Follower {
    fn responds(&self, now: Duration, timeouts: TimeoutProfile) -> bool {
        self.answered_at.is_some_and(|at| now < at + SILENT_MAX * timeouts.factor())
    }

    fn is_caught_up(&self, now: Duration, timeouts: TimeoutProfile) -> bool {
        self.caught_up_at.is_some_and(|at| now < at + BEHIND_MAX * timeouts.factor())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a follower that answers has caught up, and whether it is stuck, after 20 s in which
    /// 10 entries are committed per tick. It gets `matched` entries and `snapshot_bytes` by a tick.
    fn after_load(matched: fn(u64) -> u64, snapshot_bytes: fn(u64) -> u64) -> (bool, bool) {
        let mut followers = Followers::new(TimeoutProfile::Normal);
        let at = |tick| Duration::from_millis(50 * tick);
        let log = |tick| Replication { matched: matched(tick), commit: 100_000 + 10 * tick };
        let term = Term::new(1);
        for tick in 0..=400 {
            followers.answered(term, 2, None, at(tick));
            followers.snapshot_received(term, 2, snapshot_bytes(tick), at(tick));
            followers.tick(term, 2, log(tick), at(tick));
        }
        let status = followers.status(term, NodeId::new(2), log(400), at(400));
        (status.is_caught_up, status.is_stuck)
    }

    /// Under load, no follower ever has the last entry, and a new follower is far behind for long.
    /// Neither is a problem.
    #[test]
    fn a_follower_is_stuck_only_if_it_does_not_come_closer() {
        assert_eq!(after_load(|tick| 99_950 + 10 * tick, |_| 0), (true, false), "keeps up");
        assert_eq!(after_load(|tick| 20 * tick, |_| 0), (false, false), "comes closer");
        assert_eq!(after_load(|_| 0, |tick| tick), (false, false), "gets a snapshot");
        assert_eq!(after_load(|_| 0, |tick| tick % 7), (false, true), "the snapshot starts over");
        assert_eq!(after_load(|_| 100_000, |_| 0), (false, true), "gets nothing");
        assert_eq!(after_load(|tick| 100_000 + 5 * tick, |_| 0), (false, true), "is too slow");
    }
}
