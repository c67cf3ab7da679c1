//! Which events retention deletes, and when the log is purged.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProducerId, Sequence, TopicId};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart, ReplayEmits};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::retention::{
    ABANDONED_COPY_WAIT, EventsSize, FOREVER, Retention, TopicRetention,
};
use tidings_types::version::ClusterVersion;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::losses::table::LossCause;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, events_size,
    names, redrive, with_events,
};

/// A topic that no group reads.
const OTHER: TopicId = TopicId::new(2);
/// The size of each section of [`publish`].
const SECTION_BYTES: u64 = 10_000;
/// Long enough after the last entry for a purge.
const LATER_MS: u64 = 60_000;

/// One group that reads [`TOPIC`] and has a member, and the topic [`OTHER`].
fn two_topics() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    command(
        &mut state,
        Command::CreateTopic { name: TopicName::new("other").unwrap(), creator: None },
    )
    .unwrap();
    command(
        &mut state,
        Command::JoinGroup {
            group: GROUP,
            node: NodeId::new(1),
            incarnation: Incarnation::new(1),
            n_removals: 0,
        },
    )
    .unwrap();
    state
}

fn section(topic: TopicId, is_scheduled: bool) -> Bytes {
    let mut event =
        NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
    let mut records = RecordsBuilder::with_capacity(0);
    let payload = vec![0; SECTION_BYTES as usize - records.n_bytes() - event.encoded_bytes()];
    event.payload = &payload;
    records.push(&event);
    if is_scheduled {
        records.mark_scheduled();
    }
    records.finish(topic, ProducerId::NONE, Sequence::new(0))
}

/// Publishes each event in a section of its own.
fn publish(state: &mut StateMachine, topic: TopicId, n_events: u64) {
    (0..n_events).for_each(|_| drop(apply(state, SectionKind::Records, &section(topic, false))));
}

fn trim(state: &mut StateMachine, retention: Retention) -> Vec<Effect> {
    let effects = apply(state, SectionKind::Command, &Command::Trim { retention }.encode());
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(&*state));
    effects
}

fn set(state: &mut StateMachine, topic: TopicId, retention: TopicRetention) {
    command(state, Command::SetRetention { topic, retention }).unwrap();
}

fn starts(state: &StateMachine) -> Vec<u64> {
    state.topics().all().map(|topic| topic.start.get()).collect()
}

fn checkpoint(state: &mut StateMachine) -> LogIndex {
    command(state, Command::Checkpoint).unwrap();
    state.applied()
}

const fn by_size(n_sections: u64) -> Retention {
    Retention { bytes: n_sections * SECTION_BYTES, ..Retention::FOREVER }
}

#[test]
fn unsettled_event_holds_back_only_its_own_topic() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 10);
    publish(&mut state, OTHER, 10);
    ack(&mut state, 0, 4);
    ack(&mut state, 5, 5);
    trim(&mut state, Retention::NONE);
    assert_eq!(starts(&state), [4, 10]);
    let [held] = state.retention().held_back(&Retention::NONE, state.ts_ms())[..] else { panic!() };
    assert_eq!((held.topic, held.group, held.floor.get()), (TOPIC, GROUP, 4));
    assert_eq!((held.n_events, held.n_bytes), (6, 6 * SECTION_BYTES));
    assert_eq!(state.retention().held_back(&Retention::FOREVER, state.ts_ms()), []);
    ack(&mut state, 4, 1);
    trim(&mut state, Retention::NONE);
    assert_eq!(starts(&state), [10, 10]);
}

#[test]
fn events_expire_at_the_age_of_their_topic() {
    let mut state = two_topics();
    publish(&mut state, OTHER, 3);
    let retention = Retention { age: Duration::from_millis(100), ..Retention::FOREVER };
    let n_expired = |age: Option<Duration>, after_ms| {
        let own = TopicRetention { age, ..TopicRetention::default() };
        state.retention().expired_with(OTHER, own, &retention, state.ts_ms() + after_ms).n_events
    };
    assert_eq!([n_expired(None, 99), n_expired(None, 100)], [0, 3]);
    assert_eq!(n_expired(Some(Duration::from_millis(5)), 5), 3);
    assert_eq!(n_expired(Some(FOREVER), u64::MAX / 2), 0);
}

/// A busy topic must not evict a quiet topic, and unsettled events must not evict anything.
#[test]
fn largest_topic_loses_events_first() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 3);
    ack(&mut state, 0, 3);
    publish(&mut state, OTHER, 30);
    publish(&mut state, TOPIC, 40);
    trim(&mut state, by_size(10));
    assert_eq!(starts(&state), [0, 23]);
    ack(&mut state, 3, 40);
    trim(&mut state, by_size(10));
    assert_eq!(starts(&state), [38, 25]);
}

#[test]
fn topic_with_settings_does_not_share_bytes() {
    let mut state = two_topics();
    set(&mut state, TOPIC, TopicRetention { age: Some(FOREVER), ..TopicRetention::default() });
    let bytes = Some(4 * SECTION_BYTES + 1);
    set(&mut state, OTHER, TopicRetention { bytes, ..TopicRetention::default() });
    publish(&mut state, TOPIC, 20);
    ack(&mut state, 0, 20);
    publish(&mut state, OTHER, 20);
    trim(&mut state, by_size(1));
    assert_eq!(starts(&state), [0, 15]);
    assert_eq!(state.topic(OTHER).unwrap().n_bytes, 5 * SECTION_BYTES);
}

/// At cluster version 1, a group loses events only if it has been idle for long, or if the topic drops them.
#[test]
fn unsettled_events_are_deleted_only_by_policy() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 10);
    ack(&mut state, 3, 2);
    let lost = Effect::Lost { group: GROUP, topic: TOPIC, n_events: 8 };
    let retention = Retention { idle_service: Duration::ZERO, ..Retention::NONE };
    assert!(!trim(&mut state, retention).contains(&lost));

    let mut dropping = state.clone();
    set(&mut dropping, TOPIC, TopicRetention { drops: true, ..TopicRetention::default() });
    assert!(trim(&mut dropping, Retention::NONE).contains(&lost));

    let node = NodeId::new(1);
    let incarnation = Incarnation::new(1);
    command(&mut state, Command::LeaveGroup { group: GROUP, node, incarnation }).unwrap();
    let patient = Retention { idle_service: Duration::from_millis(1), ..retention };
    assert!(!trim(&mut state, patient).contains(&lost));
    assert!(trim(&mut state, retention).contains(&lost));
    assert_eq!(
        (starts(&state)[0], state.groups().all().next().unwrap().subscriptions[0].lag),
        (10, 0)
    );
}

/// Keeps nothing, except for events that have waited for less than 40 s.
const IMPATIENT: Retention = Retention { idle_service: Duration::from_secs(40), ..Retention::NONE };

fn without_member() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    state
}

/// Lets time pass, and returns the first event that a trim then keeps.
fn start_after(state: &mut StateMachine, seconds: u64) -> u64 {
    state.ts_ms += seconds * 1_000;
    trim(state, IMPATIENT);
    starts(state)[0]
}

fn seek(to: u64) -> Command {
    let to = Offset::new(to);
    let dead_letters = Default::default();
    Command::Seek {
        group: GROUP,
        topic: TOPIC,
        to,
        dead_letters,
        keeps_state: false,
        emits: ReplayEmits::Again,
    }
}

/// Neither the rest before an event nor the wait of an older event may shorten its own wait.
#[test]
fn each_event_of_a_resting_group_waits_the_whole_time() {
    let mut state = without_member();
    start_after(&mut state, 42);
    publish(&mut state, TOPIC, 1);
    assert_eq!(start_after(&mut state, 39), 0);
    publish(&mut state, TOPIC, 10);
    assert_eq!([1, 38, 1].map(|seconds| start_after(&mut state, seconds)), [1, 1, 11]);
}

/// The operator starts the service only after the command.
#[test]
fn a_pause_keeps_events_and_the_wait_starts_anew_after_a_resume_or_a_seek() {
    let mut state = without_member();
    publish(&mut state, TOPIC, 10);
    command(&mut state, Command::SetPaused { group: GROUP, is_paused: true }).unwrap();
    assert_eq!(start_after(&mut state, 1_000), 0);
    for change in [Command::SetPaused { group: GROUP, is_paused: false }, seek(0)] {
        command(&mut state, change).unwrap();
        assert_eq!(start_after(&mut state, 39), 0);
    }
    assert_eq!(start_after(&mut state, 1), 10);
}

fn at_second_version() -> StateMachine {
    let mut state = StateMachine::new();
    command(&mut state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    state
}

/// The command still has the idle time of an earlier release, which must not count.
#[test]
fn a_stopped_service_keeps_its_events_and_an_abandoned_copy_does_not() {
    let week = ABANDONED_COPY_WAIT.as_secs();
    for (name, expected) in [("nightly", [0, 0, 0]), ("cache.d00000000000000a1", [0, 10, 10])] {
        let mut state = at_second_version();
        create_group(&mut state, name, &names("topic", 1)).unwrap();
        publish(&mut state, TOPIC, 10);
        assert_eq!([week - 1, 1, 52 * week].map(|wait| start_after(&mut state, wait)), expected);
    }
}

#[test]
fn rejected_messages_stay_until_an_operator_sets_a_limit() {
    for (mut state, expected) in [(StateMachine::new(), 10), (at_second_version(), 0)] {
        let name = TopicName::new("bridge.in.refused").unwrap();
        command(&mut state, Command::CreateTopic { name, creator: None }).unwrap();
        publish(&mut state, TOPIC, 10);
        trim(&mut state, Retention { bytes: 1, ..Retention::NONE });
        assert_eq!(starts(&state), [expected]);
        let age = Some(Duration::ZERO);
        set(&mut state, TOPIC, TopicRetention { age, ..TopicRetention::default() });
        trim(&mut state, Retention::FOREVER);
        assert_eq!(starts(&state), [10]);
    }
}

/// The setting is refused for a timer topic, but the topic can be older than its group.
#[test]
fn fired_timers_are_never_dropped() {
    let mut state = StateMachine::new();
    let name = GroupName::new("group").unwrap().timer_topic().unwrap();
    state.topics.create(name.clone());
    state.topics.set_retention(TOPIC, TopicRetention { drops: true, ..TopicRetention::default() });
    create_group(&mut state, "group", &[name.to_string()]).unwrap();
    state.topics.assign_offsets(TOPIC, events_size(1, 99), state.ts_ms);
    assert_eq!(start_after(&mut state, 1_000), 0);
}

/// Eight of ten events are unsettled. The record must be in the checkpoint, because the log is purged.
#[test]
fn every_command_that_gives_up_events_records_the_loss() {
    use LossCause::*;
    let group = GROUP;
    let topic = TOPIC;
    let drops = Command::SetRetention {
        topic,
        retention: TopicRetention { drops: true, ..Default::default() },
    };
    let trim = |idle_service| Command::Trim { retention: Retention { idle_service, ..IMPATIENT } };
    let schedule = Command::Schedule { records: section(TOPIC, true).into() };
    let cases = [
        (vec![trim(FOREVER), seek(11), seek(0)], vec![]),
        (vec![trim(Duration::ZERO)], vec![(IdleGroup, 8)]),
        (vec![drops, trim(FOREVER)], vec![(Overrun, 8)]),
        (vec![seek(6), seek(2)], vec![(Seek, 4)]),
        (vec![Command::Unsubscribe { group, topic }], vec![(Unsubscribed, 8)]),
        (
            vec![schedule, Command::RemoveGroup { group }, Command::RemoveTopic { topic }],
            vec![(TopicRemoved, 1), (GroupRemoved, 8)],
        ),
    ];
    for (commands, expected) in cases {
        let mut state = without_member();
        publish(&mut state, TOPIC, 10);
        ack(&mut state, 3, 2);
        commands.into_iter().for_each(|it| drop(command(&mut state, it)));
        let state = StateMachine::decode(&state.encode()).unwrap();
        let losses: Vec<_> =
            state.losses().newest_first().map(|it| (it.loss.cause, it.loss.n_events)).collect();
        assert_eq!(losses, expected);
        let end_ms = state.ts_ms() + 3_600_000;
        assert!(
            state
                .losses()
                .newest_first()
                .all(|it| it.is_recent(end_ms - 1) && !it.is_recent(end_ms))
        );
    }
}

/// A deploy ends instances whose read models are a few events behind.
#[test]
fn the_removal_of_a_broadcast_group_is_no_loss() {
    let mut state = StateMachine::new();
    create_group(&mut state, "cache.d00000000000000a1", &names("topic", 1)).unwrap();
    publish(&mut state, TOPIC, 10);
    command(&mut state, Command::RemoveGroup { group: GROUP }).unwrap();
    assert_eq!(state.losses().newest_first().count(), 0);
}

#[test]
fn group_that_starts_after_deleted_events_is_told() {
    let mut state = two_topics();
    publish(&mut state, OTHER, 7);
    trim(&mut state, Retention::NONE);
    let mut is_told = |name: &str, start| {
        let name = GroupName::new(name).unwrap();
        let topics = vec![TopicName::new("other").unwrap()];
        let create = Command::CreateGroup {
            name,
            topics,
            start,
            types: DeclaredTypes::default(),
            credential: None,
        };
        let effects = apply(&mut state, SectionKind::Command, &create.encode());
        effects.iter().any(|it| matches!(it, Effect::Missed { topic: OTHER, n_events: 7, .. }))
    };
    assert!(is_told("late", GroupStart::Earliest));
    assert!(!is_told("late", GroupStart::Earliest), "it only continues");
    assert!(is_told("late", GroupStart::Replay));
    assert!(!is_told("live", GroupStart::Now));
}

/// Dead letters keep their payload, and can still be listed, redriven and dead-lettered again.
#[test]
fn dead_letters_outlive_their_events() {
    let mut state = with_events(4);
    let dead_letter = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    let row = add_dead_letter(&mut state, 2, &dead_letter).unwrap();
    ack(&mut state, 3, 1);
    ack(&mut state, 0, 2);
    assert_eq!(redrive(&mut state, GROUP, &[row]), Ok(CommandReply::Redriven(1)));
    trim(&mut state, Retention::NONE);
    assert_eq!(starts(&state), [4]);

    let redriven = &state.groups().snapshots()[0].redriven;
    assert_eq!((redriven[0].offset, &redriven[0].records), (Offset::new(2), &dead_letter));
    assert_eq!(event_state(&state, 2), EventState::Redriven);
    let row = add_dead_letter(&mut state, 2, &dead_letter).unwrap();
    assert_eq!(row.records, dead_letter);
    assert_eq!(redrive(&mut state, GROUP, &[row]), Ok(CommandReply::Redriven(1)));
    ack(&mut state, 2, 1);
    assert_eq!(event_state(&state, 2), EventState::Settled);
}

#[test]
fn purge_deletes_no_event_and_needs_a_checkpoint() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 3);
    let index = state.applied();
    assert_eq!(
        command(&mut state, Command::Purge { index }),
        Err(Refused::NotACheckpoint { index })
    );
    let [_, index] = [(); 2].map(|()| checkpoint(&mut state));
    assert_eq!(command(&mut state, Command::Purge { index }), Ok(CommandReply::Done));
    assert_eq!((starts(&state), state.retention().purged()), (vec![0, 0], index));
    assert_eq!(state.retention().checkpoints().collect::<Vec<_>>(), [index]);
}

/// With the same retention for all events, a purge must copy nothing.
#[test]
fn log_is_purged_up_to_its_retained_events() {
    let mut state = two_topics();
    let points = [(); 4].map(|()| {
        publish(&mut state, OTHER, 10);
        checkpoint(&mut state)
    });
    let due =
        |state: &StateMachine, now_ms| state.retention().due_purge(&by_size(25), now_ms, false);
    assert_eq!(due(&state, LATER_MS), None);
    trim(&mut state, by_size(25));
    assert_eq!(due(&state, state.ts_ms()), None, "a follower may still need the entries");
    assert_eq!(due(&state, LATER_MS), Some(points[0]));
    command(&mut state, Command::Purge { index: points[0] }).unwrap();
    assert_eq!(due(&state, LATER_MS), None);
}

#[test]
fn retained_events_are_copied_when_much_garbage_is_between_them() {
    let mut state = two_topics();
    let points = [(); 4].map(|()| {
        publish(&mut state, TOPIC, 5);
        publish(&mut state, OTHER, 5);
        checkpoint(&mut state)
    });
    trim(&mut state, Retention::NONE);
    assert_eq!(state.retention().due_purge(&by_size(12), LATER_MS, false), Some(points[2]));
    assert_eq!(
        state.retention().due_purge(&Retention::FOREVER, LATER_MS, false),
        None,
        "the garbage is small"
    );
    assert_eq!(state.retention().due_purge(&Retention::FOREVER, LATER_MS, true), Some(points[3]));
    let by_age = Retention { age: Duration::from_millis(LATER_MS / 3), ..Retention::FOREVER };
    assert_eq!(state.retention().due_purge(&by_age, LATER_MS, false), Some(points[3]));
}

/// The store has them, so the log does not need to.
#[test]
fn scheduled_events_hold_no_purge_back() {
    let mut state = two_topics();
    for _ in 0..20 {
        command(&mut state, Command::Schedule { records: section(OTHER, true).into() }).unwrap();
    }
    let index = checkpoint(&mut state);
    assert_eq!(state.retention().due_purge(&by_size(1), LATER_MS, true), Some(index));
    assert_eq!(command(&mut state, Command::Purge { index }), Ok(CommandReply::Done));
    assert_eq!(state.scheduled().n_events(), 20);
}

/// The backup knows neither the first restore nor the group that was created after the backup.
#[test]
fn fencing_tokens_grow_when_a_backup_is_restored_twice() {
    let [first, second] = [0, 60_000].map(|after_ms| {
        let mut state =
            two_topics().for_new_cluster("lost", 1_800_000_000_000 + after_ms, &mut Vec::new());
        create_group(&mut state, "later", &names("topic", 1)).unwrap();
        state.groups().snapshots().iter().map(|group| group.epoch.get()).min().unwrap()
    });
    assert!(first > 1_000_000 && first + 100 < second, "{first} {second}");
}

#[test]
fn new_cluster_keeps_positions_and_forgets_processes() {
    let mut state = two_topics();
    create_group(&mut state, "cache.n1", &names("topic", 1)).unwrap();
    publish(&mut state, TOPIC, 5);
    ack(&mut state, 0, 3);
    let epoch = state.groups().snapshots()[0].epoch;
    let mut state =
        StateMachine::decode(&state.for_new_cluster("lost", 0, &mut Vec::new()).encode()).unwrap();
    let [group] = &state.groups().snapshots()[..] else { panic!() };
    assert_eq!(
        (group.group, group.members.len(), group.subscriptions[0].floor.get()),
        (GROUP, 0, 3)
    );
    assert!(epoch.get() + 1_000_000 < group.epoch.get());
    assert_eq!(state.retention().purged(), state.applied());
    let first_start = Command::JoinGroup {
        group: GroupId::new(1),
        node: NodeId::new(1),
        incarnation: Incarnation::new(0),
        n_removals: 0,
    };
    assert_eq!(command(&mut state, first_start), Ok(CommandReply::Done));
}

#[test]
fn old_events_are_archived_if_their_copies_fit() {
    let mut state = two_topics();
    let age = Duration::from_millis(LATER_MS / 2);
    checkpoint(&mut state);
    assert_eq!(
        state.retention().due_archiving(age, LATER_MS, u64::MAX),
        None,
        "there are no events"
    );
    let points = [2, 5].map(|n_events| {
        assert!(!state.retention().lacks_purge_point(age, LATER_MS));
        publish(&mut state, TOPIC, n_events);
        assert!(state.retention().lacks_purge_point(age, LATER_MS));
        checkpoint(&mut state)
    });
    assert_eq!(state.retention().due_archiving(age, LATER_MS / 3, u64::MAX), None);
    let due = [1, 4, 5]
        .map(|n_spare| state.retention().due_archiving(age, LATER_MS, n_spare * SECTION_BYTES));
    assert_eq!(due, [None, Some(points[0]), Some(points[1])]);
}

#[test]
fn limits_count_archived_events_with_their_new_size() {
    let mut state = two_topics();
    publish(&mut state, OTHER, 20);
    let index = checkpoint(&mut state);
    publish(&mut state, OTHER, 2);
    command(&mut state, Command::Purge { index }).unwrap();
    let measure = |_, offsets: Range<Offset>| {
        let n_events = offsets.end.since(offsets.start);
        let uncompressed_bytes = n_events * SECTION_BYTES;
        Some(EventsSize { n_events, stored_bytes: uncompressed_bytes / 4, uncompressed_bytes })
    };
    let sizes = state.retention().due_archived_sizes(measure);
    command(&mut state, Command::ShrinkTopics(sizes)).unwrap();
    assert_eq!(state.topic(OTHER).unwrap().n_bytes, 7 * SECTION_BYTES);
    assert_eq!(state.retention().due_archived_sizes(measure), []);
    trim(&mut state, by_size(6));
    assert_eq!(starts(&state), [0, 4]);
}

#[test]
fn compacted_topic_has_only_its_own_limits() {
    let mut state = two_topics();
    let compacted = TopicRetention { compacts: true, ..TopicRetention::default() };
    set(&mut state, TOPIC, compacted);
    publish(&mut state, TOPIC, 10);
    ack(&mut state, 0, 4);
    trim(&mut state, Retention { bytes: 1, ..Retention::NONE });
    assert_eq!(
        state.retention().compaction_horizons(),
        [(TOPIC, Offset::ZERO..Offset::new(4))].into()
    );
    set(&mut state, TOPIC, TopicRetention { age: Some(Duration::ZERO), ..compacted });
    trim(&mut state, Retention::FOREVER);
    assert_eq!(starts(&state), [4, 0]);
}

#[test]
fn events_that_are_given_up_are_a_loss_only_where_they_are_unsettled() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 9);
    let to = Offset::new(3);
    let dead_letters = Default::default();
    let seek = Command::Seek {
        group: GROUP,
        topic: TOPIC,
        to,
        dead_letters,
        keeps_state: false,
        emits: ReplayEmits::Again,
    };
    command(&mut state, seek).unwrap();
    let offsets = vec![Offset::new(1)..Offset::new(5), Offset::new(7)..Offset::new(8)];
    command(&mut state, Command::GiveUpEvents { topic: TOPIC, offsets: offsets.clone() }).unwrap();
    let loss = &state.losses().newest_first().next().unwrap().loss;
    assert_eq!((loss.cause, loss.n_events), (LossCause::Corrupted, 3));
    let state = StateMachine::decode(&state.encode()).unwrap();
    assert_eq!(state.losses().given_up(TOPIC).collect::<Vec<_>>(), offsets);
    assert_eq!(state.losses().given_up(OTHER).count(), 0);
}

#[test]
fn fired_timers_are_kept_as_long_as_the_events_that_set_them() {
    const TIMERS: TopicId = TopicId::new(2);
    let kept_for = |age| TopicRetention { age: Some(age), ..TopicRetention::default() };
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &["topic".into(), "tidings.timers.group".into()]).unwrap();
    set(&mut state, TOPIC, kept_for(FOREVER));
    publish(&mut state, TOPIC, 1);
    ack(&mut state, 0, 1);
    for _ in 0..3 {
        let records = section(TIMERS, false).into();
        command(&mut state, Command::FireTimers { group: GROUP, index_keys: Vec::new(), records })
            .unwrap();
    }
    let group = group_mut(&mut state.groups, GROUP).unwrap();
    group.settle(TIMERS, Offset::ZERO..Offset::new(3), &mut state.quota);

    for retention in [Retention::NONE, by_size(1)] {
        trim(&mut state, retention);
        assert_eq!(starts(&state), [0, 0]);
    }
    for (shortened, expected) in [(TOPIC, [1, 3]), (TIMERS, [0, 3])] {
        let mut state = state.clone();
        set(&mut state, shortened, kept_for(Duration::ZERO));
        trim(&mut state, Retention::NONE);
        assert_eq!(starts(&state), expected);
    }
}

#[test]
fn a_dry_run_counts_unhandled_and_scheduled_events_and_is_refused_like_its_command() {
    let mut state = two_topics();
    publish(&mut state, TOPIC, 10);
    ack(&mut state, 0, 4);
    for (drops, expected) in [(false, 0), (true, 6)] {
        let own = TopicRetention { age: Some(Duration::ZERO), drops, ..TopicRetention::default() };
        let discarded = state.clone().dry_run_retention(TOPIC, own, Retention::FOREVER, LATER_MS);
        assert_eq!(discarded.unwrap().n_unhandled_events, expected);
    }
    command(&mut state, Command::Schedule { records: section(OTHER, true).into() }).unwrap();
    let remove = |topic| state.clone().dry_run(&Command::RemoveTopic { topic });
    assert_eq!(remove(OTHER).unwrap().n_scheduled_events, 1);
    assert_eq!(remove(TOPIC), Err(Refused::TopicInUse { topic: TOPIC, group: GROUP }));
}
