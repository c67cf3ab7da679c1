//! A history, indexed once so that each invariant is a short pass over it.
//!
//! Events, offsets, calls and keys get dense indexes here (`idx`), and related lines are linked: a
//! call and its result, a handling and its end, an offset and its event. Line numbers are the
//! clock: a later line was observed later.

pub(crate) mod dense_ids;

pub(crate) mod numbers;

pub(crate) mod late_starts;

pub(crate) mod build;

pub(crate) mod handle;

pub(crate) mod log_order;

use std::collections::{BTreeMap, BTreeSet};

use crate::facts::dense_ids::DenseIds;
use crate::history::{Event, HandlerOutcome, Key, Line, PROGRAMS, RunInfo};

/// A library starts no event whose lease may expire within this time.
const LEASE_LEFT_MIN_US: u64 = 2_000_000;
/// A lease that a fault has interrupted expires within this time after the start of the fault.
const LEASE_EXPIRED_US: u64 = 30_000_000;

/// An indexed history.
#[derive(Debug, Default)]
pub(crate) struct Facts<'a> {
    pub(crate) lines: &'a [Line],
    pub(crate) run: Option<&'a RunInfo>,
    pub(crate) line_kinds: LineKinds,
    /// Line after which there are no more faults.
    pub(crate) healed: Option<usize>,
    /// Line at which the run ended normally.
    pub(crate) end: Option<usize>,
    /// Why a lack of progress proves nothing, if the machine was starved.
    pub(crate) starvation: Option<String>,
    /// The highest reported ack floor, by group and topic idx.
    pub(crate) floors: BTreeMap<(u32, usize), u64>,
    pub(crate) ops: DenseIds,
    pub(crate) events: DenseIds,
    pub(crate) topic_names: DenseIds,
    pub(crate) calls: Vec<Call<'a>>,
    /// What the publishers know of each event, indexed by event idx.
    pub(crate) sent: Vec<Sent>,
    pub(crate) topics: Vec<Topic>,
    pub(crate) subscriptions: Vec<SubscriptionFacts>,
    pub(crate) subscription_of: BTreeMap<(u32, u32), usize>,
    pub(crate) handlings: Vec<Handling>,
    pub(crate) logs: Vec<NodeLog>,
    pub(crate) cuts: Cuts,
    /// Group, node and epoch of all handlings, if the history shows removals by epochs.
    pub(crate) member_epochs: BTreeSet<(u32, u32, u64)>,
    /// The event and the attempt of each failure that did not count.
    pub(crate) uncounted: BTreeSet<(GroupEvent, u32)>,
    pub(crate) orphans: Vec<OrphanLine>,
    /// The lines of the injected faults.
    pub(crate) faults: Vec<usize>,
    /// The number of [late handlers](late_starts). They are not among the handlings.
    pub(crate) n_late_starts: u64,
}

/// The kinds of lines in the history.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LineKinds {
    pub(crate) settled: bool,
    pub(crate) durable: bool,
    pub(crate) floor: bool,
    pub(crate) digest: bool,
    pub(crate) status: bool,
    pub(crate) started: bool,
    /// The only replica, or a majority of the first voters, lost its disk.
    pub(crate) disks_lost: bool,
}

/// One publish call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    pub(crate) line: usize,
    pub(crate) topic: usize,
    pub(crate) publisher: u32,
    pub(crate) place: Option<u64>,
    pub(crate) events: &'a [(Event, Key)],
    pub(crate) result: CallResult,
}

impl Call<'_> {
    /// Whether the run has made this call, and so has waited for its result.
    pub(crate) const fn is_of_run(&self) -> bool {
        self.line != usize::MAX && self.publisher != PROGRAMS
    }
}

/// The result that the caller received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// All events are stored, from this offset on.
    Stored { line: usize, first: u64 },
    /// No event is stored.
    Refused { line: usize },
    /// No result, or an inconclusive response.
    Open,
}

/// An event, as seen by its publishers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sent {
    /// The first call that published it.
    pub(crate) call: Option<usize>,
    pub(crate) n_calls: u32,
    pub(crate) n_refused: u32,
    pub(crate) topic: usize,
    pub(crate) key: Key,
    /// Line and offset of its first acknowledgement.
    pub(crate) acked: Option<(usize, u64)>,
    /// The event's first offset in the log, and the number of offsets that hold it.
    pub(crate) place: Option<usize>,
    pub(crate) n_places: u32,
}

/// The log of a topic, merged from all observations.
#[derive(Debug, Default)]
pub(crate) struct Topic {
    pub(crate) number: u32,
    pub(crate) offsets: DenseIds,
    /// What is known of each offset, indexed by offset idx.
    pub(crate) offset_facts: Vec<OffsetFacts>,
    /// Lowest start and highest end that nodes returned at the end.
    pub(crate) read: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OffsetFacts {
    /// The event at this offset, according to the most reliable line.
    pub(crate) event: Option<usize>,
    pub(crate) source: Source,
    pub(crate) line: usize,
    /// Whether at least one node returned it at the end.
    pub(crate) is_final: bool,
    /// The previous offset with an event of the same key.
    pub(crate) prev_of_key: Option<usize>,
}

/// Reliability of a line about the event at an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    #[default]
    None,
    /// A handler received it.
    Handler,
    /// A publisher received the offset.
    Publisher,
    /// Read from a node's log.
    Log,
}

/// A group's subscription to a topic.
#[derive(Debug)]
pub(crate) struct SubscriptionFacts {
    pub(crate) group: u32,
    pub(crate) topic: usize,
    /// The run lists the subscription.
    pub(crate) is_planned: bool,
    /// How the group handled each event, indexed by offset idx.
    pub(crate) event_facts: Vec<EventFacts>,
}

/// How a group handled one event.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EventFacts {
    /// The latest handling; each links to the previous handling.
    pub(crate) last: Option<usize>,
    /// Line of the first success.
    pub(crate) done: Option<usize>,
    /// Line of the first success of a handler whose member was still in the group.
    pub(crate) done_in_force: Option<usize>,
    /// Whether the group has no handler for its type. That counts as its success.
    pub(crate) is_ignored: bool,
    /// Whether a version without its handler may have acked it, before a later version got it after all.
    pub(crate) may_be_caught_up: bool,
    /// Line at which an outcome was committed.
    pub(crate) settled: Option<usize>,
    pub(crate) is_settled_dead: bool,
    /// Line at which an operator gave it up.
    pub(crate) forced: Option<usize>,
    /// Line at which it was cancelled.
    pub(crate) cancelled: Option<usize>,
    /// Line from which a stateful group may reject its outcomes.
    pub(crate) invalidated: Option<usize>,
    /// Line that lists it as a dead letter.
    pub(crate) dead_letter: Option<usize>,
    /// Line from which it counts as dead-lettered when no line says so explicitly.
    pub(crate) given_up: Option<usize>,
}

impl EventFacts {
    /// Line after which the next event of its key may start.
    pub(crate) fn open_from(&self) -> Option<usize> {
        [self.done_in_force, self.settled, self.given_up].into_iter().flatten().min()
    }

    /// Line after which it needs no more handling: a success, a dead letter or a cancellation.
    pub(crate) fn over_from(&self) -> Option<usize> {
        let dead = self.settled.filter(|_| self.is_settled_dead);
        [self.done, dead, self.given_up, self.cancelled].into_iter().flatten().min()
    }
}

/// One run of a handler on an event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handling {
    pub(crate) line: usize,
    pub(crate) subscription: usize,
    pub(crate) place: usize,
    pub(crate) event: usize,
    pub(crate) key: Key,
    pub(crate) node: u32,
    pub(crate) worker: u64,
    pub(crate) attempt: u32,
    pub(crate) epoch: Option<u64>,
    pub(crate) end: Option<(usize, HandlerOutcome)>,
    pub(crate) interruption: Option<(usize, Interruption)>,
    /// The previous handling of the same event by the same group.
    pub(crate) prev: Option<usize>,
}

/// An event in the subscription of one group, by the numbers that the history uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupEvent {
    pub(crate) group: u32,
    pub(crate) topic: u32,
    pub(crate) offset: u64,
}

/// The events that a group handles one at a time: the events with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyQueue {
    group: u32,
    /// Idx of the topic, if each topic has an order of its own.
    topic: Option<usize>,
    key: Key,
}

/// Why a handling no longer counts after a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// The handler's worker or process ended.
    Gone,
    /// The handler's member was removed from the group; the handler may still be running.
    Removed,
}

impl Handling {
    /// Line after which it no longer blocks other events.
    pub(crate) fn over(&self) -> Option<usize> {
        let end = self.end.map(|end| end.0);
        let interruption = self.interruption.map(|interruption| interruption.0);
        [end, interruption].into_iter().flatten().min()
    }

    /// Whether the handling was voided before it ended, so its outcome is refused.
    pub(crate) fn is_fenced(&self) -> bool {
        let Some((cut, Interruption::Removed)) = self.interruption else { return false };
        self.end.is_none_or(|(end, _)| cut < end)
    }
}

/// The log of a node when it was last read completely.
#[derive(Debug)]
pub(crate) struct NodeLog {
    pub(crate) node: u32,
    pub(crate) topic: usize,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) line: usize,
    /// Offsets and events, in line order.
    pub(crate) reads: Vec<(usize, usize)>,
}

/// Lines at which work was taken from a worker, member or node.
#[derive(Debug, Default)]
pub(crate) struct Cuts {
    pub(crate) down: BTreeMap<u32, Vec<usize>>,
    pub(crate) gone: BTreeMap<(u32, u32, u64), Vec<usize>>,
    pub(crate) removed: BTreeMap<(u32, u32), Vec<usize>>,
}

/// A line without a matching earlier line; the history itself is unreliable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrphanLine {
    pub(crate) line: usize,
    pub(crate) why: &'static str,
}

impl Facts<'_> {
    /// Whether a starved machine explains that an event is unhandled: the group's ack floor has not passed it.
    pub(crate) fn may_be_late(&self, subscription: &SubscriptionFacts, offset: u64) -> bool {
        let floor = self.floors.get(&(subscription.group, subscription.topic));
        self.starvation.is_some() && floor.is_some_and(|&floor| offset >= floor)
    }

    /// The idx of an event, if any line names it.
    pub(crate) fn event(&self, event: Event) -> Option<usize> {
        self.events.idx(event)
    }

    /// The number of an event, from its idx.
    pub(crate) fn number(&self, event_idx: usize) -> Event {
        self.events.number(event_idx)
    }

    /// The idx of a topic, if any line names it.
    pub(crate) fn topic(&self, number: u32) -> Option<usize> {
        self.topic_names.idx(u64::from(number))
    }

    /// The offset at an idx.
    pub(crate) fn offset(&self, topic: usize, place: usize) -> u64 {
        self.topics.get(topic).map_or(0, |topic| topic.offsets.number(place))
    }

    /// The call with this id.
    pub(crate) fn call_of(&self, op: u64) -> Option<&Call<'_>> {
        self.calls.get(self.ops.idx(op)?).filter(|call| call.line != usize::MAX)
    }

    /// The call that stands for the publish of an event by [`PROGRAMS`].
    pub(crate) fn call_of_programs(&self, sent: &Sent) -> Option<&Call<'_>> {
        self.calls.get(sent.call?).filter(|call| call.publisher == PROGRAMS)
    }

    /// The event that a handling is about.
    pub(crate) fn about(&self, handling: &Handling) -> GroupEvent {
        let Some(subscription) = self.subscriptions.get(handling.subscription) else {
            return GroupEvent::default();
        };
        let topic = self.topics.get(subscription.topic).map_or(0, |topic| topic.number);
        let offset = self.offset(subscription.topic, handling.place);
        GroupEvent { group: subscription.group, topic, offset }
    }

    /// A handling and the earlier handlings of the same event by the same group, latest first.
    pub(crate) fn chain(&self, last: Option<usize>) -> impl Iterator<Item = &Handling> {
        let at = |idx: Option<usize>| idx.and_then(|idx| self.handlings.get(idx));
        std::iter::successors(at(last), move |handling| at(handling.prev))
    }

    /// The first reason, between two lines, why a handling's worker lost its work. A process that
    /// crashes after it was removed from the group no longer had any.
    pub(crate) fn taken(
        &self,
        handling: &Handling,
        after: usize,
        before: usize,
    ) -> Option<Interruption> {
        match self.cuts_of(handling, after, before) {
            (None, None) => {
                // Shown by an epoch, and not by a line of its own.
                let is_between = |(line, _): &(usize, _)| after < *line && *line <= before;
                handling.interruption.filter(is_between).map(|(_, interruption)| interruption)
            }
            (Some(gone), removed) if removed.is_none_or(|removed| gone < removed) => {
                Some(Interruption::Gone)
            }
            (_, _) => Some(Interruption::Removed),
        }
    }

    /// Whether its member may have been removed before a later handling started. Only histories
    /// without removals leave that open. A removal starts an epoch, but so does a join: a member that
    /// started handlers in each epoch between the two handlings has stayed. That does not hold for a client, which can
    /// be a member through two nodes at once. A client also loses its events when its lease expires.
    pub(crate) fn may_be_removed(&self, handling: &Handling, later: &Handling) -> bool {
        let Some(run) = self.run.filter(|run| run.shows_removals_by_epoch) else { return false };
        if self.is_client(handling.node) {
            return handling.epoch < later.epoch || self.may_have_expired(handling, later);
        }
        let epochs = handling.epoch.zip(later.epoch).filter(|(first, last)| first < last);
        let Some((first, last)) = epochs else { return false };
        let group = self.about(handling).group;
        let node = handling.node;
        let as_member = self.member_epochs.range((group, node, first + 1)..=(group, node, last));
        run.has_broker || (as_member.count() as u64) < last - first
    }

    /// Whether the client of a handling went on in a later epoch, as it does after the crash of the node that hosted it.
    /// Its earlier membership may have ended with outcomes that were not committed, which its own stop cannot commit.
    pub(crate) fn may_have_rejoined(&self, handling: &Handling) -> bool {
        let Some(epoch) = handling.epoch.filter(|_| self.is_client(handling.node)) else {
            return false;
        };
        let group = self.about(handling).group;
        let node = handling.node;
        let next = self.member_epochs.range((group, node, epoch + 1)..).next();
        next.is_some_and(|&(next_group, next_node, _)| next_group == group && next_node == node)
    }

    /// Whether the lease of a handling may have expired before a later handling started. An expiry takes time, and
    /// needs a fault.
    fn may_have_expired(&self, handling: &Handling, later: &Handling) -> bool {
        let at_us = |line: usize| self.lines.get(line).map_or(0, |line| line.at_us);
        let since_us = |line: usize| at_us(later.line).saturating_sub(at_us(line));
        let last_fault = self.faults.iter().rfind(|line| **line < later.line);
        since_us(handling.line) >= LEASE_LEFT_MIN_US
            && last_fault.is_some_and(|line| since_us(*line) <= LEASE_EXPIRED_US)
    }

    /// Whether a process leases its events over HTTP.
    pub(crate) fn is_client(&self, node: u32) -> bool {
        self.run.is_some_and(|run| run.clients.contains(&node))
    }

    /// Whether another broker stores the topics.
    pub(crate) fn has_broker(&self) -> bool {
        self.run.is_some_and(|run| run.has_broker)
    }

    /// The queue that a handling's event is in.
    pub(crate) fn key_queue(&self, handling: &Handling) -> KeyQueue {
        let subscription = self.subscriptions.get(handling.subscription);
        KeyQueue {
            group: subscription.map_or(0, |subscription| subscription.group),
            topic: subscription.map(|it| it.topic).filter(|_| self.has_broker()),
            key: handling.key,
        }
    }

    /// The line at which an operator gave up the event.
    pub(crate) fn forced_at(&self, handling: &Handling) -> Option<usize> {
        let subscription = self.subscriptions.get(handling.subscription)?;
        subscription.event_facts.get(handling.place)?.forced
    }

    /// Whether a stateful group may have rejected the earlier outcomes of a handling's event.
    pub(crate) fn is_invalidated(&self, handling: &Handling) -> bool {
        let subscription = self.subscriptions.get(handling.subscription);
        let invalidated =
            subscription.and_then(|it| it.event_facts.get(handling.place)?.invalidated);
        invalidated.is_some_and(|line| line < handling.line)
    }

    /// Whether a handling's worker or process ended between two lines.
    pub(crate) fn is_gone(&self, handling: &Handling, after: usize, before: usize) -> bool {
        self.cuts_of(handling, after, before).0.is_some()
    }

    /// The first line at which its worker had ended, and the first at which its member was removed.
    fn cuts_of(
        &self,
        handling: &Handling,
        after: usize,
        before: usize,
    ) -> (Option<usize>, Option<usize>) {
        let first = |lines: Option<&Vec<usize>>| {
            let lines = lines.map_or(&[][..], |lines| lines.as_slice());
            let next = lines.partition_point(|line| *line <= after);
            lines.get(next).copied().filter(|line| *line < before)
        };
        let group = self.about(handling).group;
        let node = handling.node;
        let worker = handling.worker;
        let gone = [self.cuts.down.get(&node), self.cuts.gone.get(&(group, node, worker))];
        let gone = gone.into_iter().filter_map(first).min();
        (gone, first(self.cuts.removed.get(&(group, node))))
    }

    /// Number of attempts before an event is dead-lettered; `None` if the run does not say.
    pub(crate) fn attempts_max(&self) -> Option<u32> {
        self.run.map(|run| run.attempts_max).filter(|max| *max > 0)
    }
}
