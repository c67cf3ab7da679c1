//! Tests of the producer: single cases, and random faults with a model of the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proptest::prelude::*;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::OffsetRange;
use tidings_types::event::NewEvent;
use tidings_types::layout::records::Records;
use tidings_types::limits::PRODUCER_RESULTS_KEPT;
use tidings_types::offset::Offset;
use tidings_types::seam::SplitMix;
use tidings_types::sync::{BatchCell, ByteGate, OpenBatch};

use super::*;

const TOPIC: TopicId = TopicId::new(1);
const MISSING_TOPIC: TopicId = TopicId::new(9);
const MS: Duration = Duration::from_millis(1);
/// Stands for the number of a batch that is resent without its event.
const WITHDRAWN: u64 = u64::MAX;

type Answer = Result<OffsetRange, Refused>;

/// A proposal on its way, or in the log.
#[derive(Clone, Debug)]
struct Sent {
    token: Token,
    batch: u64,
    producer: ProducerId,
    sequence: Sequence,
    topic: TopicId,
}

/// The scripted result of a proposal.
#[derive(Clone, Copy, Debug)]
enum ScriptedResult {
    Logged,
    Refused(NotProposed),
    /// There is no reply, and the proposal may arrive later.
    Lost,
    /// There is no reply, and the producer is told so.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
enum Delivery {
    Once,
    Twice,
    Late,
    Lost,
}

#[derive(Clone, Copy, Debug)]
enum Op {
    SendBatch {
        topic: TopicId,
        is_full: bool,
        age: Duration,
    },
    Propose(ScriptedResult),
    Arrive,
    Apply,
    Reply(Delivery),
    Leader(bool),
    /// Entries that are not applied are lost from this index on.
    Truncate {
        n_kept: usize,
        is_reported: bool,
    },
    Pass(Duration),
    Expire,
}

/// The log's record of a producer.
#[derive(Default)]
struct KnownProducer {
    next: u64,
    /// Results of the sequence numbers just below `next`.
    replies: VecDeque<Answer>,
}

/// One producer, and a simple model of everything around it.
struct World {
    producer: Producer<SplitMix>,
    now: Duration,
    n_batches: u64,
    /// The check of each new event.
    duplicate_check: DuplicateCheck,
    /// Where the callers of each batch wait.
    cells: Vec<Arc<BatchCell<BatchResult>>>,
    done: BTreeMap<u64, Result<OffsetRange, PublishError>>,
    /// Proposals of each batch that may be in the log or on their way.
    n_left: BTreeMap<u64, usize>,
    wire: VecDeque<Sent>,
    delayed: VecDeque<Sent>,
    log: VecDeque<Sent>,
    replies: VecDeque<BatchReply>,
    known: BTreeMap<ProducerId, KnownProducer>,
    stored: Vec<u64>,
}

impl World {
    fn new() -> Self {
        Self {
            producer: Producer::new(SplitMix::new(7)),
            now: Duration::from_secs(100),
            n_batches: 0,
            duplicate_check: DuplicateCheck::Off,
            cells: Vec::new(),
            done: BTreeMap::new(),
            n_left: BTreeMap::new(),
            wire: VecDeque::new(),
            delayed: VecDeque::new(),
            log: VecDeque::new(),
            replies: VecDeque::new(),
            known: BTreeMap::new(),
            stored: Vec::new(),
        }
    }

    fn led() -> Self {
        let mut world = Self::new();
        world.set_has_leader(true);
        world
    }

    /// Calls the producer, and takes its proposals and results.
    fn turn(&mut self, call: impl FnOnce(&mut Producer<SplitMix>, Duration)) {
        call(&mut self.producer, self.now);
        assert!(self.producer.in_flight.len() <= PRODUCER_BATCHES_IN_FLIGHT_MAX);
        for PublishedBatch { cell, result, .. } in
            self.producer.take_published().collect::<Vec<_>>()
        {
            let batch = self.cells.iter().position(|other| Arc::ptr_eq(other, &cell)).unwrap();
            self.end(batch as u64, result.map(|stored| stored.offset_range));
        }
        while let Some((proposal, section)) = self.producer.next_proposal() {
            assert!(is_proposal(proposal));
            let sent = sent(proposal, section);
            let is_proposed = |batch: &&ProducerBatch| batch.proposal == Some(proposal);
            let batch = self.producer.in_flight.iter().find(is_proposed).unwrap();
            assert_eq!(Some(sent.sequence), batch.number);
            *self.n_left.entry(sent.batch).or_default() += 1;
            self.wire.push_back(sent);
        }
    }

    fn set_has_leader(&mut self, has_leader: bool) {
        self.turn(|producer, now| producer.set_has_leader(now, has_leader));
    }

    fn end(&mut self, batch: u64, result: Result<OffsetRange, PublishError>) {
        if let Ok(offset_range) = result {
            assert_eq!(self.stored[usize::try_from(offset_range.first.get()).unwrap()], batch);
        }
        let says_never_left =
            matches!(result, Err(PublishError::Unavailable | PublishError::StorageFull));
        if says_never_left {
            assert_eq!(self.n_left.get(&batch).copied().unwrap_or(0), 0, "batch {batch} was sent");
        }
        let before = self.done.insert(batch, result);
        assert_eq!(before, None, "batch {batch} ended twice");
    }

    fn run(&mut self, op: Op) {
        match op {
            Op::SendBatch { topic, is_full, age } => self.send_batch(topic, is_full, age),
            Op::Propose(fate) => self.propose(fate),
            Op::Arrive => self.log.extend(self.delayed.pop_front()),
            Op::Apply => self.apply(),
            Op::Reply(delivery) => self.reply(delivery),
            Op::Leader(is_led) => self.set_has_leader(is_led),
            Op::Truncate { n_kept, is_reported } => {
                let cut = self.log.split_off(self.log.len().min(n_kept));
                for sent in cut.into_iter().filter(|_| is_reported) {
                    self.turn(|producer, now| producer.proposal_unknown(now, sent.token));
                }
            }
            Op::Pass(time) => self.pass(time),
            Op::Expire => self.expire(),
        }
    }

    fn send_batch(&mut self, topic: TopicId, is_full: bool, age: Duration) {
        let opened = self.now - age;
        let next = NextBatch { n_bytes: 100, is_full, opened };
        if self.now < self.producer.send_at(&next, self.now) {
            return;
        }
        let batch = self.n_batches;
        self.n_batches += 1;
        let payload = &batch.to_le_bytes();
        let event = NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload };
        let open = OpenBatch::new();
        let permit = ByteGate::new(1).try_acquire(1).unwrap();
        open.push_all(&[event], &[self.duplicate_check], permit, opened);
        let sealed = open.take().unwrap();
        self.cells.push(Arc::clone(&sealed.cell));
        self.turn(|producer, now| producer.send(now, topic, sealed));
    }

    fn propose(&mut self, fate: ScriptedResult) {
        let Some(sent) = self.wire.pop_front() else { return };
        let proposal = sent.token;
        match fate {
            ScriptedResult::Logged => self.log.push_back(sent),
            ScriptedResult::Refused(reason) => {
                *self.n_left.get_mut(&sent.batch).unwrap() -= 1;
                self.turn(|producer, now| producer.proposal_refused(now, proposal, reason));
            }
            ScriptedResult::Lost => self.delayed.push_back(sent),
            ScriptedResult::Unknown => {
                self.delayed.push_back(sent);
                self.turn(|producer, now| producer.proposal_unknown(now, proposal));
            }
        }
    }

    /// The rule of the log: it accepts the next number, returns the result of a remembered number,
    /// and refuses all other numbers.
    fn apply(&mut self) {
        let Some(sent) = self.log.pop_front() else { return };
        let sequence = sent.sequence;
        let next = self.known.get(&sent.producer).map(|producer_state| producer_state.next);
        let result = match next.unwrap_or(0).cmp(&sequence.get()) {
            std::cmp::Ordering::Less if next.is_none() => Err(Refused::ProducerExpired),
            std::cmp::Ordering::Less => {
                let expected = Sequence::new(next.unwrap());
                Err(Refused::SequenceGap { sequence, expected })
            }
            std::cmp::Ordering::Equal => self.take(&sent),
            std::cmp::Ordering::Greater => {
                let producer_state = &self.known[&sent.producer];
                let n_back = usize::try_from(producer_state.next - sequence.get()).unwrap();
                let idx = producer_state.replies.len().checked_sub(n_back);
                if idx.is_none() {
                    self.check_ended(&sent);
                }
                idx.map_or(Err(Refused::ResultExpired { sequence }), |idx| {
                    producer_state.replies[idx].clone()
                })
            }
        };
        if let Err(Refused::ProducerExpired | Refused::SequenceGap { .. }) = result {
            *self.n_left.get_mut(&sent.batch).unwrap() -= 1;
        }
        self.replies.push_back(BatchReply {
            producer: sent.producer,
            sequence,
            result,
            duplicates: Vec::new(),
        });
    }

    fn take(&mut self, sent: &Sent) -> Answer {
        let first = Offset::new(self.stored.len() as u64);
        let answer = if sent.batch == WITHDRAWN {
            Err(Refused::Malformed)
        } else if sent.topic == MISSING_TOPIC {
            Err(Refused::NoSuchTopic { topic: sent.topic })
        } else {
            assert!(!self.stored.contains(&sent.batch), "batch {} is stored twice", sent.batch);
            self.stored.push(sent.batch);
            Ok(OffsetRange { topic: sent.topic, first, n_events: 1 })
        };
        let producer_state = self.known.entry(sent.producer).or_default();
        producer_state.next += 1;
        producer_state.replies.push_back(answer.clone());
        if producer_state.replies.len() > PRODUCER_RESULTS_KEPT {
            producer_state.replies.pop_front();
        }
        answer
    }

    /// The log may forget a result only if the producer no longer needs it.
    fn check_ended(&self, sent: &Sent) {
        let is_it = |batch: &ProducerBatch| batch.number == Some(sent.sequence);
        let is_out =
            self.producer.producer == sent.producer && self.producer.in_flight.iter().any(is_it);
        assert!(!is_out, "the result of batch {} is forgotten", sent.batch);
    }

    fn reply(&mut self, delivery: Delivery) {
        let Some(reply) = self.replies.pop_front() else { return };
        match delivery {
            Delivery::Once => self.turn(|producer, now| producer.batch_replied(now, reply)),
            Delivery::Twice => {
                self.replies.push_back(reply.clone());
                self.turn(|producer, now| producer.batch_replied(now, reply));
            }
            Delivery::Late => self.replies.push_back(reply),
            Delivery::Lost => {}
        }
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        if self.producer.wake_at().is_some_and(|at| at <= self.now) {
            self.turn(Producer::advance);
        }
    }

    /// The log forgets the producer, but not while sequence number 0 is in flight: it could not
    /// detect a repeat of that batch. This is why it remembers producers for an hour.
    fn expire(&mut self) {
        let producer = self.producer.producer;
        let is_first = |sent: &Sent| sent.producer == producer && sent.sequence == Sequence::new(0);
        let mut all = self.wire.iter().chain(&self.delayed).chain(&self.log);
        let is_out =
            self.producer.in_flight.iter().any(|batch| batch.number == Some(Sequence::new(0)));
        if !all.any(is_first) && !is_out {
            self.known.remove(&producer);
        }
    }

    fn heal(&mut self) {
        self.set_has_leader(true);
        self.settle();
    }

    /// Without faults, and with all requested wake-ups, every batch must end.
    fn settle(&mut self) {
        for _ in 0..100 {
            let mut n_moves = 0;
            while self.wire.len() + self.delayed.len() + self.log.len() + self.replies.len() > 0 {
                n_moves += 1;
                assert!(n_moves < 1_000, "proposals are repeated endlessly");
                self.propose(ScriptedResult::Logged);
                self.log.extend(self.delayed.pop_front());
                self.apply();
                self.reply(Delivery::Once);
            }
            if self.producer.in_flight.is_empty() {
                return;
            }
            let at = self.producer.wake_at().expect("a pending batch has a wake-up");
            self.pass(at.saturating_sub(self.now));
        }
        panic!("batches are still in flight: {:?}", self.producer);
    }

    fn check(&self) {
        assert_eq!(self.done.len() as u64, self.n_batches, "each batch ends");
        let mut last_ok = None;
        for (idx, batch) in self.stored.iter().enumerate() {
            match &self.done[batch] {
                Ok(offset_range) => {
                    assert_eq!(offset_range.first.get(), idx as u64);
                    assert!(last_ok < Some(*batch), "batch {batch} is stored out of order");
                    last_ok = Some(*batch);
                }
                Err(error) => assert_eq!(error, &PublishError::Unknown, "batch {batch} is stored"),
            }
        }
        let n_ok = self.done.values().filter(|result| result.is_ok()).count();
        let is_ok = |batch: &&u64| self.done[*batch].is_ok();
        assert_eq!(n_ok, self.stored.iter().filter(is_ok).count());
    }

    fn result(&self, batch: u64) -> Option<&Result<OffsetRange, PublishError>> {
        self.done.get(&batch)
    }

    fn send_batch_now(&mut self) {
        self.send_batch(TOPIC, true, Duration::ZERO);
    }

    fn sequences_on_wire(&self) -> Vec<u64> {
        self.wire.iter().map(|sent| sent.sequence.get()).collect()
    }
}

fn sent(token: Token, section: Bytes) -> Sent {
    let records = Records::parse(section).unwrap();
    assert_eq!(records.check(), Ok(()));
    let batch = match records.events().next() {
        Some(event) => u64::from_le_bytes(event.unwrap().payload().try_into().unwrap()),
        None => WITHDRAWN,
    };
    let Records { topic, producer, sequence, .. } = records;
    Sent { token, batch, producer, sequence, topic }
}

fn ops() -> impl Strategy<Value = Op> {
    let reason = prop_oneof![
        Just(NotProposed::NotLeader),
        Just(NotProposed::Busy),
        Just(NotProposed::StorageFull),
    ];
    let fate = prop_oneof![
        4 => Just(ScriptedResult::Logged),
        3 => reason.prop_map(ScriptedResult::Refused),
        1 => Just(ScriptedResult::Lost),
        1 => Just(ScriptedResult::Unknown),
    ];
    let delivery = prop_oneof![
        5 => Just(Delivery::Once),
        1 => Just(Delivery::Twice),
        1 => Just(Delivery::Late),
        2 => Just(Delivery::Lost),
    ];
    let topic = prop_oneof![9 => Just(TOPIC), 1 => Just(MISSING_TOPIC)];
    let age = prop_oneof![9 => Just(0), 1 => 0..6_000_u32].prop_map(|ms| MS * ms);
    let send_batch = (topic, any::<bool>(), age).prop_map(|(topic, is_full, age)| Op::SendBatch {
        topic,
        is_full,
        age,
    });
    let time = prop_oneof![3 => 0..30_u32, 2 => 0..1_500_u32, 1 => 0..9_000_u32];
    prop_oneof![
        12 => send_batch,
        14 => fate.prop_map(Op::Propose),
        1 => Just(Op::Arrive),
        12 => Just(Op::Apply),
        12 => delivery.prop_map(Op::Reply),
        1 => Just(Op::Leader(false)),
        3 => Just(Op::Leader(true)),
        1 => (0..4_usize, any::<bool>())
            .prop_map(|(n_kept, is_reported)| Op::Truncate { n_kept, is_reported }),
        6 => time.prop_map(|ms| Op::Pass(MS * ms)),
        1 => Just(Op::Expire),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 30 } else { 300 }))]

    /// Proposals and replies are refused, lost, repeated or late at random. Each batch must end
    /// once, and be stored at most once, in order, and at the reported offsets. An error that
    /// excludes storage must be true. Once the faults end, all batches must end.
    #[test]
    fn each_batch_ends_once_with_the_true_result(ops in prop::collection::vec(ops(), 0..150)) {
        let mut world = World::led();
        for op in ops {
            world.run(op);
        }
        if world.producer.has_leader {
            // Losses must be noticed without a new leader, too.
            world.settle();
        }
        world.heal();
        world.check();
    }
}

/// The normal case: number, proposal, reply.
#[test]
fn batch_is_proposed_and_answered() {
    let mut world = World::led();
    world.send_batch_now();
    assert_eq!(world.sequences_on_wire(), [0]);
    world.run(Op::Propose(ScriptedResult::Logged));
    world.run(Op::Apply);
    world.run(Op::Reply(Delivery::Once));
    let offset_range = OffsetRange { topic: TOPIC, first: Offset::new(0), n_events: 1 };
    assert_eq!(world.result(0), Some(&Ok(offset_range)));
    assert_eq!(world.producer.in_flight.len(), 0);
}

/// While two batches are in flight, the next batch must grow for a moment, unless it is full. Beyond the limit, a
/// batch must wait in any case, and for the reply to the oldest batch.
#[test]
fn batches_in_flight_are_limited() {
    let mut world = World::new();
    let delay = |world: &World, is_full| {
        let next = NextBatch { n_bytes: 1, is_full, opened: world.now };
        world.producer.send_at(&next, world.now) - world.now
    };
    assert_eq!(delay(&world, true), PUBLISH_TIMEOUT, "there is no leader yet");
    world.set_has_leader(true);
    for n_in_flight in 0..PRODUCER_BATCHES_IN_FLIGHT_MAX {
        let expected = if n_in_flight < 2 { Duration::ZERO } else { PIPELINE_INTERVAL };
        assert_eq!([delay(&world, false), delay(&world, true)], [expected, Duration::ZERO]);
        world.send_batch_now();
    }
    assert_eq!(delay(&world, true), PUBLISH_TIMEOUT);
    for delivery in [Delivery::Lost, Delivery::Once] {
        world.run(Op::Propose(ScriptedResult::Logged));
        world.run(Op::Apply);
        world.run(Op::Reply(delivery));
    }
    assert_eq!(world.producer.in_flight.len(), PRODUCER_BATCHES_IN_FLIGHT_MAX - 1);
    assert_eq!(delay(&world, true), PUBLISH_TIMEOUT);
}

/// A lost reply must be requested again while the callers wait, and then more and more rarely.
#[test]
fn lost_replies_are_requested_again() {
    let mut world = World::led();
    world.send_batch_now();
    let start = world.now;
    let mut asked = Vec::new();
    while asked.len() < 7 {
        if world.wire.pop_front().is_some() {
            asked.push((world.now - start).as_secs());
        }
        let at = world.producer.wake_at().expect("there is a time to resend");
        world.pass(at.saturating_sub(world.now));
    }
    assert_eq!(asked, [0, 1, 3, 7, 15, 23, 31]);
    assert_eq!(world.result(0), Some(&Err(PublishError::Unknown)));
    world.settle();
    assert_eq!(world.stored, [0]);
}

/// A gap must be closed at once, and not by the timer. Each batch must be resent only once: every
/// further repeat of later batches would be a write to the log.
#[test]
fn gap_is_closed_at_once() {
    let mut world = World::led();
    world.send_batch_now();
    world.settle();
    (0..3).for_each(|_| world.send_batch_now());
    world.run(Op::Propose(ScriptedResult::Lost));
    world.delayed.clear();
    for _ in 0..2 {
        world.run(Op::Propose(ScriptedResult::Logged));
        world.run(Op::Apply);
    }
    world.run(Op::Reply(Delivery::Once));
    assert_eq!(world.sequences_on_wire(), [1, 2]);
    world.run(Op::Reply(Delivery::Once));
    assert_eq!(world.sequences_on_wire(), [1, 2, 3]);
    let before = world.now;
    world.settle();
    world.check();
    assert_eq!(world.now, before);
    assert_eq!(world.producer.n_proposals, 7);
}

/// A new leader must get all batches without a reply again, in order and with the same numbers.
#[test]
fn leader_change_resends_all_batches() {
    let mut world = World::led();
    (0..3).for_each(|_| world.send_batch_now());
    (0..3).for_each(|_| world.run(Op::Propose(ScriptedResult::Lost)));
    world.set_has_leader(false);
    assert_eq!(world.sequences_on_wire(), [0; 0]);
    world.set_has_leader(true);
    assert_eq!(world.sequences_on_wire(), [0, 1, 2]);
}

/// If a leader refuses the batch until the deadline, the callers must learn that it is not stored,
/// and its number must go to the next batch. If a proposal was lost, the outcome must be unknown,
/// and the number must stay in use.
#[test]
fn error_at_the_deadline_tells_whether_the_batch_can_be_stored() {
    let fates = [
        (ScriptedResult::Refused(NotProposed::Busy), PublishError::Unavailable, 0),
        (ScriptedResult::Lost, PublishError::Unknown, 1),
    ];
    for (fate, error, next) in fates {
        let mut world = World::led();
        world.send_batch_now();
        let start = world.now;
        while world.result(0).is_none() {
            world.propose(fate);
            let at = world.producer.wake_at().expect("there is a deadline");
            world.pass(at.saturating_sub(world.now));
        }
        assert_eq!(world.now - start, PUBLISH_TIMEOUT);
        assert_eq!(world.result(0), Some(&Err(error)));
        world.wire.clear();
        world.pass(PUBLISH_REFUSED_PAUSE);
        world.send_batch_now();
        assert_eq!(world.sequences_on_wire().last(), Some(&next));
        world.heal();
        world.check();
    }
}

/// Without a leader a batch stays open and grows. After its deadline it must be sent to fail.
#[test]
fn overdue_batch_fails_at_once() {
    let mut world = World::new();
    world.send_batch(TOPIC, true, PUBLISH_TIMEOUT - MS);
    assert_eq!(world.n_batches, 0);
    world.send_batch(TOPIC, false, PUBLISH_TIMEOUT);
    assert_eq!(world.result(0), Some(&Err(PublishError::Unavailable)));
    assert_eq!(world.producer.in_flight.len(), 0);
}

/// A full disk must be reported at once, and later batches must take over the number.
#[test]
fn full_disk_is_reported_at_once() {
    let mut world = World::led();
    (0..2).for_each(|_| world.send_batch_now());
    (0..2).for_each(|_| world.run(Op::Propose(ScriptedResult::Refused(NotProposed::StorageFull))));
    for batch in 0..2 {
        assert_eq!(world.result(batch), Some(&Err(PublishError::StorageFull)));
    }
    world.pass(PUBLISH_REFUSED_PAUSE);
    world.send_batch_now();
    assert_eq!(world.sequences_on_wire(), [0]);
}

/// A refused batch must not give its number to a later batch while the later batch is in the log.
#[test]
fn refused_batch_keeps_its_number_beside_a_later_one() {
    let mut world = World::led();
    (0..2).for_each(|_| world.send_batch_now());
    world.run(Op::Propose(ScriptedResult::Refused(NotProposed::Busy)));
    world.run(Op::Propose(ScriptedResult::Logged));
    world.run(Op::Apply);
    world.pass(PUBLISH_REFUSED_PAUSE);
    assert_eq!(world.sequences_on_wire(), [0], "the result of the second one is unknown");
    world.run(Op::Reply(Delivery::Once));
    assert_eq!(world.sequences_on_wire(), [0, 1]);
    world.heal();
    world.check();
    assert_eq!(world.stored, [0, 1]);
}

/// A process that has published nothing for so long that the log forgot it must continue with a new
/// id, unnoticed by its callers.
#[test]
fn idle_producer_takes_a_new_id() {
    let mut world = World::led();
    world.send_batch_now();
    world.heal();
    let before = world.producer.producer();
    world.known.clear();
    (0..3).for_each(|_| world.send_batch_now());
    world.settle();
    world.check();
    assert_ne!(world.producer.producer(), before);
    assert_eq!(world.stored, [0, 1, 2, 3]);
}

/// A possibly stored batch must not be sent with a new id. Its outcome stays unknown.
#[test]
fn resent_batch_of_a_forgotten_producer_is_unknown() {
    let mut world = World::led();
    world.send_batch_now();
    world.heal();
    world.send_batch_now();
    world.run(Op::Propose(ScriptedResult::Logged));
    world.run(Op::Apply);
    world.run(Op::Reply(Delivery::Lost));
    world.known.clear();
    world.set_has_leader(true);
    world.send_batch_now();
    world.settle();
    world.check();
    assert_eq!(world.result(1), Some(&Err(PublishError::Unknown)));
    assert_eq!(world.stored, [0, 1, 2]);
}

/// A batch whose reply is lost must not be resent once the log may have forgotten its number.
#[test]
fn old_batch_is_given_up() {
    let mut world = World::led();
    world.send_batch_now();
    world.run(Op::Propose(ScriptedResult::Logged));
    world.run(Op::Apply);
    world.run(Op::Reply(Delivery::Lost));
    world.set_has_leader(false);
    let before = world.producer.producer();
    world.pass(PRODUCER_IDLE_MAX);
    world.known.clear();
    world.set_has_leader(true);
    world.send_batch_now();
    world.settle();
    world.check();
    assert_eq!(world.result(0), Some(&Err(PublishError::Unknown)));
    assert_ne!(world.producer.producer(), before);
    assert_eq!(world.stored, [0, 1]);
}

/// The process is cut off until its caller gives up. The caller publishes the event again through another process, and
/// a flood displaces that id, so a resend would store the event a second time. The original proposal may still arrive.
#[test]
fn events_with_ids_are_not_resent_after_their_deadline() {
    for (is_original_late, stored) in [(false, vec![0, 1]), (true, vec![1])] {
        let mut world = World::led();
        world.duplicate_check = DuplicateCheck::Id;
        world.send_batch_now();
        let original = world.wire.pop_front().unwrap();
        world.set_has_leader(false);
        world.pass(PUBLISH_TIMEOUT);
        assert_eq!(world.result(0), Some(&Err(PublishError::Unknown)));

        world.set_has_leader(true);
        world.send_batch_now();
        let resent: Vec<_> = world.wire.iter().map(|sent| sent.batch).collect();
        assert_eq!(resent, [WITHDRAWN, 1]);
        if is_original_late {
            world.wire.push_back(original);
        } else {
            world.wire.push_front(original);
        }
        world.settle();
        world.check();
        assert_eq!(world.stored, stored);
    }
}

/// When the node stops, every caller must get a true result.
#[test]
fn stop_fails_all_batches() {
    let mut world = World::led();
    (0..2).for_each(|_| world.send_batch_now());
    world.run(Op::Propose(ScriptedResult::Logged));
    world.run(Op::Propose(ScriptedResult::Refused(NotProposed::Busy)));
    world.turn(|producer, _| producer.stop());
    assert_eq!(world.result(0), Some(&Err(PublishError::Unknown)));
    assert_eq!(world.result(1), Some(&Err(PublishError::Stopping)));
    assert_eq!(world.producer.in_flight.len(), 0);
}

/// A small batch needs no job, but must not overtake a large batch. Neither may a job that ends early.
#[test]
fn batches_keep_their_order_while_they_are_compressed() {
    let World { mut producer, now, .. } = World::led();
    for n_bytes in [10, 5_000, 6_000, 20] {
        let payload = &vec![0; n_bytes];
        let event = NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload };
        let open = OpenBatch::new();
        open.push(&event, ByteGate::new(1).try_acquire(1).unwrap(), now);
        producer.send(now, TopicId::new(1), open.take().unwrap());
    }
    let proposed = |producer: &mut Producer<SplitMix>| -> Vec<_> {
        let describe = |(_, section)| {
            let records = Records::parse(section).unwrap();
            let n_bytes = records.events().next().unwrap().unwrap().payload().len();
            (records.sequence.get(), n_bytes, records.is_compressed())
        };
        std::iter::from_fn(|| producer.next_proposal()).map(describe).collect()
    };
    let mut jobs: Vec<_> = producer.take_compressions().collect();
    producer.batch_compressed(now, jobs.pop().unwrap().run());
    assert_eq!(proposed(&mut producer), [(0, 10, false)]);
    producer.batch_compressed(now, jobs.pop().unwrap().run());
    assert_eq!(proposed(&mut producer), [(1, 5_000, true), (2, 6_000, true), (3, 20, false)]);
}
