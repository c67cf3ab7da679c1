//! Priority classes: which events overtake which, and how they share the workers.
//!
//! Each event is in the class of its handler's priority. Timers, answers and ticks have a class of their own, so that
//! neither they nor urgent events wait behind a backlog of the others.
//! If a request's handler has the normal priority, the request inherits the priority of the asking event.
//!
//! | class | high | due | normal | low |
//! |---|---|---|---|---|
//! | weight | 16 | 8 | 4 | 1 |
//!
//! A key is in the most urgent class of its queued events. So an urgent event *lifts* the earlier events of its key,
//! and never passes them. The class is the highest part of a key's rank, so all classes share the same queues.

use std::ops::RangeInclusive;

use tidings_core::declaration::{Declaration, Priority};

/// The position of the class in a rank.
const CLASS_SHIFT: u32 = 62;
const RANK_IN_CLASS_MAX: u64 = (1 << CLASS_SHIFT) - 1;

/// The urgency of an event or a key. The most urgent class is the least.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PriorityClass {
    High,
    /// Timers, answers and ticks whose handler has the normal priority.
    Due,
    #[default]
    Normal,
    Low,
}

impl PriorityClass {
    pub(crate) const ALL: [Self; 4] = [Self::High, Self::Due, Self::Normal, Self::Low];

    pub(crate) const fn priority(self) -> Priority {
        match self {
            Self::High => Priority::High,
            Self::Due | Self::Normal => Priority::Normal,
            Self::Low => Priority::Low,
        }
    }

    /// What a worker or a turn costs the class: the inverse of its weight.
    pub(crate) const fn cost(self) -> u8 {
        match self {
            Self::High => 1,
            Self::Due => 2,
            Self::Normal => 4,
            Self::Low => 16,
        }
    }

    /// The rank in a queue of the key that has this rank in the class.
    pub(crate) fn rank(self, rank_in_class: u64) -> u64 {
        (self as u64) << CLASS_SHIFT | rank_in_class.min(RANK_IN_CLASS_MAX)
    }

    /// All ranks of the class.
    pub(crate) fn ranks(self) -> RangeInclusive<u64> {
        self.rank(0)..=self.rank(RANK_IN_CLASS_MAX)
    }

    pub(crate) const fn of_rank(rank: u64) -> Self {
        match rank >> CLASS_SHIFT {
            0 => Self::High,
            1 => Self::Due,
            2 => Self::Normal,
            _ => Self::Low,
        }
    }
}

/// One value for each class.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PerClass<T>([T; 4]);

impl<T> PerClass<T> {
    pub(crate) fn get(&self, class: PriorityClass) -> &T {
        self.0.get(class as usize).expect("each class has its value")
    }

    pub(crate) fn get_mut(&mut self, class: PriorityClass) -> &mut T {
        self.0.get_mut(class as usize).expect("each class has its value")
    }
}

/// The turns that classes take by their weights, as in stride scheduling (Waldspurger and Weihl, 1995). A class that has
/// had nothing to do is next, but it saves no turns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClassTurns {
    waits: PerClass<u8>,
}

impl ClassTurns {
    /// How far off the next turn of a class is. Of the classes with work, the one with the least wait goes first.
    pub(crate) fn wait(self, class: PriorityClass) -> u8 {
        *self.waits.get(class)
    }

    pub(crate) fn take(&mut self, class: PriorityClass) {
        let passed = self.wait(class);
        for wait in &mut self.waits.0 {
            *wait = wait.saturating_sub(passed);
        }
        *self.waits.get_mut(class) = class.cost();
    }
}

/// The priorities that the members of a group declare.
#[derive(Debug, Default)]
pub(crate) struct Priorities {
    /// The different declarations of the members; empty unless one of them has priorities.
    versions: Vec<Declaration>,
    /// Whether a request with an inherited priority has arrived in this term.
    pub(crate) are_inherited: bool,
}

impl Priorities {
    /// Takes the declarations of the members. Returns whether events may have other priorities now.
    pub(crate) fn update(&mut self, declarations: &[&Declaration]) -> bool {
        let mut versions: Vec<Declaration> = Vec::new();
        if declarations.iter().any(|it| it.has_priorities()) {
            for &declaration in declarations {
                // The instances of one version differ in their clients.
                let version = Declaration { client: None, ..declaration.clone() };
                if !versions.contains(&version) {
                    versions.push(version);
                }
            }
        }
        let is_same = versions.len() == self.versions.len()
            && versions.iter().all(|it| self.versions.contains(it));
        if !is_same {
            self.versions = versions;
        }
        !is_same
    }

    pub(crate) fn are_declared(&self) -> bool {
        !self.versions.is_empty()
    }

    /// Whether an unread event may be more urgent than the events before it.
    pub(crate) fn are_used(&self) -> bool {
        self.are_inherited || self.are_declared()
    }

    /// The highest priority that a version with a handler gives to an event.
    pub(crate) fn of(&self, topic: &str, event_type: &str) -> Priority {
        let declared = self.versions.iter().filter_map(|it| it.priority(topic, event_type));
        declared.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_next(turns: &mut ClassTurns, classes: &[PriorityClass]) -> PriorityClass {
        let next = classes.iter().copied().min_by_key(|&class| turns.wait(class)).unwrap();
        turns.take(next);
        next
    }

    #[test]
    fn classes_take_turns_by_their_weights() {
        let mut turns = ClassTurns::default();
        let mut n_turns = PerClass::<u32>::default();
        for _ in 0..290 {
            *n_turns.get_mut(take_next(&mut turns, &PriorityClass::ALL)) += 1;
        }
        assert_eq!(n_turns.0, [160, 80, 40, 10]);
    }

    #[test]
    fn an_idle_class_is_next_and_saves_no_turns() {
        let mut turns = ClassTurns::default();
        (0..1_000).for_each(|_| turns.take(PriorityClass::High));
        let next: Vec<_> = (0..10)
            .map(|_| take_next(&mut turns, &[PriorityClass::High, PriorityClass::Low]))
            .collect();
        assert_eq!(next[0], PriorityClass::Low);
        assert_eq!(next[1..], [PriorityClass::High; 9]);
    }
}
