//! Tests of the disk quotas.

use tidings_types::disk_quota::{BurstAllowance, Emission, Holder, QuotaLimits};
use tidings_types::effect::{Effect, OutcomeRefused, Refused};
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::{GroupId, ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::{Records, RecordsBuilder};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::disk::burst_allowance;
use crate::support_test::{
    GROUP, TOPIC, add_dead_letter, apply, command, create_group, events_size, names, with_events,
};

/// Returns whether the decision has changed.
fn decide(state: &mut StateMachine, spare_mib: u64) -> bool {
    let due = state.disk().due_disk_quotas(QuotaLimits::of_spare(spare_mib << 20));
    due.map(|quotas| command(state, Command::SetDiskQuotas(quotas)).unwrap()).is_some()
}

/// The refusal must use the sequence of its batch, or the other topics of that producer would wait too.
#[test]
fn only_the_largest_topic_is_refused_until_there_is_clearly_capacity() {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 2)).unwrap();
    state.topics.assign_offsets(TOPIC, events_size(1, 40 << 20), state.ts_ms);
    let publish = |state: &mut StateMachine, topic, sequence| {
        let section = records(topic, 1, ProducerId::new([1; 16]), Sequence::new(sequence));
        let Some(Effect::BatchReply(reply)) = apply(state, SectionKind::Records, &section).pop()
        else {
            panic!("a batch gets a reply");
        };
        reply.result.map(drop)
    };
    assert_eq!([41, 40, 41].map(|spare_mib| decide(&mut state, spare_mib)), [false, true, false]);
    assert_eq!(state.disk().disk_quotas().used_up, [Holder::Events(TOPIC)].into());
    let refused = Err(Refused::DiskQuotaUsedUp { quota_bytes: 40 << 20 });
    assert_eq!(publish(&mut state, TOPIC, 0), refused);
    assert_eq!(state.disk().disk_quotas().check_topic(TOPIC, EventTiming::Scheduled), refused);
    assert_eq!(publish(&mut state, TopicId::new(2), 1), Ok(()));
    assert!(decide(&mut state, 48));
    assert_eq!(publish(&mut state, TOPIC, 2), Ok(()));
}

#[test]
fn a_full_disk_takes_only_a_few_dead_letters() {
    let mut state = with_events(10_000);
    let event = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    decide(&mut state, 0);
    let refused =
        (0..10_000).find(|&offset| add_dead_letter(&mut state, offset, &event).is_err()).unwrap();
    assert!(refused > 100, "{refused}");
    assert_eq!(add_dead_letter(&mut state, refused, &event), Err(OutcomeRefused::DeadLettersFull));
    decide(&mut state, 1);
    add_dead_letter(&mut state, refused, &event).unwrap();
}

const OTHER_GROUP: GroupId = GroupId::new(2);
const OTHER_TOPIC: TopicId = TopicId::new(2);

/// The groups `greedy` and `modest` read two topics, which have used up their quotas of a disk with 40 spare MiB.
fn with_full_topics() -> StateMachine {
    let mut state = StateMachine::new();
    for group in ["greedy", "modest"] {
        create_group(&mut state, group, &names("topic", 2)).unwrap();
    }
    state.topics.assign_offsets(TOPIC, events_size(1, 40 << 20), state.ts_ms);
    state.topics.assign_offsets(OTHER_TOPIC, events_size(1, 400 << 20), state.ts_ms);
    decide(&mut state, 40);
    state
}

/// Charges a group for emitted events of about 1 MB each.
fn overdraw(state: &mut StateMachine, group: GroupId, topic: TopicId, n_events: usize) {
    let payload = vec![0; 1_000_000];
    let mut builder = RecordsBuilder::with_capacity(0);
    builder.push(&NewEvent {
        id: "1",
        kind: "a",
        key: b"",
        time_ms: 0,
        headers: b"",
        payload: &payload,
    });
    let section =
        Records::parse(builder.finish(topic, ProducerId::NONE, Sequence::new(0))).unwrap();
    for _ in 0..n_events {
        burst_allowance::charge_burst_allowance(state, group, &section);
    }
    decide(state, 40);
}

/// Whether a group may emit so many bytes for an event of 1,000 bytes.
fn may_emit(state: &StateMachine, group: &str, n_bytes: usize) -> bool {
    let emission = Emission { group, n_bytes, cause_topic: TOPIC, cause_bytes: 1_000 };
    state.disk().disk_quotas().check_emission(TOPIC, EventTiming::Immediate, &emission).is_ok()
}

#[test]
fn a_greedy_group_uses_up_only_its_own_burst_allowance() {
    let mut state = with_full_topics();
    overdraw(&mut state, GROUP, TOPIC, 20);
    assert!(may_emit(&state, "greedy", 5_000));

    overdraw(&mut state, GROUP, TOPIC, 1);
    assert!(!may_emit(&state, "greedy", 501));
    assert!(may_emit(&state, "greedy", 500), "it makes the backlog smaller");

    overdraw(&mut state, GROUP, TOPIC, 21);
    assert!(!may_emit(&state, "greedy", 1));
    assert!(may_emit(&state, "modest", 5_000));

    decide(&mut state, 0);
    assert!(may_emit(&state, "modest", 5_000), "a full disk leaves a small burst allowance");
}

/// Otherwise publishers would refill the first topic for ever, and the group would move all their events to the second.
#[test]
fn deleted_events_repay_burst_allowances_only_while_their_topic_takes_no_new_events() {
    let mut state = with_full_topics();
    overdraw(&mut state, GROUP, OTHER_TOPIC, 25);
    overdraw(&mut state, OTHER_GROUP, OTHER_TOPIC, 35);

    burst_allowance::repay_burst_allowances(&mut state, TOPIC, 20 << 20);
    decide(&mut state, 40);
    assert!(may_emit(&state, "greedy", 5_000));
    assert!(!may_emit(&state, "modest", 5_000), "each of them gets half of the bytes");

    decide(&mut state, 46);
    assert_eq!(state.disk().disk_quotas().used_up, [Holder::Events(OTHER_TOPIC)].into());
    decide(&mut state, 46);
    assert_eq!(
        state.disk().disk_quotas().burst_allowances.get("greedy"),
        Some(&BurstAllowance::HalfUsed)
    );

    decide(&mut state, 1_000);
    decide(&mut state, 40);
    assert!(
        state.disk().disk_quotas().burst_allowances.is_empty(),
        "a topic with capacity ends its balances"
    );
}
