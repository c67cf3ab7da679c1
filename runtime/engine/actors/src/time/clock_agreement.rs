//! Decides which wall time a node uses, so that one wrong clock moves no scheduled event.
//!
//! - With three or more clocks, the agreed time is their median. Two clocks must be close to each other,
//!   and a lone node has only its own.
//! - Without such a majority, the time continues by the monotonic clock. A node that has just started
//!   takes it from a node that had a majority.
//! - If the majority itself jumps, the time also continues by the monotonic clock, until the jump has
//!   lasted for [`JUMP_WAIT`].
//!
//! Nothing is stored, so that a start after downtime has the right time at once. That is the difference
//! to cluster time, which never jumps and therefore lags after downtime.
//!
//! A clock is represented by its origin: its wall time minus the monotonic time of this process, in
//! milliseconds. The origin of a clock that does not jump is constant.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::id::NodeId;
use tidings_types::seam::{TurnTime, millis};

/// The precision of the agreed time. Smaller differences are drift or errors of measurement.
pub(crate) const PRECISION_MS: u64 = 100;
/// The distance beyond which two clocks disagree.
pub const TOLERANCE_MS: u64 = 1_000;
/// How long a jump must last before it is taken as a correction.
pub const JUMP_WAIT: Duration = Duration::from_secs(5 * 60);

/// The best evidence that a node has had for its agreed time, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Evidence {
    /// The node has just started, and no other clock has confirmed its guess.
    None,
    /// The clock of the only voter.
    OnlyVoter,
    Majority,
}

/// A node's reply when it is asked for the time. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The clock of its machine.
    pub(crate) system_ms: u64,
    pub(crate) agreed_ms: u64,
    pub(crate) evidence: Evidence,
}

/// The clock of a linked node.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// Bounds of its origin: it was read between the request and the answer.
    low: i64,
    high: i64,
    /// The node's agreed time minus its clock.
    correction_ms: i64,
    evidence: Evidence,
}

impl PeerClock {
    /// The peer's origin; the same as `own` if the measurement cannot tell them apart.
    fn origin(&self, own: i64) -> i64 {
        if (self.low..=self.high).contains(&own) { own } else { self.low.midpoint(self.high) }
    }

    fn agreed_origin(&self, own: i64) -> i64 {
        self.origin(own).saturating_add(self.correction_ms)
    }
}

/// How the clock of a node compares with the agreed time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockStatus {
    /// How far the clock of the machine is ahead of the agreed time; negative if it is behind.
    pub offset_ms: i64,
    /// Whether the majority has jumped, and the jump is not followed yet.
    pub has_jumped: bool,
    /// A linked node that uses another time, and how far that time is ahead. This happens only if no
    /// majority can decide.
    pub dissent: Option<(NodeId, i64)>,
}

/// The agreed time of one node, and the clocks that it is based on.
#[derive(Debug)]
pub(crate) struct ClockAgreement {
    origin: i64,
    evidence: Evidence,
    peers: BTreeMap<NodeId, PeerClock>,
    /// Whether enough clocks were known for the last decision.
    has_majority: bool,
    /// Since when the majority has been away from the agreed time, and its origin then.
    jumped_at: Option<(Duration, i64)>,
}

/// `a - b`, for times of any size.
pub fn difference_ms(a: u64, b: u64) -> i64 {
    let signed = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(a) - signed(b)
}

/// The origin of a clock with this reading.
pub(crate) fn origin_of(now: TurnTime) -> i64 {
    difference_ms(now.wall_ms, millis(now.mono))
}

impl ClockAgreement {
    /// Starts with the clock of the machine.
    pub(crate) fn new(system: TurnTime) -> Self {
        let origin = origin_of(system);
        Self {
            origin,
            evidence: Evidence::None,
            peers: BTreeMap::new(),
            has_majority: false,
            jumped_at: None,
        }
    }

    /// The origin of the agreed time.
    pub(crate) const fn origin(&self) -> i64 {
        self.origin
    }

    pub(crate) const fn evidence(&self) -> Evidence {
        self.evidence
    }

    pub(crate) fn status(&self, system: TurnTime) -> ClockStatus {
        let own = origin_of(system);
        let dissent = self.peers.iter().find_map(|(&node, peer)| {
            let ahead_ms = peer.agreed_origin(own).saturating_sub(self.origin);
            let error_ms = peer.high.abs_diff(peer.low);
            // A node with less evidence is about to take over the time of this node.
            let differs = peer.evidence >= self.evidence
                && ahead_ms.unsigned_abs() > TOLERANCE_MS.saturating_add(error_ms);
            differs.then_some((node, ahead_ms))
        });
        let offset_ms = own.saturating_sub(self.origin);
        let has_jumped = self.jumped_at.is_some();
        ClockStatus { offset_ms, has_jumped, dissent: dissent.filter(|_| !self.has_majority) }
    }

    /// Records the reading of a peer's clock. `round_trip` is the monotonic time from the request to the answer.
    pub(crate) fn measured(
        &mut self,
        peer: NodeId,
        reading: ClockReading,
        round_trip: Range<Duration>,
    ) {
        let ClockReading { system_ms, agreed_ms, evidence } = reading;
        // Both clocks are rounded down to whole milliseconds.
        let mut low = difference_ms(system_ms, millis(round_trip.end)).saturating_sub(1);
        let mut high = difference_ms(system_ms, millis(round_trip.start)).saturating_add(1);
        // A slow answer says little. It must not replace a more precise answer that it agrees with.
        if let Some(known) = self.peers.get(&peer).filter(|it| it.low <= high && low <= it.high) {
            low = low.max(known.low);
            high = high.min(known.high);
        }
        let correction_ms = difference_ms(agreed_ms, system_ms);
        self.peers.insert(peer, PeerClock { low, high, correction_ms, evidence });
    }

    /// Forgets the clock of a peer whose link has ended.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Decides again which time is agreed. `newest_stored_ms` is when the newest event of the log was stored.
    pub(crate) fn update(
        &mut self,
        system: TurnTime,
        is_only_voter: bool,
        newest_stored_ms: Option<u64>,
    ) {
        let own = origin_of(system);
        let mut clocks: Vec<_> = self.peers.values().map(|peer| peer.origin(own)).collect();
        clocks.push(own);
        clocks.sort_unstable();
        let evidence = match clocks[..] {
            [_] if is_only_voter => Evidence::OnlyVoter,
            [a, b] if a.abs_diff(b) <= TOLERANCE_MS => Evidence::Majority,
            [_, _, _, ..] => Evidence::Majority,
            _ => Evidence::None,
        };
        // An even number of clocks has two in the middle.
        let middle = clocks.get((clocks.len() - 1) / 2..=clocks.len() / 2).unwrap_or_default();
        let nearest = middle.iter().copied().min_by_key(|clock| clock.abs_diff(self.origin));
        let median = nearest.unwrap_or(own);
        self.has_majority = evidence != Evidence::None;
        if self.has_majority {
            return self.follow(median, evidence, system);
        }
        self.jumped_at = None;
        if let Some(peer) = self.peers.values().find(|peer| peer.evidence > self.evidence) {
            self.origin = peer.agreed_origin(own);
            self.evidence = peer.evidence;
        } else if self.evidence == Evidence::None {
            // The earlier clock releases no stored event early. But it is wrong if it is behind the log.
            let log = TurnTime { wall_ms: newest_stored_ms.unwrap_or_default(), ..system };
            let earliest = origin_of(log).saturating_sub_unsigned(TOLERANCE_MS);
            let possible = clocks.iter().find(|&&clock| clock >= earliest);
            self.origin = possible.or(clocks.first()).copied().unwrap_or(own);
        } else if median.abs_diff(self.origin) <= PRECISION_MS {
            self.origin = median;
        }
    }

    /// Takes over the time of the majority, unless it has only just jumped.
    fn follow(&mut self, median: i64, evidence: Evidence, system: TurnTime) {
        // If another node uses that time already, it is this node that has lost track, for example
        // in a suspended virtual machine.
        let is_in_use = self.peers.values().any(|peer| {
            peer.evidence == Evidence::Majority
                && peer.agreed_origin(origin_of(system)).abs_diff(median) <= TOLERANCE_MS
        });
        let is_jump =
            median.abs_diff(self.origin) > PRECISION_MS && evidence <= self.evidence && !is_in_use;
        if is_jump {
            // Another jump has its own wait.
            self.jumped_at.take_if(|(_, to)| to.abs_diff(median) > TOLERANCE_MS);
            let (since, _) = *self.jumped_at.get_or_insert((system.mono, median));
            if system.mono < since + JUMP_WAIT {
                return;
            }
        }
        self.origin = median;
        self.evidence = self.evidence.max(evidence);
        self.jumped_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_700_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Nodes whose clocks are wrong by a number of milliseconds, and which compare them.
    struct World {
        mono: Duration,
        nodes: Vec<(i64, ClockAgreement)>,
    }

    fn system(mono: Duration, error_ms: i64) -> TurnTime {
        TurnTime { mono, wall_ms: millis(mono).saturating_add_signed(START_MS + error_ms) }
    }

    impl World {
        fn new(errors_ms: &[i64]) -> Self {
            let node =
                |&error_ms| (error_ms, ClockAgreement::new(system(Duration::ZERO, error_ms)));
            let mut world =
                Self { mono: Duration::ZERO, nodes: errors_ms.iter().map(node).collect() };
            world.run(2);
            world
        }

        /// Returns the error of each node's agreed time afterwards.
        fn run(&mut self, seconds: u64) -> Vec<i64> {
            for _ in 0..seconds {
                self.mono += Duration::from_secs(1);
                let mono = self.mono;
                let reading = |(error_ms, node): &(i64, ClockAgreement)| ClockReading {
                    system_ms: system(mono, *error_ms).wall_ms,
                    agreed_ms: millis(mono).saturating_add_signed(node.origin),
                    evidence: node.evidence,
                };
                let readings: Vec<_> = self.nodes.iter().map(reading).collect();
                for ((error_ms, node), own) in self.nodes.iter_mut().zip(1..) {
                    for (&reading, peer) in readings.iter().zip(1..).filter(|it| it.1 != own) {
                        node.measured(NodeId::new(peer), reading, mono..mono);
                    }
                    node.update(system(mono, *error_ms), readings.len() == 1, None);
                }
            }
            self.nodes.iter().map(|(_, node)| node.origin - START_MS).collect()
        }
    }

    #[test]
    fn minority_of_wrong_clocks_is_never_followed() {
        for errors_ms in [&[HOUR_MS, 0, 0][..], &[0, -HOUR_MS, 0, 0], &[HOUR_MS, HOUR_MS, 0, 0, 0]]
        {
            assert_eq!(World::new(errors_ms).run(600), vec![0; errors_ms.len()]);
        }
        let mut two = World::new(&[0, 0]);
        two.nodes[0].0 = -HOUR_MS;
        assert_eq!(two.run(600), [0, 0]);
    }

    /// Nodes on one machine share their clock.
    #[test]
    fn jump_of_all_clocks_is_followed_only_if_it_lasts() {
        for n_nodes in [1, 3] {
            let mut world = World::new(&vec![0; n_nodes]);
            for (error_ms, seconds, agreed_ms) in
                [(HOUR_MS, 290, 0), (0, 1, 0), (HOUR_MS, 290, 0), (HOUR_MS, 20, HOUR_MS)]
            {
                world.nodes.iter_mut().for_each(|node| node.0 = error_ms);
                assert_eq!(world.run(seconds), vec![agreed_ms; n_nodes]);
            }
        }
    }

    #[test]
    fn short_jump_does_not_inherit_the_wait_of_a_small_one() {
        let mut world = World::new(&[0]);
        for (error_ms, seconds) in [(150, 299), (HOUR_MS, 5)] {
            world.nodes[0].0 = error_ms;
            assert_eq!(world.run(seconds), [0]);
        }
    }

    /// The monotonic clock of a virtual machine can stand still while the machine is suspended.
    #[test]
    fn node_that_has_lost_track_rejoins_the_others_at_once() {
        let mut world = World::new(&[0, 0, 0]);
        world.nodes[0].1.origin -= HOUR_MS;
        assert_eq!(world.run(1), [0, 0, 0]);
    }

    /// Each of two nodes has had a majority for another time, and neither can know which node is
    /// right.
    #[test]
    fn two_nodes_that_use_different_times_report_it() {
        let mut world = World::new(&[0, 0]);
        world.nodes[1].0 = HOUR_MS;
        world.nodes[1].1.origin += HOUR_MS;
        assert_eq!(world.run(1), [0, HOUR_MS]);
        let status = world.nodes[0].1.status(system(world.mono, 0));
        assert_eq!((status.offset_ms, status.dissent), (0, Some((NodeId::new(2), HOUR_MS))));
    }

    #[test]
    fn slow_answer_does_not_replace_a_quick_one() {
        let mut world = World::new(&[HOUR_MS, 0, 0]);
        let asked = world.mono;
        let now = world.mono + Duration::from_secs(20);
        let system_ms = system(asked, 0).wall_ms;
        let reading =
            ClockReading { system_ms, agreed_ms: system_ms, evidence: Evidence::Majority };
        let node = &mut world.nodes[0].1;
        node.measured(NodeId::new(2), reading, asked..now);
        node.measured(NodeId::new(3), reading, asked..now);
        node.update(system(now, HOUR_MS), false, None);
        assert_eq!(node.origin, START_MS);
    }
}
