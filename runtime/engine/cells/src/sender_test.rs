//! The packs of a partition form a chain, and the floors never pass an event that the broker has not confirmed.

use std::sync::Arc;

use tidings_log::Block;
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::Sent;
use tidings_types::layout::records::{Records, single_event};
use tidings_types::offset::Offset;
use tokio::time::Instant;

use crate::lost::LostEvents;
use crate::pack::Pack;
use crate::scan::Scanned;
use crate::sender::Sender;
use crate::support_test::{CELL, FOREIGN_KEY, OWN_KEY, event, layout, numbers_of, serial};
use crate::wire::Resend;

const TOPIC: TopicId = TopicId::new(1);
const ROUND: u64 = 7;

struct Fixture {
    sender: Sender,
    now: Instant,
    lost: Option<Arc<LostEvents>>,
}

impl Fixture {
    fn new(sent: Sent) -> Self {
        let now = Instant::now();
        Self { sender: Sender::new(sent, CELL.n_partitions, ROUND, now), now, lost: None }
    }

    /// Lets the sender read the event with this number.
    fn take(&mut self, number: u64, key: &str) {
        let serial = serial(number);
        let records =
            Records::parse(single_event(TOPIC, &event(number, key, b"1").as_new())).unwrap();
        let offset_range = OffsetRange { topic: TOPIC, first: serial.offset, n_events: 1 };
        let block = Block { offset_range, index: serial.place.index, at: 0, stored_ms: 0, records };
        let scanned =
            Scanned { topic: TOPIC, place: serial.place, stored_ms: 0, block, from: serial.offset };
        self.sender.take(&scanned, &layout(), self.lost.as_ref());
        self.sender.stop_at([(TOPIC, serial.offset.next())].into(), 0);
    }

    fn only_pack(&mut self) -> Pack {
        let mut packs = self.sender.due_packs(self.now);
        assert_eq!(packs.len(), 1);
        packs.remove(0).pack
    }

    fn confirm(&mut self, partition: u16) {
        self.sender.confirmed(partition, 0, self.now);
    }

    fn wait_until_due(&mut self) {
        self.now = self.sender.next_due().unwrap();
    }

    fn floor(&self) -> Option<u64> {
        self.sender.floors().get(&TOPIC).map(|floor| floor.get())
    }
}

#[test]
fn events_gather_while_a_pack_is_in_flight_and_a_failed_pack_is_repeated() {
    let mut it = Fixture::new(Sent::default());
    it.take(1, FOREIGN_KEY);
    let first = it.only_pack();
    it.take(2, FOREIGN_KEY);
    it.take(3, FOREIGN_KEY);
    it.sender.failed(1, it.now);
    assert_eq!(it.sender.due_packs(it.now), []);
    it.wait_until_due();
    assert_eq!(it.only_pack(), first);

    it.confirm(1);
    let second = it.only_pack();
    assert_eq!((second.after, numbers_of(&second.runs)), (first.through, vec![2, 3]));
}

#[test]
fn the_floor_waits_for_the_slowest_partition() {
    let mut it = Fixture::new(Sent::default());
    it.take(1, FOREIGN_KEY);
    it.take(2, OWN_KEY);
    let packs = it.sender.due_packs(it.now);
    let are_direct: Vec<_> = packs.iter().map(|due| due.pack.runs[0].is_direct).collect();
    assert_eq!(are_direct, [true, false]);
    it.confirm(0);
    assert_eq!(it.floor(), None);
    it.confirm(1);
    assert_eq!(it.floor(), Some(3));
}

#[test]
fn the_next_leader_leaves_out_the_recorded_packs() {
    let mut old = Fixture::new(Sent::default());
    old.take(1, FOREIGN_KEY);
    old.take(2, OWN_KEY);
    old.sender.due_packs(old.now);
    old.confirm(0);

    let mut new = Fixture::new(old.sender.sent());
    new.take(1, FOREIGN_KEY);
    new.take(2, OWN_KEY);
    let numbers: Vec<_> =
        new.sender.due_packs(new.now).iter().map(|it| numbers_of(&it.pack.runs)).collect();
    assert_eq!(numbers, [vec![], vec![1]]);
}

#[test]
fn an_empty_pack_reveals_a_lost_tail_which_is_sent_again_once() {
    let mut it = Fixture::new(Sent::default());
    for number in [1, 2] {
        it.take(number, FOREIGN_KEY);
        it.only_pack();
        it.confirm(1);
    }
    it.wait_until_due();
    let probe = it.only_pack();
    assert_eq!((probe.after, probe.runs.len()), (serial(2), 0));

    let resend = Resend { partition: 1, after: serial(1), round: probe.round };
    assert!(it.sender.is_new(&resend));
    it.sender.restart(&[resend], [(TOPIC, Offset::new(1))].into(), it.now);
    it.take(1, FOREIGN_KEY);
    it.take(2, FOREIGN_KEY);
    let again = it.only_pack();
    assert_eq!((again.after, numbers_of(&again.runs)), (serial(1), vec![2]));
    it.confirm(1);
    assert!(!it.sender.is_new(&resend));
}

#[test]
fn a_restored_cell_leaves_out_only_what_it_has_sent_before() {
    let mut lost = LostEvents::default();
    lost.insert("topic-1", &event(1, FOREIGN_KEY, b"1"));
    lost.insert("topic-1", &event(2, FOREIGN_KEY, b"a publisher has used its id again"));
    let mut it = Fixture { lost: Some(Arc::new(lost)), ..Fixture::new(Sent::default()) };
    (1..=3).for_each(|number| it.take(number, FOREIGN_KEY));
    assert_eq!(numbers_of(&it.only_pack().runs), [2, 3]);
}

#[test]
fn an_empty_pack_passes_the_events_that_are_left_out() {
    let mut lost = LostEvents::default();
    lost.insert("topic-1", &event(1, FOREIGN_KEY, b"1"));
    let mut it = Fixture { lost: Some(Arc::new(lost)), ..Fixture::new(Sent::default()) };
    it.take(1, FOREIGN_KEY);
    let pack = it.only_pack();
    assert_eq!((pack.through, pack.runs.len(), it.floor()), (serial(1), 0, None));
}
