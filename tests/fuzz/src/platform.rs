//! A leader and an honest service instance, beside instances whose messages a fuzz target makes up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_core::producer::OpenBatches;
use tidings_core::session::ToMember;
use tidings_core::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, Outcome};
use tidings_core::{Input, Message, Output, Parts, Process, member};
use tidings_log::{MemoryDisk, Writer};
use tidings_node_core::BatchLimits;
use tidings_node_core::{NodeInput, NodeOutput, NodeParts, NodeProcess, SelectionLimits};
use tidings_replica::{RecoveredLog, Replica, ReplicaOptions};
use tidings_state_machine::StateMachine;
use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, Incarnation, InstanceNonce, NodeId, TopicId, WorkerId};
use tidings_types::layout::command::{Command, CredentialChange, GroupStart};
use tidings_types::limits::TICK;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::seam::{SplitMix, TurnTime};
use tidings_types::sync::ByteGate;
use tidings_types::version::ClusterVersion;

use super::node::open_log;

const LEADER: NodeId = NodeId::new(1);
pub const HONEST: NodeId = NodeId::instance(1);
/// Two instances with one credential. They may read `orders` in the groups `billing` and `ledger`, and publish to it.
pub const HOSTILE: [NodeId; 2] = [NodeId::instance(2), NodeId::instance(3)];
/// The group of the honest instance.
pub const AUDIT: GroupId = GroupId::new(1);
pub const BILLING: GroupId = GroupId::new(2);
/// A stateful group.
pub const LEDGER: GroupId = GroupId::new(3);
pub const ORDERS: TopicId = TopicId::new(1);
/// No hostile instance may read this topic or publish to it.
pub const PRIVATE: TopicId = TopicId::new(2);

/// A batch that the leader has sent to a hostile instance.
pub struct Held {
    pub instance: NodeId,
    pub group: GroupId,
    pub batch: BatchId,
    pub deliveries: Vec<Delivery>,
}

pub struct Platform {
    pub held: Vec<Held>,
    /// The number of events that the honest instance has handled.
    pub n_handled: u64,
    leader: NodeProcess<()>,
    honest: Process<()>,
    batches: Arc<OpenBatches>,
    disk: MemoryDisk,
    writer: Writer,
    now: TurnTime,
    inputs: VecDeque<(NodeId, NodeInput<()>)>,
}

impl Platform {
    /// All instances are open and linked, and the honest instance serves its group.
    pub fn start() -> Self {
        let disk = MemoryDisk::new();
        let now = TurnTime { mono: Duration::ZERO, wall_ms: 1_000 };
        let tidings_log::OpenedLog { log, writer, checkpoint, hard_state, purged, replay, .. } =
            open_log(&disk, 1, &[1]).expect("a fresh directory opens");
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let mut opened = Vec::new();
        let replica = Replica::open(ReplicaOptions::new(LEADER, 1), recovered, now, &mut opened)
            .expect("it is fresh");
        let batches = Arc::<OpenBatches>::default();
        let mut out = Vec::new();
        let parts = |node, incarnation, batches| Parts {
            node,
            incarnation,
            timeout_factor: Some(1),
            poison_events: Vec::new(),
            batches,
            rng: SplitMix::new(7),
        };
        let first = Incarnation::new(1);
        let of_leader = NodeParts {
            process: parts(LEADER, first, Arc::default()),
            replica: Box::new(replica),
            replica_outputs: opened,
            // So little that events are deferred, and stay unread.
            payload_bytes: 4_096,
            tracked_events: 64,
            selections: SelectionLimits::default(),
            batches: BatchLimits::default(),
        };
        let leader = NodeProcess::new(of_leader, now, &mut out);
        let unopened = Process::new(parts(HONEST, first, Arc::default()), now);
        let held = Vec::new();
        let inputs = VecDeque::new();
        let mut platform = Self {
            held,
            n_handled: 0,
            leader,
            honest: unopened,
            batches,
            disk,
            writer,
            now,
            inputs,
        };
        platform.execute_of_leader(out);
        platform.tick();
        setup().into_iter().for_each(|command| platform.command(command));
        let honest = parts(HONEST, platform.incarnation(HONEST), Arc::clone(&platform.batches));
        platform.honest = Process::new(honest, platform.now);
        platform.turn(HONEST, Input::LinkUp { peer: LEADER, version: ClusterVersion::NEWEST });
        for peer in HOSTILE.into_iter().chain([HONEST]) {
            platform.turn(LEADER, Input::LinkUp { peer, version: ClusterVersion::NEWEST });
        }
        platform.turn(
            HONEST,
            Input::JoinGroup { group: AUDIT, declaration: Box::default(), reply: () },
        );
        platform.turn(
            HONEST,
            Input::Member(member::Input::WorkerUp { group: AUDIT, worker: WorkerId::new(0) }),
        );
        platform
    }

    pub fn state(&self) -> &StateMachine {
        self.leader.replica().state()
    }

    /// The default if the instance is closed.
    pub fn incarnation(&self, instance: NodeId) -> Incarnation {
        self.state().instance(instance).map(|it| it.incarnation).unwrap_or_default()
    }

    /// A command of the operator.
    pub fn command(&mut self, command: Command) {
        self.turn(LEADER, Input::Request { request: command.into(), reply: () });
    }

    /// A message of a hostile instance reaches the leader.
    pub fn receive(&mut self, from: NodeId, message: Message) {
        self.turn(LEADER, Input::Message { from, message });
    }

    /// The link of a hostile instance breaks. It comes back at once, or with the next call.
    pub fn break_link(&mut self, peer: NodeId, comes_back: bool) {
        self.turn(LEADER, Input::LinkBroken(peer));
        if comes_back {
            self.turn(LEADER, Input::LinkUp { peer, version: ClusterVersion::NEWEST });
        }
    }

    /// The honest instance publishes events with a few keys.
    pub fn publish(&mut self, topic: TopicId, n_events: usize) {
        let event = |key| NewEvent {
            id: "e",
            kind: "a.v1",
            key,
            time_ms: 0,
            headers: b"",
            payload: &[7; 100],
        };
        let events: Vec<_> = [b"k", b"k", b"l", b"m"]
            .into_iter()
            .cycle()
            .take(n_events)
            .map(|key| event(key))
            .collect();
        let permit = ByteGate::new(1).try_acquire(1).expect("the gate is new");
        self.batches.of(topic).push_all(&events, &[], permit, self.now.mono);
        self.turn(HONEST, Input::BatchReady(topic));
    }

    pub fn tick(&mut self) {
        self.now.mono += TICK;
        self.now.wall_ms += TICK.as_millis() as u64;
        self.turn(LEADER, Input::Wake);
        self.turn(HONEST, Input::Wake);
    }

    /// Processes one input and everything that follows from it.
    fn turn(&mut self, at: NodeId, input: Input<()>) {
        self.inputs.push_back((at, input.into()));
        while let Some((at, input)) = self.inputs.pop_front() {
            match input {
                NodeInput::Process(input) if at == HONEST => {
                    let mut out = Vec::new();
                    self.honest.turn(self.now, input, &mut out);
                    while self.honest.deliver(self.now, &mut out) {}
                    out.into_iter().for_each(|output| self.execute(HONEST, output));
                }
                input => {
                    let mut out = Vec::new();
                    self.leader.turn(self.now, input, &mut out);
                    while self.leader.deliver(self.now, &mut out) {}
                    self.execute_of_leader(out);
                }
            }
        }
    }

    fn execute_of_leader(&mut self, out: Vec<NodeOutput<()>>) {
        for output in out {
            match output {
                NodeOutput::Process(output) => self.execute(LEADER, output),
                NodeOutput::Write(job) => {
                    self.writer.prepare().expect("a disk without an end");
                    let written = self.writer.write(vec![job]).expect("a disk without faults");
                    self.inputs.push_back((LEADER, NodeInput::Written(written)));
                }
                NodeOutput::Run(task) => {
                    let replica = self.leader.replica();
                    let result = task.run(&self.disk, &replica.reader(), replica.store());
                    self.inputs.push_back((LEADER, NodeInput::TaskDone(result)));
                }
                NodeOutput::Corrupted(corruption) => panic!("the leader halts: {corruption}"),
                NodeOutput::Note(_) => {}
            }
        }
    }

    fn execute(&mut self, at: NodeId, output: Output<()>) {
        let (to, input) = match output {
            Output::Compress(job) => (at, Input::Compressed(job.run())),
            Output::Send { to: to @ (LEADER | HONEST), message } => {
                (to, Input::Message { from: at, message })
            }
            Output::Send { to: instance, message: Message::ToMember { message, .. } } => {
                if let ToMember::Deliver { group, batch, deliveries, .. } = message {
                    assert!(
                        group != AUDIT && deliveries.iter().all(|it| it.topic != PRIVATE),
                        "{instance} reads foreign events"
                    );
                    self.held.push(Held { instance, group, batch, deliveries });
                }
                return;
            }
            Output::CloseLink { peer, reason } => {
                assert!(HOSTILE.contains(&peer), "the link to {peer} is closed: {reason}");
                self.inputs.push_back((at, Input::LinkDown(peer).into()));
                (at, Input::LinkUp { peer, version: ClusterVersion::NEWEST })
            }
            Output::Deliver { group, worker, batch, deliveries } => {
                self.n_handled += deliveries.len() as u64;
                let outcomes =
                    deliveries.iter().map(|it| outcome(it, DeliveryResult::Done)).collect();
                let report = BatchReport {
                    batch,
                    outcomes,
                    n_returned: 0,
                    is_last: true,
                    duration: Duration::ZERO,
                };
                (at, Input::Member(member::Input::Report { group, worker, report }))
            }
            Output::Published(batch) => {
                batch.result.expect("the honest instance can publish");
                return;
            }
            _ => return,
        };
        self.inputs.push_back((to, input.into()));
    }
}

pub fn outcome(delivery: &Delivery, result: DeliveryResult) -> Outcome {
    let &Delivery { topic, offset, epoch, attempt, .. } = delivery;
    Outcome { topic, offset, epoch, attempt, result, duration: Duration::ZERO, change: None }
}

/// Creates the groups, their topics, a credential for each service, and the instances.
fn setup() -> Vec<Command> {
    let mut commands = Vec::new();
    for (name, groups, topics, n_instances) in [
        ("audit", &["audit"][..], &["orders", "private"][..], 1),
        ("billing", &["billing", "ledger"], &["orders"], 2),
    ] {
        let groups = groups.iter().map(|name| GroupName::new(*name).expect("the name is valid"));
        let credential = CredentialName::new(name).expect("the name is valid");
        let patterns =
            || topics.iter().map(|topic| topic.parse().expect("the pattern is valid")).collect();
        let consume = groups.clone().map(|group| (group, patterns())).collect();
        let permissions = Permissions { consume, publish: patterns(), ..Permissions::default() };
        let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
        let change = CredentialChange::Create(Box::new(Credential::new(permissions, verifier, 0)));
        for name in groups {
            let timers = name.timer_topic().ok().filter(|_| name.as_str() == "ledger");
            let topics = topics.iter().map(|it| TopicName::new(*it).expect("the name is valid"));
            let topics = topics.chain(timers).collect();
            let start = GroupStart::Earliest;
            commands.push(Command::CreateGroup {
                name,
                topics,
                start,
                types: Default::default(),
                credential: None,
            });
        }
        commands.push(Command::ChangeCredential { name: credential.clone(), change });
        let open = |number| Command::OpenInstance {
            credential: Some(credential.clone()),
            nonce: InstanceNonce::new([number; 16]),
            host: None,
        };
        commands.extend((0..n_instances).map(open));
    }
    commands
}
