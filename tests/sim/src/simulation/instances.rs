//! Service instances: their credentials, their admission, their end, and the checks that concern them.
//!
//! Each simulated machine without a disk has a credential of its own. Each of its processes is a new
//! instance, which knows nothing of the process before it.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_core::Input;
use tidings_state_machine::StateMachine;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, InstanceNonce, NodeId, ProcessId, TopicId};
use tidings_types::layout::command::{Command, CredentialChange, DeclaredTypes, GroupStart};
use tidings_types::layout::records::single_event;
use tidings_types::limits::INSTANCE_SILENT_MAX;

use crate::credentials::{broadcast_service, create_credential, credential_name, permissions};
use crate::event_queue::SimEvent;
use crate::links::Admission;
use crate::node::{Caller, Exit};
use crate::payload;
use crate::plan::topic_name;
use crate::simulation::admin::AdminRequest;
use crate::simulation::{MS, Simulation};

/// The time for closing all instances. A late disk fault can end a leader, and its successor counts anew.
pub(crate) const CLOSING_US: u64 = 3 * INSTANCE_SILENT_MAX.as_micros() as u64;

/// The facts that the checks of instances need.
#[derive(Debug, Default)]
pub(crate) struct Instances {
    /// The ids of all instances that have run.
    ids: BTreeSet<NodeId>,
    /// The groups of which a member has crashed in a way that the leader can learn of.
    crashed_groups: BTreeSet<GroupId>,
    /// Whether all instances were stopped for good.
    pub(crate) is_closing: bool,
}

/// The check that a node makes of a link, before each of its messages and from time to time.
fn is_admitted(state: &StateMachine, admission: &Admission) -> bool {
    let instance =
        state.instance(admission.id).filter(|it| it.incarnation == admission.incarnation);
    let credential = instance.and_then(|it| state.credential(it.credential.as_ref()?));
    credential.is_some_and(|it| it.verifier == admission.verifier)
}

impl Simulation {
    /// Indexes of the machines that run instances.
    pub(crate) fn instance_machines(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.node(*at).is_instance()).collect()
    }

    /// A new process starts to dial the nodes.
    pub(crate) fn start_dialling(&mut self, at: usize) {
        let nonce = u128::from(self.rng.number()) << 64 | u128::from(self.rng.number());
        self.node_mut(at).nonce.get_or_insert(InstanceNonce::new(nonce.to_le_bytes()));
    }

    /// Lets each process that has no id yet reach one node, which admits it or asks the leader to open it.
    pub(crate) fn admit_instances(&mut self) {
        for at in self.instance_machines() {
            let Some(nonce) = self
                .node(at)
                .nonce
                .filter(|_| self.node(at).running.is_none() && !self.node(at).is_gone)
            else {
                continue;
            };
            let mut nodes = self.stores();
            nodes.retain(|&node| {
                self.reachable(node).is_some() && !self.is_cut_either_way(at, node)
            });
            let Some(node) = self.rng.pick(&nodes) else { continue };
            let Some(state) = self.node(node).replica().map(|it| it.state()) else { continue };
            let credential = credential_name(at);
            let Some(verifier) = state.credential(&credential).map(|it| it.verifier) else {
                continue;
            };
            if let Some(ProcessId { node: id, incarnation }) =
                state.access().find_instance(&credential, nonce)
            {
                self.stats.instances += 1;
                self.stats.reused_ids += u64::from(!self.instances.ids.insert(id));
                let machine = self.node_mut(at);
                machine.id = id;
                machine.admission = Some(Admission { id, incarnation, verifier });
                self.start_process(at);
            } else {
                let command = Command::OpenInstance {
                    credential: Some(credential),
                    nonce,
                    host: self.instance_host(),
                };
                self.send_input(
                    node,
                    Input::Request { request: command.into(), reply: Caller::Nobody },
                );
                self.run_process(node);
            }
        }
    }

    /// Whether a node accepts a link of this instance, or keeps it.
    pub(crate) fn admits(&self, node: usize, admission: &Admission) -> bool {
        self.node(node).replica().is_some_and(|it| is_admitted(it.state(), admission))
    }

    /// Handles a running instance that a node has not admitted. If the node cannot be behind, the instance exits, and
    /// its machine starts another.
    pub(crate) fn refuse(&mut self, node: usize, at: usize) {
        let now = self.now(node);
        let leads = self.node(node).leads();
        let is_final = self.node(node).replica().is_some_and(|replica| {
            leads
                && replica.has_leader_lease(now)
                && replica.status().commit <= replica.status().applied
        });
        if is_final {
            self.stats.refused_instances += 1;
            self.end_process(at, Exit::Goodbye);
            self.after(200 * MS, SimEvent::Start(at));
        }
    }

    /// An instance that has drained closes itself. It does not wait for the reply, so the command can be lost.
    pub(crate) fn close_instance(&mut self, at: usize) {
        let Some(Admission { id: instance, incarnation, .. }) = self.node(at).admission else {
            return;
        };
        let command = Command::CloseInstance { instance, incarnation };
        self.send_input(at, Input::Request { request: command.into(), reply: Caller::Nobody });
        self.run_process(at);
        self.end_process(at, Exit::Goodbye);
    }

    /// The operator revokes the credential of a machine, and creates it with another secret after this time.
    pub(crate) fn revoke(&mut self, at: usize, for_us: u64) {
        let restore = create_credential(&self.plan, at, self.now_us);
        self.change_credential(at, CredentialChange::Revoke, for_us, restore);
    }

    /// Lets the operator take the first group out of the permissions of a machine, for this time.
    pub(crate) fn withdraw(&mut self, at: usize, for_us: u64) {
        let change = CredentialChange::SetPermissions(permissions(&self.plan, 0));
        let restore = Command::ChangeCredential { name: credential_name(at), change };
        let change = CredentialChange::SetPermissions(permissions(&self.plan, 1));
        self.change_credential(at, change, for_us, restore);
    }

    fn change_credential(
        &mut self,
        at: usize,
        change: CredentialChange,
        for_us: u64,
        restore: Command,
    ) {
        self.stats.other_faults += 1;
        self.disturb_for(for_us);
        self.admin.request(AdminRequest::Command(Command::ChangeCredential {
            name: credential_name(at),
            change,
        }));
        self.after(for_us, SimEvent::Request(Box::new(restore)));
    }

    /// The topic that no credential allows, once it exists and if this process now tries to write to it.
    pub(crate) fn tries_private_topic(&mut self, at: usize) -> Option<TopicId> {
        let may_try =
            self.node(at).is_instance() && !self.is_steady() && self.admin.has_private_topic();
        let tries = may_try && self.rng.percent(self.plan.forbidden_percent);
        self.stats.forbidden_writes += u64::from(tries);
        tries.then(|| self.private_topic())
    }

    fn private_topic(&self) -> TopicId {
        TopicId::new(self.plan.private_topic())
    }

    /// A section that a handler emits to a topic.
    pub(crate) fn forbidden_section(&mut self, topic: TopicId) -> Bytes {
        let payload = &payload::encode(self.calls.event(), 0, 0);
        single_event(
            topic,
            &NewEvent {
                id: "forbidden",
                kind: "sim.forbidden.v1",
                key: b"",
                time_ms: 0,
                headers: b"",
                payload,
            },
        )
    }

    /// Checks that every stored event of an instance was permitted. Only instances write to the private topic.
    pub(crate) fn check_permitted(&mut self, topic: TopicId) {
        if topic == self.private_topic() {
            self.fail(format!(
                "an instance has stored events in {topic}, which its credential does not allow"
            ));
        }
    }

    /// Checks that only open instances are members.
    pub(crate) fn check_members_are_open(&mut self, at: usize) {
        let Some(state) = self.node(at).replica().map(|it| it.state()) else { return };
        let is_closed = |&(_, ProcessId { node: member, incarnation }): &(GroupId, ProcessId)| {
            member.is_instance() && !state.access().is_open(ProcessId { node: member, incarnation })
        };
        let closed = state.groups().memberships().find(is_closed);
        if let Some((group, ProcessId { node: member, .. })) = closed {
            self.fail(format!(
                "{member} is closed, but {} has it as a member of {group}",
                self.id(at)
            ));
        }
    }

    /// Records that a member of these groups has crashed, and the leader may learn of it.
    pub(crate) fn note_crash(&mut self, groups: impl Iterator<Item = GroupId>) {
        self.instances.crashed_groups.extend(groups);
    }

    /// Checks that a counted crash has happened. Silence alone blames no event.
    pub(crate) fn check_crash_has_happened(&mut self, group: GroupId) {
        self.stats.counted_crashes += 1;
        if !self.instances.crashed_groups.contains(&group) {
            self.fail(format!(
                "a crash is counted in {group}, but none of its members has crashed"
            ));
        }
    }

    /// Ends all instances for good, some of them by a crash. Each leaves the group of a broadcast service.
    pub(crate) fn close_all_instances(&mut self) {
        self.instances.is_closing = true;
        self.stats.closings += 1;
        for at in self.instance_machines() {
            self.node_mut(at).is_gone = true;
            let name = broadcast_service().owned_by(self.id(at)).expect("the name is short");
            let topics = vec![topic_name(0)];
            let start = GroupStart::Now;
            let types = DeclaredTypes::default();
            let command = Command::CreateGroup { name, topics, start, types, credential: None };
            self.send_input(at, Input::Request { request: command.into(), reply: Caller::Nobody });
            self.run_process(at);
            if self.rng.percent(30) { self.kill(at) } else { self.drain(at, 0) }
        }
    }

    /// Describes a record that the leader still has of an instance, after all instances have ended.
    pub(crate) fn unclosed(&self, leader: usize) -> Option<String> {
        let state = self.node(leader).replica().filter(|_| self.instances.is_closing)?.state();
        if let Some((id, _)) = state.access().instances().next() {
            return Some(format!("{id} is still open"));
        }
        if let Some(group) = state.groups().names().find(|group| group.owner().is_some()) {
            return Some(format!("the group {group} has outlived its instance"));
        }
        self.admin.groups().iter().find_map(|&group| {
            let id = self
                .instances
                .ids
                .iter()
                .find(|&&id| state.groups().has_joined(group, id) == Some(true))?;
            Some(format!("{group} has a record of {id}, which is closed"))
        })
    }
}
