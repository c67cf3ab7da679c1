//! An event that was running in two crashes has its process to itself.

use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::{Command, PoisonEvent};
use tidings_types::limits::{ISOLATION_QUIET, ISOLATION_WAIT_MAX, POISON_EVENT_ALONE_MAX};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::dispatcher::driver_test::{NODE, World};

const N_WORKERS: u32 = 4;

/// Two groups in the same processes read one topic. Its first event was running in two crashes of the first group.
struct Case {
    world: World,
    group: GroupId,
    other_group: GroupId,
    topic: TopicId,
}

impl Case {
    /// The other group has the event at a worker, which has not started it yet.
    fn new(mut world: World) -> Self {
        world.fail_percent = 0;
        world.lead();
        world.heal();
        let group = world.groups[0];
        let other_group = world.groups[1];
        let topic = world.topics[0];
        world.command(Command::SetPaused { group, is_paused: true });
        world.publish_keyed(topic, &["suspect"]);
        let mut case = Self { world, group, other_group, topic };
        case.report_crash(0);
        case.report_crash(1);
        case.world.command(Command::SetPaused { group, is_paused: false });
        case.world.transfer_all();
        case
    }

    fn report_crash(&mut self, n_crashes: u32) {
        let event =
            PoisonEvent { group: self.group, topic: self.topic, offset: Offset::ZERO, n_crashes };
        self.world.command(Command::ReportCrash {
            events: vec![event],
            may_be_late: false,
            client: None,
        });
    }

    fn n_crashes(&self) -> u32 {
        let snapshots = self.world.state.groups().snapshots();
        let snapshot = snapshots.iter().find(|it| it.group == self.group).unwrap();
        snapshot.poison_events.first().map_or(0, |event| event.n_crashes)
    }

    fn holder(&self, group: GroupId, offset: u64) -> Option<NodeId> {
        self.world.holder(group, self.topic, Offset::new(offset))
    }

    fn is_suspect_delivered(&self) -> bool {
        self.holder(self.group, 0).is_some()
    }

    /// Whether each of the two groups has got the second event.
    fn is_second_event_delivered(&self) -> [bool; 2] {
        [self.group, self.other_group].map(|group| self.holder(group, 1).is_some())
    }

    fn work(&mut self, group: GroupId) {
        (0..N_WORKERS).for_each(|worker| self.world.work_and_report(group, WorkerId::new(worker)));
    }

    fn start_suspect(&mut self) {
        self.work(self.other_group);
        self.world.pass(millis(ISOLATION_QUIET));
        assert!(self.is_suspect_delivered());
    }
}

#[test]
fn no_event_of_any_group_runs_beside_it_or_just_before_it() {
    let mut case = Case::new(World::new(7, N_WORKERS));
    case.world.publish_keyed(case.topic, &["second"]);
    case.world.pass(2 * millis(ISOLATION_QUIET));
    assert!(!case.is_suspect_delivered(), "the other group still has an event there");
    case.work(case.other_group);
    case.world.pass(millis(ISOLATION_QUIET) - 1);
    assert!(!case.is_suspect_delivered(), "the last handler may have left work behind");
    case.world.pass(1);
    assert!(case.is_suspect_delivered());
    assert_eq!(case.is_second_event_delivered(), [false; 2]);
    // A further worker would settle the second event.
    for worker in (0..N_WORKERS).map(WorkerId::new) {
        if case.is_suspect_delivered() {
            case.world.work_and_report(case.group, worker);
        }
    }
    assert_eq!(case.is_second_event_delivered(), [true; 2]);
    case.world.finish();
}

#[test]
fn other_processes_go_on() {
    let mut case = Case::new(World::with_nodes(7, N_WORKERS, 2));
    case.world.publish_keyed(case.topic, &["b", "c", "d"]);
    case.world.transfer_all();
    for group in [case.group, case.other_group] {
        assert!((1..4).all(|offset| case.holder(group, offset) == Some(NodeId::new(2))));
    }
    case.world.finish();
}

#[test]
fn a_new_leader_keeps_the_process_reserved() {
    let mut case = Case::new(World::new(7, N_WORKERS));
    case.start_suspect();
    case.world.follow();
    case.world.lead();
    case.world.link(NODE);
    case.world.publish_keyed(case.topic, &["second"]);
    for _ in 0..10 {
        case.world.transfer_all();
        case.world.reply_to_read(false);
    }
    assert_eq!(case.is_second_event_delivered(), [false; 2]);
    case.world.finish();
}

/// The event then runs beside others, so the next crash must not be its last.
#[test]
fn a_process_that_stays_busy_is_released_and_the_next_wait_is_longer() {
    let mut case = Case::new(World::new(7, N_WORKERS));
    case.world.publish_keyed(case.topic, &["second"]);
    case.world.pass(millis(ISOLATION_WAIT_MAX));
    assert_eq!((case.n_crashes(), case.is_second_event_delivered()), (1, [true; 2]));
    assert!(case.is_suspect_delivered());

    case.report_crash(1);
    (0..N_WORKERS)
        .for_each(|worker| case.world.lose_worker(NODE, case.group, WorkerId::new(worker)));
    (0..N_WORKERS)
        .for_each(|worker| case.world.worker_up_at(NODE, case.group, WorkerId::new(worker)));
    case.world.pass(2 * millis(ISOLATION_WAIT_MAX) - 1);
    assert_eq!(case.n_crashes(), 2);
    case.world.pass(1);
    assert_eq!(case.n_crashes(), 1);
}

#[test]
fn a_long_handler_holds_its_process_only_for_a_while() {
    let mut case = Case::new(World::new(7, N_WORKERS));
    case.start_suspect();
    case.world.publish_keyed(case.topic, &["second"]);
    case.world.pass(millis(POISON_EVENT_ALONE_MAX) - 1);
    assert_eq!((case.n_crashes(), case.is_second_event_delivered()), (2, [false; 2]));
    case.world.pass(1);
    assert_eq!((case.n_crashes(), case.is_second_event_delivered()), (1, [true; 2]));
}

#[test]
fn a_handler_that_only_fails_is_not_isolated_again() {
    let mut case = Case::new(World::new(7, N_WORKERS));
    case.start_suspect();
    case.world.poison = Some(key_hash(b"suspect", ""));
    case.work(case.group);
    assert_eq!(case.n_crashes(), 1);
}
