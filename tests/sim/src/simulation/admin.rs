//! The operator: sends one command after the other and repeats it until it gets a reply.

use std::collections::VecDeque;

use tidings_core::{CommandFailure, CommandResult, Input};
use tidings_node_core::{NodeInput, StateEdit};
use tidings_replica::RemovalRefused;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::TopicName;
use tidings_types::retention::TopicRetention;

use crate::credentials::create_credential;
use crate::event_queue::{ProcessEvent, SimEvent};
use crate::node::Caller;
use crate::plan::{COMPACTED_TOPIC, Plan, STATEFUL_GROUP, group_name, topic_id, topic_name};
use crate::simulation::{MS, Simulation};
use crate::workload::EventType;

/// A request to the cluster.
#[derive(Clone, Debug)]
pub(crate) enum AdminRequest {
    Command(Command),
    /// Cancels the scheduled events of a topic with this id.
    CancelScheduled {
        topic: TopicId,
        id: String,
    },
    /// Sets or removes the state of a key of the stateful group.
    Edit(StateEdit),
    /// Removes nodes. Another node may take over their vote.
    Remove(Vec<NodeId>, Option<NodeId>),
}

/// Queue and state of the operator's requests.
#[derive(Debug)]
pub(crate) struct Admin {
    todo: VecDeque<AdminRequest>,
    /// Index and start of the node that got the request, and its number.
    in_flight: Option<(usize, u32, u64)>,
    n_requests: u64,
    topics: Vec<TopicId>,
    has_private_topic: bool,
    groups: Vec<GroupId>,
}

/// Creates the group with this number, or adds types to it.
pub(crate) fn create_group(plan: &Plan, number: usize, types: &[EventType]) -> Command {
    let name = group_name(number);
    let reads = plan.groups.get(number).into_iter().flatten();
    let mut topics: Vec<_> = reads.map(|&topic| topic_name(topic)).collect();
    let filters = topics.iter().flat_map(|topic| types.iter().map(|kind| kind.filter(topic)));
    let types = DeclaredTypes::Add(filters.collect());
    if plan.is_stateful && number == 0 {
        topics.extend(name.timer_topic().ok());
    }
    Command::CreateGroup { name, topics, start: GroupStart::Earliest, types, credential: None }
}

impl Admin {
    /// Starts with the creation of all credentials, topics and groups.
    pub(crate) fn new(plan: &Plan) -> Self {
        let names: Vec<TopicName> = (0..plan.n_topics).map(topic_name).collect();
        let topics =
            names.iter().map(|name| Command::CreateTopic { name: name.clone(), creator: None });
        let mut types = EventType::DECLARED.to_vec();
        types.retain(|&kind| kind != EventType::Added || !plan.deploys_late());
        let groups = (0..plan.groups.len()).map(|number| create_group(plan, number, &types));
        let machines = plan.n_stores..plan.n_stores + plan.n_instances;
        let credentials = machines.map(|at| create_credential(plan, at, 0));
        let private = (plan.forbidden_percent > 0).then(|| Command::CreateTopic {
            name: TopicName::new("private").expect("the name is valid"),
            creator: None,
        });
        let compaction = plan.compacts.then(|| Command::SetRetention {
            topic: COMPACTED_TOPIC,
            retention: TopicRetention { compacts: true, ..TopicRetention::default() },
        });
        let todo = credentials
            .chain(topics)
            .chain(groups)
            .chain(private)
            .chain(compaction)
            .map(AdminRequest::Command)
            .collect();
        Self {
            todo,
            in_flight: None,
            n_requests: 0,
            topics: Vec::new(),
            has_private_topic: false,
            groups: Vec::new(),
        }
    }

    /// Existing topics, in order of creation.
    pub(crate) fn topics(&self) -> &[TopicId] {
        &self.topics
    }

    /// Whether the topic exists that no credential allows. It is not among the other topics.
    pub(crate) const fn has_private_topic(&self) -> bool {
        self.has_private_topic
    }

    /// Existing groups, in order of creation.
    pub(crate) fn groups(&self) -> &[GroupId] {
        &self.groups
    }

    /// Whether all requests are done.
    pub(crate) fn is_idle(&self) -> bool {
        self.todo.is_empty()
    }

    /// Whether a membership change is not done yet.
    pub(crate) fn is_changing(&self) -> bool {
        self.todo.iter().any(|request| matches!(request, AdminRequest::Remove(..)))
    }

    /// Number of requests so far.
    pub(crate) fn n_requests(&self) -> u64 {
        self.n_requests
    }

    pub(crate) fn request(&mut self, request: AdminRequest) {
        self.todo.push_back(request);
    }
}

impl Simulation {
    /// Sends the next request, unless one is in flight.
    pub(crate) fn operate(&mut self) {
        self.after(50 * MS, SimEvent::Operate);
        self.measure_disks();
        self.request_checkpoint();
        self.check_progress();
        self.operate_groups();
        self.operate_state();
        self.operate_erasures();
        self.operate_cancellations();
        self.operate_claims();
        self.operate_recoveries();
        self.operate_late_deploy();
        if let Some((at, start, _)) = self.admin.in_flight
            && self.node(at).start == start
        {
            return;
        }
        self.admin.in_flight = None;
        let Some(admin_request) = self.admin.todo.front().cloned() else { return };
        let now_us = self.now_us;
        let leads = |at: &usize| {
            let node = self.node(*at);
            node.leads() && node.suspended_until <= now_us
        };
        let leaders: Vec<usize> = (0..self.nodes.len()).filter(leads).collect();
        let Some(at) = self.rng.pick(&leaders) else { return };
        let start = self.node(at).start;
        self.admin.n_requests += 1;
        let request = self.admin.n_requests;
        self.admin.in_flight = Some((at, start, request));
        let reply = Caller::Operator(request);
        match admin_request {
            AdminRequest::Command(command) => {
                self.send_input(at, Input::Request { request: command.into(), reply })
            }
            AdminRequest::CancelScheduled { topic, id } => {
                let request =
                    LeaderRequest::CancelScheduled { topic, id, key: None, credential: None };
                self.send_input(at, Input::Request { request, reply })
            }
            AdminRequest::Edit(edit) => {
                self.stateful.model.send_edit(edit.clone());
                self.send_input(at, NodeInput::EditState { group: STATEFUL_GROUP, edit, reply });
            }
            AdminRequest::Remove(nodes, _) if nodes.contains(&self.id(at)) => {
                // The leader cannot remove itself: another replica must lead first.
                self.admin.in_flight = None;
                let stays = |it: &usize| *it != at && !nodes.contains(&self.id(*it));
                let others: Vec<usize> = self.stores().into_iter().filter(stays).collect();
                if let Some(to) = self.rng.pick(&others).map(|other| self.id(other)) {
                    self.send_input(at, NodeInput::TransferLeadership { to });
                }
            }
            AdminRequest::Remove(nodes, successor) => {
                let replica = self.node(at).replica();
                let Some(change) = replica.map(|it| it.removal(&nodes, successor)) else { return };
                let is_gone = |&node: &NodeId| {
                    let refused = replica.and_then(|it| it.removal(&[node], None).err());
                    refused == Some(RemovalRefused::NotMember(node))
                };
                match change {
                    Ok(change) => self.send_input(at, NodeInput::ChangeReplicas { change, reply }),
                    // The reply to an earlier attempt was lost.
                    Err(RemovalRefused::NotMember(_)) if nodes.iter().all(is_gone) => {
                        return self.operator_reply(request, Ok(CommandReply::Done));
                    }
                    // Tried again: a new node may not have joined, or a successor not have caught up.
                    Err(refused) => {
                        self.admin.in_flight = None;
                        if matches!(refused, RemovalRefused::EvenVoters { .. }) {
                            self.add_spare();
                        }
                    }
                }
            }
        }
        self.run_process(at);
    }

    /// Handles the reply to a request. If it was not applied or the outcome is unknown, it is sent
    /// again.
    pub(crate) fn operator_reply(&mut self, request: u64, result: CommandResult) {
        if self.admin.in_flight.is_none_or(|(.., wanted)| wanted != request) {
            return;
        }
        self.admin.in_flight = None;
        let result = match result {
            Ok(reply) => Ok(reply),
            Err(CommandFailure::Refused(refused)) => Err(refused),
            Err(CommandFailure::NotProposed | CommandFailure::Unknown) => return,
        };
        let admin_request = self.admin.todo.pop_front();
        self.trace.line(self.now_us, || format!("operator: {admin_request:?}: {result:?}"));
        if let (Some(AdminRequest::Remove(nodes, _)), Ok(_)) = (&admin_request, &result) {
            self.removed(nodes);
        }
        match result {
            Ok(CommandReply::Topic { topic, .. }) => {
                // The history refers to topics by the ids that they must get.
                let number = self.admin.topics.len() as u32;
                let is_private = number == self.plan.n_topics;
                let id = if is_private { self.plan.private_topic() } else { topic_id(number) };
                if topic.get() != id {
                    self.fail(format!("topic {number} became {topic}"));
                }
                if is_private {
                    self.admin.has_private_topic = true;
                } else {
                    self.admin.topics.push(topic);
                }
            }
            Ok(reply @ CommandReply::Discarded(_)) => self.scheduled_cancelled(&reply),
            Ok(CommandReply::StateEdited { .. }) => self.edit_confirmed(),
            Err(refused) if matches!(admin_request, Some(AdminRequest::Edit(_))) => {
                self.fail(format!("an edit is refused: {refused}"));
            }
            Ok(CommandReply::Cancelled(counts)) => {
                if let Some(AdminRequest::Command(Command::Cancel(command))) = admin_request {
                    self.cancellation_replied(command, counts);
                }
            }
            Err(refused)
                if matches!(admin_request, Some(AdminRequest::Command(Command::Cancel(_)))) =>
            {
                self.fail(format!("a cancellation is refused: {refused}"));
            }
            Ok(CommandReply::Group(group, _)) if !self.admin.groups.contains(&group) => {
                self.admin.groups.push(group);
                (0..self.nodes.len()).for_each(|at| self.schedule(at, 0, ProcessEvent::Join));
            }
            _ => {}
        }
    }
}
