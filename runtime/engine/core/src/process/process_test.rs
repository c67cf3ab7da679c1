//! The guarantees of a process beyond its parts. The simulator in `tests/sim` tests the rest.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_log::{Identity, LogOptions, MemoryDisk, OpenedLog, Writer};
use tidings_replica::{CommitMark, RecoveredLog, Replica, ReplicaOptions, StepTime};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId, Token, TopicId, WorkerId};
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{CALL_TIMEOUT, PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::SplitMix;
use tidings_types::sync::ByteGate;
use tidings_types::version::ClusterVersion;

use crate::declaration::Declaration;
use crate::input::Input;
use crate::member;
use crate::message::{CommandFailure, Message};
use crate::output::{Note, Output};
use crate::process::leader::Leader;
use crate::process::memberships::REPLY_TIMEOUT;
use crate::process::{PIECE_MAX, Parts, Process, Work};
use crate::producer::OpenBatches;
use crate::worker_batches::{BatchId, BatchReport, DeliveryResult, Outcome};

const NODE: NodeId = NodeId::new(1);
const PEER: NodeId = NodeId::new(2);
const TOPIC: TopicId = TopicId::new(1);
const WORKER: WorkerId = WorkerId::new(0);

/// A process whose disk works at once.
struct Node {
    process: Process<u32>,
    writer: Option<Writer>,
    batches: Arc<OpenBatches>,
    now: Duration,
    /// Outputs that the test does not carry out.
    outputs: VecDeque<Output<u32>>,
}

impl Node {
    /// A lone node, which leads at once.
    fn lone() -> Self {
        let fresh = Identity {
            cluster: ClusterId::new([1; 16]),
            node: NODE,
            incarnation: Incarnation::default(),
        };
        let disk = Arc::new(MemoryDisk::new());
        let options = LogOptions { first_voters: vec![NODE], ..LogOptions::small(1 << 20) };
        let opened = tidings_log::open(disk, options, fresh).unwrap();
        let OpenedLog { log, writer, checkpoint, hard_state, purged, replay, .. } = opened;
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let mut opened = Vec::new();
        let options = ReplicaOptions::new(NODE, 1);
        let replica = Replica::open(options, recovered, at(Duration::ZERO), &mut opened).unwrap();
        let mut node = Self::with(Some((Box::new(replica), opened)), Some(writer));
        node.step(Input::Wake);
        assert_eq!(node.process.leader(), Leader::This);
        node
    }

    fn with(
        replica: Option<(Box<Replica>, Vec<tidings_replica::Output>)>,
        writer: Option<Writer>,
    ) -> Self {
        let timeout_factor = replica.is_none().then_some(1);
        let batches = Arc::<OpenBatches>::default();
        let incarnation = Incarnation::new(1);
        let rng = SplitMix::new(3);
        let parts = Parts {
            node: NODE,
            incarnation,
            replica,
            timeout_factor,
            poison_events: Vec::new(),
            payload_bytes: PAYLOAD_BYTES_DEFAULT,
            tracked_events: TRACKED_POOL_EVENTS,
            batches: batches.clone(),
            rng,
        };
        let mut out = Vec::new();
        let process = Process::new(parts, at(Duration::ZERO), &mut out);
        let mut node = Self { process, writer, batches, now: Duration::ZERO, outputs: out.into() };
        node.write();
        node
    }

    /// One step, with all of its disk writes, and without delivery.
    fn step(&mut self, input: Input<u32>) {
        let mut out = Vec::new();
        self.process.step(at(self.now), input, &mut out);
        self.outputs.extend(out);
        self.write();
    }

    fn write(&mut self) {
        while let Some(idx) = self.outputs.iter().position(|it| matches!(it, Output::Write(_))) {
            let Some(Output::Write(job)) = self.outputs.remove(idx) else { unreachable!() };
            let written = self.writer.as_mut().unwrap().write(vec![job]).unwrap();
            let mut out = Vec::new();
            self.process.step(at(self.now), Input::Written(written), &mut out);
            self.outputs.extend(out);
        }
    }

    /// One piece of delivery work.
    fn deliver(&mut self) -> bool {
        let mut out = Vec::new();
        let has_worked = self.process.deliver(at(self.now), &mut out);
        self.outputs.extend(out);
        self.write();
        has_worked
    }

    fn reply(&mut self) -> Option<(u32, Result<CommandReply, CommandFailure>)> {
        let idx = self.outputs.iter().position(|it| matches!(it, Output::Reply { .. }))?;
        let Some(Output::Reply { reply, result }) = self.outputs.remove(idx) else {
            return None;
        };
        Some((reply, result))
    }

    /// A group that reads the topic, with one worker.
    fn join(&mut self) -> GroupId {
        let name = GroupName::new("g").unwrap();
        let topics = vec![TopicName::new("t").unwrap()];
        let command = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        };
        self.step(Input::Request { request: command.into(), reply: 1 });
        let Some((1, Ok(CommandReply::Group(group)))) = self.reply() else { panic!("no group") };
        self.step(Input::JoinGroup { group, declaration: Declaration::default(), reply: 2 });
        assert!(matches!(self.reply(), Some((2, Ok(_)))));
        self.step(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
        while self.deliver() {}
        group
    }

    fn publish(&mut self, n_events: usize) {
        let event =
            NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
        let permit = ByteGate::new(1 << 20).try_acquire(1).unwrap();
        self.batches.of(TOPIC).push_all(&vec![event; n_events], &[], permit, self.now);
        self.step(Input::BatchReady(TOPIC));
        let idx = self.outputs.iter().position(|it| matches!(it, Output::Compress(_)));
        if let Some(Output::Compress(job)) = idx.and_then(|idx| self.outputs.remove(idx)) {
            self.step(Input::Compressed(job.run()));
        }
    }

    fn delivered(&mut self) -> Vec<(BatchId, usize)> {
        let delivered = self.outputs.drain(..).filter_map(|output| match output {
            Output::Deliver { batch, deliveries, .. } => Some((batch, deliveries.len())),
            _ => None,
        });
        delivered.collect()
    }
}

fn at(mono: Duration) -> StepTime {
    StepTime { mono, wall_ms: 1_700_000_000_000 }
}

/// A command must wait for a leader, but not longer than its caller does. Then it must be refused,
/// so that the caller knows that nothing was changed.
#[test]
fn command_without_a_leader_is_refused_in_time() {
    let mut node = Node::with(None, None);
    let command = Command::Checkpoint;
    node.step(Input::Request { request: command.into(), reply: 7 });
    node.now = CALL_TIMEOUT - Duration::from_millis(1);
    node.step(Input::Wake);
    assert_eq!(node.reply(), None);
    node.now = CALL_TIMEOUT + Duration::from_millis(60);
    node.step(Input::Wake);
    assert_eq!(node.reply(), Some((7, Err(CommandFailure::NotProposed))));
}

/// A process with committed entries that the leader lacks must not publish through that leader.
#[test]
fn leader_does_not_connect_a_process_with_another_history() {
    let mut node = Node::lone();
    let own = node.process.replica().unwrap().commit_mark();
    let longer = CommitMark { index: own.index.next(), ..own };
    for (mark, reply) in [(longer, Message::NotLeader { leader: None }), (own, Message::IsLeader)] {
        node.outputs.clear();
        node.step(Input::Message { from: PEER, message: Message::FindLeader(mark) });
        let is_reply =
            |it: &Output<u32>| matches!(it, Output::Send { message, .. } if *message == reply);
        assert!(node.outputs.iter().any(is_reply), "{:?}", node.outputs);
    }
}

/// A process must find the leader by the replies of other nodes, send it the commands that have
/// waited, and reply to its callers when the link breaks: the command may or may not be applied.
#[test]
fn command_goes_to_the_leader_and_its_loss_is_reported() {
    let mut node = Node::with(None, None);
    node.step(Input::Request { request: Command::Checkpoint.into(), reply: 7 });
    node.step(Input::LinkUp { peer: PEER, version: ClusterVersion::NEWEST });
    node.now = Duration::from_secs(1);
    node.step(Input::Wake);
    let asked =
        |it: &Output<u32>| matches!(it, Output::Send { to: PEER, message: Message::FindLeader(_) });
    assert!(node.outputs.iter().any(asked), "{:?}", node.outputs);
    node.step(Input::Message { from: PEER, message: Message::IsLeader });
    assert_eq!(node.process.leader(), Leader::Peer(PEER));
    let sent = |it: &Output<u32>| {
        matches!(it, Output::Send { to: PEER, message: Message::Request { .. } })
    };
    assert!(node.outputs.iter().any(sent), "{:?}", node.outputs);
    node.step(Input::LinkDown(PEER));
    assert_eq!(node.reply(), Some((7, Err(CommandFailure::Unknown))));
    assert_eq!(node.process.leader(), Leader::Unknown);
}

/// The leader would close the link, and so interrupt all other work of this process.
#[test]
fn command_is_not_sent_to_a_leader_that_is_too_old_for_it() {
    let mut node = Node::with(None, None);
    node.step(Input::LinkUp { peer: PEER, version: ClusterVersion::new(0) });
    node.now = Duration::from_secs(1);
    node.step(Input::Wake);
    node.step(Input::Message { from: PEER, message: Message::IsLeader });
    node.step(Input::Request { request: Command::Checkpoint.into(), reply: 7 });
    let refused = Refused::NeedsUpgrade { needed: ClusterVersion::FIRST };
    assert_eq!(node.reply(), Some((7, Err(CommandFailure::Refused(refused)))));
}

/// A node can go back to the older program just after the leader has seen it with the newer program.
#[test]
fn unknown_version_halts_the_replica_without_a_loss() {
    let mut node = Node::lone();
    node.step(Input::Request {
        request: Command::RaiseVersion(ClusterVersion::new(999)).into(),
        reply: 7,
    });
    let has_halted = |it: &Output<u32>| matches!(it, Output::Damaged(damage) if !damage.is_loss());
    assert!(node.outputs.iter().any(has_halted), "{:?}", node.outputs);
}

/// The events of one entry must be delivered in pieces, otherwise heartbeats would wait for all of
/// them.
#[test]
fn large_entry_is_delivered_in_pieces() {
    let mut node = Node::lone();
    node.join();
    for _ in 0..4 {
        node.publish(PIECE_MAX);
    }
    // As if one entry had contained all of them.
    let work = std::mem::take(&mut node.process.work).into_iter();
    let effects = work.flat_map(|work| match work {
        Work::Effects(effects, _) => effects.to_vec(),
        _ => Vec::new(),
    });
    let effects = Arc::new(effects.collect());
    node.process.work.push_back(Work::Effects(effects, 0));
    let mut n_pieces = 0;
    while node.deliver() {
        n_pieces += 1;
    }
    assert!(n_pieces >= 4, "{n_pieces} pieces");
    assert!(!node.delivered().is_empty());
}

/// A worker that has crashed and restarted must get nothing that was meant for its earlier start.
/// Those events are delivered again, and would run twice at the same time.
#[test]
fn restarted_worker_gets_nothing_of_its_earlier_start() {
    let mut node = Node::lone();
    let group = node.join();
    node.publish(1);
    node.step(Input::Member(member::Input::WorkerDown { group, worker: WORKER }));
    node.step(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
    while node.deliver() {}
    let position = |is_it: fn(&Output<u32>) -> bool| node.outputs.iter().rposition(is_it);
    let ready = position(|it| matches!(it, Output::WorkerReady { .. })).unwrap();
    let after = node.outputs.iter().skip(ready);
    let n_after = after.filter(|it| matches!(it, Output::Deliver { .. })).count();
    assert_eq!(n_after, 1, "the event is delivered once to the new start: {:?}", node.outputs);
}

/// A busy process has not yet told its member that a service runs, when it drains. It must not
/// leave the group before that: it would still get events, and other processes would handle them
/// again.
#[test]
fn busy_process_leaves_no_group_early() {
    let mut node = Node::with(None, None);
    node.step(Input::LinkUp { peer: PEER, version: ClusterVersion::NEWEST });
    node.now = Duration::from_secs(1);
    node.step(Input::Wake);
    node.step(Input::Message { from: PEER, message: Message::IsLeader });
    let group = GroupId::new(1);
    node.step(Input::JoinGroup { group, declaration: Declaration::default(), reply: 2 });
    node.process.work.push_back(Work::Joined(group, Declaration::default()));
    node.step(Input::Member(member::Input::Drain));
    node.now = Duration::from_millis(1_200);
    node.step(Input::Wake);
    let leaves = |it: &Output<u32>| {
        matches!(it, Output::Send { message: Message::Request { request, .. }, .. }
            if matches!(request, LeaderRequest::Propose(Command::LeaveGroup { .. })))
    };
    assert!(!node.outputs.iter().any(leaves), "{:?}", node.outputs);
}

/// An operator deleted a group while its member was away. The member then starts a new session and
/// still lists the group. It must give up on that group alone, and neither ask for ever nor join
/// again and again.
#[test]
fn deleted_group_does_not_stop_the_others() {
    let mut node = Node::lone();
    let group = node.join();
    let incarnation = Incarnation::new(1);
    node.process.member.end_session();
    for command in
        [Command::LeaveGroup { group, node: NODE, incarnation }, Command::RemoveGroup { group }]
    {
        node.step(Input::Request { request: command.into(), reply: 3 });
        assert!(matches!(node.reply(), Some((3, Ok(_)))));
        while node.deliver() {}
    }
    node.process.member.start_session(node.now);
    node.process.work.push_back(Work::Wake);
    while node.deliver() {}
    node.now += REPLY_TIMEOUT;
    node.step(Input::Wake);
    while node.deliver() {}
    let is_told =
        |it: &Output<u32>| matches!(it, Output::Note(Note::GroupDeleted(it)) if *it == group);
    assert!(node.outputs.iter().any(is_told), "{:?}", node.outputs);
    assert_eq!(node.process.memberships.next_due(Duration::MAX), None);
}

/// Delivery work that is pending when leadership ends must not reach the next term. The new
/// snapshot contains it, and a proposal of the old term could count an attempt twice.
#[test]
fn work_of_an_earlier_term_is_dropped() {
    let mut node = Node::lone();
    let group = node.join();
    node.publish(1);
    while node.deliver() {}
    let (batch, 1) = node.delivered().remove(0) else { panic!("one event") };
    let outcome = |result| Outcome {
        topic: TOPIC,
        offset: Default::default(),
        epoch: Default::default(),
        attempt: 1,
        result,
        duration: Duration::ZERO,
        change: None,
    };
    let is_last = true;
    let duration = Duration::ZERO;
    let report = BatchReport {
        batch,
        outcomes: vec![outcome(DeliveryResult::Done)],
        n_returned: 0,
        is_last,
        duration,
    };
    node.step(Input::Member(member::Input::Report { group, worker: WORKER, report }));
    node.process.work.push_back(Work::ProposalApplied(Token::new(1)));
    let mut out = Vec::new();
    node.process.role_changed(at(node.now), false, &[], &mut out);
    let left: Vec<_> = node.process.work.iter().collect();
    assert!(
        matches!(left.as_slice(), [Work::FromService(_)]),
        "the member keeps its outcome: {left:?}"
    );
    assert!(node.process.proposals.is_empty());
}
