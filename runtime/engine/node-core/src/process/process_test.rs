//! The guarantees of a node beyond its parts. The simulator in `tests/sim` tests the rest.

#[cfg(test)]
mod entries_test;

#[cfg(test)]
mod idle_test;

#[cfg(test)]
mod rejections_test;

#[cfg(test)]
mod steps_test;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_core::declaration::{Batching, Declaration};
use tidings_core::producer::OpenBatches;
use tidings_core::worker_batches::{BatchId, BatchReport, DeliveryResult, Outcome};
use tidings_core::{CommandFailure, Input, Leader, Message, Note, Output, Parts, member};
use tidings_log::{Identity, LogOptions, MemoryDisk, OpenedLog, Writer};
use tidings_replica::{ProposeRefused, RecoveredLog, Replica, ReplicaOptions};
use tidings_types::effect::CommandReply;
use tidings_types::event::NewEvent;
use tidings_types::filter::EventFilter;
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId, Token, TopicId, WorkerId};
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::layout::entry::CommitMark;
use tidings_types::limits::{PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::{SplitMix, TurnTime};
use tidings_types::sync::ByteGate;
use tidings_types::version::ClusterVersion;

use crate::dispatcher::{self, BatchLimits};
use crate::input::NodeInput;
use crate::output::NodeOutput;
use crate::process::{NodeParts, NodeProcess, PIECE_MAX, SelectionLimits, Work};

const NODE: NodeId = NodeId::new(1);
const PEER: NodeId = NodeId::new(2);
const TOPIC: TopicId = TopicId::new(1);
const WORKER: WorkerId = WorkerId::new(0);

/// A node whose disk works at once.
struct Node {
    process: NodeProcess<u32>,
    writer: Writer,
    batches: Arc<OpenBatches>,
    now: Duration,
    /// Outputs that the test does not carry out.
    outputs: VecDeque<NodeOutput<u32>>,
}

impl Node {
    /// A lone node, which leads at once.
    fn lone() -> Self {
        Self::with_timeout_factor(None)
    }

    /// A lone node, which has a failure detector if there is a factor.
    fn with_timeout_factor(timeout_factor: Option<u32>) -> Self {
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
        let batches = Arc::<OpenBatches>::default();
        let parts = NodeParts {
            process: Parts {
                node: NODE,
                incarnation: Incarnation::new(1),
                timeout_factor,
                poison_events: Vec::new(),
                batches: batches.clone(),
                rng: SplitMix::new(3),
            },
            replica: Box::new(replica),
            replica_outputs: opened,
            payload_bytes: PAYLOAD_BYTES_DEFAULT,
            tracked_events: TRACKED_POOL_EVENTS,
            selections: SelectionLimits::default(),
            batches: BatchLimits::default(),
        };
        let mut out = Vec::new();
        let process = NodeProcess::new(parts, at(Duration::ZERO), &mut out);
        let mut node = Self { process, writer, batches, now: Duration::ZERO, outputs: out.into() };
        node.write();
        node.turn(Input::Wake);
        assert_eq!(node.process.leader(), Leader::This);
        node
    }

    /// One step, with all of its disk writes, and without delivery.
    fn turn(&mut self, input: Input<u32>) {
        let mut out = Vec::new();
        self.process.turn(at(self.now), input.into(), &mut out);
        self.outputs.extend(out);
        self.write();
    }

    fn write(&mut self) {
        while let Some(idx) = self.outputs.iter().position(|it| matches!(it, NodeOutput::Write(_)))
        {
            let Some(NodeOutput::Write(job)) = self.outputs.remove(idx) else { unreachable!() };
            let written = self.writer.write(vec![job]).unwrap();
            let mut out = Vec::new();
            self.process.turn(at(self.now), NodeInput::Written(written), &mut out);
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
        let idx = self
            .outputs
            .iter()
            .position(|it| matches!(it, NodeOutput::Process(Output::Reply { .. })))?;
        let Some(NodeOutput::Process(Output::Reply { reply, result })) = self.outputs.remove(idx)
        else {
            return None;
        };
        Some((reply, result))
    }

    /// A group that reads the topic.
    fn create_group(&mut self) -> GroupId {
        let name = GroupName::new("g").unwrap();
        let topics = vec![TopicName::new("t").unwrap()];
        let command = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Earliest,
            types: Default::default(),
            credential: None,
        };
        self.turn(Input::Request { request: command.into(), reply: 1 });
        let Some((1, Ok(CommandReply::Group(group, _)))) = self.reply() else { panic!("no group") };
        group
    }

    /// A group that reads the topic, with one worker.
    fn join(&mut self) -> GroupId {
        let group = self.create_group();
        self.turn(Input::JoinGroup { group, declaration: Box::default(), reply: 2 });
        assert!(matches!(self.reply(), Some((2, Ok(_)))));
        self.turn(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
        while self.deliver() {}
        group
    }

    fn publish(&mut self, n_events: usize) {
        let event =
            NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
        let permit = ByteGate::new(1 << 20).try_acquire(1).unwrap();
        self.batches.of(TOPIC).push_all(&vec![event; n_events], &[], permit, self.now);
        self.turn(Input::BatchReady(TOPIC));
        let idx = self
            .outputs
            .iter()
            .position(|it| matches!(it, NodeOutput::Process(Output::Compress(_))));
        if let Some(NodeOutput::Process(Output::Compress(job))) =
            idx.and_then(|idx| self.outputs.remove(idx))
        {
            self.turn(Input::Compressed(job.run()));
        }
    }

    fn delivered(&mut self) -> Vec<(BatchId, usize)> {
        let delivered = self.outputs.drain(..).filter_map(|output| match output {
            NodeOutput::Process(Output::Deliver { batch, deliveries, .. }) => {
                Some((batch, deliveries.len()))
            }
            _ => None,
        });
        delivered.collect()
    }
}

fn at(mono: Duration) -> TurnTime {
    TurnTime { mono, wall_ms: 1_700_000_000_000 }
}

/// A process with committed entries that the leader lacks must not publish through that leader.
#[test]
fn leader_does_not_connect_a_process_with_another_history() {
    let mut node = Node::lone();
    let own = node.process.replica().commit_mark();
    let longer = CommitMark { index: own.index.next(), ..own };
    for (mark, reply) in [(longer, Message::NotLeader { leader: None }), (own, Message::IsLeader)] {
        node.outputs.clear();
        node.turn(Input::Message { from: PEER, message: Message::FindLeader(mark) });
        let is_reply = |it: &NodeOutput<u32>| matches!(it, NodeOutput::Process(Output::Send { message, .. }) if *message == reply);
        assert!(node.outputs.iter().any(is_reply), "{:?}", node.outputs);
    }
}

/// A node can go back to the older program just after the leader has seen it with the newer program.
#[test]
fn unknown_version_halts_the_replica_without_a_loss() {
    let mut node = Node::lone();
    node.turn(Input::Request {
        request: Command::RaiseVersion(ClusterVersion::new(999)).into(),
        reply: 7,
    });
    let has_halted = |it: &NodeOutput<u32>| matches!(it, NodeOutput::Corrupted(corruption) if !corruption.is_loss());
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
    let work = std::mem::take(&mut node.process.delivery.work).into_iter();
    let effects = work.flat_map(|work| match work {
        Work::Effects(effects, _) => effects.to_vec(),
        _ => Vec::new(),
    });
    let effects = Arc::new(effects.collect());
    node.process.delivery.work.push_back(Work::Effects(effects, 0));
    let mut n_pieces = 0;
    while node.deliver() {
        n_pieces += 1;
    }
    assert!(n_pieces >= 4, "{n_pieces} pieces");
    assert!(!node.delivered().is_empty());
}

/// Otherwise the waiting work could propose the outcome of a later event of the same key first.
#[test]
fn dispatcher_learns_of_a_refused_proposal_before_it_advances() {
    let mut node = Node::lone();
    node.join();
    node.process.delivery.work.push_back(Work::Advance);
    let mut tokens = (0..u64::BITS).map(|bit| Token::new(1 << bit));
    let token = tokens.find(|&it| dispatcher::is_proposal(it)).unwrap();
    let refused = tidings_replica::Output::ProposalRefused { token, reason: ProposeRefused::Busy };
    node.process.execute_replica_outputs(at(node.now), vec![refused], &mut Vec::new());
    let next = node.process.delivery.work.front();
    assert!(matches!(next, Some(&Work::ProposalLost(lost)) if lost == token), "{next:?}");
}

/// Each batch costs messages and wake-ups, so events that arrive in one turn must share one.
#[test]
fn entries_of_one_turn_are_delivered_in_one_batch() {
    let mut node = Node::lone();
    let group = node.create_group();
    let batching = Batching { size: 10, wait: Duration::ZERO };
    let batched = [EventFilter::of_type("t.v1")].into_iter().collect();
    let declaration = Box::new(Declaration { batching, batched, ..Declaration::default() });
    node.turn(Input::JoinGroup { group, declaration, reply: 2 });
    node.turn(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
    while node.deliver() {}
    for _ in 0..3 {
        node.publish(1);
    }
    while node.deliver() {}
    assert!(matches!(node.delivered()[..], [(_, 3)]));
}

/// A worker that has crashed and restarted must get nothing that was meant for its earlier start.
/// Those events are delivered again, and would run twice at the same time.
#[test]
fn restarted_worker_gets_nothing_of_its_earlier_start() {
    let mut node = Node::lone();
    let group = node.join();
    node.publish(1);
    node.turn(Input::Member(member::Input::WorkerDown { group, worker: WORKER }));
    node.turn(Input::Member(member::Input::WorkerUp { group, worker: WORKER }));
    while node.deliver() {}
    let position = |is_it: fn(&NodeOutput<u32>) -> bool| node.outputs.iter().rposition(is_it);
    let ready =
        position(|it| matches!(it, NodeOutput::Process(Output::WorkerReady { .. }))).unwrap();
    let after = node.outputs.iter().skip(ready);
    let n_after =
        after.filter(|it| matches!(it, NodeOutput::Process(Output::Deliver { .. }))).count();
    assert_eq!(n_after, 1, "the event is delivered once to the new start: {:?}", node.outputs);
}

/// An operator deleted a group while its member was away. The member then starts a new session and
/// still lists the group. It must give up on that group alone, and neither ask for ever nor join
/// again and again.
#[test]
fn deleted_group_does_not_stop_the_others() {
    let mut node = Node::lone();
    let group = node.join();
    let incarnation = Incarnation::new(1);
    // Without a session, the member hears nothing of the following commands.
    let now = at(node.now);
    let mut out = Vec::new();
    node.process.call_process(now, &mut out, |process, out| process.leader_lost(now, out));
    for command in
        [Command::LeaveGroup { group, node: NODE, incarnation }, Command::RemoveGroup { group }]
    {
        node.process.propose_command(command);
        node.turn(Input::Wake);
        while node.deliver() {}
    }
    assert!(node.process.replica().state().groups().topics_of(group).is_none());
    node.process
        .call_process(now, &mut out, |process, out| process.leader_found(now, Leader::This, out));
    node.outputs.extend(out);
    node.process.delivery.work.push_back(Work::Wake);
    for _ in 0..3 {
        while node.deliver() {}
        node.now += Duration::from_secs(3);
        node.turn(Input::Wake);
    }
    let is_told = |it: &&NodeOutput<u32>| matches!(it, NodeOutput::Process(Output::Note(Note::GroupDeleted(it))) if *it == group);
    assert_eq!(node.outputs.iter().filter(is_told).count(), 1, "{:?}", node.outputs);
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
        outcomes: [outcome(DeliveryResult::Done)].into_iter().collect(),
        n_returned: 0,
        is_last,
        duration,
    };
    node.turn(Input::Member(member::Input::Report { group, worker: WORKER, report }));
    node.process.delivery.work.push_back(Work::ProposalApplied(Token::new(1)));
    let mut out = Vec::new();
    node.process.role_changed(at(node.now), false, &[], &mut out);
    let left: Vec<_> = node.process.delivery.work.iter().collect();
    assert!(
        matches!(left.as_slice(), [Work::MemberTurn]),
        "the member keeps its outcome: {left:?}"
    );
    assert!(node.process.proposals.is_empty());
}
