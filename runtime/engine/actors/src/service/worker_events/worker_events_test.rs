//! Tests of worker events: which events start, and when.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use tidings_core::worker_batches::{BatchId, FinalError};
use tidings_link::Body;
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence};
use tidings_types::layout::headers::Origin;
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::version::ClusterVersion;
use tokio::runtime::Handle;

use super::*;
use crate::cluster::BoxFuture;
use crate::delivery::running_file::RunningFile;
use crate::error::JoinFailure;
use crate::instance::role;
use crate::lifecycle::wiring::ProcessOptions;
use crate::messages::transport::Transport;
use crate::process::{ProcessHandle, Profile, Runtimes};
use crate::time::clock::RuntimeClock;

fn delivery(offset: u64) -> Delivery {
    delivery_with(offset, b"", b"")
}

fn delivery_with(offset: u64, key: &[u8], headers: &[u8]) -> Delivery {
    let mut builder = RecordsBuilder::with_capacity(0);
    let event = NewEvent { id: "e", kind: "t.v1", key, time_ms: 0, headers, payload: b"" };
    builder.push(&event);
    let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
    let event = Records::parse(records).unwrap().events().next().unwrap().unwrap();
    let at = TopicOffset::new(TopicId::new(1), Offset::new(offset));
    Delivery::first_attempt(at, GroupEpoch::new(1), event)
}

/// A transport without links.
struct NoLinks;

impl Transport for NoLinks {
    fn send(&self, _: NodeId, _: Body) {}

    fn close(&self, _: NodeId, _: &str) {}

    fn version_of(&self, _: NodeId) -> ClusterVersion {
        ClusterVersion::NEWEST
    }
}

async fn unlinked_instance() -> ProcessHandle {
    let id = ProcessId { node: NodeId::new(1), incarnation: Incarnation::default() };
    let profile = Profile {
        cluster: ClusterId::new([1; 16]),
        id,
        owner: id.node.into(),
        data_dir: "nowhere".into(),
        credential: None,
        started: Duration::ZERO,
        timeout_factor: Some(1),
    };
    let runtimes = Runtimes::all_on(&Handle::current());
    let options = ProcessOptions::new(profile, runtimes, Arc::new(RuntimeClock::start()), 1);
    let (actors, _) = role::start(options, Arc::new(NoLinks)).await;
    actors.process().clone()
}

fn worker_events(process: &ProcessHandle, source: Option<Arc<dyn EventSource>>) -> WorkerEvents {
    let group = GroupId::new(1);
    WorkerEvents::new(WorkerParts {
        worker: WorkerId::new(1),
        inbox: Arc::new(WorkerInbox::new()),
        slot: Arc::new(process.running_file().slot(group)),
        reports: ReportSender::new(group, process.pubsub().clone()),
        is_broadcast: false,
        timeout_streaks: Arc::default(),
        decode_failures: Arc::default(),
        member_lease: Arc::default(),
        policy: Arc::new(|_, _| unreachable!("no event fails")),
        clock: Arc::clone(process.clock()),
        publisher: process.publisher(),
        rng: Arc::new(Mutex::new(SplitMix::new(1))),
        source,
        process: process.clone(),
    })
}

/// Permits this many starts and no more: the partition moves to another process.
struct Permits(AtomicU32);

impl EventSource for Permits {
    fn start<'a>(
        &'a self,
        _: &'a ProcessHandle,
        _: GroupId,
    ) -> BoxFuture<'a, Result<(), JoinFailure>> {
        Box::pin(async { Ok(()) })
    }

    fn wait_for_backlog<'a>(&'a self, _: &'a ProcessHandle) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn stop(&self) {}

    fn try_start(&self, _: &Delivery) -> bool {
        self.0.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    fn reacts_to(&self, _: &Delivery) -> bool {
        false
    }

    fn finish(&self, _: &Delivery, result: DeliveryResult, _: &RawPublisher) -> DeliveryResult {
        result
    }
}

/// If a partition moves while a handler takes several events, no event may be settled that the
/// handler has not seen, and no event may be settled twice.
#[tokio::test(start_paused = true)]
async fn partition_moves_while_a_batch_starts() {
    let process = unlinked_instance().await;
    for n_permits in 0..4 {
        let mut events =
            worker_events(&process, Some(Arc::new(Permits(AtomicU32::new(n_permits)))));
        events.parts.member_lease.set_end(Duration::MAX);
        let inbox = Arc::clone(&events.parts.inbox);
        inbox.with_batches(|batches| {
            batches.deliver(BatchId::new(1), vec![delivery(1), delivery(2), delivery(3)]);
        });
        let mut started = Vec::new();
        while let Some(next) = events.next() {
            started.push(next.offset.get());
        }
        assert_eq!(started, (1..=u64::from(n_permits)).collect::<Vec<_>>());
        events.finish_all(vec![DeliveryResult::Done; started.len()]);
    }
}

/// A worker without a member lease must keep its batch until it is notified. After the batch it must not
/// start the next one by itself: that batch would run under the deadline of the last event.
#[tokio::test(start_paused = true)]
async fn each_notification_runs_one_batch() {
    let process = unlinked_instance().await;
    let mut events = worker_events(&process, None);
    let inbox = Arc::clone(&events.parts.inbox);
    inbox.with_batches(|batches| batches.deliver(BatchId::new(1), vec![delivery(1)]));
    assert_eq!(events.next(), None);
    events.parts.member_lease.set_end(Duration::MAX);
    events.begin_batch();
    assert_eq!(events.next().map(|next| next.offset), Some(Offset::new(1)));
    events.finish_all(vec![DeliveryResult::Done]);
    inbox.with_batches(|batches| batches.deliver(BatchId::new(2), vec![delivery(2)]));
    assert_eq!(events.next(), None);
    events.begin_batch();
    assert_eq!(events.next().map(|next| next.offset), Some(Offset::new(2)));
}

/// The next possible poison event can crash the process as soon as this one is reported.
#[tokio::test(start_paused = true)]
async fn a_possible_poison_event_that_is_reported_is_not_blamed_for_the_next_crash() {
    let process = unlinked_instance().await;
    let folder = tempfile::tempdir().unwrap();
    let open = || RunningFile::open(folder.path()).unwrap();
    let file = Arc::new(open().0);
    file.reset();
    let mut events = worker_events(&process, None);
    events.parts.slot = Arc::new(file.slot(GroupId::new(1)));
    events.parts.member_lease.set_end(Duration::MAX);
    let suspect = Delivery { n_crashes: 1, ..delivery(1) };
    events.parts.inbox.with_batches(|batches| batches.deliver(BatchId::new(1), vec![suspect]));
    assert!(events.next().is_some());
    assert_eq!(open().1.len(), 1);
    assert_eq!(events.finish(DeliveryResult::Done), None);
    assert_eq!(open().1, []);
}

/// The 500th attempt of an event in a stateful service, after it has failed for this many hours.
fn failing(hours: u64) -> Delivery {
    Delivery {
        attempt: 500,
        failing_for: Duration::from_secs(hours * 3_600),
        row: Some(Arc::default()),
        ..delivery_with(0, b"7", b"")
    }
}

async fn parts_with(policy: HandlerPolicy) -> WorkerParts {
    let parts = worker_events(&unlinked_instance().await, None).parts;
    WorkerParts { policy: Arc::new(move |_, _| policy), ..parts }
}

fn fate(parts: &WorkerParts, delivery: &Delivery, class: FailureClass) -> &'static str {
    match parts.failure_result(delivery, class, String::new()) {
        DeliveryResult::Retry { after: Duration::MAX, .. } => "paused",
        DeliveryResult::Retry { .. } => "retried",
        DeliveryResult::DeadLetter { .. } => "dead",
        other => panic!("a failure has ended with {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_is_retried_for_a_day_and_then_pauses_a_stateful_key() {
    let parts = parts_with(HandlerPolicy::default()).await;
    let cases = [
        (failing(23), "retried"),
        (failing(24), "paused"),
        (Delivery { row: None, ..failing(23) }, "retried"),
        (Delivery { row: None, ..failing(24) }, "dead"),
        // The circuit breaker was open, so these failures have used no attempts.
        (Delivery { n_uncounted: 499, ..failing(48) }, "retried"),
        // There is no key to pause.
        (Delivery { event: delivery(0).event, ..failing(24) }, "dead"),
    ];
    for (delivery, expected) in cases {
        for class in [FailureClass::Error, FailureClass::Panic] {
            assert_eq!(fate(&parts, &delivery, class), expected, "{delivery:?}");
        }
        let is_last = parts.is_last_attempt(&HandlerPolicy::default(), &delivery);
        assert_eq!(is_last, expected != "retried");
    }
}

#[tokio::test(start_paused = true)]
async fn each_option_overrides_only_its_own_default() {
    let mut limited = HandlerPolicy::default();
    limited.retry.attempts = Some(20);
    assert_eq!(fate(&parts_with(limited).await, &failing(0), FailureClass::Error), "paused");

    let on_max_attempts = Some(OnMaxAttempts::DeadLetter);
    let parts = parts_with(HandlerPolicy { on_max_attempts, ..HandlerPolicy::default() }).await;
    assert_eq!(fate(&parts, &failing(23), FailureClass::Error), "retried");
    assert_eq!(fate(&parts, &failing(24), FailureClass::Error), "dead");

    limited.retry.attempts = Some(100);
    let parts = parts_with(limited).await;
    for attempt in 1..100 {
        let delivery = Delivery { attempt, ..failing(25) };
        assert_eq!(fate(&parts, &delivery, FailureClass::Timeout), "retried");
    }
}

#[tokio::test(start_paused = true)]
async fn broadcasts_and_topics_at_a_broker_get_twenty_attempts_unless_a_step_has_started() {
    let parts = parts_with(HandlerPolicy::default()).await;
    let broadcast = WorkerParts { is_broadcast: true, ..parts.clone() };
    let stateless = Delivery { row: None, ..failing(0) };
    let origin = Origin::default().before(b"");
    let copied = Delivery { event: delivery_with(0, b"7", &origin).event, ..failing(0) };
    for (parts, delivery) in [(&broadcast, stateless), (&parts, copied)] {
        let fate_of = |attempt, has_steps| {
            fate(parts, &Delivery { attempt, has_steps, ..delivery.clone() }, FailureClass::Error)
        };
        assert_eq!(fate_of(19, false), "retried");
        assert_eq!(fate_of(20, false), "dead");
        assert_eq!(fate_of(20, true), "retried");
    }
}

/// Timeouts must not end the retries early because errors came before them, and must end them although this process
/// sees only every third attempt.
#[tokio::test(start_paused = true)]
async fn twenty_timeouts_in_a_row_end_the_retries() {
    let parts = parts_with(HandlerPolicy::default()).await;
    let attempt = |attempt| Delivery { attempt, ..failing(0) };
    let last_timeout = |first: u32, step| {
        (first..200).step_by(step).find(|&number| {
            let is_last = parts.is_last_attempt(&HandlerPolicy::default(), &attempt(number));
            let is_paused = fate(&parts, &attempt(number), FailureClass::Timeout) == "paused";
            assert_eq!(is_last, is_paused, "attempt {number}");
            is_paused
        })
    };
    assert_eq!(last_timeout(1, 1), Some(20));
    assert_eq!(last_timeout(21, 1), Some(21), "an operator's retry is one attempt");
    assert_eq!(fate(&parts, &attempt(100), FailureClass::Error), "retried");
    assert_eq!(last_timeout(101, 1), Some(120));
    assert_eq!(last_timeout(1, 3), Some(22), "a step has renewed the attempts");
}

#[test]
fn crashes_and_rejected_results_pause_only_a_stateful_key() {
    let policy = HandlerPolicy::default();
    for reason in [DeadReason::Unstorable, DeadReason::ProcessCrashed] {
        let given_up = Some(Arc::new(FinalError::new(reason, String::new())));
        let stateful = Delivery { given_up, ..failing(0) };
        let result = policy.result_without_reaction(&stateful);
        assert!(matches!(result, Some(DeliveryResult::Retry { after: Duration::MAX, .. })));
        let result = policy.result_without_reaction(&Delivery { row: None, ..stateful });
        assert_eq!(result, Some(DeliveryResult::Reacted(Vec::new())));
    }
}
