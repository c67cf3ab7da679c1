//! A pack returns its events with their serials, and keeps the order of each key across topics.

use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use tidings_types::cell::Serial;

use crate::pack::{Outgoing, PackBuilder, Run};
use crate::support_test::{event, numbers_of, serial, topic_name};

/// The topic and the key of an event, and whether it is direct.
type Choice = (u32, u8, bool);

/// The runs of events with the numbers from 1. The sixth event begins a new restore epoch.
fn runs_of(choices: &[Choice]) -> Vec<Run> {
    let mut builder = PackBuilder::new(serial(1));
    for (number, &(topic, key, is_direct)) in (1..).zip(choices) {
        let event = &event(number, &key.to_string(), &[7; 100]);
        builder.push(Outgoing {
            topic: &topic_name(topic),
            serial: in_restore_epoch(number),
            is_direct,
            event,
        });
    }
    builder.finish()
}

fn in_restore_epoch(number: u64) -> Serial {
    Serial { restore_epoch: u64::from(number > 5), ..serial(number) }
}

proptest! {
    #[test]
    fn each_event_returns_once_and_in_the_order_of_its_key(
        choices in vec((1..3_u32, 0..4_u8, any::<bool>()), 1..40),
    ) {
        let runs = runs_of(&choices);
        for run in &runs {
            let events = run.events().unwrap();
            assert_eq!(events.last().unwrap().0, run.last);
            for (serial, event) in events {
                let number: u64 = event.id().parse().unwrap();
                let (topic, _, is_direct) = choices[number as usize - 1];
                assert_eq!((serial, &run.topic, run.is_direct), (in_restore_epoch(number), &topic_name(topic), is_direct));
                assert!(event.is_from_broker() && event.payload() == [7; 100]);
            }
        }
        let key_of = |number: &u64| choices[*number as usize - 1].1;
        let mut packed = numbers_of(&runs);
        let mut sent: Vec<_> = (1..=choices.len() as u64).collect();
        packed.sort_by_key(key_of);
        sent.sort_by_key(key_of);
        assert_eq!(packed, sent);
    }
}

#[test]
fn only_the_order_of_a_key_splits_the_run_of_a_topic() {
    assert_eq!(runs_of(&[(1, 1, false), (2, 2, false), (1, 3, false)]).len(), 2);
    assert_eq!(runs_of(&[(1, 1, false), (2, 2, false), (1, 2, false)]).len(), 3);
}

#[test]
fn a_corrupted_run_has_no_events() {
    let mut run = runs_of(&[(1, 1, false)]).remove(0);
    let mut corrupted = run.section.to_vec();
    *corrupted.last_mut().unwrap() ^= 1;
    run.section = corrupted.into();
    assert_eq!(run.events(), None);
}
