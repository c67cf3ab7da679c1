//! Cost of an event at each step from publish to ack, without threads, disk or network.
//!
//! Each line runs batches of 64 events through one step and shows the time per event. The results
//! are for comparison; no test depends on them.

use std::cell::{Cell, RefCell};
use std::hint::black_box;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use criterion::measurement::WallTime;
use criterion::{BatchSize, BenchmarkGroup, Criterion, Throughput};
use serde::{Deserialize, Serialize};
use tidings::Event;
use tidings_core::PublishedBatch;
use tidings_core::declaration::Declaration;
use tidings_core::error::BatchResult;
use tidings_core::producer::Producer;
use tidings_core::session::{MemberService, Resume, SessionId, ToLeader, ToMember};
use tidings_core::worker_batches::{
    BatchId, BatchReport, Delivery, DeliveryResult, Outcome, WorkerBatches,
};
use tidings_node_core::dispatcher::{Clocks, Dispatcher};
use tidings_replica::Proposal;
use tidings_state_machine::StateMachine;
use tidings_types::effect::{Accepted, BatchReply, Effect, OffsetRange};
use tidings_types::event::{ID_BYTES, IdMaker, NewEvent};
use tidings_types::id::{
    GroupId, Incarnation, NodeId, ProducerId, Sequence, ShardId, Token, TopicId, WorkerId,
};
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::frame::{FrameHeader, FrameKind};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::limits::NODE_ADMITTED_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, Position, Term, TopicOffset};
use tidings_types::seam::SplitMix;
use tidings_types::sync::{ByteGate, OpenBatch, SealedBatch};

/// Events per batch: the most that one delivery contains.
const N: u32 = 64;
/// Sections per entry, as when eight topics are busy.
const N_SECTIONS: u32 = 8;
const NODE: NodeId = NodeId::new(1);
const SESSION: SessionId = SessionId { incarnation: Incarnation::new(1), number: 1 };
const TOPIC: TopicId = TopicId::new(1);
const PRODUCER: ProducerId = ProducerId::new([7; 16]);
const NOW: Duration = Duration::from_secs(1);
const NOW_MS: u64 = 1_767_225_600_000;

/// Key and payload of each event.
static PAYLOADS: LazyLock<Vec<(String, Vec<u8>)>> = LazyLock::new(payloads);

/// An event of typical size: about 125 bytes of JSON, 240 bytes in the log.
#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
struct SignedUp {
    user_id: String,
    name: String,
    email: String,
    plan: String,
    users: u32,
}

fn main() {
    let mut criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_millis(1_000))
        .sample_size(50)
        .configure_from_args();
    let mut group = criterion.benchmark_group("path");
    group.throughput(Throughput::Elements(N.into()));
    publish(&mut group);
    log(&mut group);
    apply(&mut group);
    deliver(&mut group);
    settle(&mut group);
    group.finish();
    criterion.final_summary();
}

type Group<'a> = BenchmarkGroup<'a, WallTime>;

fn publish(group: &mut Group<'_>) {
    let typed: Vec<_> = (0..N).map(signed_up).collect();
    group.bench_function("1 encode json", |bencher| {
        let mut payload = Vec::new();
        bencher.iter(|| {
            for event in &typed {
                payload.clear();
                event.encode(&mut payload).expect("strings are JSON");
                black_box(&payload);
            }
        });
    });
    let events: Vec<_> = PAYLOADS.iter().map(|(key, payload)| event("", key, payload)).collect();
    group.bench_function("1 id, check, admit, push", |bencher| {
        let gate = ByteGate::new(NODE_ADMITTED_BYTES_MAX);
        let open = OpenBatch::<u64>::new();
        let mut ids = IdMaker::new(SplitMix::new(1));
        bencher.iter(|| {
            for event in &events {
                let mut buffer = [0; ID_BYTES];
                let event = NewEvent { id: ids.make(NOW_MS, &mut buffer), ..*event };
                event.check().expect("it is good");
                let permit = gate.try_acquire(event.encoded_bytes()).expect("there is capacity");
                black_box(open.push(&event, permit, NOW));
            }
            open.take()
        });
    });
    group.bench_function("2 seal", |bencher| {
        let seal = |builder: RecordsBuilder| builder.finish(TOPIC, PRODUCER, Sequence::new(0));
        bencher.iter_batched(builder, seal, BatchSize::SmallInput);
    });
    group.bench_function("2 publisher, seal included", |bencher| {
        let mut producer = Producer::new(SplitMix::new(1));
        producer.set_has_leader(NOW, true);
        let gate = ByteGate::new(NODE_ADMITTED_BYTES_MAX);
        let mut sequence = Sequence::new(0);
        let round = |batch| {
            let published = publish_one(&mut producer, batch, sequence);
            sequence = sequence.next();
            published
        };
        bencher.iter_batched(|| sealed_batch(&gate), round, BatchSize::SmallInput);
    });
}

/// A batch is sent, proposed and acknowledged.
fn publish_one(
    producer: &mut Producer<SplitMix>,
    batch: SealedBatch<BatchResult>,
    sequence: Sequence,
) -> PublishedBatch {
    producer.send(NOW, TOPIC, batch);
    let job = producer.take_compressions().next();
    job.into_iter().for_each(|job| producer.batch_compressed(NOW, job.run()));
    producer.next_proposal().expect("there is a leader");
    let result = Ok(OffsetRange { topic: TOPIC, first: Offset::ZERO, n_events: N });
    producer.batch_replied(
        NOW,
        BatchReply { producer: producer.producer(), sequence, result, duplicates: Vec::new() },
    );
    producer.take_published().next().expect("the batch has its reply")
}

fn sealed_batch(gate: &ByteGate) -> SealedBatch<BatchResult> {
    let open = OpenBatch::new();
    let mut ids = IdMaker::new(SplitMix::new(1));
    for (key, payload) in PAYLOADS.iter() {
        let mut buffer = [0; ID_BYTES];
        let permit = gate.try_acquire(0).expect("there is capacity");
        open.push(&event(ids.make(NOW_MS, &mut buffer), key, payload), permit, NOW);
    }
    open.take().expect("it has events")
}

fn log(group: &mut Group<'_>) {
    let section = section(Sequence::new(0));
    group.throughput(Throughput::Elements(u64::from(N * N_SECTIONS)));
    group.bench_function("3 merge into an entry", |bencher| {
        let n_bytes = N_SECTIONS as usize * (section.len() + 8) + 16;
        bencher.iter(|| {
            let mut entry = EntryBuilder::with_capacity(n_bytes);
            for _ in 0..N_SECTIONS {
                entry.push(SectionKind::Records, black_box(&section));
            }
            entry.finish(NODE, NOW_MS, NOW_MS)
        });
    });
    group.throughput(Throughput::Elements(N.into()));
    let body = entry(SectionKind::Records, &section);
    let header = FrameHeader {
        kind: FrameKind::Entry,
        flags: 0,
        shard: ShardId::new(0),
        term: Term::new(1),
        index: LogIndex::new(1),
        durable: Position::new(0),
        body_bytes: u32::try_from(body.len()).expect("it is small"),
    };
    group.bench_function("4 frame header and crc", |bencher| {
        bencher.iter(|| header.encode(7, black_box(&body)));
    });
}

fn apply(group: &mut Group<'_>) {
    group.bench_function("5 apply records", |bencher| {
        let mut world = Replicated::new();
        let mut effects = Vec::new();
        let sequence = Cell::new(0);
        let make = || {
            entry(
                SectionKind::Records,
                &section(Sequence::new(sequence.replace(sequence.get() + 1))),
            )
        };
        let run = |data: Bytes| {
            effects.clear();
            world.apply(&data, &mut effects);
            assert!(effects.len() == 2, "the batch is answered and accepted");
        };
        bencher.iter_batched(make, run, BatchSize::SmallInput);
    });
}

fn deliver(group: &mut Group<'_>) {
    group.bench_function("6 dispatcher, to worker and back", |bencher| {
        let mut delivered = Delivered::new(4);
        let section = section(Sequence::new(0));
        bencher.iter(|| delivered.round(&section));
    });
    let records = Records::parse(section(Sequence::new(0))).expect("just made");
    let events: Vec<_> = records.events().map(|event| event.expect("just made")).collect();
    let deliveries =
        || -> Vec<Delivery> { (0..).zip(&events).map(|(n, event)| delivery(n, event)).collect() };
    group.bench_function("7 worker session", |bencher| {
        let mut batches = WorkerBatches::new();
        let run = |deliveries: Vec<Delivery>| {
            batches.deliver(BatchId::new(1), deliveries);
            while batches.next(NOW, true).is_some() {
                batches.finish(DeliveryResult::Done, NOW);
            }
            batches.take_report(NOW).expect("all events have ended")
        };
        bencher.iter_batched(deliveries, run, BatchSize::SmallInput);
    });
    group.bench_function("7 decode json", |bencher| {
        bencher.iter(|| {
            for event in &events {
                black_box(SignedUp::decode(event.payload()).expect("it was encoded from one"));
            }
        });
    });
}

fn settle(group: &mut Group<'_>) {
    for (name, n_ranges) in [("8 apply acks, one range", 1), ("8 apply acks, 16 ranges", 16)] {
        group.bench_function(name, |bencher| {
            let world = RefCell::new(Replicated::new());
            let mut effects = Vec::new();
            let make = || world.borrow_mut().acks(n_ranges);
            let run = |[early, late]: [Bytes; 2]| {
                effects.clear();
                let mut world = world.borrow_mut();
                world.apply(&early, &mut effects);
                world.apply(&late, &mut effects);
                assert!(!effects.is_empty(), "events are settled");
            };
            bencher.iter_batched(make, run, BatchSize::SmallInput);
        });
    }
}

fn delivery(n: u64, event: &tidings_types::layout::records::Event) -> Delivery {
    let offset = Offset::new(n);
    let epoch = GroupEpoch::new(1);
    Delivery::first_attempt(TopicOffset::new(TOPIC, offset), epoch, event.clone())
}

fn signed_up(n: u32) -> SignedUp {
    SignedUp {
        user_id: format!("0197f7a0-0000-7000-8000-{n:012}"),
        name: "Ann Example".to_owned(),
        email: format!("ann.{n}@example.org"),
        plan: "team".to_owned(),
        users: n,
    }
}

fn payloads() -> Vec<(String, Vec<u8>)> {
    let of = |n| {
        let event = signed_up(n);
        let mut payload = Vec::new();
        event.encode(&mut payload).expect("strings are JSON");
        (event.user_id, payload)
    };
    (0..N).map(of).collect()
}

fn event<'a>(id: &'a str, key: &'a str, payload: &'a [u8]) -> NewEvent<'a> {
    NewEvent {
        id,
        kind: SignedUp::TYPE,
        key: key.as_bytes(),
        time_ms: NOW_MS,
        headers: b"",
        payload,
    }
}

fn builder() -> RecordsBuilder {
    let mut builder = RecordsBuilder::with_capacity(0);
    let mut ids = IdMaker::new(SplitMix::new(1));
    for (key, payload) in PAYLOADS.iter() {
        let mut buffer = [0; ID_BYTES];
        builder.push(&event(ids.make(NOW_MS, &mut buffer), key, payload));
    }
    builder
}

fn section(sequence: Sequence) -> Bytes {
    builder().finish(TOPIC, PRODUCER, sequence)
}

fn entry(kind: SectionKind, section: &[u8]) -> Bytes {
    let mut entry = EntryBuilder::with_capacity(0);
    entry.push(kind, section);
    entry.finish(NODE, NOW_MS, NOW_MS)
}

/// A state machine with one group on one topic.
struct Replicated {
    state: StateMachine,
    index: LogIndex,
    group: GroupId,
    /// Offset of the next event to ack.
    next: u64,
    n_published: u64,
    founding: Vec<Effect>,
}

impl Replicated {
    fn new() -> Self {
        let state = StateMachine::new();
        let index = LogIndex::ZERO;
        let group = GroupId::new(1);
        let mut world = Self { state, index, group, next: 0, n_published: 0, founding: Vec::new() };
        let name = GroupName::new("readers").expect("it is one");
        let topics = vec![TopicName::new(SignedUp::TOPIC).expect("it is one")];
        let create = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        };
        let mut effects = Vec::new();
        world.apply(&entry(SectionKind::Command, &create.encode()), &mut effects);
        let group = world.state.groups().all().next().expect("just made").id;
        let join = Command::JoinGroup {
            group,
            node: NODE,
            incarnation: Incarnation::new(1),
            n_removals: 0,
        };
        world.apply(&entry(SectionKind::Command, &join.encode()), &mut effects);
        assert!(
            world.state.topics().all().all(|topic| topic.id == TOPIC),
            "the first topic is number 1"
        );
        Self { group, founding: effects, ..world }
    }

    fn apply(&mut self, data: &Bytes, effects: &mut Vec<Effect>) {
        self.index = LogIndex::new(self.index.get() + 1);
        self.state.apply(self.index, data, effects).expect("an entry of ours is well formed");
    }

    /// Publishes a batch and returns two entries that ack it: every second range, then the others.
    fn acks(&mut self, n_ranges: u32) -> [Bytes; 2] {
        let published = entry(SectionKind::Records, &section(Sequence::new(self.n_published)));
        self.apply(&published, &mut Vec::new());
        self.n_published += 1;
        let first = self.next;
        self.next += u64::from(N);
        let len = N / (2 * n_ranges);
        let range = |n: u32| AckRange { start: Offset::new(first + u64::from(n * len)), len };
        [1, 0].map(|odd| {
            let ranges = (0..n_ranges).map(|n| range(2 * n + odd)).collect();
            let acks = Acks {
                group: self.group,
                topic: TOPIC,
                ranges,
                failed_attempts: Vec::new(),
                ignored: Vec::new(),
                skipped: Vec::new(),
                handled_types: Vec::new(),
                are_gaps: false,
            };
            entry(SectionKind::Acks, &acks.encode())
        })
    }
}

/// A dispatcher whose workers succeed immediately and whose proposals are applied immediately.
struct Delivered {
    dispatcher: Dispatcher,
    group: GroupId,
    next: Offset,
    index: LogIndex,
    now: Clocks,
}

impl Delivered {
    fn new(n_workers: u32) -> Self {
        let Replicated { group, index, founding, .. } = Replicated::new();
        let dispatcher = Dispatcher::new(Token::new(1));
        let now = Clocks { cluster_ms: NOW_MS, mono_ms: 0, wall_ms: NOW_MS };
        let mut delivered = Self { dispatcher, group, next: Offset::ZERO, index, now };
        delivered.dispatcher.start_leading(now, &[]);
        delivered.dispatcher.apply_effects(now, &founding);
        let declaration = Declaration::default();
        let services = vec![MemberService { group, is_draining: false, declaration, n_workers }];
        let resume = Resume { services, is_last: true, ..Resume::default() };
        delivered.hear(ToLeader::Resume(resume));
        delivered
    }

    fn hear(&mut self, message: ToLeader) {
        self.dispatcher.member_message(self.now, NODE, SESSION, message).expect("it is valid");
    }

    /// A batch is read, delivered, reported, acked and settled.
    fn round(&mut self, records: &Bytes) {
        self.now.cluster_ms += 1;
        self.now.mono_ms += 1;
        self.index = LogIndex::new(self.index.get() + 1);
        let offset_range = OffsetRange { topic: TOPIC, first: self.next, n_events: N };
        let records = Records::parse(records.clone()).expect("just made");
        let accepted = Accepted {
            offset_range,
            index: self.index,
            at: 40,
            n_skipped_bytes: 0,
            stored: records.stored(),
            records,
        };
        self.next = self.next.plus(N.into());
        self.dispatcher.apply_effects(self.now, &[Effect::Accepted(accepted)]);
        let mut n_settled = 0;
        let mut n_delivered = 0;
        while n_settled < N {
            self.dispatcher.advance(self.now);
            let outbox = self.dispatcher.outbox();
            assert!(outbox.reads.is_empty(), "accepted events come with their payloads");
            outbox.notices.clear();
            match outbox.messages.pop_front() {
                Some((.., ToMember::Deliver { batch, deliveries, .. })) => {
                    n_delivered += deliveries.len();
                    self.report(batch, &deliveries);
                }
                Some(_) => {}
                None => {
                    assert!(!outbox.proposals.is_empty(), "the dispatcher goes on by itself");
                    let proposal = outbox.proposals.remove(0);
                    n_settled += self.settle(proposal);
                }
            }
        }
        assert_eq!(n_delivered, N as usize, "each event goes to a worker once");
    }

    fn report(&mut self, batch: BatchId, deliveries: &[Delivery]) {
        let outcomes = deliveries.iter().map(done).collect();
        let duration = Duration::from_micros(50);
        let report = BatchReport { batch, outcomes, n_returned: 0, is_last: true, duration };
        self.hear(ToLeader::Report { group: self.group, worker: WorkerId::new(0), report });
        self.hear(ToLeader::Received { n_bytes: 1 << 20 });
    }

    /// Applies proposed acks, and returns the number of settled events.
    fn settle(&mut self, proposal: Proposal) -> u32 {
        let acks = Acks::parse(proposal.body).expect("just made");
        let group = self.group;
        let topic = acks.topic;
        let settled = |&range: &AckRange| Effect::Settled { group, topic, range, dead: false };
        let effects: Vec<_> = acks.ranges.iter().map(settled).collect();
        self.dispatcher.apply_effects(self.now, &effects);
        self.dispatcher.proposal_applied(self.now, proposal.token);
        acks.ranges.iter().map(|range| range.len).sum()
    }
}

fn done(delivery: &Delivery) -> Outcome {
    let &Delivery { topic, offset, epoch, attempt, .. } = delivery;
    let duration = Duration::from_micros(1);
    Outcome { topic, offset, epoch, attempt, result: DeliveryResult::Done, duration, change: None }
}
