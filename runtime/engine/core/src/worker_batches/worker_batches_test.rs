//! Tests of worker batches: one outcome per event, in order, and the right event to blame.

use std::sync::Arc;

use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::entries::{MapEntry, Revision};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::layout::row::Row;
use tidings_types::limits::{KEY_MAPS_MAX, MESSAGE_BYTES_MAX, STATE_BYTES_MAX};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::{Rng, SplitMix};

use super::*;

fn delivery(offset: u64, key: &str) -> Delivery {
    let mut builder = RecordsBuilder::with_capacity(64);
    let key = key.as_bytes();
    let kind = "t.v1";
    builder.push(&NewEvent { id: "e", kind, key, time_ms: 0, headers: b"", payload: b"" });
    let topic = TopicId::new(1);
    let section = builder.finish(topic, ProducerId::NONE, Sequence::new(0));
    let event = Records::parse(section).unwrap().events().next().unwrap().unwrap();
    let offset = Offset::new(offset);
    let epoch = GroupEpoch::ZERO;
    Delivery::first_attempt(TopicOffset::new(topic, offset), epoch, event)
}

fn batch(keys: &[&str]) -> Vec<Delivery> {
    (0..).zip(keys).map(|(offset, key)| delivery(offset, key)).collect()
}

#[test]
fn a_handler_is_interrupted_once_all_of_its_events_are_cancelled() {
    let now = Duration::ZERO;
    let id = BatchId::new(1);
    let at = |offset| [TopicOffset::new(TopicId::new(1), Offset::new(offset))];
    let mut batches = WorkerBatches::new();
    batches.deliver(id, batch(&["a", "b", "c"]));
    batches.next(now, true).unwrap();
    batches.next(now, true).unwrap();
    assert_eq!(batches.cancel(BatchId::new(2), &at(0), now), None);
    assert_eq!(batches.cancel(id, &at(1), now).unwrap().n_returned, 1);
    assert!(!batches.must_interrupt());
    batches.cancel(id, &at(0), now);
    assert!(batches.must_interrupt());

    // After a seek, the same event is an ordinary event again.
    assert!(batches.crash(|_| DeliveryResult::NotStarted, now).unwrap().is_last);
    batches.deliver(BatchId::new(2), batch(&["a"]));
    batches.next(now, true).unwrap();
    assert!(!batches.must_interrupt());
}

fn failed() -> DeliveryResult {
    let after = Duration::ZERO;
    let class = FailureClass::Error;
    DeliveryResult::Retry { after, class, message: "as told".to_owned() }
}

fn reported(report: &BatchReport) -> Vec<(u64, DeliveryResult)> {
    let outcomes = report.outcomes.clone().into_vec().into_iter();
    outcomes.map(|outcome| (outcome.offset.get(), outcome.result)).collect()
}

const START: Duration = Duration::from_secs(9);

/// After a failure no later event of its key may start in this batch. Other keys and the next batch
/// must not be affected.
#[test]
fn failure_skips_only_its_own_key() {
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), batch(&["ann", "bob", "ann", "bob"]));
    assert_eq!(batches.next(START, true).unwrap().offset.get(), 0);
    batches.finish(failed(), START);
    for offset in [1, 3] {
        assert_eq!(batches.next(START, true).unwrap().offset.get(), offset);
        batches.finish(DeliveryResult::Done, START);
    }
    assert_eq!(batches.next(START, true), None, "a batch ends with its report");
    let report = batches.take_report(START).unwrap();
    assert!(report.is_last);
    let expected = [
        (0, failed()),
        (1, DeliveryResult::Done),
        (2, DeliveryResult::NotStarted),
        (3, DeliveryResult::Done),
    ];
    assert_eq!(reported(&report), expected);
    batches.deliver(BatchId::new(2), batch(&["ann"]));
    assert!(batches.next(START, true).is_some());
    batches.finish(DeliveryResult::Done, START);
    assert_eq!(batches.take_report(START).unwrap().batch, BatchId::new(2));
    assert!(batches.is_idle());
}

/// Neither finished nor unstarted events may wait for a slow event between them. A batch that has not
/// started is not slow.
#[test]
fn slow_batch_gives_up_all_but_its_running_event() {
    let mut batches = WorkerBatches::new();
    let id = BatchId::new(1);
    batches.deliver(id, batch(&["ann", "bob", "cid", "dan"]));
    assert_eq!(batches.recall(id, Recall::IfStarted, START), None);
    batches.next(START, true);
    batches.finish(DeliveryResult::Done, START);
    batches.next(START, true);
    assert_eq!(batches.take_report(START), None);
    assert_eq!(batches.recall(BatchId::new(2), Recall::Always, START), None);
    let report = batches.recall(id, Recall::IfStarted, START).unwrap();
    assert_eq!((report.n_returned, report.is_last), (2, false));
    assert_eq!(reported(&report), [(0, DeliveryResult::Done)]);
    batches.finish(failed(), START);
    assert_eq!(batches.next(START, true), None);
    let report = batches.take_report(START).unwrap();
    assert_eq!((reported(&report), report.is_last), (vec![(1, failed())], true));
}

/// The text of an error can quote a whole payload. The leader must get it nevertheless, or the event
/// is never retried.
#[test]
fn long_error_fits_into_a_report() {
    let message = "ü".repeat(2 << 20);
    let after = Duration::ZERO;
    let class = FailureClass::Error;
    let reason = DeadReason::Fatal;
    let results = [
        DeliveryResult::Skipped { reason: message.clone() },
        DeliveryResult::Retry { after, class, message: message.clone() },
        DeliveryResult::DeadLetter { reason, message: message.clone(), trace: None },
        DeliveryResult::GiveUp { reason, class, message, trace: None },
    ];
    for result in results {
        let mut batches = WorkerBatches::new();
        batches.deliver(BatchId::new(1), batch(&["ann"]));
        batches.next(START, true);
        batches.finish(result, START);
        let report = batches.take_report(START).unwrap();
        assert!(format!("{report:?}").len() < 2 * MESSAGE_BYTES_MAX, "{:.200?}", report);
    }
}

/// A report must fit into a message even if each event fails with the longest trace, and no trace may vanish.
#[test]
fn the_traces_of_a_batch_share_a_limit() {
    use tidings_types::limits::{BATCH_STACK_TRACE_BYTES_MAX, STACK_TRACE_BYTES_MAX};

    let keys: Vec<_> = (0..100).map(|n| format!("key-{n}")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let trace = Some("t".repeat(STACK_TRACE_BYTES_MAX).into());
    let dead =
        DeliveryResult::DeadLetter { reason: DeadReason::Fatal, message: String::new(), trace };
    let mut batches = WorkerBatches::new();
    for id in [1, 2] {
        batches.deliver(BatchId::new(id), batch(&keys));
        while batches.next(START, true).is_some() {
            batches.finish(dead.clone(), START);
        }
        let outcomes = batches.take_report(START).unwrap().outcomes.into_vec();
        let sizes: Vec<_> =
            outcomes.iter().map(|it| it.result.trace().unwrap().n_bytes()).collect();
        assert_eq!((sizes.len(), sizes[0]), (100, STACK_TRACE_BYTES_MAX));
        assert!(sizes.iter().sum::<usize>() <= BATCH_STACK_TRACE_BYTES_MAX, "{sizes:?}");
    }
}

/// A crash must blame the running event and no other event. The worker crashes in the second of
/// three events.
#[test]
fn crash_blames_the_running_event() {
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), batch(&["ann", "bob", "eve"]));
    batches.next(START, true);
    batches.finish(DeliveryResult::Done, START);
    batches.next(START, true);
    assert_eq!(batches.running().unwrap().delivery.offset.get(), 1);
    let report = batches.crash(|_| failed(), START).unwrap();
    assert_eq!(reported(&report), [(0, DeliveryResult::Done), (1, failed())]);
    assert_eq!((report.n_returned, report.is_last), (1, true));
    assert!(batches.is_idle() && batches.running().is_none());
}

/// A handler that takes several events at once may succeed with a later event of a key whose
/// earlier event failed. The later event must be retried after the earlier event.
#[test]
fn later_event_of_a_failed_key_counts_as_not_started() {
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), batch(&["ann", "ann", "bob"]));
    while batches.next(START, true).is_some() {}
    for result in [failed(), DeliveryResult::Done, DeliveryResult::Done] {
        batches.finish(result, START);
    }
    let report = batches.take_report(START).unwrap();
    let expected = [(0, failed()), (1, DeliveryResult::NotStarted), (2, DeliveryResult::Done)];
    assert_eq!(reported(&report), expected);
}

/// A handler may return an event as not started, because a server is away. Later events of its key must
/// not overtake it.
#[test]
fn event_that_was_not_started_is_not_overtaken() {
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), batch(&["ann", "ann", "bob"]));
    batches.next(START, true);
    batches.finish(DeliveryResult::NotStarted, START);
    assert_eq!(batches.next(START, true).unwrap().offset.get(), 2);
}

/// An event that was given up needs another kind of result. So a handler that takes several events at
/// once must get it alone: here the second of three.
#[test]
fn event_that_was_given_up_is_started_alone() {
    let mut batches = WorkerBatches::new();
    let mut deliveries = batch(&["ann", "bob", "eve"]);
    let error = FinalError { reason: DeadReason::Fatal, message: String::new() };
    deliveries[1].given_up = Some(Arc::new(error));
    batches.deliver(BatchId::new(1), deliveries);
    for offset in 0..3 {
        assert_eq!(batches.next(START, true).unwrap().offset.get(), offset);
        assert_eq!(batches.peek(), None);
        assert_eq!(batches.next(START, true), None, "after {offset}");
        batches.finish(DeliveryResult::Done, START);
        assert_eq!(
            batches.peek().map(|next| next.offset.get()),
            Some(offset + 1).filter(|it| *it < 3)
        );
    }
}

/// After `close` no event may start, and the unstarted events must return.
#[test]
fn closed_worker_returns_all_events() {
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), batch(&["ann", "bob"]));
    batches.next(START, true);
    batches.close();
    batches.finish(DeliveryResult::Done, START);
    assert_eq!(batches.next(START, true), None);
    let report = batches.take_report(START).unwrap();
    assert_eq!((reported(&report), report.n_returned), (vec![(0, DeliveryResult::Done)], 1));
}

/// Each delivered event must get exactly one outcome, in the order of delivery, or be returned
/// at the end of its batch. The test takes random steps.
#[test]
fn each_event_gets_one_outcome_in_order() {
    for seed in 0..200 {
        let mut rng = SplitMix::new(seed);
        let mut batches = WorkerBatches::new();
        let mut n_delivered = 0_u64;
        let mut n_batches = 0;
        let mut n_reported = 0_u64;
        let mut n_ended = 0;
        let mut reports = Vec::new();
        for step in 0..400 {
            let now = START + Duration::from_millis(3 * step);
            match rng.below(10) {
                0 if batches.is_idle() => {
                    let n_events = 1 + rng.below(5);
                    let keys: Vec<_> = (0..n_events).map(|_| rng.below(3).to_string()).collect();
                    let events = (n_delivered..).zip(&keys);
                    let events = events.map(|(offset, key)| delivery(offset, key)).collect();
                    n_delivered += n_events;
                    n_batches += 1;
                    batches.deliver(BatchId::new(n_batches), events);
                }
                1..5 => drop(batches.next(now, true)),
                5..8 if batches.running().is_some() => {
                    let result = if rng.below(3) == 0 { failed() } else { DeliveryResult::Done };
                    batches.finish(result, now);
                }
                8 if rng.below(20) == 0 => reports.extend(batches.crash(|_| failed(), now)),
                8 => reports.extend(batches.recall(BatchId::new(n_batches), Recall::Always, now)),
                _ => reports.extend(batches.take_report(now)),
            }
        }
        reports.extend(batches.crash(|_| failed(), START));
        let mut n_returned = 0;
        for report in reports {
            assert_eq!(report.batch, BatchId::new(n_ended + 1), "seed {seed}");
            for outcome in report.outcomes.clone().into_vec() {
                assert_eq!(outcome.offset.get(), n_reported, "seed {seed}");
                n_reported += 1;
            }
            n_returned += u64::from(report.n_returned);
            if report.is_last {
                n_reported += mem::take(&mut n_returned);
                n_ended += 1;
            }
        }
        assert_eq!((n_reported, n_ended), (n_delivered, n_batches), "seed {seed}");
    }
}

/// What the handler of one event leaves.
struct Call {
    row: Bytes,
    entries: EntryWrites,
    result: DeliveryResult,
}

/// A success that sets one entry to a value of this size.
fn setting(map: &str, name: &str, n_bytes: usize) -> Call {
    let mut entries = EntryWrites::default();
    entries.set(
        map,
        name.to_owned(),
        Some(MapEntry { version: 1, json: vec![b'1'; n_bytes].into() }),
    );
    let row =
        Row { revision: Some(Revision::default().after(&entries)), ..Row::default() }.encode();
    Call { row, entries, result: DeliveryResult::Done }
}

/// The changes that these calls report for a key that has entries.
fn changes_of(calls: Vec<Call>) -> Vec<StateChange> {
    let mut deliveries = batch(&vec!["ann"; calls.len()]);
    deliveries[0].row = Some(Arc::new(setting("old", "old", 1).row));
    let mut batches = WorkerBatches::new();
    batches.deliver(BatchId::new(1), deliveries);
    for Call { row, entries, result } in calls {
        batches.next(START, true).unwrap();
        batches.change_row(row, entries);
        batches.finish(result, START);
    }
    let outcomes = batches.take_report(START).unwrap().outcomes.into_vec();
    outcomes.into_iter().filter_map(|outcome| outcome.change.map(Arc::unwrap_or_clone)).collect()
}

#[test]
fn run_has_the_last_write_of_each_entry_and_none_of_a_failure() {
    let failure = Call { result: failed(), ..setting("m", "c", 1) };
    let calls = vec![setting("m", "a", 1), setting("m", "b", 1), setting("m", "a", 2), failure];
    let mut expected = setting("m", "a", 2).entries;
    expected.append(setting("m", "b", 1).entries);
    let changes = changes_of(calls);
    assert_eq!(changes.len(), 1);
    assert_eq!((changes[0].n_events, &changes[0].entries), (3, &expected));
}

/// An expiry leaves no row, and the next event of the run writes an entry.
#[test]
fn row_without_a_revision_clears_the_entries_before_it() {
    let expiry =
        Call { row: Bytes::new(), entries: EntryWrites::default(), result: DeliveryResult::Done };
    let changes = changes_of(vec![setting("m", "a", 1), expiry, setting("m", "b", 1)]);
    assert_eq!(
        changes[0].entries,
        EntryWrites { clears_all: true, ..setting("m", "b", 1).entries }
    );
}

#[test]
fn run_ends_before_its_entries_exceed_a_limit() {
    let lengths = |calls: Vec<Call>| -> Vec<usize> {
        changes_of(calls).iter().map(|change| change.n_events as usize).collect()
    };
    let large = (0..5).map(|name| setting("m", &name.to_string(), STATE_BYTES_MAX));
    assert_eq!(lengths(large.collect()), [3, 2]);
    let many_maps = (0..=KEY_MAPS_MAX).map(|map| setting(&map.to_string(), "a", 1));
    assert_eq!(lengths(many_maps.collect()), [KEY_MAPS_MAX, 1]);
}

#[test]
fn checkpoint_is_a_run_of_its_own() {
    let checkpoint = Call { result: DeliveryResult::Checkpoint, ..setting("m", "b", 1) };
    let changes = changes_of(vec![setting("m", "a", 1), checkpoint]);
    let runs: Vec<_> =
        changes.into_iter().map(|change| (change.n_events, change.entries)).collect();
    assert_eq!(runs, ["a", "b"].map(|name| (1, setting("m", name, 1).entries)));
}
