//! The simulator's model of a group, built from the log and from its own handlers.
//!
//! The checks of scheduling use only this model. They never ask the dispatcher.

use std::collections::{BTreeMap, VecDeque};

use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::Offset;

use crate::workers::GroupEvent;
use crate::workload::{EventType, tenant};

/// Where an event is stored, by the numbers that the history uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) topic: u32,
    pub(crate) offset: u64,
}

impl Place {
    pub(crate) fn of(topic: TopicId, offset: Offset) -> Self {
        Self { topic: topic.get(), offset: offset.get() }
    }

    pub(crate) fn in_group(self, group: GroupId) -> GroupEvent {
        GroupEvent { group, topic: TopicId::new(self.topic), offset: Offset::new(self.offset) }
    }
}

/// A circuit breaker, by the topic and the type of the events that share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Breaker {
    pub(crate) topic: u32,
    pub(crate) event_type: EventType,
}

/// A worker of the group, by the id of its node and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerName {
    pub(crate) node: u32,
    pub(crate) number: u32,
}

/// An event that the group has not settled.
#[derive(Clone, Debug)]
pub(crate) struct Unsettled {
    pub(crate) event: u64,
    pub(crate) topic: u32,
    pub(crate) key: u64,
    pub(crate) event_type: EventType,
    pub(crate) n_bytes: usize,
    pub(crate) stored_us: u64,
    pub(crate) stage: Stage,
    /// The ends of its failed attempts, oldest first.
    pub(crate) failures: Vec<Failure>,
    /// Whether the log has one of these failures. If a crash has lost them all, the next attempt is a first attempt.
    pub(crate) has_committed_failure: bool,
}

impl Unsettled {
    pub(crate) const fn breaker(&self) -> Breaker {
        Breaker { topic: self.topic, event_type: self.event_type }
    }

    /// Timers have several circuit breakers, which the model does not tell apart. So it cannot know which of them
    /// a success closes.
    pub(crate) fn has_known_breaker(&self) -> bool {
        self.event_type != EventType::Timer
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The event may start from this time on, as far as the event itself is concerned.
    Due {
        at_us: u64,
    },
    Running,
    /// The event has succeeded on this node, so the next event of its key may start.
    Done {
        node: u32,
    },
    /// The leader decides when it comes again, or makes it a dead letter.
    GivenUp,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure {
    pub(crate) node: u32,
    pub(crate) at_us: u64,
    pub(crate) attempt: u32,
    /// Whether the handler has asked to wait.
    pub(crate) is_wanted: bool,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Success,
    /// No handler ran.
    Ignored,
    /// An earlier event of its key has failed in the same call, so it comes again.
    Void,
    Fatal,
    /// With the back-off, unless the event is given up.
    Error {
        after_us: Option<u64>,
    },
    Wait {
        after_us: u64,
    },
}

/// A handler's work on one event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) worker: WorkerName,
    pub(crate) place: Place,
    /// The number of its event in the order of the log; 0 if the event is settled.
    pub(crate) order: u64,
    pub(crate) key: u64,
    pub(crate) number: u32,
    pub(crate) n_bytes: usize,
    pub(crate) started_us: u64,
}

impl Attempt {
    pub(crate) const fn is_retry(&self) -> bool {
        self.number > 1
    }
}

/// The results of one circuit breaker, at all members or at one, in the order in which handlers ended.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) successes_us: Vec<u64>,
    /// Time and event of each error.
    pub(crate) errors: Vec<(u64, u64)>,
    /// The events that have used up their attempts.
    pub(crate) exhausted: Vec<Unsettled>,
    /// When each failed event was stored.
    pub(crate) stored_us: BTreeMap<u64, u64>,
    /// At one member: when an event failed there, and when it succeeded elsewhere.
    pub(crate) refuted_us: Vec<(u64, u64)>,
    /// At one member: the start of its last attempt.
    pub(crate) started_us: u64,
}

/// One group.
#[derive(Debug, Default)]
pub(crate) struct GroupModel {
    /// The unsettled events, by a number that follows the order of the log.
    pub(crate) unsettled: BTreeMap<u64, Unsettled>,
    numbers: BTreeMap<Place, u64>,
    n_events: u64,
    pub(crate) running: Vec<Attempt>,
    /// The attempts that have started in the last second.
    pub(crate) recent: VecDeque<Attempt>,
    /// When each worker, and each key, last ended an attempt.
    pub(crate) worker_ended_us: BTreeMap<WorkerName, u64>,
    pub(crate) key_ended_us: BTreeMap<u64, u64>,
    /// When a first attempt, and when a retry, last ended.
    pub(crate) turn_ended_us: [u64; 2],
    pub(crate) results: BTreeMap<Breaker, Results>,
    pub(crate) member_results: BTreeMap<(Breaker, u32), Results>,
    /// When an event was last settled while the pool of tracked events may have been full. Later events
    /// were perhaps not read before.
    pub(crate) crowded_us: u64,
    /// When the write buffer of a store was last so full that outcomes had to wait.
    pub(crate) throttled_us: u64,
    /// Time and node of each crash of a worker.
    pub(crate) worker_crashes: Vec<(u64, u32)>,
}

impl GroupModel {
    pub(crate) fn add(&mut self, place: Place, event: Unsettled) {
        self.n_events += 1;
        self.numbers.insert(place, self.n_events);
        self.unsettled.insert(self.n_events, event);
    }

    pub(crate) fn get(&self, place: Place) -> Option<&Unsettled> {
        self.unsettled.get(self.numbers.get(&place)?)
    }

    pub(crate) fn commit_failure(&mut self, place: Place) {
        if let Some(event) = self.numbers.get(&place).and_then(|n| self.unsettled.get_mut(n)) {
            event.has_committed_failure = true;
        }
    }

    /// The number of an event in the order of the log, as in [`Attempt::order`].
    pub(crate) fn order(&self, place: Place) -> u64 {
        self.numbers.get(&place).copied().unwrap_or_default()
    }

    /// The [order](Self::order) of the last event so far.
    pub(crate) const fn last_order(&self) -> u64 {
        self.n_events
    }

    /// The places of the unsettled events.
    pub(crate) fn places(&self) -> impl Iterator<Item = Place> {
        self.numbers.keys().copied()
    }

    pub(crate) fn places_of_key(&self, key: u64) -> impl Iterator<Item = Place> {
        self.places().filter(move |&place| self.get(place).is_some_and(|event| event.key == key))
    }

    /// The first unsettled event of the same key before an unsettled event.
    pub(crate) fn earlier_of_key(&self, place: Place) -> Option<&Unsettled> {
        let key = self.get(place)?.key;
        self.unsettled.range(..self.order(place)).map(|(_, event)| event).find(|it| it.key == key)
    }

    /// The number of earlier events that have not succeeded.
    pub(crate) fn rank(&self, place: Place) -> usize {
        let earlier = self.unsettled.range(..self.order(place));
        earlier.filter(|(_, event)| !matches!(event.stage, Stage::Done { .. })).count()
    }

    pub(crate) fn settle(&mut self, place: Place, now_us: u64) -> Option<Unsettled> {
        // The handler of an event that an operator has given up no longer counts.
        self.running.retain(|attempt| attempt.place != place);
        let event = self.unsettled.remove(&self.numbers.remove(&place)?)?;
        self.key_ended_us.insert(event.key, now_us);
        Some(event)
    }

    pub(crate) fn start(&mut self, attempt: Attempt) {
        while self.recent.front().is_some_and(|it| it.started_us + 1_000_000 <= attempt.started_us)
        {
            self.recent.pop_front();
        }
        self.recent.push_back(attempt);
        if let Some(event) =
            self.numbers.get(&attempt.place).and_then(|n| self.unsettled.get_mut(n))
        {
            event.stage = Stage::Running;
            let results = self.member_results.entry((event.breaker(), attempt.worker.node));
            results.or_default().started_us = attempt.started_us;
            self.running.push(attempt);
        }
    }

    /// Records the end of an attempt, which has the number `attempt`.
    pub(crate) fn end(
        &mut self,
        worker: WorkerName,
        place: Place,
        attempt: u32,
        ending: Ending,
        now_us: u64,
    ) {
        self.worker_ended_us.insert(worker, now_us);
        let n_before = self.running.len();
        self.running.retain(|it| (it.worker, it.place) != (worker, place));
        let was_removed = self.running.len() == n_before && ending != Ending::Ignored;
        if was_removed && !matches!(ending, Ending::Error { .. } | Ending::Wait { .. }) {
            return;
        }
        let Some(event) = self.numbers.get(&place).and_then(|n| self.unsettled.get_mut(n)) else {
            return;
        };
        self.key_ended_us.insert(event.key, now_us);
        if let Some(ended_us) = self.turn_ended_us.get_mut(usize::from(attempt > 1)) {
            *ended_us = now_us;
        }
        let node = worker.node;
        let breaker = event.breaker();
        let results = [
            self.results.entry(breaker).or_default(),
            self.member_results.entry((breaker, node)).or_default(),
        ];
        let failure = |is_wanted| Failure { node, at_us: now_us, attempt, is_wanted };
        let due = |after_us| Stage::Due { at_us: now_us + after_us };
        let stage = match ending {
            Ending::Success if event.has_known_breaker() => {
                results.into_iter().for_each(|results| results.successes_us.push(now_us));
                let others = event.failures.iter().filter(|failure| failure.node != node);
                let others: BTreeMap<_, _> = others.map(|it| (it.node, it.at_us)).collect();
                for (other, failed_us) in others {
                    let results = self.member_results.entry((breaker, other)).or_default();
                    results.refuted_us.push((failed_us, now_us));
                }
                Stage::Done { node }
            }
            Ending::Success | Ending::Ignored => Stage::Done { node },
            Ending::Void => due(0),
            Ending::Fatal => Stage::GivenUp,
            Ending::Error { after_us } => {
                for results in results {
                    results.errors.push((now_us, event.event));
                    results.stored_us.entry(event.event).or_insert(event.stored_us);
                }
                event.failures.push(failure(false));
                after_us.map_or(Stage::GivenUp, due)
            }
            Ending::Wait { after_us } => {
                event.failures.push(failure(true));
                due(after_us)
            }
        };
        event.stage = match event.stage {
            _ if !was_removed => stage,
            // The failure counts if its member returns in time.
            Stage::Due { .. } => Stage::GivenUp,
            taken => {
                event.failures.pop();
                taken
            }
        };
    }

    /// Records that a node is no member any more. Its events come again, unless their outcomes are committed.
    pub(crate) fn remove_member(&mut self, node: u32, now_us: u64) {
        for attempt in self.running.extract_if(.., |attempt| attempt.worker.node == node) {
            if let Some(event) =
                self.numbers.get(&attempt.place).and_then(|n| self.unsettled.get_mut(n))
            {
                event.stage = Stage::Due { at_us: now_us };
            }
        }
        for event in self.unsettled.values_mut().filter(|it| it.stage == Stage::Done { node }) {
            event.stage = Stage::Due { at_us: now_us };
        }
    }

    /// The number of handler calls that run for one tenant, or for all.
    pub(crate) fn n_calls(&self, of_tenant: Option<u64>) -> usize {
        let running = self.running.iter().filter(|it| is_of(it, of_tenant));
        // For a tenant, each of its keys in a batch counts as a call.
        let mut calls: Vec<_> = running.map(|it| (it.worker, of_tenant.map(|_| it.key))).collect();
        calls.sort_unstable();
        calls.dedup();
        calls.len()
    }

    /// The attempts of the last second, for one tenant or for all.
    pub(crate) fn recent_of(
        &self,
        of_tenant: Option<u64>,
    ) -> impl DoubleEndedIterator<Item = &Attempt> {
        self.recent.iter().filter(move |it| is_of(it, of_tenant))
    }
}

fn is_of(attempt: &Attempt, of_tenant: Option<u64>) -> bool {
    of_tenant.is_none_or(|of_tenant| tenant(attempt.key) == of_tenant)
}
