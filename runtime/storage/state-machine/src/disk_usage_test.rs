//! Tests of the shares of the disk.

use tidings_types::disk_share::Holder;
use tidings_types::effect::{Effect, OutcomeRefused, Refused};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::support_test::{
    TOPIC, add_dead_letter, apply, command, create_group, names, with_events,
};

/// Returns whether the decision has changed.
fn decide(state: &mut StateMachine, spare_mib: u64) -> bool {
    let due = state.due_disk_shares(spare_mib << 20);
    due.map(|shares| command(state, Command::SetDiskShares(shares)).unwrap()).is_some()
}

/// The refusal must use the sequence of its batch, or the other topics of that producer would wait too.
#[test]
fn only_the_largest_topic_is_refused_until_there_is_clearly_room() {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 2)).unwrap();
    state.topics.assign_offsets(TOPIC, 1, (40 << 20, 40 << 20), state.ts_ms);
    let publish = |state: &mut StateMachine, topic, sequence| {
        let section = records(topic, 1, ProducerId::new([1; 16]), Sequence::new(sequence));
        let Some(Effect::BatchReply(reply)) = apply(state, SectionKind::Records, &section).pop()
        else {
            panic!("a batch gets a reply");
        };
        reply.result.map(drop)
    };
    assert_eq!([41, 40, 41].map(|spare_mib| decide(&mut state, spare_mib)), [false, true, false]);
    assert_eq!(state.disk_shares().used_up, [Holder::Events(TOPIC)].into());
    let refused = Err(Refused::DiskShareUsedUp { share_bytes: 40 << 20 });
    assert_eq!(publish(&mut state, TOPIC, 0), refused);
    assert_eq!(state.disk_shares().check_topic(TOPIC, true), refused);
    assert_eq!(publish(&mut state, TopicId::new(2), 1), Ok(()));
    assert!(decide(&mut state, 48));
    assert_eq!(publish(&mut state, TOPIC, 2), Ok(()));
}

#[test]
fn a_full_disk_takes_only_a_few_dead_letters() {
    let (mut state, event) =
        (with_events(10_000), records(TOPIC, 1, ProducerId::NONE, Sequence::new(0)));
    decide(&mut state, 0);
    let refused =
        (0..10_000).find(|&offset| add_dead_letter(&mut state, offset, &event).is_err()).unwrap();
    assert!(100 < refused, "{refused}");
    assert_eq!(add_dead_letter(&mut state, refused, &event), Err(OutcomeRefused::DeadLettersFull));
    decide(&mut state, 1);
    add_dead_letter(&mut state, refused, &event).unwrap();
}
