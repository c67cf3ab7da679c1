//! Lanes: which events overtake which, and how they share the workers.
//!
//! Each event is in the lane of its handler's priority. Timers, answers and ticks have a lane of their own, so that
//! neither they nor urgent events wait behind a backlog of the others.
//!
//! | lane | high | due | normal | low |
//! |---|---|---|---|---|
//! | weight | 16 | 8 | 4 | 1 |
//!
//! A key is in the most urgent lane of its queued events. So an urgent event *lifts* the earlier events of its key,
//! and never passes them. The lane is the highest part of a key's rank, so all lanes share the same queues.

use std::ops::RangeInclusive;

use tidings_core::declaration::{Declaration, Priority};

/// The position of the lane in a rank.
const LANE_SHIFT: u32 = 62;
const RANK_IN_LANE_MAX: u64 = (1 << LANE_SHIFT) - 1;

/// The urgency of an event or a key. The most urgent lane is the least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    High,
    /// Timers, answers and ticks whose handler has the normal priority.
    Due,
    #[default]
    Normal,
    Low,
}

impl Lane {
    pub(super) const ALL: [Self; 4] = [Self::High, Self::Due, Self::Normal, Self::Low];

    /// What a worker or a turn costs the lane: the inverse of its weight.
    pub(super) const fn cost(self) -> u8 {
        match self {
            Self::High => 1,
            Self::Due => 2,
            Self::Normal => 4,
            Self::Low => 16,
        }
    }

    /// The rank in a queue of the key that has this rank in the lane.
    pub(super) fn rank(self, rank_in_lane: u64) -> u64 {
        (self as u64) << LANE_SHIFT | rank_in_lane.min(RANK_IN_LANE_MAX)
    }

    /// All ranks of the lane.
    pub(super) fn ranks(self) -> RangeInclusive<u64> {
        self.rank(0)..=self.rank(RANK_IN_LANE_MAX)
    }

    pub(super) const fn of_rank(rank: u64) -> Self {
        match rank >> LANE_SHIFT {
            0 => Self::High,
            1 => Self::Due,
            2 => Self::Normal,
            _ => Self::Low,
        }
    }
}

/// One value for each lane.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerLane<T>([T; 4]);

impl<T> PerLane<T> {
    pub(super) fn get(&self, lane: Lane) -> &T {
        self.0.get(lane as usize).expect("each lane has its value")
    }

    pub(super) fn get_mut(&mut self, lane: Lane) -> &mut T {
        self.0.get_mut(lane as usize).expect("each lane has its value")
    }
}

/// The turns that lanes take by their weights, as in stride scheduling (Waldspurger and Weihl, 1995). A lane that has
/// had nothing to do is next, but it saves no turns.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LaneTurns {
    waits: PerLane<u8>,
}

impl LaneTurns {
    /// How far off the next turn of a lane is. Of the lanes with work, the one with the least wait goes first.
    pub(super) fn wait(self, lane: Lane) -> u8 {
        *self.waits.get(lane)
    }

    pub(super) fn take(&mut self, lane: Lane) {
        let passed = self.wait(lane);
        for wait in &mut self.waits.0 {
            *wait = wait.saturating_sub(passed);
        }
        *self.waits.get_mut(lane) = lane.cost();
    }
}

/// The priorities that the members of a group declare.
#[derive(Debug, Default)]
pub(super) struct Priorities {
    /// The different declarations of the members; empty unless one of them has priorities.
    versions: Vec<Declaration>,
}

impl Priorities {
    /// Takes the declarations of the members. Returns whether events may have other priorities now.
    pub(super) fn update(&mut self, declarations: &[&Declaration]) -> bool {
        let mut versions: Vec<&Declaration> = Vec::new();
        if declarations.iter().any(|it| it.has_priorities()) {
            for &declaration in declarations {
                if !versions.contains(&declaration) {
                    versions.push(declaration);
                }
            }
        }
        let is_same = versions.len() == self.versions.len()
            && versions.iter().all(|&it| self.versions.contains(it));
        if !is_same {
            self.versions = versions.into_iter().cloned().collect();
        }
        !is_same
    }

    pub(super) fn are_declared(&self) -> bool {
        !self.versions.is_empty()
    }

    /// The highest priority that a version with a handler gives to an event.
    pub(super) fn of(&self, topic: &str, event_type: &str) -> Priority {
        let declared = self.versions.iter().filter_map(|it| it.priority(topic, event_type));
        declared.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_next(turns: &mut LaneTurns, lanes: &[Lane]) -> Lane {
        let next = lanes.iter().copied().min_by_key(|&lane| turns.wait(lane)).unwrap();
        turns.take(next);
        next
    }

    #[test]
    fn lanes_take_turns_by_their_weights() {
        let mut turns = LaneTurns::default();
        let mut n_turns = PerLane::<u32>::default();
        for _ in 0..290 {
            *n_turns.get_mut(take_next(&mut turns, &Lane::ALL)) += 1;
        }
        assert_eq!(n_turns.0, [160, 80, 40, 10]);
    }

    #[test]
    fn an_idle_lane_is_next_and_saves_no_turns() {
        let mut turns = LaneTurns::default();
        (0..1_000).for_each(|_| turns.take(Lane::High));
        let next: Vec<_> =
            (0..10).map(|_| take_next(&mut turns, &[Lane::High, Lane::Low])).collect();
        assert_eq!(next[0], Lane::Low);
        assert_eq!(next[1..], [Lane::High; 9]);
    }
}
