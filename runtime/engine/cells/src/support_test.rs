//! Test helpers: a cell with two topics and two partitions, and its events.

use std::sync::Arc;

use tidings_state_machine::RestoreEpochs;
use tidings_types::cell::{Cell, LogPlace, Partitioner, Serial};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::records::{Event, Records, only_event, single_event};
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::ownership::Ownership;

use crate::pack::Run;
use crate::view::Layout;

pub(crate) const CELL: Cell =
    Cell { number: 1, n_founders: 2, n_partitions: 2, partitioner: Partitioner::Fnv1a };
/// A key of the partition 0, which [`CELL`] owns.
pub(crate) const OWN_KEY: &str = "a";
/// A key of the partition 1.
pub(crate) const FOREIGN_KEY: &str = "b";

pub(crate) fn topic_name(id: u32) -> TopicName {
    TopicName::new(format!("topic-{id}")).unwrap()
}

/// The layout of [`CELL`] with the topics 1 and 2.
pub(crate) fn layout() -> Layout {
    Layout {
        ownership: Arc::new(Ownership::new(CELL)),
        restore_epochs: RestoreEpochs::default(),
        topics: [1, 2].map(|id| (TopicId::new(id), topic_name(id))).into(),
        mirrored: [].into(),
        unread_mirrors: [].into(),
        is_running: true,
        last_erasure: LogIndex::ZERO,
        is_recovering: false,
        full_topics: Vec::new(),
        full_elsewhere: [].into(),
        outgoing: None,
        incoming: None,
    }
}

/// The serial of the event with this offset, in a log that has one event in each entry.
pub(crate) const fn serial(number: u64) -> Serial {
    let place = LogPlace { index: LogIndex::new(number), at: 0 };
    Serial { restore_epoch: 0, place, offset: Offset::new(number) }
}

/// An event whose id is this number.
pub(crate) fn event(number: u64, key: &str, payload: &[u8]) -> Event {
    let id = &number.to_string();
    let event =
        NewEvent { id, kind: "t.v1", key: key.as_bytes(), time_ms: 1, headers: &[], payload };
    only_event(single_event(TopicId::new(1), &event)).unwrap()
}

/// The numbers of the events in a section.
pub(crate) fn numbers_in(records: &Records) -> Vec<u64> {
    records.events().map(|event| event.unwrap().id().parse().unwrap()).collect()
}

pub(crate) fn numbers_of(runs: &[Run]) -> Vec<u64> {
    runs.iter().flat_map(|run| numbers_in(&Records::parse(run.section.clone()).unwrap())).collect()
}
