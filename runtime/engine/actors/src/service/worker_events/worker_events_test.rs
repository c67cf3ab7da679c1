//! Tests of worker events: which events start, and when.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use tidings_core::worker_batches::{BatchId, FinalError};
use tidings_link::Body;
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId, ProcessId, ProducerId, Sequence};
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
    let mut builder = RecordsBuilder::with_capacity(0);
    let event =
        NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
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

#[test]
fn work_in_progress_is_retried_for_a_day_unless_options_say_otherwise() {
    let failing = |hours: u64| Delivery {
        attempt: 500,
        failing_for: Duration::from_secs(hours * 3_600),
        has_steps: true,
        row: Some(Arc::default()),
        ..delivery(0)
    };
    let plain = Delivery { has_steps: false, ..failing(0) };
    let stateless = Delivery { row: None, ..failing(24) };
    let mut policy = HandlerPolicy::default();
    assert!(!policy.is_last_attempt(&failing(23)));
    assert!(policy.is_last_attempt(&failing(24)) && policy.is_last_attempt(&plain));
    let after_outage = Delivery { n_uncounted: 499, ..failing(48) };
    assert!(!policy.is_last_attempt(&after_outage));
    assert_eq!(policy.last_resort(&failing(24)), OnMaxAttempts::PauseKey);
    assert_eq!(
        [plain, stateless].map(|it| policy.last_resort(&it)),
        [OnMaxAttempts::DeadLetter; 2]
    );

    policy.retry.attempts = Some(20);
    policy.on_max_attempts = Some(OnMaxAttempts::DeadLetter);
    assert!(policy.is_last_attempt(&failing(0)));
    assert_eq!(policy.last_resort(&failing(0)), OnMaxAttempts::DeadLetter);
}

#[test]
fn a_result_that_the_leader_rejects_pauses_only_work_in_progress() {
    let given_up = Some(Arc::new(FinalError::new(DeadReason::Unstorable, String::new())));
    let mut event = Delivery { given_up, row: Some(Arc::default()), ..delivery(1) };
    let policy = HandlerPolicy::default();
    assert_eq!(policy.result_without_reaction(&event), Some(DeliveryResult::Reacted(Vec::new())));
    event.has_steps = true;
    let result = policy.result_without_reaction(&event);
    assert!(matches!(result, Some(DeliveryResult::Retry { after: Duration::MAX, .. })));
}
