//! The leader's side of service instances: their messages, their crashes, and their end.
//!
//! An instance is a group member and a producer like any node, with three differences:
//!
//! - Its messages are [authorized](crate::authorization).
//! - It has no disk on which to note its running events. If its link breaks without a goodbye and it does
//!   not come back, the leader reports the crash for it. Silence alone blames no event, because a partition
//!   must not create dead letters. If the instance comes back later, its join withdraws the report.
//! - It never restarts under its id. After a minute without a link, the leader closes it.
//!
//! A hosted instance needs no pings of its own while it holds no events: those of its host keep it in its groups. They
//! only put off its removal, and renew no member lease, so they cannot let two members start the same event.

use std::collections::BTreeSet;

use tidings_core::session::{BadMessage, ToLeader};
use tidings_core::{Message, Output};
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::CommitMark;
use tidings_types::layout::records::Records;
use tidings_types::seam::TurnTime;

use crate::authorization::{Principal, Verdict};
use crate::output::NodeOutput;
use crate::process::NodeProcess;
use crate::screening::Findings;

impl<R> NodeProcess<R> {
    pub(super) fn instance_link_up(&mut self, instance: NodeId, out: &mut Vec<NodeOutput<R>>) {
        self.instances.monitor.link_up(instance);
        self.invite(instance, out);
    }

    /// Tells all linked instances that this process has become the leader. Instances have no replica that would tell
    /// them, and a search could take longer than their member leases last.
    pub(super) fn invite_instances(&mut self, out: &mut Vec<NodeOutput<R>>) {
        self.instances.monitor.start_leading();
        for instance in self.instances.monitor.linked() {
            self.invite(instance, out);
        }
    }

    fn invite(&mut self, instance: NodeId, out: &mut Vec<NodeOutput<R>>) {
        if self.leads() {
            self.connected_peers.connect(instance);
            out.push(Output::Send { to: instance, message: Message::IsLeader }.into());
        }
    }

    /// Authorizes and handles a message of an instance, which has no other way into this process.
    pub(super) fn instance_message(
        &mut self,
        now: TurnTime,
        from: NodeId,
        message: Message,
        screen: impl FnOnce(&Message) -> Result<Findings, BadMessage>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        let verdict = match message {
            Message::FindLeader(_) => {
                return self.asked_for_leader(now, from, CommitMark::default(), out);
            }
            Message::Disconnect => return self.forget_peer(from),
            // An invitation and a `Disconnect` have crossed, or this process no longer leads.
            Message::ToLeader { message: ToLeader::Ping { .. }, .. }
                if !self.connected_peers.is_connected(from) =>
            {
                Ok(Verdict::Refuse(Message::Disconnect))
            }
            Message::ToLeader { message: ToLeader::Ping { .. }, .. }
                if self.instances.monitor.is_barred(from) =>
            {
                return;
            }
            // A late message of a connection that has ended.
            Message::Propose { .. } | Message::Request { .. } | Message::ToLeader { .. }
                if !self.connected_peers.is_connected(from) =>
            {
                return;
            }
            message if self.acts_for_operator(from) => Ok(Verdict::Allow(message)),
            message => {
                let findings = screen(&message);
                findings.iter().for_each(|findings| self.keep_decompressed(findings));
                let principal = Principal::of(self.replica.state(), from);
                principal.ok_or(BadMessage::NotOpen).and_then(|it| it.authorize(message, findings?))
            }
        };
        match verdict {
            Ok(Verdict::Allow(message)) => match self.count_message(now, from, &message, out) {
                Some(refusal) => out.push(Output::Send { to: from, message: refusal }.into()),
                None => self.message_for_leader(now, from, message, out),
            },
            Ok(Verdict::Refuse(message)) => out.push(Output::Send { to: from, message }.into()),
            Err(reason) => out.push(Output::CloseLink { peer: from, reason }.into()),
        }
    }

    fn keep_decompressed(&mut self, findings: &Findings) {
        for batch in findings.iter().flatten().filter_map(|claims| claims.batch.as_ref()) {
            self.keep_until_committed(batch.clone());
        }
    }

    /// Keeps the decompressed events of a batch that is about to be proposed, if the dispatcher will need them.
    pub(super) fn keep_until_committed(&mut self, batch: Records) {
        if self.delivery.dispatcher.n_subscribers(batch.topic) > 0 {
            self.instances.screened_batches.push(batch);
        }
    }

    /// Whether an instance has no credential, and so acts for an operator. Only a node can open an instance without a
    /// credential, and that node runs it.
    fn acts_for_operator(&self, id: NodeId) -> bool {
        let instance = self.replica.state().instance(id);
        instance.is_some_and(|instance| instance.credential.is_none())
    }

    /// Reports the crash of a silent member that is about to be removed from a group, if its link has broken. If it has
    /// crashed, one of the events that it has not reported may be the cause. Its last report may be lost, so all of
    /// these events count.
    pub(super) fn report_crash_of(&mut self, process: ProcessId, group: GroupId) {
        let member = process.node;
        if self.instances.monitor.is_broken(member) {
            let events = self.delivery.dispatcher.crash_suspects(group, member);
            if !events.is_empty() {
                let client = self.delivery.dispatcher.client_of(group, member);
                self.propose_command(Command::ReportCrash { events, may_be_late: false, client });
            }
        }
    }

    /// Takes a ping as a sign of life of the idle instances that its sender hosts, or of the threads of its host.
    pub(super) fn share_ping(&mut self, now: TurnTime, sender: ProcessId) {
        if let Some(host) = self.host_of(sender.node) {
            return self.instances.monitor.note_running(host.node);
        }
        if sender.node.is_instance() || self.instances.monitor.is_stuck(sender.node) {
            return;
        }
        let mut hosted = BTreeSet::new();
        let mut busy = BTreeSet::new();
        for (group, member) in self.replica.state().groups().memberships() {
            if self.host_of(member.node) == Some(sender) && self.is_heard(member.node) {
                hosted.insert(member);
                if self.delivery.dispatcher.awaits_report(group, member.node) {
                    busy.insert(member);
                }
            }
        }
        if let Some(detector) = &mut self.delivery.detector {
            hosted.difference(&busy).for_each(|&member| detector.note_alive(now.mono, member));
        }
    }

    /// Notes that a silent member is about to be removed. If it is hosted, the other instances of its host have to ping
    /// for themselves. Otherwise an event could wait for the timeout of each of them in turn.
    pub(super) fn suspect_host_of(&mut self, member: NodeId) {
        if let Some(host) = self.host_of(member)
            && self.is_heard(member)
        {
            self.instances.monitor.note_stuck(host.node);
        }
    }

    /// Whether a member runs in this process, so that its messages cross no network.
    pub(super) fn is_local(&self, member: NodeId) -> bool {
        self.host_of(member).map_or(member, |host| host.node) == self.node()
    }

    fn host_of(&self, instance: NodeId) -> Option<ProcessId> {
        let host = self.replica.state().instance(instance)?.host?;
        Some(ProcessId { node: host.node, incarnation: host.incarnation })
    }

    /// Whether the pings of an instance would reach the failure detector.
    fn is_heard(&self, instance: NodeId) -> bool {
        self.connected_peers.is_connected(instance) && !self.instances.monitor.is_barred(instance)
    }

    pub(super) fn check_instances(&mut self, now: TurnTime) {
        if !self.leads() {
            return;
        }
        let leader = self.process.id();
        for command in self.instances.monitor.check(now.mono, leader, self.replica.state()) {
            self.propose_command(command);
        }
    }
}
