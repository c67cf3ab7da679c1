//! Priorities, the share of ticks, and slow rates, with handlers that take time.

use std::num::NonZeroU32;
use std::time::Duration;

use tidings_core::declaration::{Batching, Declaration, Limit, Period, Rate, TenantLimit};
use tidings_types::event::NewEvent;
use tidings_types::filter::{EventFilter, EventFilters};
use tidings_types::id::{GroupId, TopicId, WorkerId};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::layout::records::{Records, single_event};
use tidings_types::limits::{PAYLOAD_BYTES_DEFAULT, READ_AHEAD_EVENTS};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};

use crate::dispatcher::driver_test::{NODE, World};
use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::log_scan::ScannedEvent;
use crate::dispatcher::fairness::budget::Budget;
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::scheduler::{BatchSize, Scheduler};

const HIGH: &str = "high.v1";
const TICK: &str = "tick.v1";
const NORMAL: &str = "normal.v1";
const LOW: &str = "low.v1";
/// A type that only a later version handles.
const ADDED: &str = "added.v1";
/// The time that a handler takes.
const WORK_MS: u64 = 100;
const STEP_MS: u64 = 10;
const HOUR_MS: u64 = 3_600_000;

fn filters(kinds: &[&str]) -> EventFilters {
    kinds.iter().map(|kind| EventFilter::of_type(kind)).collect()
}

fn without_priorities() -> Declaration {
    let types = [HIGH, NORMAL, LOW].into_iter().map(EventFilter::of_type);
    let handled = types.chain([EventFilter::of_ticks(TICK)]).collect();
    Declaration { handled: Some(handled), ..Declaration::default() }
}

fn with_priorities() -> Declaration {
    Declaration { high: filters(&[HIGH]), low: filters(&[LOW]), ..without_priorities() }
}

fn with_rate(n_attempts: u32, period: Period) -> Declaration {
    let limit = Limit { concurrency: None, rate: Rate::new(n_attempts, period) };
    Declaration { limit, ..with_priorities() }
}

fn with_one_key_per_tenant() -> Declaration {
    let limit = Limit { concurrency: NonZeroU32::new(1), rate: None };
    Declaration { tenant_limit: Some(TenantLimit { separator: ':', limit }), ..with_priorities() }
}

/// An attempt that has started.
struct Start {
    kind: String,
    key: String,
}

/// A lone node with one service whose handlers take time.
struct Subject {
    world: World,
    group: GroupId,
    ticks: TopicId,
    n_workers: u32,
    /// The type whose handler takes `slow_ms` instead of the usual time.
    slow: &'static str,
    slow_ms: u64,
    /// The type whose first attempts fail.
    flaky: &'static str,
    starts: Vec<Start>,
    n_reads: usize,
}

impl Subject {
    fn new(n_workers: u32, declaration: Declaration) -> Self {
        Self::in_world(World::new(7, n_workers), n_workers, declaration)
    }

    /// The same with a cache for a few hundred events.
    fn with_small_cache(n_workers: u32, declaration: Declaration) -> Self {
        let mut world = World::new(7, n_workers);
        world.set_pools(400_000, 200_000);
        Self::in_world(world, n_workers, declaration)
    }

    fn in_world(mut world: World, n_workers: u32, declaration: Declaration) -> Self {
        world.fail_percent = 0;
        world.is_strict = false;
        world.has_plain_acks = true;
        let name = GroupName::new("a").unwrap();
        let tick_topic = name.tick_topic().unwrap();
        let stand_in = TopicName::new("ticks").unwrap();
        world.command(Command::CreateGroup {
            name,
            topics: vec![stand_in.clone()],
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        });
        let ticks = world.state.topic_id(&stand_in).unwrap();
        let group = world.groups[0];
        world.declare(NODE, group, declaration);
        world.lead();
        // Nobody can publish to a tick topic, so the dispatcher knows an ordinary topic by that name.
        let types = &mut world.dispatcher.groups.get_mut(&group).unwrap().scheduler.types;
        let mut topics = types.topics().clone();
        topics.insert(ticks, tick_topic);
        types.set_topics(&topics);
        Self {
            world,
            group,
            ticks,
            n_workers,
            slow: "",
            slow_ms: 0,
            flaky: "",
            starts: Vec::new(),
            n_reads: 0,
        }
    }

    /// Makes the events of [`ADDED`] wait for their handler, and returns the version that has it.
    fn announce_added_type(&mut self, old: Declaration) -> Declaration {
        let handled = filters(&[HIGH, NORMAL, LOW, ADDED]);
        self.world.command(Command::CreateGroup {
            name: GroupName::new("a").unwrap(),
            topics: Vec::new(),
            start: GroupStart::Earliest,
            types: DeclaredTypes::Add(handled.clone()),
            credential: None,
        });
        Declaration { handled: Some(handled), ..old }
    }

    fn publish_to(&mut self, topic: TopicId, kind: &'static str, keys: &[String]) {
        self.world.event_type = kind;
        keys.chunks(100).for_each(|keys| self.world.publish_keyed(topic, keys));
    }

    fn publish_keys(&mut self, kind: &'static str, keys: &[String]) {
        let topic = if kind == TICK { self.ticks } else { self.world.topics[0] };
        self.publish_to(topic, kind, keys);
    }

    /// Publishes events of which each has its own key. All keys have the same tenant.
    fn publish(&mut self, kind: &'static str, n_events: usize) {
        let keys: Vec<_> = (0..n_events).map(|n| format!("acme:{kind}-{n}")).collect();
        self.publish_keys(kind, &keys);
    }

    fn run_for(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / STEP_MS {
            self.world.apply_proposals(usize::MAX);
            for worker in (0..self.n_workers).map(WorkerId::new) {
                self.work(worker);
            }
            self.world.pass(STEP_MS);
        }
    }

    /// Ends the handler of a worker if its time is over, and starts the next one.
    fn work(&mut self, worker: WorkerId) {
        let worker_key = (NODE, self.group, worker);
        while !self.world.reads.is_empty() {
            self.world.reply_to_read(false);
            self.n_reads += 1;
        }
        if let Some(running) = self.world.workers[&worker_key].batches.running() {
            let kind = running.delivery.event.kind();
            let work_ms = if kind == self.slow { self.slow_ms } else { WORK_MS };
            if self.world.now() < running.since + Duration::from_millis(work_ms) {
                return self.world.take_report_at(NODE, self.group, worker);
            }
            self.world.fails_at_once = kind == self.flaky && running.delivery.attempt == 1;
            self.world.work_at(NODE, self.group, worker);
        }
        self.world.take_report_at(NODE, self.group, worker);
        self.world.work_at(NODE, self.group, worker);
        if let Some(running) = self.world.workers[&worker_key].batches.running() {
            let event = &running.delivery.event;
            let key = String::from_utf8_lossy(event.key()).into_owned();
            self.starts.push(Start { kind: event.kind().to_owned(), key });
        }
    }

    fn n_started(&self, kind: &str) -> usize {
        self.starts.iter().filter(|start| start.kind == kind).count()
    }

    fn n_running(&self, kind: &str) -> usize {
        let running = self.world.workers.values().filter_map(|it| it.batches.running());
        running.filter(|it| it.delivery.event.kind() == kind).count()
    }
}

#[test]
fn a_group_without_priorities_keeps_its_order_and_reads_only_a_little_ahead() {
    let mut subject = Subject::new(1, without_priorities());
    subject.publish(NORMAL, 2 * READ_AHEAD_EVENTS);
    subject.publish(HIGH, 1);
    subject.run_for(10 * WORK_MS);
    let keys: Vec<_> = subject.starts.iter().map(|start| start.key.clone()).collect();
    assert_eq!(keys, (0..10).map(|n| format!("acme:{NORMAL}-{n}")).collect::<Vec<_>>());
    let n_read = subject.world.dispatcher.backlog(subject.group).unwrap().n_events;
    assert!(n_read < READ_AHEAD_EVENTS as u64 + 512, "{n_read}");
}

/// The backlog is larger than the cache, and than the events that a group usually reads ahead.
#[test]
fn an_urgent_event_in_any_topic_gets_the_next_free_worker() {
    let mut subject = Subject::with_small_cache(8, with_priorities());
    subject.publish(NORMAL, 2 * READ_AHEAD_EVENTS);
    subject.run_for(WORK_MS / 2);
    for (n, topic) in (1..).zip(subject.world.topics.clone()) {
        subject.publish_to(topic, HIGH, &[format!("urgent-{n}")]);
        subject.run_for(WORK_MS);
        assert_eq!(subject.n_started(HIGH), n);
    }
}

#[test]
fn a_tick_gets_the_next_free_worker_without_priorities() {
    let mut subject = Subject::with_small_cache(8, without_priorities());
    subject.publish(NORMAL, 2 * READ_AHEAD_EVENTS);
    subject.run_for(WORK_MS / 2);
    subject.publish(TICK, 1);
    subject.run_for(WORK_MS);
    assert_eq!(subject.n_started(TICK), 1);
}

/// The backlog exceeds half of the reading limit. The first ticks of a backlog are within reach when they arrive.
#[test]
fn the_leader_reads_no_backlog_for_due_events_that_are_out_of_reach() {
    let reading_limit = 5 * READ_AHEAD_EVENTS;
    for (kind, n_read_max) in [(NORMAL, READ_AHEAD_EVENTS + 512), (TICK, reading_limit / 2)] {
        let mut world = World::new(7, 1);
        world.set_pools(PAYLOAD_BYTES_DEFAULT, 2 * reading_limit);
        let mut subject = Subject::in_world(world, 1, without_priorities());
        subject.publish(kind, 3 * READ_AHEAD_EVENTS);
        subject.publish(TICK, 1);
        subject.run_for(WORK_MS);
        let n_read = subject.world.dispatcher.backlog(subject.group).unwrap().n_events;
        assert!(n_read < n_read_max as u64, "{kind}: {n_read}");
    }
}

#[test]
fn a_backlog_of_due_events_holds_up_no_later_event() {
    let mut subject = Subject::with_small_cache(8, without_priorities());
    subject.publish(TICK, 2 * READ_AHEAD_EVENTS);
    subject.run_for(WORK_MS / 2);
    subject.publish(NORMAL, 1);
    subject.run_for(WORK_MS);
    assert_eq!(subject.n_started(NORMAL), 1);
}

/// The events of the first class fill the cache, so the other classes depend on their reserves.
#[test]
fn classes_share_the_workers_by_their_weights() {
    for kinds in [[LOW, NORMAL, TICK, HIGH], [HIGH, TICK, NORMAL, LOW]] {
        let mut subject = Subject::with_small_cache(29, with_priorities());
        kinds.into_iter().for_each(|kind| subject.publish(kind, 1_000));
        subject.run_for(10 * WORK_MS);
        assert_eq!([HIGH, TICK, NORMAL, LOW].map(|kind| subject.n_running(kind)), [16, 8, 4, 1]);
    }
}

#[test]
fn classes_take_turns_for_a_single_worker() {
    let mut subject = Subject::new(1, with_priorities());
    subject.publish(HIGH, 200);
    subject.publish(NORMAL, 200);
    subject.run_for(100 * WORK_MS);
    assert_eq!([subject.n_started(HIGH), subject.n_started(NORMAL)], [80, 20]);
}

/// A class that rarely starts a job could still collect all workers, one after the other.
#[test]
fn long_jobs_of_one_class_never_keep_all_workers() {
    for (fast, slow, n_slow) in [(HIGH, LOW, 1), (LOW, HIGH, 7)] {
        let mut subject = Subject::new(8, with_priorities());
        subject.slow = slow;
        subject.slow_ms = HOUR_MS;
        subject.publish(fast, 500);
        subject.publish(slow, 500);
        subject.run_for(30 * WORK_MS);
        assert_eq!(subject.n_running(slow), n_slow);
    }
}

#[test]
fn an_urgent_event_lifts_the_earlier_events_of_its_key() {
    let mut subject = Subject::with_small_cache(8, with_priorities());
    let key = ["ann".to_owned()];
    subject.publish(NORMAL, 2_000);
    for kind in [LOW, NORMAL, HIGH, LOW] {
        subject.publish_keys(kind, &key);
    }
    subject.run_for(5 * WORK_MS);
    let of_key = subject.starts.iter().filter(|start| start.key == "ann");
    let kinds: Vec<_> = of_key.map(|start| start.kind.as_str()).take(3).collect();
    assert_eq!(kinds, [LOW, NORMAL, HIGH]);
}

#[test]
fn the_retry_of_an_urgent_event_does_not_wait_for_the_backlog() {
    let mut subject = Subject::new(8, with_priorities());
    subject.flaky = HIGH;
    subject.publish(NORMAL, 2_000);
    subject.publish(HIGH, 1);
    subject.run_for(4 * WORK_MS);
    assert_eq!(subject.n_started(HIGH), 2);
}

/// The backlog is newer than these events, and larger than the cache.
#[test]
fn events_that_have_waited_for_their_handler_do_not_wait_for_the_backlog() {
    for old in [with_priorities(), with_one_key_per_tenant()] {
        let mut subject = Subject::with_small_cache(64, old.clone());
        let new = subject.announce_added_type(old);
        subject.publish(ADDED, 2);
        let keys: Vec<_> = (0..8_000).map(|n| format!("tenant-{}:{n}", n % 1_000)).collect();
        subject.publish_keys(NORMAL, &keys);
        subject.run_for(2 * WORK_MS);
        assert_eq!(subject.n_started(ADDED), 0);

        subject.world.declare(NODE, subject.group, new);
        subject.run_for(50 * WORK_MS);
        assert_eq!(subject.n_started(ADDED), 2);
        assert!(subject.n_started(NORMAL) < keys.len() / 2);
    }
}

/// The events of a slow key leave the cache no capacity for blocked keys.
#[test]
fn events_that_have_waited_for_their_handler_share_their_reads() {
    let mut subject = Subject::with_small_cache(64, with_priorities());
    subject.slow = LOW;
    subject.slow_ms = HOUR_MS;
    let new = subject.announce_added_type(with_priorities());
    subject.publish_keys(LOW, &vec!["slow".to_owned(); 1_000]);
    subject.publish(ADDED, 1_000);
    subject.publish(NORMAL, 4_000);
    subject.run_for(2 * WORK_MS);

    subject.n_reads = 0;
    subject.world.declare(NODE, subject.group, new);
    subject.run_for(40 * WORK_MS);
    assert_eq!(subject.n_started(ADDED), 1_000);
    assert!(subject.n_reads < 200, "{} reads", subject.n_reads);
}

/// Only one of two versions handles the oldest events, and they were more than its queue could take.
#[test]
fn events_for_one_version_do_not_wait_for_a_newer_backlog() {
    let old = Declaration { handled: Some(filters(&[NORMAL])), ..Declaration::default() };
    let kinds = [vec![LOW; 300], vec![NORMAL; 600]].concat();
    let mut scheduler = Scheduler::default();
    let budget = Budget { payload_bytes: 40_000, n_events: 10_000 };
    fill_within(budget, &mut scheduler, &[without_priorities(), old], &kinds);
    let n_blocked = scheduler.n_blocked();
    assert!(!scheduler.open_gates(), "the version has ready events");

    let size = BatchSize::Adaptive { n_events: 300, n_with_last_key: 300 };
    scheduler.take_batch(0, AttemptKind::First, PriorityClass::Normal, size);
    scheduler.open_gates();
    assert_eq!(scheduler.n_blocked(), n_blocked - 1);
}

#[test]
fn an_urgent_event_gets_the_next_place_of_the_groups_concurrency() {
    let limit = Limit { concurrency: NonZeroU32::new(2), rate: None };
    let mut subject = Subject::new(8, Declaration { limit, ..with_priorities() });
    subject.publish(NORMAL, 2_000);
    subject.publish(HIGH, 1);
    subject.run_for(3 * WORK_MS / 2);
    assert_eq!([subject.n_started(HIGH), subject.n_started(NORMAL)], [1, 3]);
}

/// The urgent handlers are slow, so their class has far more workers than its weight would give it.
#[test]
fn classes_share_a_rate_by_their_weights() {
    let mut subject = Subject::new(64, with_rate(34, Period::Second));
    subject.slow = HIGH;
    subject.slow_ms = 1_500;
    subject.publish(LOW, 500);
    subject.publish(HIGH, 500);
    subject.run_for(5_000);
    assert!((155..=165).contains(&subject.n_started(HIGH)), "{}", subject.n_started(HIGH));
    assert!((9..=12).contains(&subject.n_started(LOW)), "{}", subject.n_started(LOW));
}

/// The only permit of the tenant is with a key that would wait for a round of 200 tenants.
#[test]
fn an_urgent_event_lifts_the_key_that_has_the_permit_of_its_tenant() {
    let mut subject = Subject::new(8, with_one_key_per_tenant());
    let keys: Vec<_> = (0..2_000).map(|n| format!("{}:{n}", n % 200)).collect();
    subject.publish_keys(NORMAL, &keys);
    subject.publish_keys(HIGH, &["199:urgent".to_owned()]);
    subject.run_for(4 * WORK_MS);
    assert_eq!(subject.n_started(HIGH), 1);
}

#[test]
fn the_classes_of_a_tenant_take_turns_for_its_permits() {
    let mut subject = Subject::new(8, with_one_key_per_tenant());
    subject.publish(HIGH, 100);
    subject.publish(LOW, 100);
    subject.run_for(50 * WORK_MS);
    assert!(subject.n_started(HIGH) > 40, "{}", subject.n_started(HIGH));
    assert_eq!(subject.n_started(LOW), 3);
}

#[test]
fn a_batch_that_waits_to_fill_holds_up_no_urgent_event() {
    let batching = Batching { size: 100, wait: Duration::from_secs(60) };
    let batched = filters(&[NORMAL]);
    let mut subject = Subject::new(8, Declaration { batched, batching, ..with_priorities() });
    subject.publish(NORMAL, 10);
    subject.publish(HIGH, 200);
    subject.run_for(30 * WORK_MS);
    assert_eq!([subject.n_started(HIGH), subject.n_started(NORMAL)], [200, 0]);
    subject.publish_keys(HIGH, &[format!("acme:{NORMAL}-3")]);
    subject.run_for(3 * WORK_MS);
    assert_eq!([subject.n_started(HIGH), subject.n_started(NORMAL)], [201, 1]);
}

#[test]
fn a_deployed_priority_applies_to_events_that_wait_already() {
    let mut subject = Subject::new(8, without_priorities());
    subject.publish(NORMAL, 2_000);
    subject.publish(HIGH, 1);
    subject.run_for(WORK_MS / 2);
    subject.world.declare(NODE, subject.group, with_priorities());
    subject.run_for(WORK_MS);
    assert_eq!(subject.n_started(HIGH), 1);
}

/// At 1,000 attempts in an hour, there is a token every 3.6 s.
#[test]
fn a_new_leader_grants_no_burst() {
    let rate = Limit { concurrency: None, rate: Rate::new(1_000, Period::Hour) };
    let tenant_limit = Some(TenantLimit { separator: ':', limit: rate });
    let of_tenants = Declaration { tenant_limit, ..with_priorities() };
    for declaration in [with_rate(1_000, Period::Hour), of_tenants] {
        let mut subject = Subject::new(8, declaration);
        subject.world.pass(HOUR_MS);
        subject.publish(NORMAL, 100);
        subject.run_for(1_000);
        assert_eq!(subject.n_started(NORMAL), 21, "the burst after a pause");
        subject.world.follow();
        subject.world.lead();
        subject.run_for(3_000);
        assert_eq!(subject.n_started(NORMAL), 22);
        subject.run_for(1_000);
        assert_eq!(subject.n_started(NORMAL), 23);
    }
}

#[test]
fn a_higher_rate_does_not_wait_for_the_interval_of_the_old_rate() {
    let mut subject = Subject::new(8, with_rate(1, Period::Hour));
    subject.publish(NORMAL, 10);
    subject.run_for(1_000);
    assert_eq!(subject.n_started(NORMAL), 1);
    subject.world.declare(NODE, subject.group, with_rate(50, Period::Second));
    subject.run_for(1_000);
    assert_eq!(subject.n_started(NORMAL), 10);
}

/// Gives a scheduler these members, and then events of these types. The key of each event is its offset.
fn fill(scheduler: &mut Scheduler, members: &[Declaration], kinds: &[&str]) {
    fill_within(Budget { payload_bytes: 1 << 24, n_events: 10_000 }, scheduler, members, kinds);
}

fn fill_within(budget: Budget, scheduler: &mut Scheduler, members: &[Declaration], kinds: &[&str]) {
    scheduler.start_turn(0, 0, budget, usize::MAX);
    scheduler.declare(&EventFilters::default(), &Vec::from_iter((0..).zip(members)));
    for (offset, &kind) in (0..).zip(kinds) {
        let key = format!("{offset}");
        let key = key.as_bytes();
        let new = NewEvent { id: "e", kind, key, time_ms: 0, headers: b"", payload: b"" };
        let records = Records::parse(single_event(TopicId::new(1), &new)).unwrap();
        let event = records.events().next().unwrap().unwrap();
        scheduler.add_scanned(ScannedEvent { at: at(offset), event, history: None });
    }
}

fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TopicId::new(1), Offset::new(offset))
}

/// The rows of one class may fill the memory, or each read.
#[test]
fn each_class_without_a_ready_key_gets_rows() {
    for (many, one) in [(NORMAL, HIGH), (HIGH, LOW)] {
        let mut scheduler = Scheduler::default();
        scheduler.require_rows();
        fill(&mut scheduler, &[with_priorities()], &[vec![many; 100], vec![one]].concat());
        let last = scheduler.get(scheduler.find(at(100)).unwrap()).key;
        let keys = scheduler.keys_of_starved_classes();
        assert!(keys.contains(&last) && keys.len() < 20, "{keys:?}");
    }
}

#[test]
fn the_highest_priority_among_the_versions_applies() {
    let mut scheduler = Scheduler::default();
    fill(&mut scheduler, &[without_priorities(), with_priorities()], &[HIGH, LOW]);
    let class = |offset| scheduler.get(scheduler.find(at(offset)).unwrap()).class;
    assert_eq!([class(0), class(1)], [PriorityClass::High, PriorityClass::Normal]);
}

/// Only a few hundred keys can be ready for the members of one version, and one class has more than that.
#[test]
fn each_class_reaches_the_only_version_that_handles_it() {
    let old = Declaration { handled: Some(filters(&["old.v1"])), ..Declaration::default() };
    let members = [with_priorities(), old];
    for (many, one, class) in [(NORMAL, HIGH, PriorityClass::High), (HIGH, LOW, PriorityClass::Low)]
    {
        let mut scheduler = Scheduler::default();
        fill(&mut scheduler, &members, &[vec![many; 400], vec![one]].concat());
        let last = scheduler.find(at(400));
        assert_eq!(scheduler.peek(0, AttemptKind::First, class), last);
        assert_eq!(scheduler.peek(1, AttemptKind::First, class), None);
    }
}
