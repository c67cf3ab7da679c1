//! Tests of supervision, with a supervisor that follows it and children that exit at random.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use tidings_types::limits::RESTART_DELAY_MAX;

use crate::supervision::{ExitReason, Health, Restart, Strategy, Supervision, SupervisorAction};

/// A supervisor that carries out the actions, and its children.
struct World {
    supervision: Supervision,
    actions: Vec<SupervisorAction>,
    now: Duration,
    up: BTreeSet<usize>,
    /// Children that were asked to stop and have not.
    asked: BTreeSet<usize>,
    due: Vec<(usize, u64)>,
    /// All started children, in order.
    started: Vec<usize>,
    has_escalated: bool,
}

impl World {
    fn new(strategy: Strategy, restarts: &[Restart]) -> Self {
        let mut actions = Vec::new();
        let supervision = Supervision::new(strategy, None, restarts, &mut actions);
        let up = BTreeSet::new();
        let asked = BTreeSet::new();
        let due = Vec::new();
        let started = Vec::new();
        let now = Duration::ZERO;
        let mut world =
            Self { supervision, actions, now, up, asked, due, started, has_escalated: false };
        world.run_actions();
        world.pass_delays();
        world
    }

    fn run_actions(&mut self) {
        for action in std::mem::take(&mut self.actions) {
            match action {
                SupervisorAction::Stop(idx) => {
                    assert!(self.up.contains(&idx), "only a running child can be asked to stop");
                    assert!(self.asked.insert(idx), "a child is asked only once");
                }
                SupervisorAction::Start { idx, ticket, .. } => self.due.push((idx, ticket)),
                SupervisorAction::Escalate(_) => self.has_escalated = true,
            }
        }
    }

    /// All delays have passed.
    fn pass_delays(&mut self) {
        for (idx, ticket) in std::mem::take(&mut self.due) {
            if self.supervision.starts(idx, ticket, self.now) {
                assert!(self.up.insert(idx), "two incarnations of one child overlap");
                self.started.push(idx);
            }
        }
    }

    fn exit(&mut self, idx: usize, exit_reason: ExitReason) {
        self.up.remove(&idx);
        self.asked.remove(&idx);
        self.supervision.ended(idx, exit_reason, self.now, &mut self.actions);
        self.run_actions();
    }

    /// All children that were asked to stop do so, and all delays pass.
    fn settle(&mut self) {
        while let Some(idx) = self.asked.first().copied() {
            self.exit(idx, ExitReason::Done);
        }
        self.pass_delays();
    }
}

const PERMANENT: [Restart; 4] = [Restart::Permanent; 4];

/// Each strategy must restart the right children, and only after all of them have exited.
#[test]
fn each_strategy_restarts_the_right_children() {
    let expected: [(Strategy, &[usize]); 3] = [
        (Strategy::OneForOne, &[1]),
        (Strategy::OneForAll, &[0, 1, 2, 3]),
        (Strategy::RestForOne, &[1, 2, 3]),
    ];
    for (strategy, restarted) in expected {
        let mut world = World::new(strategy, &PERMANENT);
        world.started.clear();
        world.exit(1, ExitReason::Crashed);
        world.pass_delays();
        let is_alone = strategy == Strategy::OneForOne;
        assert_eq!(
            world.started.is_empty(),
            !is_alone,
            "no child starts before the others have exited"
        );
        world.settle();
        assert_eq!(world.started, restarted, "{strategy:?}");
        assert_eq!(world.up.len(), 4);
    }
}

/// A child that has finished must not restart if it is transient or temporary. A child that has
/// crashed must not restart if it is temporary. It must not restart with other children either.
#[test]
fn children_restart_according_to_their_kind() {
    for (restart, after_done, after_crash) in [
        (Restart::Permanent, true, true),
        (Restart::Transient, false, true),
        (Restart::Temporary, false, false),
    ] {
        for (exit_reason, is_back) in
            [(ExitReason::Done, after_done), (ExitReason::Crashed, after_crash)]
        {
            let mut world = World::new(Strategy::OneForAll, &[restart, Restart::Permanent]);
            world.exit(0, exit_reason);
            world.settle();
            assert_eq!(world.up.contains(&0), is_back, "{restart:?}, {exit_reason:?}");
            world.exit(1, ExitReason::Crashed);
            world.settle();
            assert_eq!(
                world.up.contains(&0),
                is_back,
                "{restart:?}, {exit_reason:?}, with the others"
            );
        }
    }
}

/// A crash that was caused by an event must not count against the worker. It must restart at once,
/// however often that happens.
#[test]
fn crashes_caused_by_events_do_not_count() {
    let mut world = World::new(Strategy::OneForOne, &PERMANENT);
    for _ in 0..50 {
        world.supervision.ended(2, ExitReason::OverEvent, world.now, &mut world.actions);
        assert!(matches!(
            world.actions[..],
            [SupervisorAction::Start { idx: 2, after: Duration::ZERO, .. }]
        ));
        world.up.remove(&2);
        world.run_actions();
        world.pass_delays();
    }
}

/// An actor that connects when it starts must not flood a server that fails every query.
#[test]
fn an_actor_that_never_replies_backs_off_until_it_does() {
    let mut world = World::new(Strategy::OneForOne, &PERMANENT);
    let mut delay_after = |reason| {
        world.supervision.ended(2, reason, world.now, &mut world.actions);
        let [SupervisorAction::Start { after, .. }] = world.actions[..] else { panic!() };
        world.up.remove(&2);
        world.run_actions();
        world.pass_delays();
        after.as_millis()
    };
    let delays = [(); 11].map(|()| delay_after(ExitReason::OverFirstCall));
    assert_eq!(delays, [0, 0, 0, 0, 0, 100, 200, 400, 800, 1_000, 1_000]);
    assert_eq!(delay_after(ExitReason::OverEvent), 0);
    assert_eq!(delay_after(ExitReason::OverFirstCall), 0);
}

#[test]
fn a_failing_child_restarts_for_ever_and_shows_until_it_is_up() {
    for (strategy, health) in [
        (Strategy::OneForOne, Health::Degraded(0)),
        (Strategy::OneForAll, Health::Down(0)),
        (Strategy::RestForOne, Health::Down(0)),
    ] {
        let mut world = World::new(strategy, &PERMANENT);
        for _ in 0..1_000 {
            world.exit(0, ExitReason::Crashed);
            world.now += RESTART_DELAY_MAX;
            world.settle();
            world.supervision.came_up(1);
            assert_eq!((world.up.len(), world.supervision.health(1)), (4, health), "{strategy:?}");
        }
        world.supervision.came_up(0);
        assert_eq!(world.supervision.health(1), Health::Healthy);
        world.exit(0, ExitReason::Crashed);
        assert_eq!(world.supervision.health(1), Health::Healthy, "one crash is no outage");
    }
}

/// A service that is down is not ready, and gives up its partitions at a broker.
#[test]
fn a_bad_event_does_not_take_a_degraded_service_down() {
    let mut world = World::new(Strategy::OneForOne, &[Restart::Permanent; 2]);
    world.supervision.came_up(1);
    world.exit(0, ExitReason::Crashed);
    world.exit(1, ExitReason::OverEvent);
    assert_eq!(world.supervision.health(1), Health::Degraded(0));
    world.pass_delays();
    world.exit(1, ExitReason::Crashed);
    assert_eq!(world.supervision.health(1), Health::Down(0));
}

#[test]
fn a_permanent_task_fails_only_if_it_returns_at_once() {
    for (uptime_ms, health) in [(1_000, Health::Healthy), (0, Health::Down(0))] {
        let mut world = World::new(Strategy::OneForOne, &[Restart::Permanent]);
        world.now += Duration::from_millis(uptime_ms);
        world.exit(0, ExitReason::Done);
        assert_eq!(world.supervision.health(1), health);
    }
}

/// Only one unbroken series of crashes counts. The other children are asked to stop, and none of them restarts.
#[test]
fn a_child_that_keeps_crashing_escalates_if_the_author_wants_that() {
    let mut world = World::new(Strategy::OneForOne, &PERMANENT);
    world.supervision.escalate_after = Some(RESTART_DELAY_MAX * 3);
    for is_up_first in [false, false, true, false, false] {
        if is_up_first {
            world.supervision.came_up(3);
        }
        world.exit(3, ExitReason::Crashed);
        world.now += RESTART_DELAY_MAX;
        world.pass_delays();
    }
    assert!(!world.has_escalated);
    world.exit(3, ExitReason::Crashed);
    assert!(world.has_escalated && !world.supervision.is_over());
    assert_eq!(world.supervision.health(0), Health::Down(3), "it has not recovered");
    assert_eq!(world.asked, BTreeSet::from([0, 1, 2]));
    world.settle();
    assert!(world.supervision.is_over() && world.up.is_empty());
}

/// A child that crashes while other children are stopping must join their restart, and not start
/// separately. A start that was due must be dropped.
#[test]
fn crashes_during_a_joint_restart_join_it() {
    let mut world = World::new(Strategy::RestForOne, &PERMANENT);
    world.started.clear();
    world.exit(2, ExitReason::Crashed);
    assert_eq!(world.asked, BTreeSet::from([3]));
    world.exit(1, ExitReason::Crashed);
    assert_eq!(world.asked, BTreeSet::from([3]));
    world.exit(3, ExitReason::Crashed);
    assert!(world.due.len() == 3 && world.started.is_empty());
    world.exit(0, ExitReason::Crashed);
    world.settle();
    assert_eq!(world.started, [0, 1, 2, 3], "the starts that were due are dropped");
}

proptest! {
    /// Children exit at random. Two incarnations of a child must never overlap, and no child may be
    /// asked to stop twice (the test supervisor checks both). In the end each permanent child must
    /// be running, unless a child has escalated.
    #[test]
    fn all_children_run_or_have_stopped_in_the_end(
        strategy in prop_oneof![
            Just(Strategy::OneForOne), Just(Strategy::OneForAll), Just(Strategy::RestForOne)
        ],
        restarts in prop::collection::vec(
            prop_oneof![
                Just(Restart::Permanent), Just(Restart::Transient), Just(Restart::Temporary)
            ],
            1..6,
        ),
        steps in prop::collection::vec((0..6_usize, 0..5_u8, 0..4_000_u64), 0..80),
        escalate_after in prop::option::of(0..60_u64),
    ) {
        let mut world = World::new(strategy, &restarts);
        world.supervision.escalate_after = escalate_after.map(Duration::from_secs);
        for (child, what, wait_ms) in steps {
            world.now += Duration::from_millis(wait_ms);
            let up: Vec<usize> = world.up.iter().copied().collect();
            let picked = up.get(child % up.len().max(1)).copied();
            match (what, picked) {
                (0, Some(idx)) => world.exit(idx, ExitReason::Done),
                (1, Some(idx)) => world.exit(idx, ExitReason::OverEvent),
                (2, Some(idx)) => world.exit(idx, ExitReason::Crashed),
                (3, _) => world.pass_delays(),
                _ => {
                    if let Some(idx) = world.asked.first().copied() {
                        world.exit(idx, ExitReason::Crashed);
                    }
                }
            }
        }
        world.settle();
        prop_assert!(world.asked.is_empty());
        let n_permanent = restarts.iter().filter(|it| **it == Restart::Permanent).count();
        if world.has_escalated {
            prop_assert!(world.up.is_empty() && world.supervision.is_over());
        } else {
            let is_up = |idx: &usize| world.up.contains(idx);
            let permanent = (0..restarts.len()).filter(|&idx| restarts[idx] == Restart::Permanent);
            prop_assert_eq!(permanent.filter(is_up).count(), n_permanent);
        }
    }
}
