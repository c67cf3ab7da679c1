//! For each invariant, a small history that violates it and no other invariant.

use super::common::{GROUP, Story, TOPIC, WORKER};
use crate::history::{HandlerOutcome, HistoryEvent};
use crate::verdict::Judgement;
use crate::violation::Invariant::{
    I1, I2, I3, I4, I5, I6, I7, I8, I9, I10, I11, I12, I13, I14, I15, I16, I17, I19,
};

fn read(of_node: u32, of_event: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Read { node, event, .. } if (*node, *event) == (of_node, of_event))
}

fn started(of_offset: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Started { offset, .. } if *offset == of_offset)
}

fn ended(of_offset: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Ended { offset, .. } if *offset == of_offset)
}

fn settled(of_offset: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Settled { first, .. } if *first == of_offset)
}

fn about(of_offset: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| started(of_offset)(seen) || ended(of_offset)(seen) || settled(of_offset)(seen)
}

fn published(of_op: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Published { op, .. } if *op == of_op)
}

fn publish(of_op: u64) -> impl Fn(&HistoryEvent) -> bool {
    move |seen| matches!(seen, HistoryEvent::Publish { op, .. } if *op == of_op)
}

/// The history that all tests modify is valid, and every invariant can be checked with it.
#[test]
fn the_healthy_one_is_valid() {
    let verdict = Story::healthy().verdict();
    assert!(verdict.is_valid(), "{verdict}");
    assert_eq!(verdict.exit_code(), 0);
    assert_eq!(verdict.not_checked, [], "{verdict}");
    let tally = verdict.stats;
    assert_eq!((tally.acknowledged, tally.delivered, tally.redelivered), (4, 4, 0));
    assert_eq!((tally.missing, tally.out_of_order), (0, 0));
    assert_eq!((tally.faults_installed, tally.faults_overlapped), (1, 1));
}

/// An acknowledged event is missing in the log of node 3.
#[test]
fn i01_an_event_is_missing_on_one_node() {
    let story = Story::healthy().without(read(3, 102));
    story.breaks(&[I1]);
    let verdict = story.verdict();
    let witness = &verdict.violations[0].witness;
    assert_eq!((witness.event, witness.place), (Some(102), Some((TOPIC, 1))));
    let has_it = |of_node: u32| {
        let log = witness.logs.iter().find(|log| log.node == of_node).expect("a slice");
        log.events.contains(&(1, 102))
    };
    assert_eq!((has_it(1), has_it(2), has_it(3)), (true, true, false));
    assert_eq!((verdict.stats.missing, verdict.exit_code()), (1, 1));
}

/// An acknowledged event was settled as a dead letter, and no dead letter is listed.
#[test]
fn i01_a_dead_letter_is_lost() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    for attempt in 1..=3 {
        story.started(1, 0, attempt);
        story.ended(1, 0, if attempt < 3 { HandlerOutcome::Again } else { HandlerOutcome::Dead });
    }
    story.settled(0, 1, true);
    let mut listed = story.clone();
    listed.finish();
    listed = listed.before(|seen| *seen == HistoryEvent::End, {
        let group = GROUP;
        let topic = TOPIC;
        let offset = 0;
        let event = 101;
        let attempts = 3;
        HistoryEvent::DeadLetter { group, topic, offset, event, attempts, is_fatal: false }
    });
    listed.breaks(&[]);
    story.finish();
    story.breaks(&[I1]);
}

/// A handler received another payload than the one published.
#[test]
fn i02_a_payload_is_altered() {
    let alter = |seen: &mut HistoryEvent| {
        if let HistoryEvent::Started { is_whole, .. } = seen {
            *is_whole = false;
        }
    };
    Story::healthy().bend(started(1), alter).breaks(&[I2]);
}

/// A refused publish is in all logs, and was handled.
#[test]
fn i02_what_was_refused_is_stored() {
    let refuse = |seen: &mut HistoryEvent| {
        *seen = HistoryEvent::Refused { op: 102, error: "T0107".to_owned() }
    };
    Story::healthy().bend(published(102), refuse).breaks(&[I2]);
}

/// Node 2 reported another event at an offset than the event that all logs have.
#[test]
fn i03_an_offset_changes_its_event() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    story.publish(150, 9);
    story.seen.push(HistoryEvent::Unknown { op: 150, error: "T0110".to_owned() });
    story.acked(102, 7);
    story.handled(1, 0);
    story.handled(1, 1);
    story.finish();
    story.breaks(&[]);
    let line = HistoryEvent::Placed { node: 2, topic: TOPIC, first: 1, events: vec![150] };
    story.before(published(199), line).breaks(&[I3]);
}

/// The publisher received a wrong offset.
#[test]
fn i04_the_wrong_offset_is_told() {
    let mut story = Story::begin(3);
    story.publish(101, 7);
    story.publish(103, 8);
    for event in [101, 103] {
        story.stored(event);
    }
    for (op, first) in [(101, 1), (103, 0)] {
        story.seen.push(HistoryEvent::Published { op, first });
    }
    story.seen.iter_mut().for_each(|seen| {
        if let HistoryEvent::Publish { place, .. } = seen {
            *place = None;
        }
    });
    for offset in 0..2 {
        story.handled(1, offset);
    }
    story.finish();
    story.breaks(&[I4]);
}

/// A repeated result has another offset.
#[test]
fn i04_a_repeat_is_told_another_offset() {
    let story = Story::healthy();
    story.clone().before(publish(199), HistoryEvent::Published { op: 102, first: 1 }).breaks(&[]);
    story.before(publish(199), HistoryEvent::Published { op: 102, first: 3 }).breaks(&[I4]);
}

/// The second call of a publisher is stored before its first call.
#[test]
fn i05_a_publisher_is_reordered() {
    let mut story = Story::begin(3);
    for (event, key) in [(101, 7), (103, 8)] {
        story.publish(event, key);
    }
    for event in [103, 101] {
        story.stored(event);
    }
    for (op, first) in [(103, 0), (101, 1)] {
        story.seen.push(HistoryEvent::Published { op, first });
    }
    for offset in 0..2 {
        story.handled(1, offset);
    }
    story.finish();
    story.breaks(&[I5]);
}

/// A call that started after an acknowledgement got a lower offset.
#[test]
fn i06_a_later_call_lies_first() {
    let mut story = Story::begin(3);
    story.publish(101, 7);
    for event in [103, 101] {
        story.stored(event);
    }
    story.seen.push(HistoryEvent::Published { op: 101, first: 1 });
    let events = vec![(103, 8)];
    story.seen.push(HistoryEvent::Publish {
        op: 103,
        publisher: 2,
        events,
        topic: TOPIC,
        place: Some(1),
    });
    story.seen.push(HistoryEvent::Published { op: 103, first: 0 });
    // That would also put it into the logs before it was sent.
    let early = |seen: &HistoryEvent| {
        matches!(seen, HistoryEvent::Durable { event: 103, .. })
            || matches!(seen, HistoryEvent::Placed { events, .. } if *events == [103])
    };
    let moved: Vec<_> = story.seen.iter().filter(|seen| early(seen)).cloned().collect();
    story.seen.retain(|seen| !early(seen));
    let at = story.seen.len() - 1;
    story.seen.splice(at..at, moved);
    for offset in 0..2 {
        story.handled(1, offset);
    }
    story.finish();
    story.breaks(&[I6]);
}

/// A leader delivered an event that no majority stored.
#[test]
fn i07_an_uncommitted_event_is_delivered() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    story.handled(1, 0);
    story.publish(150, 9);
    let group = GROUP;
    let node = 1;
    let worker = 6;
    let topic = TOPIC;
    let offset = 1;
    let event = 150;
    let key = 9;
    let is_whole = true;
    let attempt = 1;
    let epoch = Some(1);
    story.seen.push(HistoryEvent::Started {
        group,
        node,
        worker,
        topic,
        offset,
        event,
        key,
        is_whole,
        attempt,
        epoch,
    });
    story.seen.push(HistoryEvent::WorkerGone { group, node, worker });
    story.seen.push(HistoryEvent::Unknown { op: 150, error: "T0110".to_owned() });
    story.acked(102, 7);
    story.handled(1, 1);
    story.finish();
    story.breaks(&[I7]);
}

/// The next event of a key started while the earlier event was still running. The effects are in
/// order, so I12 holds.
#[test]
fn i08_the_next_event_does_not_wait() {
    let story = Story::healthy();
    let is_first = |seen: &HistoryEvent| ended(0)(seen) || settled(0)(seen);
    let first: Vec<_> = story.seen.iter().filter(|seen| is_first(seen)).cloned().collect();
    let mut story = story.without(is_first);
    let at = story.seen.iter().position(started(1)).expect("it is there");
    story.seen.splice(at + 1..=at, first);
    story.breaks(&[I8]);
    let verdict = story.verdict();
    assert_eq!(verdict.stats.out_of_order, 2, "too early, and two at a time");
    assert_eq!(verdict.violations[0].witness.event, Some(102));
}

/// A handler that was running when its member was removed may overlap its successor; a handler that
/// starts after the removal may not.
#[test]
fn i08_only_a_handler_that_ran_is_excused() {
    let mut story = Story::begin(3);
    for event in [101, 102] {
        story.acked(event, 7);
    }
    let removed = HistoryEvent::Removed { group: GROUP, node: 1 };
    let mut excused = story.clone();
    for (story, is_excused) in [(&mut excused, true), (&mut story, false)] {
        if !is_excused {
            story.seen.push(removed.clone());
        }
        story.started(1, 0, 1);
        if is_excused {
            story.seen.push(removed.clone());
        }
        story.started(2, 0, 1);
        story.ended(2, 0, HandlerOutcome::Done);
        story.settled(0, 1, false);
        story.handled(2, 1);
        story.ended(1, 0, HandlerOutcome::Done);
        story.finish();
    }
    excused.breaks(&[]);
    // The duplicate has no cause either, and it reuses an attempt number.
    story.breaks(&[I8, I10, I13]);
}

/// The ack floor passed an event whose handler was still running.
#[test]
fn i09_the_floor_passes_a_running_event() {
    let node = 1;
    let group = GROUP;
    let topic = TOPIC;
    let floor = 2;
    let line = HistoryEvent::Floor { node, group, topic, floor };
    Story::healthy().before(ended(1), line).breaks(&[I9]);
}

/// The ack floor decreased while the node was running.
#[test]
fn i09_the_floor_goes_back() {
    let node = 1;
    let group = GROUP;
    let topic = TOPIC;
    let floor = |floor| HistoryEvent::Floor { node, group, topic, floor };
    let story = Story::healthy().before(publish(199), floor(3));
    story.clone().before(publish(199), floor(2)).breaks(&[I9]);
    // After a restart a node may report an older floor.
    let story = story.before(publish(199), HistoryEvent::Down { node, in_flight: 0 });
    let story = story.before(publish(199), HistoryEvent::Up { node });
    story.before(publish(199), floor(2)).breaks(&[]);
}

/// The second attempt has the number three.
#[test]
fn i10_an_attempt_is_skipped() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    story.started(1, 0, 1);
    story.ended(1, 0, HandlerOutcome::Again);
    story.started(1, 0, 3);
    story.ended(1, 0, HandlerOutcome::Done);
    story.settled(0, 1, false);
    story.finish();
    story.breaks(&[I10]);
}

/// An event was dead-lettered before its attempts were used up.
#[test]
fn i10_an_event_is_given_up_too_early_or_twice() {
    for (attempts, n_dead_letters, expected) in [(3, 1, None), (2, 1, Some(I10)), (3, 2, Some(I10))]
    {
        let mut story = Story::begin(3);
        story.acked(101, 7);
        for attempt in 1..=attempts {
            story.started(1, 0, attempt);
            story.ended(1, 0, HandlerOutcome::Again);
        }
        story.settled(0, 1, true);
        for _ in 0..n_dead_letters {
            story.dead_letter(0, attempts);
        }
        story.finish();
        story.breaks(expected.as_slice());
    }
}

/// Two outcomes were accepted for one event.
#[test]
fn i11_an_event_is_settled_twice() {
    let group = GROUP;
    let topic = TOPIC;
    let first = 1;
    let n_events = 1;
    let is_dead = false;
    let line = HistoryEvent::Settled { group, topic, first, n_events, is_dead };
    Story::healthy().before(publish(199), line).breaks(&[I11]);
}

/// The outcome of a removed member was accepted while its successor was still running.
#[test]
fn i11_a_member_that_was_taken_out_settles() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    story.started(1, 0, 1);
    story.seen.push(HistoryEvent::Removed { group: GROUP, node: 1 });
    story.started(2, 0, 1);
    story.ended(1, 0, HandlerOutcome::Done);
    story.settled(0, 1, false);
    story.ended(2, 0, HandlerOutcome::Again);
    story.finish();
    story.breaks(&[I11]);
}

/// The success of a removed member counts only if no other handler starts the event before it is settled.
#[test]
fn i11_a_member_that_returns_keeps_only_an_untaken_event() {
    for (is_taken, broken) in [(false, &[][..]), (true, &[I11])] {
        let mut story = Story::begin(3);
        story.acked(101, 7);
        story.started(1, 0, 1);
        story.seen.push(HistoryEvent::Removed { group: GROUP, node: 1 });
        story.ended(1, 0, HandlerOutcome::Done);
        if is_taken {
            story.started(2, 0, 1);
            story.ended(2, 0, HandlerOutcome::Again);
        }
        story.settled(0, 1, false);
        story.finish();
        story.breaks(broken);
    }
}

/// A stored event that was never acknowledged was not handled.
#[test]
fn i12_a_stored_event_has_no_effect() {
    let unknown = |seen: &mut HistoryEvent| {
        *seen = HistoryEvent::Unknown { op: 103, error: "T0110".to_owned() }
    };
    let floors = |seen: &HistoryEvent| matches!(seen, HistoryEvent::Floor { .. });
    let story = Story::healthy().bend(published(103), unknown);
    story.breaks(&[]);
    // With reported floors, I9 and I17 would be violated as well.
    story.without(about(2)).without(floors).breaks(&[I12]);
}

/// An event was handled again after a success, without a crash.
#[test]
fn i13_an_event_comes_again_for_nothing() {
    let again = |is_settled: bool, cause: Option<HistoryEvent>| {
        let mut story = Story::begin(3);
        story.acked(101, 7);
        story.started(1, 0, 1);
        story.ended(1, 0, HandlerOutcome::Done);
        if is_settled {
            story.settled(0, 1, false);
        }
        story.seen.extend(cause);
        story.started(2, 0, 1);
        story.ended(2, 0, HandlerOutcome::Done);
        if !is_settled {
            story.settled(0, 1, false);
        }
        story.finish();
        story
    };
    let gone = HistoryEvent::WorkerGone { group: GROUP, node: 1, worker: WORKER };
    again(false, Some(gone.clone())).breaks(&[]);
    // The reused attempt number violates I10.
    again(false, None).breaks(&[I10, I13]);
    again(true, Some(gone)).breaks(&[I13]);
    let invalidated = HistoryEvent::Invalidated { group: GROUP, topic: TOPIC, offset: 0 };
    again(false, Some(invalidated.clone())).breaks(&[]);
    again(true, Some(invalidated)).breaks(&[I13]);
}

/// A removed instance learns only later that it has lost its event, and then gives it up.
#[test]
fn i13_a_handler_that_is_lost_after_its_removal_explains_one_repeat() {
    let mut story = Story::begin(3);
    story.acked(101, 7);
    story.started(1, 0, 1);
    story.seen.push(HistoryEvent::Removed { group: GROUP, node: 1 });
    story.started(2, 0, 1);
    story.ended(1, 0, HandlerOutcome::Lost);
    story.ended(2, 0, HandlerOutcome::Done);
    story.settled(0, 1, false);
    story.finish();
    story.breaks(&[]);
    assert_eq!(story.verdict().stats.duplicates_bound, 1);
}

/// The crash explains the repeat, so only the total can show that the node had no event in flight.
#[test]
fn i13_more_events_come_again_than_were_in_flight() {
    let crash = |in_flight| {
        let mut story = Story::begin(3);
        story.acked(101, 7);
        story.started(1, 0, 1);
        story.seen.push(HistoryEvent::Down { node: 1, in_flight });
        story.started(2, 0, 2);
        story.ended(2, 0, HandlerOutcome::Done);
        story.seen.push(HistoryEvent::Up { node: 1 });
        story.settled(0, 1, false);
        story.finish();
        story
    };
    crash(1).breaks(&[]);
    crash(0).breaks(&[I13]);
}

/// Node 2 has another state after the same entry.
#[test]
fn i14_replicas_differ() {
    let digest = |seen: &HistoryEvent| matches!(seen, HistoryEvent::Digest { node: 2, .. });
    let differ = |seen: &mut HistoryEvent| {
        *seen = HistoryEvent::Digest { node: 2, index: 40, digest: 0xbeef }
    };
    Story::healthy().bend(digest, differ).breaks(&[I14]);
}

fn status(node: u32, term: u64, leads: bool, at: u64) -> HistoryEvent {
    HistoryEvent::Status { node, term, leads, commit: at, applied: at, last: at }
}

/// A term has two leaders.
#[test]
fn i15_a_term_has_two_leaders() {
    let story = Story::healthy().before(publish(102), status(1, 1, true, 3));
    story.before(publish(103), status(2, 1, true, 3)).breaks(&[I15]);
}

/// An index decreased while a node was running, or a term in which it led decreased after a
/// restart.
#[test]
fn i15_a_node_forgets() {
    let story = Story::healthy().before(publish(102), status(1, 2, true, 9));
    story.clone().before(publish(103), status(1, 2, true, 8)).breaks(&[I15]);
    let story = story.before(publish(103), HistoryEvent::Down { node: 1, in_flight: 0 });
    let story = story.before(publish(103), HistoryEvent::Up { node: 1 });
    story.clone().before(publish(103), status(1, 2, false, 8)).breaks(&[]);
    story.before(publish(103), status(1, 1, false, 8)).breaks(&[I15]);
}

/// An event was acknowledged before the sync that made it durable on a majority.
#[test]
fn i16_the_ack_comes_before_the_disk() {
    let durable =
        |seen: &HistoryEvent| matches!(seen, HistoryEvent::Durable { node: 2, event: 102 });
    let story = Story::healthy().without(durable);
    story.before(publish(103), HistoryEvent::Durable { node: 2, event: 102 }).breaks(&[I16]);
}

/// After the faults there is no leader, publishing fails, or a replica lags.
#[test]
fn i17_the_system_stays_broken() {
    let of_node = |of_node: u32| move |seen: &HistoryEvent| matches!(seen, HistoryEvent::Status { node, .. } if *node == of_node);
    let story = Story::healthy();
    story.clone().bend(of_node(1), |seen| *seen = status(1, 2, false, 40)).breaks(&[I17]);
    let behind = story.clone().bend(of_node(3), |seen| *seen = status(3, 2, false, 39));
    behind.breaks(&[I17]);
    behind.before(|seen| *seen == HistoryEvent::End, HistoryEvent::Left { node: 3 }).breaks(&[]);
    let unknown = |seen: &mut HistoryEvent| {
        *seen = HistoryEvent::Unknown { op: 199, error: "T0110".to_owned() }
    };
    story.bend(published(199), unknown).breaks(&[I17]);
}

/// A node failed by itself.
#[test]
fn i19_a_node_panics() {
    let line = HistoryEvent::Panicked { node: 2, message: "a slot has one user".to_owned() };
    Story::healthy().before(publish(103), line).breaks(&[I19]);
}

/// A run without faults, with hardly any publishes, or with a truncated history is inconclusive.
#[test]
fn i20_too_little_was_seen() {
    let fault = |seen: &HistoryEvent| matches!(seen, HistoryEvent::Fault { .. });
    let run = |seen: &HistoryEvent| matches!(seen, HistoryEvent::Run(_));
    let want_more = |seen: &mut HistoryEvent| {
        if let HistoryEvent::Run(run) = seen {
            run.acknowledged_min = 5;
        }
    };
    let story = Story::healthy();
    let stories = [
        story.clone().without(fault),
        story.clone().without(run),
        story.clone().without(|seen| *seen == HistoryEvent::End),
        story.bend(run, want_more),
    ];
    for story in stories {
        let verdict = story.verdict();
        assert_eq!(verdict.judgement, Judgement::Unknown, "{verdict}");
        assert_eq!((verdict.exit_code(), verdict.doubts.len()), (2, 1), "{verdict}");
    }
    assert_eq!(crate::verdict::check(&[]).judgement, Judgement::Unknown);
}
