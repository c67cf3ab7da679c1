//! Long jobs resume soon after a crash, and only the event that causes it is given up.

use tidings_core::declaration::Declaration;
use tidings_types::filter::EventFilter;
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::limits::{CRASH_RAMP_UP, EVENT_CRASHES_MAX};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::dispatcher::driver_test::{NODE, World};

const TICK_MS: u64 = 100;

/// Each worker of one process has a job that never ends.
struct Jobs {
    world: World,
    group: GroupId,
    topic: TopicId,
}

impl Jobs {
    fn new(mut world: World, n_jobs: u32) -> Self {
        world.fail_percent = 0;
        world.lead();
        world.heal();
        let group = world.groups[0];
        let topic = world.topics[0];
        world.command(Command::SetPaused { group: world.groups[1], is_paused: true });
        for number in 0..n_jobs {
            world.publish_keyed(topic, &[number.to_string()]);
        }
        Self { world, group, topic }
    }

    fn running(&self) -> Vec<PoisonEvent> {
        self.world.dispatcher.crash_suspects(self.group, NODE)
    }

    fn crash(&mut self, n_workers: u32) {
        let group = self.group;
        self.world.command(Command::SetPaused { group, is_paused: true });
        self.world.command(Command::ReportCrash {
            events: self.running(),
            may_be_late: false,
            client: None,
        });
        for worker in (0..n_workers).map(WorkerId::new) {
            self.world.lose_worker(NODE, group, worker);
            self.world.worker_up_at(NODE, group, worker);
        }
        self.world.command(Command::SetPaused { group, is_paused: false });
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.world.pass(TICK_MS);
            self.world.reply_to_read(false);
            self.world.transfer_all();
        }
    }

    fn given_up(&self) -> Vec<u64> {
        let events = self.world.state.groups().snapshots().swap_remove(0).poison_events;
        events
            .iter()
            .filter(|it| it.n_crashes >= EVENT_CRASHES_MAX)
            .map(|it| it.offset.get())
            .collect()
    }
}

#[test]
fn all_jobs_run_again_after_the_ramp_up() {
    for n_jobs in [8, 200] {
        let mut jobs = Jobs::new(World::new(7, n_jobs), n_jobs);
        jobs.crash(n_jobs);
        assert_eq!(jobs.running().len(), n_jobs as usize / 8);
        jobs.pass(millis(CRASH_RAMP_UP));
        assert_eq!(jobs.running().len(), n_jobs as usize);
    }
}

#[test]
fn a_new_process_takes_a_job_while_the_old_one_is_busy() {
    let mut jobs = Jobs::new(World::with_nodes(7, 1, 1), 2);
    jobs.pass(120_000);
    let Jobs { group, topic, .. } = jobs;
    let offset = Offset::new(1);
    let events = vec![PoisonEvent { group, topic, offset, n_crashes: 0 }];
    jobs.world.command(Command::ReportCrash { events, may_be_late: false, client: None });
    let new = NodeId::new(2);
    jobs.world.add_member(new);
    jobs.world.link(new);
    jobs.pass(10_000);
    assert_eq!(jobs.world.holder(group, topic, offset), None, "it may be in a crash loop");
    jobs.pass(10_000);
    assert_eq!(jobs.world.holder(group, topic, offset), Some(new));
}

#[test]
fn workers_that_start_one_by_one_do_not_delay_the_ramp_up() {
    let mut jobs = Jobs::new(World::new(7, 8), 8);
    let group = jobs.group;
    let events = jobs.running();
    jobs.world.command(Command::SetPaused { group, is_paused: true });
    jobs.world.command(Command::ReportCrash { events, may_be_late: false, client: None });
    for worker in (0..8).map(WorkerId::new) {
        jobs.world.lose_worker(NODE, group, worker);
    }
    jobs.world.command(Command::SetPaused { group, is_paused: false });
    for worker in (0..8).map(WorkerId::new) {
        jobs.world.worker_up_at(NODE, group, worker);
        jobs.pass(TICK_MS);
    }
    jobs.pass(millis(CRASH_RAMP_UP));
    assert_eq!(jobs.running().len(), 8);
}

#[test]
fn services_of_one_process_share_the_ramp_up() {
    let mut jobs = Jobs::new(World::new(7, 8), 8);
    let Jobs { group: first, topic, .. } = jobs;
    let second = jobs.world.groups[1];
    let suspect =
        |offset| PoisonEvent { group: second, topic, offset: Offset::new(offset), n_crashes: 0 };
    let events = (0..8).map(suspect).collect();
    jobs.world.command(Command::ReportCrash { events, may_be_late: false, client: None });
    jobs.crash(8);
    jobs.world.command(Command::SetPaused { group: second, is_paused: false });
    jobs.pass(1_000);
    assert_eq!(jobs.world.dispatcher.crash_suspects(second, NODE).len(), 0);
    jobs.pass(millis(CRASH_RAMP_UP));
    for group in [first, second] {
        assert_eq!(jobs.world.dispatcher.crash_suspects(group, NODE).len(), 8);
    }
}

#[test]
fn a_service_without_a_free_worker_lets_other_services_ramp_up() {
    let mut jobs = Jobs::new(World::with_nodes(7, 1, 1), 2);
    jobs.pass(1_000);
    let Jobs { group: busy, topic, .. } = jobs;
    let idle = jobs.world.groups[1];
    for (group, offset) in [(busy, 1), (idle, 0), (idle, 1)] {
        let events = vec![PoisonEvent { group, topic, offset: Offset::new(offset), n_crashes: 0 }];
        jobs.world.command(Command::ReportCrash { events, may_be_late: false, client: None });
    }
    jobs.pass(1_000);
    jobs.world.command(Command::SetPaused { group: idle, is_paused: false });
    jobs.pass(1_000);
    assert_eq!(jobs.world.holder(idle, topic, Offset::new(0)), None);
    jobs.pass(millis(CRASH_RAMP_UP));
    assert_eq!(jobs.world.holder(idle, topic, Offset::new(0)), Some(NODE));
}

/// A silent instance stays a member for a minute, but it has no workers.
#[test]
fn events_that_no_worker_can_take_do_not_keep_their_turn() {
    let mut jobs = Jobs::new(World::with_nodes(7, 8, 2), 0);
    let Jobs { group, topic, .. } = jobs;
    let healthy = NodeId::new(2);
    let handling = |types: &[&str]| Declaration {
        handled: Some(types.iter().map(|it| EventFilter::of_type(it)).collect()),
        ..Declaration::default()
    };
    jobs.world.declare(NODE, group, handling(&["common.v1", "exclusive.v1"]));
    jobs.world.declare(healthy, group, handling(&["common.v1"]));
    jobs.world.command(Command::SetPaused { group, is_paused: true });
    for worker in (0..8).map(WorkerId::new) {
        jobs.world.lose_worker(NODE, group, worker);
    }
    for (event_type, key) in [("exclusive.v1", "a"), ("exclusive.v1", "b"), ("common.v1", "c")] {
        jobs.world.event_type = event_type;
        jobs.world.publish_keyed(topic, &[key]);
    }
    let suspect = |offset| PoisonEvent { group, topic, offset: Offset::new(offset), n_crashes: 0 };
    let events = (0..3).map(suspect).collect();
    jobs.world.command(Command::ReportCrash { events, may_be_late: false, client: None });
    jobs.world.command(Command::SetPaused { group, is_paused: false });
    jobs.pass(millis(CRASH_RAMP_UP));
    assert_eq!(jobs.world.holder(group, topic, Offset::new(2)), Some(healthy));
}

#[test]
fn healthy_jobs_resume_together_after_a_second_crash() {
    let mut jobs = Jobs::new(World::new(7, 8), 8);
    jobs.crash(8);
    jobs.pass(120_000);
    jobs.crash(8);
    jobs.pass(millis(CRASH_RAMP_UP));
    assert_eq!(jobs.running().len(), 8);
}

#[test]
fn only_the_poison_event_is_given_up_and_the_others_then_resume() {
    for (n_jobs, poison, crashes_after_ms) in
        [(8, 0, 20_000), (8, 4, 20_000), (8, 7, 20_000), (8, 4, 500), (200, 77, 90_000)]
    {
        let mut jobs = Jobs::new(World::new(7, n_jobs), n_jobs);
        let deadline_ms = jobs.world.now_ms + 15 * 60_000;
        for n_crashes in 1.. {
            while jobs.running().iter().all(|it| it.offset.get() != poison) {
                assert!(jobs.world.now_ms < deadline_ms, "job {poison} is not found");
                jobs.pass(TICK_MS);
            }
            // Real run times vary a little.
            jobs.pass(crashes_after_ms + n_crashes % 2 * 300);
            jobs.crash(n_jobs);
            assert!(n_crashes <= 6, "job {poison} keeps crashing its process");
            if !jobs.given_up().is_empty() {
                break;
            }
        }
        assert_eq!(jobs.given_up(), [poison]);
        jobs.pass(30_000);
        let n_running = jobs.running().iter().filter(|it| it.offset.get() != poison).count();
        assert_eq!(n_running, n_jobs as usize - 1);
    }
}
