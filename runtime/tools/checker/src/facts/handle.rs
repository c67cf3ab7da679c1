//! Second pass, for groups: the calls of their handlers and the settled events.

use crate::facts::build::Builder;
use crate::facts::{EventFacts, GroupEvent, Handling, Interruption, Source};
use crate::history::{HandlerOutcome, HistoryEvent};

impl Builder<'_> {
    /// Processes a line about a group, a worker or a node's start and stop.
    pub(crate) fn of_group(&mut self, at: usize, seen: &HistoryEvent) {
        match *seen {
            HistoryEvent::Started { .. } => self.started(at, seen),
            HistoryEvent::Ended { .. } => self.ended(at, seen),
            HistoryEvent::Ignored { group, topic, offset } => {
                let event = GroupEvent { group, topic, offset };
                self.done(at, event, false);
                // A history with commits is the simulator's, whose groups declare no type late.
                let may_be_caught_up = !self.facts.line_kinds.settled;
                if let Some(event_facts) = self.event_facts(event) {
                    event_facts.is_ignored = true;
                    event_facts.may_be_caught_up = may_be_caught_up;
                }
            }
            HistoryEvent::WorkerGone { group, node, worker } => {
                let lines = self.facts.cuts.gone.entry((group, node, worker));
                lines.or_default().push(at);
                self.interruption(at, Interruption::Gone, Some(group), node, Some(worker));
            }
            HistoryEvent::Resumed { node } => self.late_starts.resume(node),
            HistoryEvent::Down { node, .. } => {
                self.late_starts.end_process(node);
                self.facts.cuts.down.entry(node).or_default().push(at);
                self.interruption(at, Interruption::Gone, None, node, None);
            }
            HistoryEvent::Removed { group, node } => {
                self.facts.cuts.removed.entry((group, node)).or_default().push(at);
                self.interruption(at, Interruption::Removed, Some(group), node, None);
            }
            HistoryEvent::Settled { .. } => self.settled(at, seen),
            HistoryEvent::Uncounted { group, topic, offset, attempt } => {
                self.facts.uncounted.insert((GroupEvent { group, topic, offset }, attempt));
            }
            HistoryEvent::ForcedDeadLetter { group, topic, offset } => {
                if let Some(event_facts) = self.event_facts(GroupEvent { group, topic, offset }) {
                    event_facts.forced.get_or_insert(at);
                }
            }
            HistoryEvent::Cancelled { group, topic, offset } => {
                if let Some(event_facts) = self.event_facts(GroupEvent { group, topic, offset }) {
                    event_facts.cancelled.get_or_insert(at);
                }
            }
            HistoryEvent::Invalidated { group, topic, offset } => {
                if let Some(event_facts) = self.event_facts(GroupEvent { group, topic, offset }) {
                    event_facts.invalidated.get_or_insert(at);
                }
            }
            HistoryEvent::Floor { group, topic, .. } => {
                self.subscription(group, topic);
            }
            HistoryEvent::DeadLetter { group, topic, offset, .. } => {
                if let Some(event_facts) = self.event_facts(GroupEvent { group, topic, offset }) {
                    event_facts.dead_letter.get_or_insert(at);
                }
            }
            _ => {}
        }
    }

    fn event_facts(&mut self, event: GroupEvent) -> Option<&mut EventFacts> {
        let subscription = self.subscription(event.group, event.topic)?;
        let subscription = self.facts.subscriptions.get_mut(subscription)?;
        let place = self.facts.topics.get(subscription.topic)?.offsets.idx(event.offset)?;
        subscription.event_facts.get_mut(place)
    }

    fn started(&mut self, at: usize, seen: &HistoryEvent) {
        let HistoryEvent::Started {
            group,
            node,
            worker,
            topic,
            offset,
            event,
            key,
            attempt,
            epoch,
            ..
        } = seen
        else {
            return;
        };
        let Some(subscription) = self.subscription(*group, *topic) else {
            return self.stray(at, "is of one group too many");
        };
        let topic = self.facts.topic(*topic).unwrap_or_default();
        let held = self.holds(topic, *offset, *event, Source::Handler, at);
        let Some((place, event)) = held else { return };
        let mut handling = Handling {
            line: at,
            subscription,
            place,
            event,
            key: *key,
            node: *node,
            worker: *worker,
            attempt: *attempt,
            epoch: *epoch,
            end: None,
            interruption: None,
            prev: None,
        };
        let about = GroupEvent { group: *group, topic: self.number_of(topic), offset: *offset };
        if self.facts.run.is_some_and(|run| run.shows_removals_by_epoch) {
            let queue = self.facts.key_queue(&handling);
            if self.late_starts.start(&handling, queue, about, self.facts.is_client(*node)) {
                self.facts.n_late_starts += 1;
                return;
            }
            self.void_removed(&handling);
        }
        let idx = self.facts.handlings.len();
        if let Some(event_facts) = self.event_facts(about) {
            handling.prev = event_facts.last.replace(idx);
        }
        self.facts.handlings.push(handling);
        self.running.push(idx);
        self.sweep();
    }

    /// Voids the running handlers of this key whose member may have been removed.
    fn void_removed(&mut self, new: &Handling) {
        for idx in &self.running {
            let facts = &self.facts;
            let is_void = facts.handlings.get(*idx).is_some_and(|handling| {
                handling.key == new.key
                    && handling.over().is_none()
                    && facts.key_queue(handling) == facts.key_queue(new)
                    && facts.may_be_removed(handling, new)
            });
            if let Some(handling) = self.facts.handlings.get_mut(*idx).filter(|_| is_void) {
                handling.interruption = Some((new.line, Interruption::Removed));
                self.n_over += 1;
            }
        }
    }

    fn number_of(&self, topic: usize) -> u32 {
        self.facts.topics.get(topic).map_or(0, |topic| topic.number)
    }

    fn ended(&mut self, at: usize, seen: &HistoryEvent) {
        let HistoryEvent::Ended { group, node, worker, topic, offset, outcome } = seen else {
            return;
        };
        let event = GroupEvent { group: *group, topic: *topic, offset: *offset };
        if self.late_starts.end(*node, *worker, event) {
            return;
        }
        let last = self.event_facts(event).and_then(|event_facts| event_facts.last);
        let mut next = last;
        while let Some(handling) = next.and_then(|idx| self.facts.handlings.get_mut(idx)) {
            if handling.node == *node && handling.worker == *worker && handling.end.is_none() {
                handling.end = Some((at, *outcome));
                self.n_over += 1;
                // A member that returns keeps an event that nobody else has started.
                let is_fenced = handling.is_fenced() && next != last;
                if *outcome == HandlerOutcome::Done {
                    self.done(at, event, is_fenced);
                }
                return;
            }
            next = handling.prev;
        }
        self.stray(at, "ends a handling that had not begun");
    }

    fn done(&mut self, at: usize, event: GroupEvent, is_fenced: bool) {
        let Some(event_facts) = self.event_facts(event) else { return };
        event_facts.done.get_or_insert(at);
        if !is_fenced {
            event_facts.done_in_force.get_or_insert(at);
        }
    }

    /// Voids the running handlings of a node, member or worker whose work is taken away.
    fn interruption(
        &mut self,
        at: usize,
        interruption: Interruption,
        group: Option<u32>,
        node: u32,
        worker: Option<u64>,
    ) {
        for idx in &self.running {
            let Some(handling) = self.facts.handlings.get_mut(*idx) else { continue };
            let subscription = self.facts.subscriptions.get(handling.subscription);
            let is_meant = handling.node == node
                && worker.is_none_or(|worker| worker == handling.worker)
                && group.is_none_or(|group| subscription.is_some_and(|m| m.group == group));
            if is_meant && handling.end.is_none() && handling.interruption.is_none() {
                handling.interruption = Some((at, interruption));
                self.n_over += 1;
            }
        }
    }

    /// Drops ended handlings, whenever they are half of the list.
    fn sweep(&mut self) {
        const FEW: usize = 64;
        if self.n_over < self.running.len() / 2 + FEW {
            return;
        }
        let handlings = &self.facts.handlings;
        let runs = |idx: &usize| {
            let runs_on = |h: &Handling| h.end.is_none() && h.interruption.is_none();
            handlings.get(*idx).is_some_and(runs_on)
        };
        self.running.retain(runs);
        self.n_over = 0;
    }

    fn settled(&mut self, at: usize, seen: &HistoryEvent) {
        let HistoryEvent::Settled { group, topic, first, n_events, is_dead } = seen else { return };
        let Some(subscription) = self.subscription(*group, *topic) else { return };
        let Some(subscription) = self.facts.subscriptions.get_mut(subscription) else { return };
        let Some(topic) = self.facts.topics.get(subscription.topic) else { return };
        let start = topic.offsets.lower_bound(*first);
        let end = topic.offsets.lower_bound(first.saturating_add(*n_events));
        // A repeated range costs a full pass each time; I11 reports it anyway.
        for event_facts in
            subscription.event_facts.get_mut(start..end.max(start)).unwrap_or_default()
        {
            if event_facts.settled.is_none() {
                event_facts.settled = Some(at);
                event_facts.is_settled_dead = *is_dead;
            }
        }
    }

    /// Marks the ignorable events that no handler has got as ignored. Nothing says when an ignorable event was passed
    /// over, so it never holds up another event.
    pub(crate) fn infer_ignored(&mut self) {
        for line in self.facts.lines {
            let HistoryEvent::Ignorable { group, events } = &line.seen else { continue };
            for event in events {
                let Some(found) = self.facts_of_event(*group, *event) else { continue };
                found.may_be_caught_up = true;
                if found.last.or(found.dead_letter).is_none() {
                    found.is_ignored = true;
                    found.done = Some(0);
                    found.done_in_force = Some(0);
                }
            }
        }
    }

    fn facts_of_event(&mut self, group: u32, event: u64) -> Option<&mut EventFacts> {
        let sent = self.facts.sent.get(self.facts.event(event)?)?;
        let topic = self.number_of(sent.topic);
        let offset = self.facts.offset(sent.topic, sent.place?);
        self.event_facts(GroupEvent { group, topic, offset })
    }

    /// Finds the line from which each event counts as given up. Without an explicit line, an event counts as
    /// dead-lettered from the end of its last attempt; without a listed dead letter, from the attempt that
    /// dead-lettered it.
    pub(crate) fn give_up(&mut self) {
        let has_settled = self.facts.line_kinds.settled;
        let has_broker = self.facts.has_broker();
        let attempts_max = self.facts.attempts_max().unwrap_or(u32::MAX);
        for subscription in &mut self.facts.subscriptions {
            for event_facts in subscription.event_facts.iter_mut().filter(|_| !has_settled) {
                let handling =
                    |idx: Option<usize>| idx.and_then(|idx| self.facts.handlings.get(idx));
                let last = handling(event_facts.last);
                let gives_up = |handling: &&Handling| match handling.end {
                    Some((_, HandlerOutcome::Dead)) => true,
                    Some((_, HandlerOutcome::Again | HandlerOutcome::Lost)) => {
                        handling.attempt >= attempts_max
                    }
                    _ => false,
                };
                // With a broker, a process that lost its data can give up an event that was given
                // up before. Without a broker, an attempt that is followed by another attempt has
                // not ended the event.
                let chain = std::iter::successors(last, |later| handling(later.prev));
                let first = chain.filter(|it| has_broker && gives_up(it)).last().or(last);
                event_facts.given_up = match (event_facts.dead_letter, first) {
                    (Some(_), None) => Some(0),
                    (Some(dead_letter), Some(first)) => Some(first.over().unwrap_or(dead_letter)),
                    (None, _) => last.filter(gives_up).and_then(|last| last.end).map(|end| end.0),
                };
            }
        }
    }
}
