//! The connection between the server and the [`Process`] of the same node.
//!
//! While this node leads, its process sends the same messages as to any other leader, and gets the same replies. They
//! are passed on here at once, without a link and without a copy.

use std::mem;

use tidings_core::{ClusterView, Input, Message, Output, Process};
use tidings_replica::Input as ReplicaInput;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::SectionKind;
use tidings_types::seam::TurnTime;

use crate::output::NodeOutput;
use crate::process::NodeProcess;

impl<R> NodeProcess<R> {
    /// Calls the process. Its messages to this node are handled, and its other outputs are passed on, all in order.
    pub(super) fn call_process<T>(
        &mut self,
        now: TurnTime,
        out: &mut Vec<NodeOutput<R>>,
        call: impl FnOnce(&mut Process<R>, &mut Vec<Output<R>>) -> T,
    ) -> T {
        let mut outputs = mem::take(&mut self.process_outputs);
        let result = call(&mut self.process, &mut outputs);
        self.queue_member_turns();
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message } if to == self.node() => {
                    self.own_message(now, message, out);
                }
                output => out.push(output.into()),
            }
        }
        self.process_outputs = outputs;
        result
    }

    pub(super) fn pass_to_process(
        &mut self,
        now: TurnTime,
        input: Input<R>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        self.call_process(now, out, |process, out| process.handle(now, input, out));
    }

    /// Sends a message of the leader to a process, which can be the process of this node.
    pub(super) fn send(
        &mut self,
        now: TurnTime,
        to: NodeId,
        message: Message,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if to == self.node() {
            self.call_process(now, out, |process, out| {
                process.leader_message(now, to, message, out)
            });
        } else {
            out.push(Output::Send { to, message }.into());
        }
    }

    /// Handles a message of the own process. Batches and the messages of the member take a shorter way than those of
    /// other processes.
    fn own_message(&mut self, now: TurnTime, message: Message, out: &mut Vec<NodeOutput<R>>) {
        match message {
            // No other proposal has the token of this producer, so the batch needs no request.
            Message::Propose { id, section, .. } => self.propose(id, SectionKind::Records, section),
            // The member runs as delivery work already, so its message need not wait for a turn.
            Message::ToLeader { session, message } => {
                self.pass_to_dispatcher(now, self.node(), session, message, out);
            }
            message => self.message_for_leader(now, self.node(), message, out),
        }
    }

    /// Tells the process what the replica knows now.
    pub(super) fn update_cluster_view(&mut self) {
        self.process.set_cluster_view(ClusterView {
            leader: self.replica.status().leader,
            committed: self.replica.commit_mark(),
            is_outside: !self.replica.is_member(),
        });
    }

    /// Does the next step of a drain, if there is one. Its last step passes the leadership on.
    pub(super) fn hand_over(&mut self, now: TurnTime, out: &mut Vec<NodeOutput<R>>) {
        let is_busy = !self.delivery.work.is_empty();
        let must_resign =
            self.call_process(now, out, |process, out| process.hand_over(now, is_busy, out));
        if !must_resign {
            return;
        }
        if let Some(to) = self.replica.successor(&[]) {
            self.turn_replica(now, ReplicaInput::TransferLeadership { to }, out);
        } else if self.replica.members().len() == 1 {
            self.process.end_drain();
        }
    }
}
