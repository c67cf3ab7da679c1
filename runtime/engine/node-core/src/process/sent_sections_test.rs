//! A member must get exactly the batches that the dispatcher has made, whichever sections it holds.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use tidings_core::selection::HeldSections;
use tidings_core::session::BadMessage;
use tidings_core::worker_batches::BatchId;
use tidings_types::codec::{decode_shared, encode};
use tidings_types::effect::OffsetRange;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, Incarnation, ProducerId, Sequence};
use tidings_types::layout::records::{Records, RecordsBuilder, renumber};
use tidings_types::offset::{GroupEpoch, LogIndex, TopicOffset};
use tidings_types::priority::Priority;

use super::*;

const MEMBER: NodeId = NodeId::new(2);
const TOPIC: TopicId = TopicId::new(1);
const SECTION_EVENTS: u64 = 100;
const PRODUCER: ProducerId = ProducerId::new([0xab; 16]);

/// A leader and one member, with the bytes that pass between them.
struct Pair {
    blocks: Vec<Block>,
    sent: SentSections,
    held: HeldSections,
    session: SessionId,
    now: Duration,
    n_bytes: usize,
}

impl Pair {
    /// A log with one section for each flag, which says whether it is compressed.
    fn new(are_compressed: &[bool], payload_bytes: usize) -> Self {
        let blocks = (0..).zip(are_compressed).map(|(idx, &it)| block(idx, it, payload_bytes));
        Self {
            blocks: blocks.collect(),
            sent: SentSections::new(SelectionLimits::default()),
            held: HeldSections::default(),
            session: SessionId { incarnation: Incarnation::new(1), number: 1 },
            now: Duration::ZERO,
            n_bytes: 0,
        }
    }

    fn first_attempts(&self, offsets: impl IntoIterator<Item = u64>) -> Vec<Delivery> {
        let delivery = |offset| {
            let block = &self.blocks[(offset / SECTION_EVENTS) as usize];
            let at = TopicOffset::new(TOPIC, Offset::new(offset));
            Delivery::first_attempt(at, GroupEpoch::new(3), block.event(at.offset).unwrap())
        };
        offsets.into_iter().map(delivery).collect()
    }

    fn select(&mut self, batch: ToMember) -> Message {
        let find = |at: TopicOffset| {
            self.blocks.iter().find(|block| block.offset_range.contains(at.offset)).cloned()
        };
        self.sent.select(self.now, MEMBER, self.session, batch, find)
    }

    /// Sends a batch, and checks that it arrives unchanged.
    fn deliver(&mut self, deliveries: Vec<Delivery>) {
        let batch = batch_of(deliveries);
        let selection = self.select(batch.clone());
        assert_eq!(self.receive(&selection), Ok(Some(batch)));
        if let Some(release) = self.sent.release_excess(MEMBER) {
            assert_eq!(self.receive(&release), Ok(None));
        }
    }

    fn receive(&mut self, message: &Message) -> Result<Option<ToMember>, BadMessage> {
        let bytes = Bytes::from(encode(message));
        self.n_bytes += bytes.len();
        match decode_shared(&bytes).unwrap() {
            Message::Selection { session, selection } => {
                self.held.expand(session, *selection).map(Some)
            }
            Message::ReleaseSections { session, sections } => {
                self.held.release(session, &sections);
                Ok(None)
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    fn pass_time(&mut self, time: Duration) {
        self.now += time;
        for (to, release) in self.sent.release_unused(self.now) {
            assert_eq!((to, self.receive(&release)), (MEMBER, Ok(None)));
        }
    }
}

fn block(idx: u64, is_compressed: bool, payload_bytes: usize) -> Block {
    let first = idx * SECTION_EVENTS;
    let mut builder = RecordsBuilder::with_capacity(0);
    for offset in first..first + SECTION_EVENTS {
        let id = offset.to_string();
        let payload = &vec![offset as u8; payload_bytes];
        builder.push(&NewEvent {
            id: &id,
            kind: "t.v1",
            key: b"",
            time_ms: 0,
            headers: b"",
            payload,
        });
    }
    let section = if is_compressed {
        renumber(builder.finish_compressed(TOPIC), PRODUCER, Sequence::new(idx))
    } else {
        builder.finish(TOPIC, PRODUCER, Sequence::new(idx))
    };
    let offset_range =
        OffsetRange { topic: TOPIC, first: Offset::new(first), n_events: SECTION_EVENTS as u32 };
    let records = Records::parse(section).unwrap();
    assert_eq!(records.is_compressed(), is_compressed);
    Block { offset_range, index: LogIndex::new(idx + 1), at: 0, stored_ms: 0, records }
}

fn batch_of(deliveries: Vec<Delivery>) -> ToMember {
    ToMember::Deliver {
        group: GroupId::new(1),
        batch: BatchId::new(7),
        deliveries,
        redriven: Vec::new(),
        new_topics: Vec::new(),
    }
}

#[test]
fn a_busy_member_gets_little_more_than_the_stored_bytes_and_holds_few_sections() {
    let mut pair = Pair::new(&[true; 60], 1_000);
    for first in (0..60 * SECTION_EVENTS).step_by(60) {
        pair.deliver(pair.first_attempts(first..first + 60));
        let held_bytes = pair.held.n_sections() * pair.blocks[0].records.n_bytes();
        assert!(held_bytes <= MEMBER_SECTIONS_BYTES_MAX, "{held_bytes}");
    }
    let stored_bytes: usize = pair.blocks.iter().map(|it| it.records.stored_bytes()).sum();
    assert!(pair.n_bytes < stored_bytes * 11 / 10, "{} of {stored_bytes}", pair.n_bytes);

    // A straggler does not bring its section back.
    let n_before = pair.held.n_sections();
    pair.deliver(pair.first_attempts([0]));
    assert_eq!(pair.held.n_sections(), n_before);

    pair.pass_time(RELEASE_AFTER);
    assert_eq!(pair.held.n_sections(), 0);
}

/// The dispatcher paces a member by the size of its events. Otherwise sections could overrun the link.
#[test]
fn single_events_of_many_sections_do_not_bring_all_of_these_sections() {
    let mut pair = Pair::new(&[true; 200], 1_000);
    let deliveries = pair.first_attempts((0..200).map(|idx| idx * SECTION_EVENTS));
    let paced_bytes = batch_of(deliveries.clone()).paced_bytes();
    pair.deliver(deliveries);
    assert!((1..200).contains(&pair.held.n_sections()));
    assert!(pair.n_bytes <= paced_bytes + CREDIT_BYTES_MAX, "{}", pair.n_bytes);
}

#[test]
fn a_backlog_travels_in_sections_until_an_erasure_or_a_pause() {
    let n_sections_after = |change: fn(&mut Pair)| {
        let mut pair = Pair::new(&[true; 2], 100);
        let deliveries = pair.first_attempts(SECTION_EVENTS - 10..SECTION_EVENTS + 10);
        // Both blocks have left the log's tail, and the first one is kept from its read.
        let blocks = std::mem::take(&mut pair.blocks);
        pair.sent.keep_backlog(pair.now, &blocks[..1], 1);
        change(&mut pair);
        pair.deliver(deliveries);
        pair.held.n_sections()
    };
    assert_eq!(n_sections_after(|_| {}), 1);
    assert_eq!(n_sections_after(|pair| pair.sent.forget_backlog()), 0);
    assert_eq!(n_sections_after(|pair| pair.pass_time(RELEASE_AFTER)), 0);
}

/// With the id of another producer, an instance could have that producer's next batches dropped as repeats.
#[test]
fn a_member_does_not_learn_the_producer() {
    let mut pair = Pair::new(&[true], 100);
    let selection = encode(&pair.select(batch_of(pair.first_attempts(0..10))));
    assert!(!selection.windows(16).any(|bytes| bytes == PRODUCER.get()));
}

#[test]
fn a_corrupted_or_missing_section_is_rejected() {
    let mut pair = Pair::new(&[true], 100);
    let Message::Selection { session, selection } =
        pair.select(batch_of(pair.first_attempts(0..10)))
    else {
        panic!("no selection");
    };
    let mut corrupted = selection.clone();
    let mut records = corrupted.sections[0].records.to_vec();
    *records.last_mut().unwrap() ^= 1;
    corrupted.sections[0].records = records.into();
    let missing = Box::new(Selection { sections: Vec::new(), ..*selection });
    for (selection, reason) in
        [(corrupted, "a section is corrupted"), (missing, "an event is in no section")]
    {
        let rejected = BadMessage::InvalidBatch { batch: BatchId::new(7), reason };
        assert_eq!(pair.receive(&Message::Selection { session, selection }), Err(rejected));
    }
}

proptest! {
    /// Runs of events cross the borders of sections, and are mixed with retries, rows, pauses and new sessions.
    #[test]
    fn every_batch_arrives_unchanged(
        are_compressed in prop::array::uniform4(any::<bool>()),
        batches in prop::collection::vec(
            (prop::collection::vec((0..380_u64, 1..20_u64, 0..8_u8), 1..6), 0..6_u8),
            1..8,
        ),
    ) {
        let mut pair = Pair::new(&are_compressed, 40);
        for (runs, before) in batches {
            match before {
                0 => pair.pass_time(RELEASE_AFTER),
                1 => pair.session.number += 1,
                _ => {}
            }
            let mut deliveries = Vec::new();
            for (first, n_events, peculiarity) in runs {
                let mut run = pair.first_attempts(first..first + n_events);
                let middle = &mut run[n_events as usize / 2];
                match peculiarity {
                    0 => middle.attempt = 2,
                    1 => middle.has_steps = true,
                    2 => middle.row = Some(Arc::new("row".into())),
                    3 => middle.priority = Priority::High,
                    4 => middle.epoch = GroupEpoch::new(2),
                    _ => {}
                }
                deliveries.append(&mut run);
            }
            pair.deliver(deliveries);
        }
    }
}
