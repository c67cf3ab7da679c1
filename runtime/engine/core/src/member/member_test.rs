//! The group member alone: its lease, its sessions, and the events and outcomes that it keeps.

use std::time::Duration;

use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, Incarnation, ProducerId, Sequence, TopicId, WorkerId};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::limits::{
    DORMANT_AFTER, DORMANT_PING_INTERVAL, MEMBER_LEASE, PING_INTERVAL, RETURN_AFTER,
};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};

use crate::member::{Input, Member};
use crate::output::Output;
use crate::session::{Positions, Resume, ResumeBatch, SessionId, ToLeader, ToMember};
use crate::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, Outcome, Recall};

const GROUP: GroupId = GroupId::new(1);
const ANN: WorkerId = WorkerId::new(0);
const START: Duration = Duration::from_secs(9);

fn delivery(offset: u64) -> Delivery {
    let mut builder = RecordsBuilder::with_capacity(0);
    let id = "e";
    let kind = "t.v1";
    let key = &b"k"[..];
    builder.push(&NewEvent { id, kind, key, time_ms: 0, headers: b"", payload: b"" });
    let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
    let event = Records::parse(records).unwrap().events().next().unwrap().unwrap();
    let topic = TopicId::new(1);
    let offset = Offset::new(offset);
    Delivery::first_attempt(TopicOffset::new(topic, offset), GroupEpoch::new(1), event)
}

fn report(batch: u64, offsets: &[u64], result: &DeliveryResult, is_last: bool) -> Input {
    let outcome = |&offset: &u64| Outcome {
        topic: TopicId::new(1),
        offset: Offset::new(offset),
        epoch: GroupEpoch::new(1),
        attempt: 1,
        result: result.clone(),
        duration: Duration::ZERO,
        change: None,
    };
    let batch = BatchId::new(batch);
    let duration = Duration::ZERO;
    let outcomes = offsets.iter().map(outcome).collect();
    Input::Report {
        group: GROUP,
        worker: ANN,
        report: BatchReport { batch, outcomes, n_returned: 0, is_last, duration },
    }
}

fn positions(positions: &[usize]) -> Positions {
    let mut set = Positions::default();
    positions.iter().for_each(|&position| set.insert(position));
    set
}

/// Each batch that is returned to the leader, with the number of its events.
fn returned(out: &Turn) -> Vec<(u64, u32)> {
    let returned = out.sent.iter().filter_map(|message| match message {
        ToLeader::Report { report, .. } => Some(report),
        _ => None,
    });
    returned.map(|report| (report.batch.get(), report.n_returned)).collect()
}

/// The results of one call of the member.
struct Turn {
    outputs: Vec<Output<()>>,
    /// The messages for the leader.
    sent: Vec<ToLeader>,
}

struct Harness {
    member: Member,
    session: SessionId,
}

impl Harness {
    fn new() -> Self {
        let member = Member::new(Incarnation::new(3), 1);
        let mut harness = Self { member, session: SessionId::default() };
        harness.connect(START);
        harness.service_up(GROUP);
        harness.turn(START, Input::WorkerUp { group: GROUP, worker: ANN });
        harness
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Member, &mut Vec<Output<()>>) -> T) -> Turn {
        let mut turn = Turn { outputs: Vec::new(), sent: Vec::new() };
        call(&mut self.member, &mut turn.outputs);
        while let Some((session, message)) = self.member.next_message() {
            self.session = session;
            turn.sent.push(message);
        }
        turn
    }

    fn turn(&mut self, now: Duration, input: Input) -> Turn {
        self.call(|member, out| member.turn(now, input, out))
    }

    fn connect(&mut self, now: Duration) -> Turn {
        self.call(|member, _| member.start_session(now))
    }

    fn service_up(&mut self, group: GroupId) -> Turn {
        self.call(|member, out| member.service_up(START, group, Default::default(), out))
    }

    fn wake(&mut self, now: Duration) -> Turn {
        self.call(|member, out| member.wake(now, out))
    }

    fn receive(&mut self, now: Duration, message: ToMember) -> Turn {
        let session = self.session;
        self.call(|member, out| member.leader_message(now, session, message, out))
    }

    fn deliver(&mut self, batch: u64, offsets: &[u64]) -> usize {
        let message = ToMember::Deliver {
            group: GROUP,
            batch: BatchId::new(batch),
            deliveries: offsets.iter().map(|&offset| delivery(offset)).collect(),
            redriven: Vec::new(),
            new_topics: Vec::new(),
        };
        self.receive(START, message)
            .outputs
            .iter()
            .filter(|it| matches!(it, Output::Deliver { .. }))
            .count()
    }

    fn resume(&mut self) -> Vec<ResumeBatch> {
        let resumes = self.connect(START).sent.into_iter().filter_map(|message| match message {
            ToLeader::Resume(Resume { batches, .. }) => Some(batches),
            _ => None,
        });
        resumes.flatten().collect()
    }
}

/// A worker may start an event only if a ping that was sent less than a lease ago has a reply. The
/// test sends a late reply, a reply for another session, and a reply from the future.
#[test]
fn lease_runs_from_when_the_ping_was_sent() {
    let mut harness = Harness::new();
    let member = |harness: &Harness, now| now < harness.member.member_lease_end();
    assert!(!member(&harness, START));
    harness.receive(START + MEMBER_LEASE / 2, ToMember::Pong { sent: START });
    assert!(member(&harness, START + MEMBER_LEASE - Duration::from_millis(1)));
    assert!(!member(&harness, START + MEMBER_LEASE));
    harness.receive(START + MEMBER_LEASE, ToMember::Pong { sent: START + 2 * MEMBER_LEASE });
    assert!(!member(&harness, START + MEMBER_LEASE), "a reply from the future counts");
    let old = harness.session;
    let later = START + MEMBER_LEASE;
    harness.connect(later);
    let message = ToMember::Pong { sent: later };
    harness.call(|member, out| member.leader_message(later, old, message, out));
    assert!(!member(&harness, later), "a reply to an older session counts");
    let sent = later + PING_INTERVAL;
    assert!(harness.wake(sent).sent.contains(&ToLeader::Ping { sent }));
    assert_eq!(Member::alone(Incarnation::new(1)).member_lease_end(), Duration::MAX);
}

#[test]
fn an_idle_member_pings_less_often_as_long_as_it_gets_replies() {
    let mut harness = Harness::new();
    let pings = |harness: &mut Harness, n_intervals| {
        let sent = START + n_intervals * PING_INTERVAL;
        harness.wake(sent).sent.contains(&ToLeader::Ping { sent })
    };
    harness.receive(START, ToMember::Pong { sent: START });
    assert_eq!([1, 2, 3].map(|n| pings(&mut harness, n)), [false, true, true]);
    let sent = START + 3 * PING_INTERVAL;
    harness.receive(sent, ToMember::Pong { sent });
    harness.deliver(1, &[0]);
    assert!(pings(&mut harness, 4), "it holds an event");
}

/// A service whose join is confirmed while the process is stopping must get no events. One service
/// is running when the process drains, another service starts, the first service starts again, and
/// a new leader is found.
#[test]
fn services_that_start_during_a_drain_get_no_events() {
    let mut harness = Harness::new();
    let draining = |out: Turn| {
        assert!(out.outputs.is_empty(), "{:?}", out.outputs);
        let groups = out.sent.into_iter().map(|message| match message {
            ToLeader::ServiceDraining { group } => group,
            other => panic!("{other:?}"),
        });
        groups.collect::<Vec<_>>()
    };
    assert_eq!(draining(harness.turn(START, Input::Drain)), [GROUP]);
    let late = GroupId::new(2);
    for group in [late, GROUP] {
        assert_eq!(draining(harness.service_up(group)), [group]);
    }
    let resumes = harness.connect(START).sent.into_iter().filter_map(|message| match message {
        ToLeader::Resume(resume) => Some(resume.services),
        _ => None,
    });
    let services: Vec<_> = resumes.flatten().collect();
    assert!(services.len() == 2 && services.iter().all(|service| service.is_draining));
}

/// Each resume must list events in flight and unconfirmed outcomes, and nothing else. The test
/// confirms one of three outcomes, holds a fourth event, and stops the worker.
#[test]
fn outcomes_are_kept_until_they_are_confirmed() {
    let mut harness = Harness::new();
    assert_eq!(harness.deliver(7, &[0, 1, 2, 3]), 1);
    harness.turn(START, report(7, &[0, 1], &DeliveryResult::Done, false));
    harness.turn(START, report(7, &[2], &DeliveryResult::NotStarted, false));
    let batches = vec![(BatchId::new(7), positions(&[0]))];
    harness.receive(START, ToMember::Confirmed { group: GROUP, batches });
    harness.member.end_session();
    for _ in 0..2 {
        let batches = harness.resume();
        assert_eq!(batches.len(), 1);
        assert_eq!((batches[0].n_events, batches[0].n_reported), (4, 3));
        let positions: Vec<_> = batches[0].events.iter().map(|event| event.position).collect();
        assert_eq!(positions, [1, 3], "the unconfirmed outcome, and the event in flight");
        assert_eq!(batches[0].check(), Ok(()));
    }
    harness.turn(START, Input::WorkerDown { group: GROUP, worker: ANN });
    let batches = harness.resume();
    assert_eq!((batches[0].n_events, batches[0].n_reported, batches[0].events.len()), (3, 3, 1));
    let batches = vec![(BatchId::new(7), positions(&[1]))];
    harness.receive(START, ToMember::Confirmed { group: GROUP, batches });
    assert!(harness.member.is_idle());
}

/// Batches of an earlier session must not be delivered: the leader has taken them back.
#[test]
fn batches_of_earlier_sessions_are_not_delivered() {
    let mut harness = Harness::new();
    let old = harness.session;
    harness.connect(START);
    harness.session = old;
    assert_eq!(harness.deliver(2, &[0]), 0);
    assert!(harness.member.is_idle());
}

/// A batch must go to the first worker that is idle, and back to the leader if no worker is idle
/// for long.
#[test]
fn workers_share_one_queue() {
    let mut harness = Harness::new();
    assert_eq!([1, 2, 3].map(|batch| harness.deliver(batch, &[batch, 9])), [1, 0, 0]);
    let bob = WorkerId::new(1);
    let out = harness.turn(START, Input::WorkerUp { group: GROUP, worker: bob });
    let is_second = |batch: BatchId| batch.get() == 2;
    assert!(matches!(out.outputs.last(), Some(&Output::Deliver { worker, batch, .. })
        if worker == bob && is_second(batch)));
    assert_eq!(returned(&harness.wake(START + RETURN_AFTER / 2)), []);
    let out = harness.wake(START + RETURN_AFTER);
    assert_eq!(returned(&out), [(3, 2)]);
    let is_recall = |it: &&Output<()>| matches!(it, Output::Recall { when: Recall::IfStarted, .. });
    assert_eq!(
        out.outputs.iter().filter(is_recall).count(),
        2,
        "the workers know what has started"
    );
}

/// A draining member must give up its unstarted events at once, including events that arrive later.
#[test]
fn draining_member_returns_unstarted_events() {
    let mut harness = Harness::new();
    harness.deliver(1, &[0, 1]);
    harness.deliver(2, &[2]);
    let out = harness.turn(START, Input::Drain);
    assert_eq!(returned(&out), [(2, 1)]);
    assert!(out.outputs.iter().any(|it| matches!(it, Output::Recall { when: Recall::Always, .. })));
    harness.turn(START, Input::WorkerUp { group: GROUP, worker: WorkerId::new(1) });
    assert_eq!(harness.deliver(3, &[3]), 0);
    assert_eq!(harness.resume().len(), 1);
}

/// A removed member must recall events that have not started, and ask to join again. It must report no
/// outcomes of a batch that the leader does not let it keep. Later deliveries count again.
#[test]
fn removed_member_drops_a_batch_that_it_may_not_keep() {
    let mut harness = Harness::new();
    harness.deliver(1, &[0, 1]);
    harness.turn(START, report(1, &[0], &DeliveryResult::Done, false));
    let session = harness.session;
    let message = ToMember::Removed { group: GROUP, n_removals: 1 };
    let out = harness.call(|member, out| {
        assert_eq!(member.leader_message(START, session, message, out), Some((GROUP, 1)));
    });
    assert!(matches!(out.outputs[..], [Output::Recall { .. }]));
    assert!(harness.resume()[0].is_in_doubt);
    let out = harness
        .receive(START, ToMember::Decided { group: GROUP, batch: BatchId::new(1), is_kept: false });
    assert_eq!(out.sent, [ToLeader::Workers { group: GROUP, n_workers: 0 }]);
    assert_eq!(harness.resume(), []);
    let out = harness.turn(START, report(1, &[1], &DeliveryResult::Done, true));
    assert_eq!(returned(&out), [], "its outcome is not reported");
    assert!(harness.member.is_idle());
    assert_eq!(harness.deliver(2, &[1]), 1);
    assert_eq!(harness.turn(START, report(2, &[1], &DeliveryResult::Done, true)).sent.len(), 1);
}

/// Resumes and reports must be cut into messages that fit on a link, and lose nothing. Each of 40
/// events emits 20 KB.
#[test]
fn large_messages_are_split() {
    let mut harness = Harness::new();
    let offsets: Vec<u64> = (0..40).collect();
    harness.deliver(1, &offsets);
    let emitted = DeliveryResult::DoneEmitting(vec![vec![0; 20_000].into()]);
    let reports = harness.turn(START, report(1, &offsets, &emitted, true)).sent;
    assert!((4..8).contains(&reports.len()), "{}", reports.len());
    let n_outcomes = reports.iter().map(|message| match message {
        ToLeader::Report { report, .. } => report.outcomes.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(n_outcomes.sum::<usize>(), 40);
    let batches = harness.resume();
    assert!((4..8).contains(&batches.len()), "{}", batches.len());
    assert_eq!(batches.iter().map(|batches| batches.events.len()).sum::<usize>(), 40);
}

/// A hosted member without events must stop pinging, and so lose its lease. Events make it ping at once, and only the
/// reply lets it start them.
#[test]
fn dormant_member_needs_a_new_lease_for_its_next_events() {
    let mut harness = Harness::new();
    harness.member.set_hosted();
    harness.connect(START);
    let sent = START + DORMANT_AFTER;
    assert_eq!(harness.wake(sent).sent, [ToLeader::Ping { sent }]);
    harness.receive(sent, ToMember::Pong { sent });
    harness.member.take_wake_at();
    let now = sent + DORMANT_PING_INTERVAL / 2;
    assert_eq!(harness.wake(now).sent, []);
    assert_eq!(harness.member.take_wake_at(), Some(sent + DORMANT_PING_INTERVAL));

    let deliver = ToMember::Deliver {
        group: GROUP,
        batch: BatchId::new(1),
        deliveries: vec![delivery(0)],
        redriven: Vec::new(),
        new_topics: Vec::new(),
    };
    assert_eq!(harness.receive(now, deliver).sent, [ToLeader::Ping { sent: now }]);
    assert!(harness.member.member_lease_end() < now);
    harness.receive(now, ToMember::Pong { sent: now });
    assert_eq!(harness.member.member_lease_end(), now + MEMBER_LEASE);
    let sent = now + PING_INTERVAL;
    assert_eq!(harness.wake(sent).sent, [ToLeader::Ping { sent }]);
}
