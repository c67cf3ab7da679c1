//! Members that are suspended, send invalid messages, or crash.

use std::time::Duration;

use tidings_core::declaration::Declaration;
use tidings_core::session::{
    BATCHES_MAX, BadMessage, MemberService, Resume, ResumeBatch, ResumeEvent, SessionId, ToLeader,
    ToMember,
};
use tidings_core::worker_batches::{BatchId, BatchReport, DeliveryResult, Outcome};
use tidings_state_machine::EventState;
use tidings_types::id::{GroupId, Incarnation, NodeId, TopicId, TypeHash, WorkerId};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::{Command, DeadReason, PoisonEvent};
use tidings_types::limits::{
    DELIVERY_EVENTS_MAX, ENTRY_BYTES_MAX, GROUP_WORKERS_MAX, INSTANCE_RESUMES_BYTES_MAX,
    MEMBER_TIMEOUT, POISON_EVENT_ALONE_MAX, POISON_EVENT_RESTART_WAIT, RESUME_BATCHES_MAX,
    RESUME_EVENTS_MAX,
};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::{Rng, SplitMix};

use crate::dispatcher::driver_test::{NODE, World};
use crate::dispatcher::events::tracked_events::Stage;

/// A world in which one member has got the first event of a topic.
struct EventAtMember {
    world: World,
    group: GroupId,
    topic: TopicId,
    holder: NodeId,
}

/// A world with a paused group, and a topic that the group reads.
struct PausedGroup {
    world: World,
    group: GroupId,
    topic: TopicId,
}

/// One of two members holds an event and has not started it.
fn one_event_at_one_of_two() -> EventAtMember {
    let mut world = World::with_nodes(7, 1, 2);
    world.fail_percent = 0;
    world.lead();
    world.heal();
    let group = world.groups[0];
    let topic = world.topics[0];
    world.publish(topic, 1, 1);
    world.transfer_all();
    let holder = world.holder(group, topic, Offset::ZERO).unwrap();
    EventAtMember { world, group, topic, holder }
}

/// A member is suspended during an event, for longer than its lease. It must be removed, the event
/// must be delivered to the other member, and only one completion may count. Then the first member
/// continues and ends the event.
#[test]
fn suspended_member_past_its_lease_is_fenced() {
    let EventAtMember { mut world, group, topic, holder: sleeper } = one_event_at_one_of_two();
    let worker = WorkerId::new(0);
    world.work_at(sleeper, group, worker);
    assert!(world.is_running(sleeper, group, topic, Offset::ZERO));
    world.processes.get_mut(&sleeper).unwrap().is_suspended = true;
    let n_passes = MEMBER_TIMEOUT.as_millis() as u64 / 10 + 20;
    for _ in 0..n_passes {
        world.pass(10);
        world.transfer_all();
        world.run_commands();
    }
    let other = world.holder(group, topic, Offset::ZERO).unwrap();
    assert_ne!(other, sleeper, "it is delivered to the running member");
    world.work_at(other, group, worker);
    world.work_at(other, group, worker);
    world.take_report_at(other, group, worker);
    world.transfer_all();
    assert_eq!(world.proposals.len(), 1);
    world.processes.get_mut(&sleeper).unwrap().is_suspended = false;
    world.work_at(sleeper, group, worker);
    world.take_report_at(sleeper, group, worker);
    world.transfer_all();
    assert_eq!(world.proposals.len(), 1, "the outcome of the suspended member counts, too");
    world.apply_proposals(1);
    assert!(world.is_acked(group, topic, Offset::ZERO));
    world.finish();
}

/// The member that panics gets first attempts out of turn, because its retry waits for the other member. When they
/// return, the turn must stay with that retry.
#[test]
fn member_that_panics_does_not_take_the_turn_of_a_retry() {
    let EventAtMember { mut world, group, topic, holder: broken } = one_event_at_one_of_two();
    let healthy = NodeId::new(3 - broken.get());
    let worker = WorkerId::new(0);
    world.is_instant = true;
    world.publish_keyed(topic, &["a", "b", "c", "d"]);
    world.work_at(healthy, group, worker);
    world.work_at(broken, group, worker);
    world.crash_at(broken, group, worker);
    world.apply_proposals(9);
    world.pass(150);
    world.work_at(healthy, group, worker);
    world.take_report_at(healthy, group, worker);
    assert_eq!(world.holder(group, topic, Offset::ZERO), Some(healthy));
    world.finish();
}

/// The other member has got the event and returned it. It may have run there, so the old success must not count.
#[test]
fn returning_member_loses_an_event_that_another_member_has_got() {
    let EventAtMember { mut world, group, topic, holder: away } = one_event_at_one_of_two();
    let worker = WorkerId::new(0);
    world.work_at(away, group, worker);
    world.leave(group, away);
    world.transfer_all();
    let other = world.holder(group, topic, Offset::ZERO).unwrap();
    world.lose_worker(other, group, worker);
    world.work_at(away, group, worker);
    world.take_report_at(away, group, worker);
    world.transfer_all();
    world.run_commands();
    world.transfer_all();
    assert_eq!((world.proposals.len(), world.holder(group, topic, Offset::ZERO)), (0, Some(away)));
    world.finish();
}

/// The join command of a member arrives again after its removal, of which it does not know. It
/// holds an event that another member has handled meanwhile. The next leader learns of that only
/// when the other member resumes. Until then the first member must start nothing, although it would
/// have a lease as a member.
#[test]
fn late_join_does_not_undo_a_removal() {
    let EventAtMember { mut world, group, topic, holder: away } = one_event_at_one_of_two();
    let worker = WorkerId::new(0);
    let incarnation = Incarnation::new(world.processes[&away].incarnation);
    world.break_link(away);
    world.leave(group, away);
    world.transfer_all();
    let other = world.holder(group, topic, Offset::ZERO).unwrap();
    assert_ne!(other, away);
    world.work_at(other, group, worker);
    world.work_at(other, group, worker);
    assert!(
        !world.is_running(other, group, topic, Offset::ZERO),
        "the other member has handled it"
    );
    world.command(Command::JoinGroup { group, node: away, incarnation, n_removals: 0 });

    world.break_link(other);
    world.follow();
    world.lead();
    world.link(away);
    world.transfer_all();
    world.pass(10);
    world.transfer_all();
    world.work_at(away, group, worker);
    assert!(!world.is_running(away, group, topic, Offset::ZERO));
    world.heal();
    world.finish();
}

/// A process joined, and was removed before it reported that its service is up. It must be told:
/// otherwise it would wait for events, and never join again.
#[test]
fn service_that_starts_after_its_removal_joins_again() {
    let mut world = World::new(7, 1);
    world.lead();
    let group = world.groups[0];
    world.leave(group, NODE);
    let session = SessionId { incarnation: Incarnation::new(1), number: 1_000 };
    let resume = Resume { is_last: true, ..Resume::default() };
    let now = world.clocks();
    for message in
        [ToLeader::Resume(resume), ToLeader::ServiceUp { group, declaration: Box::default() }]
    {
        world.dispatcher.member_message(now, NODE, session, message).unwrap();
    }
    let removed = ToMember::Removed { group, n_removals: 1 };
    let sent = &world.dispatcher.outbox().messages;
    assert!(sent.iter().any(|(.., message)| *message == removed), "{sent:?}");
}

/// Nothing is delivered to the group yet, and handlers will not fail.
fn paused_world(n_workers: u32) -> PausedGroup {
    let mut world = World::new(7, n_workers);
    world.fail_percent = 0;
    world.lead();
    let group = world.groups[0];
    let topic = world.topics[0];
    world.command(Command::SetPaused { group, is_paused: true });
    PausedGroup { world, group, topic }
}

/// Events that were running when a process crashed must be delivered one at a time, and in a batch
/// of their own. An event that has crashed three processes must not reach its handler again.
#[test]
fn poison_events_are_delivered_alone() {
    let PausedGroup { mut world, group, topic } = paused_world(8);
    world.publish_keyed(topic, &["a", "b", "c", "d", "e", "f"]);
    for (offset, n_crashes) in [(1, 0), (2, 0), (3, 0), (3, 1), (3, 2)] {
        let poison_event = PoisonEvent { group, topic, offset: Offset::new(offset), n_crashes };
        world.command(Command::ReportCrash {
            events: vec![poison_event],
            may_be_late: false,
            client: None,
        });
    }
    let in_flight = |world: &World| -> Vec<u64> {
        (0..6).filter(|at| world.holder(group, topic, Offset::new(*at)).is_some()).collect()
    };
    world.command(Command::SetPaused { group, is_paused: false });
    assert_eq!(in_flight(&world), [0, 1, 4, 5]);
    world.pass(POISON_EVENT_ALONE_MAX.as_millis() as u64);
    assert_eq!(world.last_batch, [2]);
    assert_eq!(in_flight(&world), [0, 1, 2, 4, 5], "one that never ends holds nobody back");
    world.run(|_| false);
    assert!(world.is_dead(group, topic, Offset::new(3)));
    assert!([0, 1, 2, 4, 5].into_iter().all(|at| world.is_acked(group, topic, Offset::new(at))));
    assert!(world.started.iter().all(|seen| (seen.0, seen.2) != (group, Offset::new(3))));
}

/// After a crash, a service has no workers until the read model of its process has caught up. If it took the turn,
/// a read model with a possible poison event would never catch up.
#[test]
fn group_without_workers_takes_no_poison_turn() {
    let PausedGroup { mut world, group: waiting, topic } = paused_world(1);
    let read_model = world.groups[1];
    world.command(Command::SetPaused { group: read_model, is_paused: true });
    world.lose_worker(NODE, waiting, WorkerId::new(0));
    world.publish_keyed(topic, &["a"]);
    for group in [waiting, read_model] {
        let poison_event = PoisonEvent { group, topic, offset: Offset::ZERO, n_crashes: 0 };
        world.command(Command::ReportCrash {
            events: vec![poison_event],
            may_be_late: false,
            client: None,
        });
        world.command(Command::SetPaused { group, is_paused: false });
    }
    assert_eq!(world.holder(read_model, topic, Offset::ZERO), Some(NODE));
    world.finish();
}

/// The member that handles a possible poison event crashes, and is not restarted yet.
fn poison_event_at_a_crashed_member() -> EventAtMember {
    let mut world = World::with_nodes(7, 1, 3);
    world.fail_percent = 0;
    world.lead();
    world.heal();
    let group = world.groups[0];
    let topic = world.topics[0];
    world.command(Command::SetPaused { group, is_paused: true });
    world.publish_keyed(topic, &["poison"]);
    let poison_event = PoisonEvent { group, topic, offset: Offset::ZERO, n_crashes: 0 };
    world.command(Command::ReportCrash {
        events: vec![poison_event],
        may_be_late: false,
        client: None,
    });
    world.command(Command::SetPaused { group, is_paused: false });
    world.transfer_all();
    let crashed = world.holder(group, topic, Offset::ZERO).unwrap();
    world.kill(crashed);
    world.leave(group, crashed);
    world.transfer_all();
    EventAtMember { world, group, topic, holder: crashed }
}

/// An event that has probably crashed one node must not crash a second node meanwhile, because the
/// cluster would lose its majority. Other keys must go on.
#[test]
fn poison_event_waits_until_the_crashed_member_is_back() {
    let EventAtMember { mut world, group, topic, .. } = poison_event_at_a_crashed_member();
    world.publish_keyed(topic, &["healthy"]);
    world.transfer_all();
    let is_delivered = |world: &World, at| world.holder(group, topic, Offset::new(at)).is_some();
    assert_eq!((is_delivered(&world, 0), is_delivered(&world, 1)), (false, true));
    world.heal();
    assert!(is_delivered(&world, 0));
    world.finish();
}

/// A possible poison event has got its turn, and waits for a worker when a node crashes. It must not
/// start on another node either.
#[test]
fn poison_event_loses_its_turn_when_a_member_crashes() {
    let EventAtMember { mut world, group, topic, holder: busy } = one_event_at_one_of_two();
    world.publish_keyed(topic, &["second", "poison"]);
    let poison_event = PoisonEvent { group, topic, offset: Offset::new(2), n_crashes: 0 };
    world.command(Command::ReportCrash {
        events: vec![poison_event],
        may_be_late: false,
        client: None,
    });
    world.transfer_all();
    assert_eq!(world.holder(group, topic, Offset::new(2)), None, "both workers are busy");
    world.kill(busy);
    world.leave(group, busy);
    let other = world.holder(group, topic, Offset::new(1)).unwrap();
    for _ in 0..10 {
        world.work_at(other, group, WorkerId::new(0));
        world.take_report_at(other, group, WorkerId::new(0));
        world.transfer_all();
        world.apply_proposals(1_000);
    }
    let is_acked = |at| world.is_acked(group, topic, Offset::new(at));
    assert_eq!([0, 1, 2].map(is_acked), [true, true, false]);
    world.heal();
    world.finish();
}

/// The wait must outlast a change of leader, and end when an operator removes the node from the cluster.
#[test]
fn poison_event_waits_under_a_new_leader_until_the_node_is_removed() {
    let EventAtMember { mut world, group, topic, holder: crashed } =
        poison_event_at_a_crashed_member();
    world.follow();
    world.lead();
    for node in (1..=3).map(NodeId::new).filter(|node| *node != crashed) {
        world.link(node);
    }
    for _ in 0..10 {
        world.transfer_all();
        world.reply_to_read(false);
    }
    assert_eq!(world.holder(group, topic, Offset::ZERO), None);
    world.dispatcher.set_removed_nodes([crashed].into_iter());
    world.wake_early();
    assert!(world.holder(group, topic, Offset::ZERO).is_some());
}

/// A member reports as many events to a new leader as its group may track, and then returns them. They can start
/// again only once they are read, so the scan must not stop at the limit.
#[test]
fn resumed_events_at_the_reading_limit_do_not_stop_their_group() {
    let mut world = World::with_nodes(7, 4, 1);
    world.set_pools(1 << 20, 8);
    world.fail_percent = 0;
    world.lead();
    world.heal();
    let group = world.groups[0];
    let topic = world.topics[0];
    world.publish_keyed(topic, &["a", "b", "c", "d"]);
    world.transfer_all();
    world.follow();
    world.lead();
    world.link(NODE);
    world.transfer_all();
    assert_eq!(world.dispatcher.groups[&group].scheduler.n_unread(), 4);
    (0..4).for_each(|worker| world.lose_worker(NODE, group, WorkerId::new(worker)));
    world.finish();
}

/// A node that never comes back must not block the key of a possible poison event for ever.
#[test]
fn poison_event_does_not_wait_for_a_member_that_is_gone() {
    let EventAtMember { mut world, group, topic, .. } = poison_event_at_a_crashed_member();
    world.pass(POISON_EVENT_RESTART_WAIT.as_millis() as u64 - 1);
    assert_eq!(world.holder(group, topic, Offset::ZERO), None);
    world.pass(1);
    assert!(world.holder(group, topic, Offset::ZERO).is_some());
}

/// A possible poison event holds back later events of its key, so it must also be delivered while
/// there is always something else to do.
#[test]
fn poison_events_are_delivered_although_all_workers_are_busy() {
    let PausedGroup { mut world, group, topic } = paused_world(1);
    world.publish_keyed(topic, &["a", "b"]);
    let poison_event =
        |offset| PoisonEvent { group, topic, offset: Offset::new(offset), n_crashes: 0 };
    world.command(Command::ReportCrash {
        events: vec![poison_event(0), poison_event(1)],
        may_be_late: false,
        client: None,
    });
    world.publish_keyed(topic, &["c", "d", "e"]);
    world.command(Command::SetPaused { group, is_paused: false });
    for n in 0..100 {
        world.publish_keyed(topic, &[&format!("key {n}")]);
        world.reply_to_read(false);
        world.work_at(NODE, group, WorkerId::new(0));
        world.take_report_at(NODE, group, WorkerId::new(0));
        world.apply_proposals(1_000);
    }
    assert!([0, 1].into_iter().all(|at| world.is_acked(group, topic, Offset::new(at))));
}

/// An event that was given up must not be handled again, also if the report of a crash is the first
/// thing that a new leader learns about the event.
#[test]
fn given_up_event_stays_given_up_after_a_crash() {
    let PausedGroup { mut world, group, topic } = paused_world(1);
    world.publish_keyed(topic, &["a", "a"]);
    world.follow();
    world.give_up_elsewhere(group, topic, 0, "a");
    world.lead();
    let poison_event = PoisonEvent { group, topic, offset: Offset::ZERO, n_crashes: 0 };
    world.command(Command::ReportCrash {
        events: vec![poison_event],
        may_be_late: false,
        client: None,
    });
    world.command(Command::SetPaused { group, is_paused: false });
    world.run(|_| false);
    assert!(world.is_dead(group, topic, Offset::ZERO));
    assert!(world.is_acked(group, topic, Offset::new(1)));
    assert!(world.started.iter().all(|seen| (seen.0, seen.2) != (group, Offset::ZERO)));
    let dead_letter = world.dead_letters(group).next().unwrap();
    assert_eq!(dead_letter.message, "too often", "the crash is not why it was given up");
}

/// A new leader must know that an event that a member still handles is a possible poison event, and
/// must deliver no other possible poison event beside it.
#[test]
fn poison_events_stay_alone_after_a_change_of_leader() {
    let PausedGroup { mut world, group, topic } = paused_world(8);
    world.publish_keyed(topic, &["a", "b"]);
    let poison_event =
        |offset| PoisonEvent { group, topic, offset: Offset::new(offset), n_crashes: 0 };
    world.command(Command::ReportCrash {
        events: vec![poison_event(0), poison_event(1)],
        may_be_late: false,
        client: None,
    });
    world.command(Command::SetPaused { group, is_paused: false });
    let is_in_flight = |world: &World, at| world.holder(group, topic, Offset::new(at)).is_some();
    assert!(is_in_flight(&world, 0) && !is_in_flight(&world, 1));
    world.follow();
    world.lead();
    world.run(|world| {
        assert!(!is_in_flight(world, 0) || !is_in_flight(world, 1));
        false
    });
    assert!(world.is_acked(group, topic, Offset::new(1)));
}

/// A crash is reported late, when another member already handles the event. Its success must count
/// under the next leader too.
#[test]
fn crash_that_is_reported_late_repeats_nothing() {
    for is_handled in [false, true] {
        let mut world = World::with_nodes(7, 1, 1);
        world.fail_percent = 0;
        world.lead();
        world.heal();
        let group = world.groups[0];
        let topic = world.topics[0];
        let worker = WorkerId::new(0);
        world.publish_keyed(topic, &["k"]);
        world.transfer_all();
        // The second report counts as a failed attempt.
        for n_crashes in [0, 1] {
            let poison_event = PoisonEvent { group, topic, offset: Offset::ZERO, n_crashes };
            world.command(Command::ReportCrash {
                events: vec![poison_event],
                may_be_late: false,
                client: None,
            });
        }
        if is_handled {
            world.work_at(NODE, group, worker);
            world.work_at(NODE, group, worker);
        }
        world.follow();
        world.lead();
        world.finish();
        let runs = world.delivered.iter().filter(|seen| (seen.0, seen.1) == (group, topic));
        assert_eq!(runs.count(), 1, "is_handled: {is_handled}");
    }
}

/// Attempts on an event that always fails must be counted across changes of leader. In the end
/// later events of its key must be delivered, and other keys must never wait. The leader changes
/// before each attempt.
#[test]
fn poison_event_keeps_its_attempts_across_leaders() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.poison = Some(key_hash(b"bad", ""));
    world.lead();
    let group = world.groups[0];
    let topic = world.topics[0];
    world.publish_keyed(topic, &["bad", "good", "bad"]);
    for n in 1..6_u32 {
        let until_ms = world.now_ms + 61_000;
        world.run(|world| {
            until_ms <= world.now_ms || {
                let event_state =
                    world.state.subscriptions().event_state(group, topic, Offset::ZERO);
                matches!(event_state, EventState::Waiting { attempts, .. } if n <= attempts)
            }
        });
        let event_state = world.state.subscriptions().event_state(group, topic, Offset::ZERO);
        assert!(matches!(event_state, EventState::Waiting { attempts, .. } if attempts == n));
        world.run_without_log();
        world.apply_proposals(usize::MAX);
        assert!(world.is_acked(group, topic, Offset::new(1)));
        world.follow();
        world.lead();
    }
    let behind = world.state.subscriptions().event_state(group, topic, Offset::new(2));
    assert!(matches!(behind, EventState::Waiting { attempts: 0, .. }), "{behind:?}");
    world.dead_letter_percent = 100;
    let until_ms = world.now_ms + 120_000;
    world.run(|world| until_ms <= world.now_ms);
    assert!(world.is_dead(group, topic, Offset::ZERO));
    assert_ne!(
        world.state.subscriptions().event_state(group, topic, Offset::new(2)),
        behind,
        "later events of its key are delivered"
    );
    world.finish();
}

/// A panic must cost an attempt of the running event, and of no other event, with a full window
/// queued behind it.
#[test]
fn panic_with_many_queued_loses_nothing_else() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.lead();
    let group = world.groups[0];
    let topic = world.topics[0];
    let worker = WorkerId::new(0);
    for _ in 0..20 {
        world.publish(topic, 100, 1_000);
    }
    // The window grows while batches are quick.
    for _ in 0..600 {
        world.work_at(NODE, group, worker);
        world.take_report_at(NODE, group, worker);
    }
    assert!(world.dispatcher.observe(group).is_some_and(|observed| observed.n_in_flight > 200));
    world.work_at(NODE, group, worker);
    world.crash_at(NODE, group, worker);
    world.worker_up_if_down(NODE, group, worker);
    world.finish();
    assert!(world.n_failures_reported() <= 1, "only the running event is charged");
}

/// An event was redriven twice and became a dead letter in between. It must run again, even if the
/// member still has the outcome of the first redrive, because that was never confirmed.
#[test]
fn outcome_of_an_earlier_redrive_does_not_count() {
    let mut world = World::with_nodes(7, 1, 1);
    world.fail_percent = 0;
    world.dead_letter_percent = 100;
    world.lead();
    world.heal();
    let group = world.groups[0];
    let topic = world.topics[0];
    let worker = WorkerId::new(0);
    let handled = |world: &mut World| {
        world.transfer_all();
        for _ in 0..4 {
            world.work_at(NODE, group, worker);
        }
        world.take_report_at(NODE, group, worker);
        while world.transfer_to_leader(NODE) {}
        world.apply_proposals(usize::MAX);
    };
    world.publish_keyed(topic, &["k"]);
    handled(&mut world);
    world.redrive(group, 1);
    handled(&mut world);
    assert!(world.is_dead(group, topic, Offset::ZERO));
    // The confirmation is lost with the link.
    world.break_link(NODE);
    world.redrive(group, 1);
    world.link(NODE);
    handled(&mut world);
    let runs = world.delivered.iter().filter(|seen| (seen.0, seen.1) == (group, topic));
    assert_eq!(runs.count(), 3, "it runs once more");
    world.finish();
}

/// After a seek back, later events must run again, in order, and no other events. After a seek
/// forward, earlier events must be skipped. An event that is in flight meanwhile must not run twice
/// at the same time.
#[test]
fn seek_moves_the_group_position() {
    let mut world = World::new(7, 1);
    world.fail_percent = 0;
    world.lead();
    let group = world.groups[0];
    let topic = world.topics[0];
    let worker = WorkerId::new(0);
    world.drain(world.groups[1]);
    world.publish_keyed(topic, &["k"; 6]);
    world.run(|_| false);
    let seek = |world: &mut World, to: u64| {
        world.seek(group, topic, Offset::new(to));
    };
    let began = |world: &mut World| -> Vec<u64> {
        let began = std::mem::take(&mut world.started).into_iter();
        began.filter(|seen| (seen.0, seen.1) == (group, topic)).map(|seen| seen.2.get()).collect()
    };
    assert_eq!(began(&mut world), [0, 1, 2, 3, 4, 5]);
    world.may_repeat = true;
    seek(&mut world, 3);
    world.run(|_| false);
    assert_eq!(began(&mut world), [3, 4, 5]);

    world.publish_keyed(topic, &["k"; 3]);
    world.work_at(NODE, group, worker);
    assert_eq!(began(&mut world), [6], "one event is running, and two are waiting");
    seek(&mut world, 8);
    world.run(|_| false);
    assert_eq!(began(&mut world), [8]);

    world.turn(|it, now| it.set_on_hold(now, group, true));
    world.publish_keyed(topic, &["k"]);
    world.run(|_| false);
    assert!(
        began(&mut world).is_empty() && world.dispatcher.is_group_idle(group),
        "delivery is on hold"
    );
    world.turn(|it, now| it.set_on_hold(now, group, false));
    world.work_at(NODE, group, worker);
    assert!(!world.dispatcher.is_group_idle(group));
    world.turn(|it, now| it.set_on_hold(now, group, true));
    seek(&mut world, 7);
    world.run(|_| false);
    assert_eq!(began(&mut world), [9, 7, 8], "the running event was finished");
    world.finish();
}

/// A member that missed the confirmation of a dead letter reports it again after a seek. The event
/// must be handled anew all the same: the operator has just repaired the cause of its failure.
#[test]
fn failures_before_a_seek_do_not_count_after_it() {
    let EventAtMember { mut world, group, topic, holder } = one_event_at_one_of_two();
    let worker = WorkerId::new(0);
    world.dead_letter_percent = 100;
    world.work_at(holder, group, worker);
    world.work_at(holder, group, worker);
    world.take_report_at(holder, group, worker);
    while world.transfer_to_leader(holder) {}
    world.apply_proposals(1);
    assert!(world.is_dead(group, topic, Offset::ZERO));
    world.break_link(holder);
    world.dead_letter_percent = 0;
    world.may_repeat = true;
    world.seek(group, topic, Offset::ZERO);
    world.heal();
    world.run(|_| false);
    assert!(world.is_acked(group, topic, Offset::ZERO));
    world.finish();
}

struct InvalidPeer {
    world: World,
    n_sessions: u64,
}

impl InvalidPeer {
    fn new() -> Self {
        let mut world = World::new(7, 1);
        world.lead();
        let topic = world.topics[0];
        world.publish_keyed(topic, &["k"; 10]);
        Self { world, n_sessions: 1_000 }
    }

    /// Sends the messages in a new session, and returns why a message was refused.
    fn send(&mut self, messages: Vec<ToLeader>) -> Option<BadMessage> {
        self.n_sessions += 1;
        let session = SessionId { incarnation: Incarnation::new(1), number: self.n_sessions };
        let now = self.world.clocks();
        for message in messages {
            let result = self.world.dispatcher.member_message(now, NODE, session, message);
            self.world.dispatcher.advance(now);
            *self.world.dispatcher.outbox() = Default::default();
            if let Err(refused) = result {
                return Some(refused);
            }
        }
        None
    }
}

fn resume_batch(group: GroupId, topic: TopicId, offset: u64, batch: u64) -> ResumeBatch {
    let event = ResumeEvent {
        position: 0,
        topic,
        offset: Offset::new(offset),
        key_hash: key_hash(b"k", ""),
        type_hash: TypeHash::of("t.v1"),
        epoch: GroupEpoch::new(1),
        attempt: 1,
        redrive: None,
        result: None,
        change: None,
    };
    let worker = WorkerId::new(0);
    let batch = BatchId::new(batch);
    ResumeBatch {
        group,
        worker,
        batch,
        n_events: 1,
        n_reported: 0,
        is_in_doubt: false,
        events: vec![event],
    }
}

fn resume(group: GroupId, n_workers: usize, batches: Vec<ResumeBatch>) -> ToLeader {
    let declaration = Declaration::default();
    let n_workers = n_workers as u32;
    let services = vec![MemberService { group, is_draining: false, declaration, n_workers }];
    ToLeader::Resume(Resume {
        services,
        batches,
        newest_batch: BatchId::new(9),
        part_idx: 0,
        is_last: true,
    })
}

/// An impossible resume comes from another process, so it must be refused with a reason and not
/// cause a panic. The test sends each kind.
#[test]
fn impossible_resumes_are_refused() {
    let mut peer = InvalidPeer::new();
    let group = peer.world.groups[0];
    let topic = peer.world.topics[0];
    let valid = resume_batch(group, topic, 0, 1);
    let mut send = |n_workers, batches| peer.send(vec![resume(group, n_workers, batches)]);
    assert_eq!(send(1, vec![valid.clone()]), None);
    let deleted = GroupId::new(99);
    assert_eq!(send(1, vec![resume_batch(deleted, topic, 0, 1)]), None);
    let is_no_event = |why| matches!(why, Some(BadMessage::NoSuchEvent { .. }));
    assert!(is_no_event(send(1, vec![resume_batch(group, topic, 10, 1)])));
    let unsubscribed = TopicId::new(77);
    assert_eq!(send(1, vec![resume_batch(group, unsubscribed, 0, 1)]), None);
    let too_many = send(GROUP_WORKERS_MAX + 1, vec![]);
    assert!(matches!(too_many, Some(BadMessage::TooManyWorkers { .. })));
    let twice = send(1, vec![valid.clone(), resume_batch(group, topic, 1, 2), valid.clone()]);
    assert!(matches!(twice, Some(BadMessage::InvalidBatch { .. })));
    assert_eq!(
        send(1, vec![resume_batch(group, topic, 0, 1 << 62)]),
        Some(BadMessage::BatchIdTooLarge)
    );
    let many = (0..=RESUME_BATCHES_MAX as u64).map(|n| resume_batch(group, topic, 0, n)).collect();
    assert_eq!(send(1, many), Some(BadMessage::ResumeTooLarge));
    for change in [
        |batch: &mut ResumeBatch| batch.n_events = 0,
        |batch: &mut ResumeBatch| batch.n_events = 1_025,
        |batch: &mut ResumeBatch| batch.n_reported = 2,
        |batch: &mut ResumeBatch| batch.events.clear(),
        |batch: &mut ResumeBatch| batch.events[0].position = 1,
        |batch: &mut ResumeBatch| batch.events[0].attempt = 0,
        |batch: &mut ResumeBatch| batch.events[0].result = Some(DeliveryResult::Done),
    ] {
        let mut bad = valid.clone();
        change(&mut bad);
        assert!(matches!(send(1, vec![bad]), Some(BadMessage::InvalidBatch { .. })));
    }
}

/// A member claims to have got the highest possible batch id. The ids of other members must stay low, or their
/// next resumes would be refused.
#[test]
fn forged_batch_id_harms_no_other_member() {
    let EventAtMember { mut world, group, holder, .. } = one_event_at_one_of_two();
    let hostile = NodeId::instance(1);
    let now = world.clocks();
    let mut send = |number, newest| {
        let resume =
            Resume { newest_batch: BatchId::new(newest), is_last: true, ..Resume::default() };
        let session = SessionId { incarnation: Incarnation::new(1), number };
        world.dispatcher.member_message(now, hostile, session, ToLeader::Resume(resume))
    };
    assert_eq!(send(1, BATCHES_MAX), Err(BadMessage::BatchIdTooLarge));
    assert_eq!(send(2, BATCHES_MAX - 1), Ok(None));
    let session = SessionId { incarnation: Incarnation::new(1), number: 1_000 };
    world.dispatcher.member_message(now, holder, session, resume(group, 1, Vec::new())).unwrap();
    world.dispatcher.advance(now);
    let messages = world.dispatcher.outbox().messages.iter();
    let batches: Vec<_> = messages
        .filter_map(|(.., message)| match message {
            ToMember::Deliver { batch, .. } => Some(batch.get()),
            _ => None,
        })
        .collect();
    assert!(
        !batches.is_empty() && batches.iter().all(|&batch| batch < BATCHES_MAX / 2),
        "{batches:?}"
    );
}

/// Each resume claims other events that the leader has not read. They must not add up without a limit.
#[test]
fn forged_resumes_do_not_bring_the_backlog_into_memory() {
    let mut world = World::new(7, 1);
    let n_events = RESUME_EVENTS_MAX + DELIVERY_EVENTS_MAX;
    let group = world.groups[0];
    let topic = world.topics[0];
    world.payload_bytes = 1;
    (0..n_events / DELIVERY_EVENTS_MAX)
        .for_each(|_| world.publish_keyed(topic, &["k"; DELIVERY_EVENTS_MAX]));
    world.lead();
    let mut peer = InvalidPeer { world, n_sessions: 1_000 };
    for first in (0..n_events as u64).step_by(DELIVERY_EVENTS_MAX) {
        let claim = |offset| {
            let mut batch = resume_batch(group, topic, offset, offset);
            batch.events[0].key_hash = offset;
            batch
        };
        let batches = (first..).take(DELIVERY_EVENTS_MAX).map(claim).collect();
        assert_eq!(peer.send(vec![resume(group, 1, batches)]), None);
    }
    assert_eq!(peer.world.dispatcher.groups[&group].scheduler.events().len(), RESUME_EVENTS_MAX);
}

/// Instances start resumes and never finish them. Together they must stay within the limit, and the largest
/// must give way.
#[test]
fn unfinished_resumes_of_all_instances_share_one_limit() {
    let mut peer = InvalidPeer::new();
    let group = peer.world.groups[0];
    let topic = peer.world.topics[0];
    let now = peer.world.clocks();
    let mut batch = ResumeBatch { n_reported: 1, ..resume_batch(group, topic, 0, 1) };
    let tenth = vec![0; INSTANCE_RESUMES_BYTES_MAX / 10].into();
    batch.events[0].result = Some(DeliveryResult::DoneEmitting(vec![tenth]));
    let dispatcher = &mut peer.world.dispatcher;
    let mut send = |instance, part_idx| {
        let part = Resume { batches: vec![batch.clone()], part_idx, ..Resume::default() };
        let session = SessionId { incarnation: Incarnation::new(1), number: 1 };
        let sender = NodeId::instance(instance);
        dispatcher.member_message(now, sender, session, ToLeader::Resume(part))?;
        Ok(dispatcher.member_sessions.values().map(|it| it.parts.len()).sum())
    };
    (0..6).for_each(|part_idx| drop(send(1, part_idx)));
    (0..2).for_each(|part_idx| drop(send(2, part_idx)));
    assert_eq!(send(2, 2), Ok(9));
    assert_eq!(send(2, 3), Ok(4), "the resume of the first instance is dropped");
    (4..9).for_each(|part_idx| drop(send(2, part_idx)));
    assert_eq!(send(2, 9), Err(BadMessage::ResumeTooManyBytes));
}

/// The leader has turned the success of an event into a failure, because its emitted events are forbidden. The
/// worker does not know that, and has handled the next event of the key. That event must come again, too.
#[test]
fn success_after_a_refused_event_of_its_key_does_not_count() {
    let failure = DeliveryResult::Retry {
        after: Duration::from_secs(1),
        class: FailureClass::Error,
        message: "refused".to_owned(),
    };
    let results = [failure, DeliveryResult::Done];
    for n_in_resume in 0..=results.len() {
        let PausedGroup { mut world, group, topic } = paused_world(1);
        world.publish_keyed(topic, &["k", "k"]);
        let mut batch = resume_batch(group, topic, 0, 1);
        let second = ResumeEvent { position: 1, offset: Offset::new(1), ..batch.events[0].clone() };
        batch.events.push(second);
        batch.n_events = 2;
        batch.n_reported = n_in_resume as u32;
        let mut reports = Vec::new();
        for (event, result) in batch.events.iter_mut().zip(results.clone()) {
            if event.position < batch.n_reported {
                event.result = Some(result);
                continue;
            }
            let ResumeEvent { offset, epoch, attempt, .. } = *event;
            let duration = Duration::ZERO;
            let is_last = event.position == 1;
            let outcomes =
                [Outcome { topic, offset, epoch, attempt, result, duration, change: None }]
                    .into_iter()
                    .collect();
            let report =
                BatchReport { batch: batch.batch, outcomes, n_returned: 0, is_last, duration };
            reports.push(ToLeader::Report { group, worker: batch.worker, report });
        }
        let now = world.clocks();
        let dispatcher = &mut world.dispatcher;
        let session = SessionId { incarnation: Incarnation::new(1), number: 1_000 };
        for message in [resume(group, 1, vec![batch])].into_iter().chain(reports) {
            dispatcher.member_message(now, NODE, session, message).unwrap();
            dispatcher.advance(now);
        }
        let scheduler = &dispatcher.groups[&group].scheduler;
        let stage = |at| {
            scheduler.get(scheduler.find(TopicOffset::new(topic, Offset::new(at))).unwrap()).stage()
        };
        assert_eq!([stage(0), stage(1)], [Stage::Failing, Stage::Waiting], "{n_in_resume}");
    }
}

/// The leader keeps a place for each position of a batch, so a resume must count also the positions that it
/// does not list.
#[test]
fn positions_count_towards_the_size_of_a_resume() {
    let short = resume_batch(GroupId::new(1), TopicId::new(1), 0, 1);
    let long = ResumeBatch { n_events: DELIVERY_EVENTS_MAX as u32, ..short.clone() };
    let n_bytes = |batch| Resume { batches: vec![batch], ..Resume::default() }.n_bytes();
    assert!(n_bytes(short) + 4_000 < n_bytes(long));
}

/// A dead letter whose reaction does not fit into an entry would be proposed for ever.
#[test]
fn dead_letter_is_proposed_without_a_reaction_that_is_too_large() {
    let PausedGroup { mut world, group, topic } = paused_world(1);
    world.publish_keyed(topic, &["k"]);
    world.follow();
    world.give_up_elsewhere(group, topic, 0, "k");
    world.lead();
    while !world.reads.is_empty() {
        world.reply_to_read(false);
    }
    let mut batch = ResumeBatch { n_reported: 1, ..resume_batch(group, topic, 0, 1) };
    batch.events[0].attempt =
        1 + world.state.subscriptions().failing(group).next().unwrap().attempts;
    batch.events[0].result = Some(DeliveryResult::Reacted(vec![vec![0; ENTRY_BYTES_MAX].into()]));
    let now = world.clocks();
    let session = SessionId { incarnation: Incarnation::new(1), number: 1_000 };
    world.dispatcher.member_message(now, NODE, session, resume(group, 1, vec![batch])).unwrap();
    world.dispatcher.advance(now);
    let proposed = Command::parse(&world.dispatcher.outbox().proposals[0].body);
    assert!(matches!(proposed, Ok(Command::AddDeadLetter { .. })));
}

/// The first part of a resume reached a dispatcher that did not lead yet. The other parts must not
/// count as a complete resume, because running events would be delivered to other members. A new
/// resume must be requested.
#[test]
fn resume_without_its_first_part_is_requested_again() {
    let mut peer = InvalidPeer::new();
    let group = peer.world.groups[0];
    let topic = peer.world.topics[0];
    let ToLeader::Resume(resume) = resume(group, 1, vec![resume_batch(group, topic, 0, 1)]) else {
        return;
    };
    let session = SessionId { incarnation: Incarnation::new(1), number: 5_000 };
    let mut receive = |part: Resume| {
        let now = peer.world.clocks();
        let message = ToLeader::Resume(part);
        assert_eq!(peer.world.dispatcher.member_message(now, NODE, session, message), Ok(None));
        let sent = std::mem::take(peer.world.dispatcher.outbox()).messages;
        sent.iter().any(|(.., message)| *message == ToMember::RequestResume)
    };
    let rest = |number| Resume { part_idx: number, services: Vec::new(), ..resume.clone() };
    assert!(receive(rest(1)), "part 0 is missing");
    assert!(!receive(Resume { is_last: false, ..rest(0) }));
    assert!(receive(rest(2)), "part 1 is missing");
    let first = Resume { is_last: false, batches: Vec::new(), ..resume.clone() };
    assert!(!receive(first));
    assert!(!receive(rest(1)), "both parts have arrived");
}

/// A report must be refused if it names events that are not in flight.
#[test]
fn reports_on_other_events_are_refused() {
    let mut peer = InvalidPeer::new();
    let group = peer.world.groups[0];
    let topic = peer.world.topics[0];
    let outcome = |topic: TopicId, offset| Outcome {
        topic,
        offset: Offset::new(offset),
        epoch: GroupEpoch::new(1),
        attempt: 1,
        result: DeliveryResult::Done,
        duration: Duration::ZERO,
        change: None,
    };
    let mut tell = |outcomes: Vec<Outcome>, is_last| {
        let outcomes = outcomes.into_iter().collect();
        let worker = WorkerId::new(0);
        let duration = Duration::ZERO;
        let report =
            BatchReport { batch: BatchId::new(1), outcomes, n_returned: 0, is_last, duration };
        let resume = resume(group, 1, vec![resume_batch(group, topic, 0, 1)]);
        peer.send(vec![resume, ToLeader::Report { group, worker, report }])
    };
    let refused = Some(BadMessage::ReportMismatch { batch: BatchId::new(1) });
    assert_eq!(tell(vec![outcome(topic, 1)], true), refused);
    assert_eq!(tell(vec![outcome(topic, 0), outcome(topic, 0)], true), refused);
    assert_eq!(tell(vec![], true), refused);
    assert_eq!(tell(vec![outcome(topic, 0)], true), None);
}

/// No message of a member may cause a panic, in any order. The test sends random messages with few
/// different ids, so that many of them are nearly valid.
#[test]
fn random_messages_cause_no_panic() {
    let n_seeds = if cfg!(debug_assertions) { 10 } else { 200 };
    for seed in 0..n_seeds {
        let mut peer = InvalidPeer::new();
        let mut rng = SplitMix::new(seed);
        let groups = peer.world.groups.clone();
        let topics = peer.world.topics.clone();
        for _ in 0..60 {
            let mut pick = |n: u64| rng.below(n);
            let group = groups[pick(2) as usize];
            let worker = WorkerId::new(pick(2) as u32);
            let mut batches = Vec::new();
            for _ in 0..pick(3) {
                let mut batch =
                    resume_batch(group, topics[pick(2) as usize], pick(10), 1 + pick(4));
                batch.worker = worker;
                batch.events[0].key_hash ^= pick(2) << 56;
                batch.events[0].attempt = 1 + pick(2) as u32;
                batch.events[0].redrive = (pick(8) == 0).then(|| pick(3));
                if pick(2) == 0 {
                    batch.n_reported = 1;
                    batch.events[0].result = Some(result(pick(5)));
                }
                batches.push(batch);
            }
            let mut messages = vec![resume(group, 2, batches)];
            for _ in 0..pick(6) {
                let batch = BatchId::new(1 + pick(4));
                let outcomes = vec![Outcome {
                    topic: topics[pick(2) as usize],
                    offset: Offset::new(pick(10)),
                    epoch: GroupEpoch::new(1),
                    attempt: 1,
                    result: result(pick(5)),
                    duration: Duration::ZERO,
                    change: None,
                }];
                let report = BatchReport {
                    batch,
                    outcomes: outcomes.into_iter().collect(),
                    n_returned: pick(4) as u32 / 3,
                    is_last: pick(2) == 0,
                    duration: Duration::ZERO,
                };
                messages.push(match pick(5) {
                    0 => ToLeader::Workers { group, n_workers: pick(3) as u32 },
                    1 => ToLeader::Received { n_bytes: pick(u64::MAX) },
                    2 => ToLeader::ServiceDraining { group },
                    _ => ToLeader::Report { group, worker, report },
                });
            }
            let _ = peer.send(messages);
        }
    }
}

fn result(n: u64) -> DeliveryResult {
    let message = "played".to_owned();
    match n {
        0 => DeliveryResult::Done,
        1 => DeliveryResult::DoneEmitting(vec![vec![1, 2, 3].into()]),
        2 => DeliveryResult::DeadLetter { reason: DeadReason::Fatal, message, trace: None },
        3 => DeliveryResult::NotStarted,
        _ => DeliveryResult::Retry {
            after: Duration::from_millis(5),
            class: FailureClass::Error,
            message,
        },
    }
}
