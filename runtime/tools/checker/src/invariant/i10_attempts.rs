//! I10: attempts are counted, and an event is dead-lettered once and for a reason.
//!
//! For a user: `attempts(20)` means twenty, across crashes and changes of leader. A poison event
//! becomes one dead letter, and no event becomes a dead letter before its attempts are used up or
//! its handler returned a fatal error.
//!
//! The first attempt is 1. The next number is used only after the attempt before it failed or was
//! cut off by a crash of its worker. A number is reused only if the outcome of its attempt may have
//! been lost: its worker, process or membership ended since, or a stateful group rejected it. An event on which three processes
//! crashed is dead-lettered even if it has attempts left. Below that limit, each crash may give the event
//! one extra attempt. An instance cannot report its own crash, so the leader counts the attempt
//! of an event that it had sent there alone, even if no handler had started. If a fault takes a deploy's new instances
//! away, the old ones reject the migrated keys, which uses any number of attempts without a handler.
//!
//! Every attempt has a number, but a failure does not count if the handler asked to wait, a
//! circuit breaker was open, or its member may have been at fault.
//! A history that shows commits names these failures, and the other
//! failures must add up to the maximum exactly. In any other history, an event may exceed the
//! maximum only after enough events of its group have failed to open a breaker, or if several members
//! have tried it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::facts::{Facts, GroupEvent, Handling, Interruption};
use crate::findings::{Breaks, Findings, Point};
use crate::history::{HandlerOutcome, HistoryEvent, Impact};
use crate::violation::Invariant;

/// Crashes during one event after which it is dead-lettered.
const CONVICTED_BY: usize = 3;
/// Different events that must fail before a circuit breaker opens.
const BREAKER_EVENTS: usize = 5;

/// Which failures did not count.
struct Uncounted<'a> {
    facts: &'a Facts<'a>,
    /// For each group, the first line at which a circuit breaker can have been open.
    breaker_from: BTreeMap<u32, usize>,
    /// The events that several members have tried.
    moved: BTreeSet<GroupEvent>,
}

impl<'a> Uncounted<'a> {
    fn of(facts: &'a Facts<'a>) -> Self {
        let mut failed: BTreeMap<u32, BTreeSet<usize>> = BTreeMap::new();
        let mut breaker_from = BTreeMap::new();
        let has_failed = |it: &&Handling| !matches!(it.end, Some((_, HandlerOutcome::Done)));
        for handling in facts.handlings.iter().filter(has_failed) {
            let group = facts.about(handling).group;
            let events = failed.entry(group).or_default();
            if events.len() < BREAKER_EVENTS {
                events.insert(handling.event);
            }
            if events.len() == BREAKER_EVENTS {
                breaker_from.entry(group).or_insert(handling.line);
            }
        }
        let has_moved = |it: &&Handling| {
            facts.chain(it.prev).next().is_some_and(|before| before.node != it.node)
        };
        let moved = facts.handlings.iter().filter(has_moved).map(|it| facts.about(it)).collect();
        Self { facts, breaker_from, moved }
    }

    /// The fewest and the most failures of an event before this attempt that did not count, as far
    /// as the history knows them at this line.
    fn bounds(&self, event: GroupEvent, attempt: u32, line: usize) -> (u32, u32) {
        if self.facts.line_kinds.settled {
            let earlier = (event, 0)..(event, attempt);
            let n_named = self.facts.uncounted.range(earlier).count() as u32;
            return (n_named, n_named);
        }
        let may_be_open = self.breaker_from.get(&event.group).is_some_and(|from| *from < line);
        (0, if may_be_open || self.moved.contains(&event) { attempt.saturating_sub(1) } else { 0 })
    }
}

pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let mut breaks = Breaks::default();
    let uncounted = Uncounted::of(facts);
    for handling in &facts.handlings {
        let Some(why) = wrong(facts, &uncounted, handling) else { continue };
        breaks.add(handling.line, || {
            let GroupEvent { group, offset, .. } = facts.about(handling);
            let number = facts.number(handling.event);
            let what = format!(
                "group {group} began attempt {} of event {number} (offset {offset}): {why}",
                handling.attempt
            );
            let lines = facts.chain(handling.prev).map(|earlier| earlier.line).take(4).collect();
            (Point { event: Some(handling.event), place: place(facts, handling), lines }, what)
        });
    }
    for (at, line) in facts.lines.iter().enumerate() {
        dead_letter(facts, &uncounted, &mut breaks, at, &line.seen);
    }
    if facts.handlings.is_empty() {
        findings.not_checked(Invariant::I10, "no handler was seen");
    }
    if facts.attempts_max().is_none() {
        findings.not_checked(Invariant::I10, "the bound: the run does not say it");
    }
    findings.report(Invariant::I10, breaks);
}

fn place(facts: &Facts<'_>, handling: &Handling) -> Option<(usize, u64)> {
    let subscription = facts.subscriptions.get(handling.subscription)?;
    Some((subscription.topic, facts.offset(subscription.topic, handling.place)))
}

fn wrong(
    facts: &Facts<'_>,
    uncounted: &Uncounted<'_>,
    handling: &Handling,
) -> Option<&'static str> {
    let attempt = handling.attempt;
    let n_hidden = |after: usize| n_hidden_attempts(facts, Some(handling), after..handling.line);
    let published = published_at(facts, Some(handling.event));
    let n_crashes = || {
        facts.chain(handling.prev).filter(|earlier| is_crash(earlier)).count() as u32
            + n_hidden(published)
    };
    let n_counted = || {
        attempt.saturating_sub(uncounted.bounds(facts.about(handling), attempt, handling.line).1)
    };
    let is_beyond = |max: u32| attempt > max && n_counted() > max.saturating_add(n_crashes());
    if facts.attempts_max().is_some_and(is_beyond) {
        return Some("that is more than there may be");
    }
    let Some(before) = facts.chain(handling.prev).next() else {
        // A batch that is cut off also costs an attempt of events whose handler had not started.
        let first_max = if facts.run.is_some_and(|run| run.has_batches) { 2 } else { 1 };
        let is_late = attempt > first_max && attempt > first_max + n_hidden(published);
        return (attempt == 0 || (is_late && !has_deploy_with_fault(facts, handling.line)))
            .then_some("the first is 1");
    };
    if attempt > before.attempt {
        let counted = facts.chain(handling.prev).filter(|earlier| earlier.attempt == attempt - 1);
        let mut is_known = false;
        let mut has_any_failed = false;
        for earlier in counted {
            is_known = true;
            // The process can crash after the handler has returned, and before the outcome is
            // stored.
            has_any_failed |= has_failed(facts, earlier, handling.line)
                || facts.is_gone(earlier, earlier.line, handling.line)
                || facts.is_client(earlier.node) && facts.may_be_removed(earlier, handling);
        }
        return match (is_known, has_any_failed) {
            // A process can report its crash after another one has handled the event.
            (false, _) => {
                let is_counted = |earlier: &&Handling| has_failed(facts, earlier, handling.line);
                let n_counted = facts.chain(handling.prev).filter(is_counted).count();
                let has_skipped = attempt > n_counted as u32 + n_hidden(published) + 1;
                (has_skipped && !has_deploy_with_fault(facts, handling.line))
                    .then_some("it skips a number")
            }
            (true, false) => (n_hidden(before.line) == 0)
                .then_some("no attempt with the number before it failed"),
            (true, true) => None,
        };
    }
    let mut same = facts.chain(handling.prev).filter(|earlier| earlier.attempt == attempt);
    let can_be_lost = |earlier: &Handling| {
        matches!(earlier.end, Some((_, HandlerOutcome::Lost)))
            || facts.taken(earlier, earlier.line, handling.line).is_some()
            || facts.may_be_removed(earlier, handling)
            || facts.is_invalidated(handling)
    };
    (!same.any(can_be_lost)).then_some("that number was used, and its outcome cannot be lost")
}

/// The most attempts of one event that crashes of instances between two lines can have used without
/// a handler. The first crash of an event costs no attempt.
///
/// If a client has this handling, any fault can have let a lease expire, which counts as a crash.
fn n_hidden_attempts(facts: &Facts<'_>, handling: Option<&Handling>, lines: Range<usize>) -> u32 {
    let Some(first) = facts.run.and_then(|run| run.first_instance) else { return 0 };
    let ends = facts.cuts.down.range(first..).flat_map(|(_, lines)| lines);
    let is_of_client = handling.is_some_and(|handling| facts.is_client(handling.node));
    let crashes = ends.chain(facts.faults.iter().take_while(|_| is_of_client));
    crashes.filter(|line| lines.contains(*line)).take(CONVICTED_BY - 1).count() as u32
}

/// Whether a new version has started before this line, and another fault has happened too.
fn has_deploy_with_fault(facts: &Facts<'_>, before: usize) -> bool {
    let is_deploy = |line: &&usize| {
        let seen = facts.lines.get(**line).map(|line| &line.seen);
        matches!(seen, Some(HistoryEvent::Fault { impact: Some(Impact::NewVersion), .. }))
    };
    let faults = facts.faults.iter().filter(|line| **line < before);
    let n_deploys = faults.clone().filter(is_deploy).count();
    n_deploys > 0 && faults.count() > n_deploys
}

/// The line of the first call that published an event. No earlier crash can have used one of its attempts.
fn published_at(facts: &Facts<'_>, event: Option<usize>) -> usize {
    let call = event.and_then(|event| facts.sent.get(event)?.call);
    call.and_then(|call| facts.calls.get(call)).map_or(0, |call| call.line)
}

/// Whether its worker or process ended.
const fn is_crash(handling: &Handling) -> bool {
    matches!(handling.interruption, Some((_, Interruption::Gone)))
}

fn has_failed(facts: &Facts<'_>, handling: &Handling, before: usize) -> bool {
    match handling.end {
        Some((_, HandlerOutcome::Again | HandlerOutcome::Dead | HandlerOutcome::Lost)) => true,
        Some((_, HandlerOutcome::Done)) => false,
        None => facts.is_gone(handling, handling.line, before),
    }
}

fn dead_letter(
    facts: &Facts<'_>,
    uncounted: &Uncounted<'_>,
    breaks: &mut Breaks,
    at: usize,
    seen: &HistoryEvent,
) {
    let HistoryEvent::DeadLetter { group, topic, offset, event, attempts, is_fatal } = seen else {
        return;
    };
    let subscription =
        facts.subscription_of.get(&(*group, *topic)).and_then(|idx| facts.subscriptions.get(*idx));
    let Some(subscription) = subscription else { return };
    let place = facts.topics.get(subscription.topic).and_then(|topic| topic.offsets.idx(*offset));
    let Some(slot) = place.and_then(|place| subscription.event_facts.get(place)) else { return };
    let handlings = || facts.chain(slot.last);
    let n_crashes = handlings().filter(|handling| is_crash(handling)).count();
    let n_hidden =
        n_hidden_attempts(facts, handlings().next(), published_at(facts, facts.event(*event))..at);
    let max = facts.attempts_max();
    let about = GroupEvent { group: *group, topic: *topic, offset: *offset };
    let (n_fewest, n_most) = uncounted.bounds(about, *attempts, at);
    let counted_min = attempts.saturating_sub(n_most);
    let counted_max = attempts.saturating_sub(n_fewest);
    let why = if slot.dead_letter != Some(at) {
        "it is listed twice".to_owned()
    } else if max.is_some_and(|max| counted_min > max.saturating_add(n_crashes as u32 + n_hidden)) {
        "its attempts are more than there may be".to_owned()
    } else if !is_fatal && max.is_some_and(|max| counted_max < max) && n_crashes < CONVICTED_BY {
        "its attempts are not used up, and nothing says that it can never work".to_owned()
    } else if n_crashes == 0
        && n_hidden == 0
        && slot.last.is_some()
        && handlings().all(|handling| handling.attempt != *attempts)
    {
        format!("it counts {attempts} attempts, and no handler began that one")
    } else {
        return;
    };
    breaks.add(at, || {
        let what = format!("dead letter of group {group}, event {event}, offset {offset}: {why}");
        let lines =
            slot.dead_letter.into_iter().chain(handlings().map(|h| h.line).take(2)).collect();
        let place = Some((subscription.topic, *offset));
        (Point { event: facts.event(*event), place, lines }, what)
    });
}
