//! The guarantees of a process beyond its parts. The simulator in `tests/sim` tests the rest.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, Incarnation, NodeId};
use tidings_types::layout::command::Command;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{CALL_TIMEOUT, PING_INTERVAL, TICK};
use tidings_types::seam::{SplitMix, TurnTime};
use tidings_types::version::ClusterVersion;

use crate::declaration::Declaration;
use crate::input::Input;
use crate::member;
use crate::message::{CommandFailure, Message};
use crate::output::Output;
use crate::process::leader::Leader;
use crate::process::{Parts, Process, Work};

const PEER: NodeId = NodeId::new(2);

/// A process without a server around it.
struct Instance {
    process: Process<u32>,
    now: Duration,
    outputs: VecDeque<Output<u32>>,
}

impl Instance {
    fn new() -> Self {
        let parts = Parts {
            node: NodeId::instance(1),
            incarnation: Incarnation::new(1),
            timeout_factor: Some(1),
            poison_events: Vec::new(),
            batches: Arc::default(),
            rng: SplitMix::new(3),
        };
        let process = Process::new(parts, at(Duration::ZERO));
        Self { process, now: Duration::ZERO, outputs: VecDeque::new() }
    }

    /// One step, without delivery.
    fn turn(&mut self, input: Input<u32>) {
        let mut out = Vec::new();
        self.process.turn(at(self.now), input, &mut out);
        self.outputs.extend(out);
    }

    fn reply(&mut self) -> Option<(u32, Result<CommandReply, CommandFailure>)> {
        let idx = self.outputs.iter().position(|it| matches!(it, Output::Reply { .. }))?;
        let Some(Output::Reply { reply, result }) = self.outputs.remove(idx) else {
            return None;
        };
        Some((reply, result))
    }
}

fn at(mono: Duration) -> TurnTime {
    TurnTime { mono, wall_ms: 1_700_000_000_000 }
}

/// A command must wait for a leader, but not longer than its caller does. Then it must be refused,
/// so that the caller knows that nothing was changed.
#[test]
fn command_without_a_leader_is_refused_in_time() {
    let mut instance = Instance::new();
    let command = Command::Checkpoint;
    instance.turn(Input::Request { request: command.into(), reply: 7 });
    instance.now = CALL_TIMEOUT - Duration::from_millis(1);
    instance.turn(Input::Wake);
    assert_eq!(instance.reply(), None);
    instance.now = CALL_TIMEOUT + Duration::from_millis(60);
    instance.turn(Input::Wake);
    assert_eq!(instance.reply(), Some((7, Err(CommandFailure::NotProposed))));
}

/// A process must find the leader by the replies of other nodes, send it the commands that have
/// waited, and reply to its callers when the link breaks: the command may or may not be applied.
#[test]
fn command_goes_to_the_leader_and_its_loss_is_reported() {
    let mut instance = Instance::new();
    instance.turn(Input::Request { request: Command::Checkpoint.into(), reply: 7 });
    instance.turn(Input::LinkUp { peer: PEER, version: ClusterVersion::NEWEST });
    instance.now = Duration::from_secs(1);
    instance.turn(Input::Wake);
    let asked =
        |it: &Output<u32>| matches!(it, Output::Send { to: PEER, message: Message::FindLeader(_) });
    assert!(instance.outputs.iter().any(asked), "{:?}", instance.outputs);
    instance.turn(Input::Message { from: PEER, message: Message::IsLeader });
    assert_eq!(instance.process.leader(), Leader::Peer(PEER));
    let sent = |it: &Output<u32>| {
        matches!(it, Output::Send { to: PEER, message: Message::Request { .. } })
    };
    assert!(instance.outputs.iter().any(sent), "{:?}", instance.outputs);
    instance.turn(Input::LinkDown(PEER));
    assert_eq!(instance.reply(), Some((7, Err(CommandFailure::Unknown))));
    assert_eq!(instance.process.leader(), Leader::Unknown);
}

/// A process that has found its leader must ask for no tick, until it has to repeat the attempt to join a group.
#[test]
fn process_ticks_only_while_it_has_something_to_repeat() {
    let mut instance = Instance::new();
    instance.turn(Input::LinkUp { peer: PEER, version: ClusterVersion::NEWEST });
    assert_eq!(instance.process.wake_at(), TICK);
    instance.turn(Input::Message { from: PEER, message: Message::IsLeader });
    assert_eq!(instance.process.wake_at(), PING_INTERVAL);
    let group = GroupId::new(1);
    instance.turn(Input::JoinGroup { group, declaration: Box::default(), reply: 2 });
    assert_eq!(instance.process.wake_at(), TICK);
}

/// The leader would close the link, and so interrupt all other work of this process.
#[test]
fn command_is_not_sent_to_a_leader_that_is_too_old_for_it() {
    let mut instance = Instance::new();
    instance.turn(Input::LinkUp { peer: PEER, version: ClusterVersion::new(0) });
    instance.now = Duration::from_secs(1);
    instance.turn(Input::Wake);
    instance.turn(Input::Message { from: PEER, message: Message::IsLeader });
    instance.turn(Input::Request { request: Command::Checkpoint.into(), reply: 7 });
    let refused = Refused::NeedsUpgrade { needed: ClusterVersion::FIRST };
    assert_eq!(instance.reply(), Some((7, Err(CommandFailure::Refused(refused)))));
}

/// A busy process has not yet told its member that a service runs, when it drains. It must not
/// leave the group before that: it would still get events, and other processes would handle them
/// again.
#[test]
fn busy_process_leaves_no_group_early() {
    let mut instance = Instance::new();
    instance.turn(Input::LinkUp { peer: PEER, version: ClusterVersion::NEWEST });
    instance.now = Duration::from_secs(1);
    instance.turn(Input::Wake);
    instance.turn(Input::Message { from: PEER, message: Message::IsLeader });
    let group = GroupId::new(1);
    instance.turn(Input::JoinGroup { group, declaration: Box::default(), reply: 2 });
    instance.process.work.push_back(Work::Joined(group, Declaration::default()));
    instance.turn(Input::Member(member::Input::Drain));
    instance.now = Duration::from_millis(1_200);
    instance.turn(Input::Wake);
    let leaves = |it: &Output<u32>| {
        matches!(it, Output::Send { message: Message::Request { request, .. }, .. }
            if matches!(request, LeaderRequest::Propose(Command::LeaveGroup { .. })))
    };
    assert!(!instance.outputs.iter().any(leaves), "{:?}", instance.outputs);
}
