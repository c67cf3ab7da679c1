//! A replica on a disk in memory, driven step by step.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tidings_log::{LogOptions, MemoryDisk, Writer};
use tidings_replica::{Input, Output, Proposal, RecoveredLog, Replica};
use tidings_types::event::NewEvent;
use tidings_types::id::{
    ClusterId, GroupId, Incarnation, NodeId, ProducerId, Sequence, Token, TopicId, TypeHash,
};
use tidings_types::layout::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::command::{Command, DeadLetter, DeadReason, GroupStart};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::transaction::Transaction;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset};
use tidings_types::seam::TurnTime;

/// Segment size: a few entries.
pub const SEGMENT: u64 = 64 << 10;

pub struct Node {
    pub disk: MemoryDisk,
    /// Messages that it sent, with their receivers.
    pub sent: Vec<(NodeId, Bytes)>,
    writer: Writer,
    replica: Replica,
    now: TurnTime,
}

/// Opens the log in a directory as node 1 of a cluster.
pub fn open_log(disk: &MemoryDisk, node: u32, voters: &[u32]) -> Option<tidings_log::OpenedLog> {
    let identity = tidings_log::Identity {
        cluster: ClusterId::new([7; 16]),
        node: NodeId::new(node),
        incarnation: Incarnation::new(0),
    };
    let first_voters = voters.iter().copied().map(NodeId::new).collect();
    let options = LogOptions { first_voters, ..LogOptions::small(SEGMENT) };
    tidings_log::open(Arc::new(disk.clone()), options, identity).ok()
}

impl Node {
    /// Starts with a directory; `None` if its content was refused.
    pub fn open(disk: &MemoryDisk, node: u32, voters: &[u32]) -> Option<Self> {
        let opened = open_log(disk, node, voters)?;
        let recovered = RecoveredLog {
            log: opened.log,
            checkpoint: opened.checkpoint,
            hard_state: opened.hard_state,
            purged: opened.purged,
            replay: opened.replay,
        };
        let options = tidings_replica::ReplicaOptions::new(NodeId::new(node), u64::from(node));
        let now = TurnTime { mono: Duration::ZERO, wall_ms: 1_000 };
        let mut out = Vec::new();
        let replica = Replica::open(options, recovered, now, &mut out).ok()?;
        let disk = disk.clone();
        let sent = Vec::new();
        let writer = opened.writer;
        let mut node = Self { disk, sent, writer, replica, now };
        node.drive(out);
        Some(node)
    }

    /// Processes one input and everything that follows from it.
    pub fn turn(&mut self, input: Input) {
        let mut out = Vec::new();
        self.replica.turn(self.now, input, &mut out);
        self.drive(out);
    }

    /// Advances the clock by one tick.
    pub fn tick(&mut self) {
        self.now.mono += Duration::from_millis(50);
        self.now.wall_ms += 50;
        self.turn(Input::Tick);
    }

    /// Proposes one section.
    pub fn propose(&mut self, kind: SectionKind, body: impl Into<Bytes>) {
        let token = Token::new(1);
        let body = body.into();
        self.turn(Input::Propose(vec![Proposal { token, kind, body, may_wait: false }]));
    }

    /// The applied state.
    pub fn state(&self) -> &tidings_state_machine::StateMachine {
        self.replica.state()
    }

    /// Reads every retained event without a panic.
    pub fn read_all(&self) {
        let reader = self.replica.reader();
        for topic in 1..4 {
            for from in [0, 1, 5, 1_000, u64::MAX >> 1] {
                let topic = TopicId::new(topic);
                let from = Offset::new(from);
                let _ = reader.read_tail(topic, from, 4_096);
                for block in reader.read_disk(topic, from, 4_096).iter().flatten() {
                    super::entry::records(&block.records);
                }
            }
        }
    }

    /// Finishes the remaining disk work, as a clean shutdown does.
    pub fn close(mut self) -> MemoryDisk {
        self.writer.prepare().expect("a disk without an end");
        self.writer.close().expect("a disk without faults");
        self.disk
    }

    fn drive(&mut self, out: Vec<Output>) {
        let mut todo = VecDeque::from(out);
        while let Some(output) = todo.pop_front() {
            let input = match output {
                Output::Write(job) => {
                    Input::Persisted(self.writer.write(vec![job]).expect("a disk without faults"))
                }
                Output::Run(task) => {
                    task.run(&self.disk, &self.replica.reader(), self.replica.store()).input
                }
                Output::Send { to, bytes } => {
                    self.sent.push((to, bytes));
                    continue;
                }
                _ => continue,
            };
            let mut out = Vec::new();
            self.replica.turn(self.now, input, &mut out);
            todo.extend(out);
        }
    }
}

/// A records section of one topic.
pub fn batch(topic: u32, sequence: u64, n_events: u32) -> Bytes {
    let mut builder = RecordsBuilder::with_capacity(256);
    for number in 0..n_events {
        let id = format!("e-{topic}-{sequence}-{number}");
        builder.push(&NewEvent {
            id: &id,
            kind: "user.signed_up.v1",
            key: b"user-1",
            time_ms: 9,
            headers: b"\x01\0\x01\0ab",
            payload: br#"{"user":1}"#,
        });
    }
    builder.finish(TopicId::new(topic), ProducerId::new([3; 16]), Sequence::new(sequence))
}

/// Typical entries of a small cluster: topics, a group with a member, events, acks.
pub fn sections() -> Vec<(SectionKind, Bytes)> {
    let topics = ["users", "orders"].map(|name| TopicName::new(name).expect("it is good"));
    let group = GroupName::new("mails").expect("it is good");
    let start = GroupStart::Earliest;
    let node = NodeId::new(1);
    let incarnation = Incarnation::new(1);
    let join = Command::JoinGroup { group: GroupId::new(1), node, incarnation, n_removals: 0 };
    let create = Command::CreateGroup {
        name: group,
        topics: topics.to_vec(),
        start,
        types: Default::default(),
        credential: None,
    };
    let mut sections = vec![
        (SectionKind::Command, create.encode().into()),
        (SectionKind::Command, join.encode().into()),
    ];
    for sequence in 0..6 {
        let topic = 1 + u32::try_from(sequence % 2).expect("it is small");
        sections.push((SectionKind::Records, batch(topic, sequence / 2, 3)));
    }
    let group = GroupId::new(1);
    let topic = TopicId::new(1);
    let epoch = GroupEpoch::new(2);
    let ranges = vec![AckRange { start: Offset::new(0), len: 2 }];
    let class = FailureClass::Timeout;
    let message = "too slow".to_owned();
    let failed_attempts = vec![FailedAttempt {
        offset: Offset::new(3),
        epoch,
        class,
        is_counted: true,
        next: NextAttempt::At(9_000),
        message,
    }];
    let acks = Acks {
        group,
        topic,
        ranges,
        failed_attempts,
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    let emitted = RecordsBuilder::with_capacity(0);
    let emitted = emitted.finish(TopicId::new(2), ProducerId::NONE, Sequence::new(0));
    let offset = Offset::new(4);
    let transaction = Transaction {
        group,
        topic,
        offset,
        type_hash: TypeHash::default(),
        epoch,
        emitted: vec![emitted],
    };
    let dead_letter = DeadLetter {
        group,
        topic,
        offset: Offset::new(3),
        epoch,
        reason: DeadReason::AttemptsExhausted,
        message: "too slow".to_owned(),
        attempts: 3,
        records: batch(1, 0, 1).to_vec(),
        trace: None,
    };
    let DeadLetter { offset, reason, attempts, .. } = dead_letter;
    let row = DeadLetterRow {
        topic,
        offset,
        reason,
        message: dead_letter.message.clone(),
        attempts,
        dead_at_ms: 9_000,
        added_at: LogIndex::ZERO,
        records: batch(1, 0, 1),
        original: None,
        journal: None,
        steps_discarded_ms: 0,
        is_cancelling: false,
        trace: None,
    };
    let dead = Command::AddDeadLetter {
        dead_letter,
        wall_ms: 9_000,
        is_forced: false,
        emitted: Vec::new(),
    };
    let redrive = Command::Redrive { group, read_at: LogIndex::ZERO, dead_letters: vec![row] };
    let leave = Command::LeaveGroup { group, node, incarnation };
    sections.push((SectionKind::Acks, acks.encode()));
    sections.push((SectionKind::Transaction, transaction.encode()));
    let commands = [dead, redrive, Command::Checkpoint, leave];
    sections.extend(commands.map(|command| (SectionKind::Command, command.encode().into())));
    sections
}

/// A directory with several segments, index files and a checkpoint in the middle.
pub fn directory() -> MemoryDisk {
    static MADE: OnceLock<MemoryDisk> = OnceLock::new();
    let made = MADE.get_or_init(|| {
        let mut node = Node::open(&MemoryDisk::new(), 1, &[1]).expect("a fresh directory opens");
        for (kind, body) in sections() {
            node.propose(kind, body);
        }
        for sequence in 3..60 {
            node.propose(SectionKind::Records, batch(1, sequence, 20));
            if sequence == 40 {
                node.propose(SectionKind::Command, Command::Checkpoint.encode());
            }
        }
        node.close()
    });
    made.durable_copy()
}
