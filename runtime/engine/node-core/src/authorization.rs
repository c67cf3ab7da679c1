//! Authorization: the leader checks each message of a service instance before it acts on it.
//!
//! Nodes trust each other, but no node trusts an instance. The sender is known from its link, and its
//! permissions from the replicated state, so a change of a credential applies to the next message.
//! Its events and rows were [screened](crate::screening) before.
//!
//! | message | result if it is not allowed |
//! |---|---|
//! | a batch or a command | a final refusal that names the credential and the topic or group |
//! | emitted events | a failed attempt, so that nothing is lost until the permission is granted |
//! | anything that no instance of ours sends, such as Raft messages | the link is closed |

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use tidings_core::declaration::Declaration;
use tidings_core::message::{CommandFailure, Message};
use tidings_core::session::{BadMessage, ResumeEvent, ToLeader};
use tidings_core::worker_batches::{DeliveryResult, Outcomes};
use tidings_state_machine::StateMachine;
use tidings_types::credential::{Forbidden, Permissions};
use tidings_types::cron::{DeclaredSchedules, ScheduleRequest, Timing};
use tidings_types::effect::{BatchReply, Refused};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, NodeId, ProcessId, ProducerId, TopicId};
use tidings_types::layout::acks::{FailureClass, cut_message};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::layout::records::Records;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{
    CREDENTIAL_INSTANCES_MAX, GROUP_SCHEDULES_MAX, GROUP_TYPES_MAX, HUNG_EVENTS_MAX,
    RETRY_DELAY_MAX,
};
use tidings_types::name::{CredentialName, GroupName, GroupOwner, TopicName, service_of};
use tidings_types::schema::SchemaOwner;
use tidings_types::workflow::{DeclaredWorkflow, n_workflow_filters};

use crate::screening::{Claims, Findings};

/// The longest duration that a report may claim. Longer durations are cut, so that sums of them cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The fate of a valid message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The leader acts on the message. Emitted events that are not allowed were taken out.
    Allow(Message),
    /// The leader only sends this refusal.
    Refuse(Message),
}

/// The topics of events that may be stored, or the reason why they may not.
type EventsResult = Result<BTreeSet<TopicId>, Refused>;

/// An open instance with a valid credential, at one moment of the replicated state.
pub(crate) struct Principal<'a> {
    state: &'a StateMachine,
    process: ProcessId,
    credential: &'a CredentialName,
    permissions: &'a Permissions,
}

impl<'a> Principal<'a> {
    /// The principal of an instance; `None` if the instance is closed, or has no valid credential.
    pub(crate) fn of(state: &'a StateMachine, id: NodeId) -> Option<Self> {
        let instance = state.instance(id)?;
        let process = ProcessId { node: id, incarnation: instance.incarnation };
        let credential = instance.credential.as_ref()?;
        Some(Self {
            state,
            process,
            credential,
            permissions: &state.credential(credential)?.permissions,
        })
    }

    /// Decides whether the leader acts on a message of this instance, or refuses it.
    ///
    /// # Errors
    /// If no instance of ours sends such a message. The link must be closed.
    pub(crate) fn authorize(
        &self,
        mut message: Message,
        findings: Findings,
    ) -> Result<Verdict, BadMessage> {
        let mut findings = findings.into_iter();
        let mut check_events = || self.check_claims(findings.next().flatten());
        let refusal = match &mut message {
            Message::Propose { producer, section, .. } => {
                let records = Records::parse(section.clone()).ok();
                let is_own =
                    |it: &Records| it.producer == *producer && *producer != ProducerId::NONE;
                let Some(records) = records.filter(|it| is_own(it) && !it.is_scheduled()) else {
                    return Err(BadMessage::InvalidSection);
                };
                let producer = records.producer;
                let sequence = records.sequence;
                let refusal = |refused| BatchReply {
                    producer,
                    sequence,
                    result: Err(refused),
                    duplicates: Vec::new(),
                };
                check_events().err().map(refusal).map(Message::BatchReply)
            }
            Message::Request { id, request } => {
                self.check_request(request, check_events).err().map(|refused| {
                    Message::CommandReply { id: *id, result: Err(CommandFailure::Refused(refused)) }
                })
            }
            Message::ToLeader { session, message }
                if session.incarnation == self.process.incarnation =>
            {
                self.check_member_message(message, check_events)?;
                None
            }
            _ => return Err(BadMessage::NotForInstances),
        };
        if let Message::Request { id, request: LeaderRequest::Propose(command) } = message {
            let request = command.on_behalf_of(Some(self.credential)).into();
            message = Message::Request { id, request };
        }
        Ok(refusal.map_or(Verdict::Allow(message), Verdict::Refuse))
    }

    /// Checks that the instance may be a member of a group, with all topics that the group reads now.
    pub(crate) fn check_membership(&self, group: GroupId) -> Result<(), Refused> {
        let (name, topics) =
            self.state.groups().topics_of(group).ok_or(Refused::NoSuchGroup { group })?;
        self.check_group(name, topics.filter_map(|topic| self.state.topic_name(topic)))
    }

    fn check_group<'t>(
        &self,
        group: &GroupName,
        mut topics: impl Iterator<Item = &'t TopicName>,
    ) -> Result<(), Refused> {
        let is_allowed =
            |it: &&_| group.is_own_topic(it) || self.permissions.may_consume(group, it);
        if let Some(topic) = topics.find(|topic| !is_allowed(topic)) {
            Forbidden::check_public(topic)?;
            let credential = self.credential.clone();
            let topic = topic.clone();
            let group = service_of(group.as_str()).0.to_owned();
            return Err(Forbidden::Consume { credential, group, topic }.into());
        }
        let is_foreign =
            matches!(group.owner(), Some(GroupOwner::Process(owner)) if owner != self.process.node);
        if is_foreign || !self.permissions.may_join(group) {
            return Err(Forbidden::Group {
                credential: self.credential.clone(),
                group: group.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Checks the topic patterns that the instance declares for a group. The replicated state keeps patterns within the
    /// credential. A pattern wholly outside of it is a mistake.
    fn check_patterns(&self, group: &GroupName, filters: &EventFilters) -> Result<(), Forbidden> {
        let mut patterns = filters.patterns().into_iter().filter(|it| !it.is_internal());
        let outside =
            patterns.find(|it| self.permissions.allowed_parts(group, it).next().is_none());
        outside.cloned().map_or(Ok(()), |pattern| {
            let group = service_of(group.as_str()).0.to_owned();
            Err(Forbidden::Pattern { credential: self.credential.clone(), group, pattern })
        })
    }

    fn check_request(
        &self,
        request: &mut LeaderRequest,
        check_events: impl FnOnce() -> EventsResult,
    ) -> Result<(), Refused> {
        match request {
            LeaderRequest::Propose(command) => self.check_command(command, check_events),
            LeaderRequest::CancelScheduled { topic, credential, .. } => {
                *credential = Some(self.credential.clone());
                let name =
                    self.state.topic_name(*topic).ok_or(Refused::NoSuchTopic { topic: *topic })?;
                self.check_publish(name)
            }
            LeaderRequest::Cron(request) => match &**request {
                ScheduleRequest::Declare { group, schedules } if are_within_limits(schedules) => {
                    self.check_membership(*group)
                }
                _ => Err(Forbidden::Command.into()),
            },
            LeaderRequest::CountPublished { .. } | LeaderRequest::CancelRuns(_) => {
                Err(Forbidden::Command.into())
            }
            // The leader then checks that the instance holds the attempt.
            LeaderRequest::Steps(request) => self.check_membership(request.group),
        }
    }

    fn check_command(
        &self,
        command: &mut Command,
        check_events: impl FnOnce() -> EventsResult,
    ) -> Result<(), Refused> {
        let check_own = |process| {
            if process == self.process { Ok(()) } else { Err(Refused::from(Forbidden::Command)) }
        };
        if let Command::RegisterSchema { topic, schema } = command {
            return self.check_schema_owner(topic, &mut schema.owner);
        }
        match &*command {
            Command::CreateTopic { name, .. } => self.check_publish(name),
            Command::Schedule { .. } => check_events().map(drop),
            Command::CreateGroup { name, topics, start, types, .. } => {
                self.check_group(name, topics.iter())?;
                self.check_patterns(name, types.filters())?;
                let is_for_one_member =
                    *start == GroupStart::Replay || matches!(types, DeclaredTypes::Replace(_));
                match name.owner() {
                    Some(_) => self.check_capacity_for(name),
                    None if is_for_one_member => Err(Forbidden::Command.into()),
                    None => Ok(()),
                }
            }
            &Command::JoinGroup { group, node, incarnation, .. } => {
                check_own(ProcessId { node, incarnation })
                    .and_then(|()| self.check_membership(group))
            }
            Command::DeclareHandlers { group, handled, cancellable, workflows }
                if handled.is_within_limits()
                    && cancellable.is_within_limits()
                    && are_handled(workflows, handled) =>
            {
                self.check_membership(*group)
            }
            // An instance names the events that have made it hang. It could as well crash with them.
            Command::ReportCrash { events, client: None, .. }
                if (1..=HUNG_EVENTS_MAX).contains(&events.len()) =>
            {
                events.iter().try_for_each(|event| {
                    if self.state.groups().has_joined(event.group, self.process.node) != Some(true)
                    {
                        return Err(Forbidden::Command.into());
                    }
                    self.check_membership(event.group)
                })
            }
            &Command::LeaveGroup { node, incarnation, .. }
            | &Command::CloseInstance { instance: node, incarnation } => {
                check_own(ProcessId { node, incarnation })
            }
            _ => Err(Forbidden::Command.into()),
        }
    }

    /// Checks the owner under which the instance registers a schema. A publisher's schema gets the name of the
    /// credential, so that no instance can displace the versions of another service, or get a further quota by a
    /// further name.
    fn check_schema_owner(
        &self,
        topic: &TopicName,
        owner: &mut SchemaOwner,
    ) -> Result<(), Refused> {
        match owner {
            SchemaOwner::Publisher(name) => {
                *name = self.credential.to_string();
                self.check_publish(topic)
            }
            SchemaOwner::Consumer(name) => {
                let group = GroupName::new(name.clone()).ok().filter(|it| it.owner().is_none());
                self.check_group(&group.ok_or(Refused::Malformed)?, [topic].into_iter())
            }
        }
    }

    /// Checks that a broadcast service may have one more group. Instances choose the ids of their data directories, so
    /// one broadcast service could otherwise use up the groups of the cluster.
    fn check_capacity_for(&self, group: &GroupName) -> Result<(), Refused> {
        let service = service_of(group.as_str()).0;
        let is_sibling =
            |name: &&GroupName| *name != group && service_of(name.as_str()).0 == service;
        let n_siblings = self.state.groups().names().filter(is_sibling).count();
        if n_siblings < CREDENTIAL_INSTANCES_MAX {
            Ok(())
        } else {
            Err(Refused::TooManyBroadcastGroups)
        }
    }

    fn check_publish(&self, topic: &TopicName) -> Result<(), Refused> {
        if self.permissions.may_publish(topic) {
            return Ok(());
        }
        Err(Forbidden::Publish { credential: self.credential.clone(), topic: topic.clone() }.into())
    }

    /// Whether this is the keyed topic of a group that the instance may run. Keyed copies to it need no permission.
    fn may_copy_to(&self, topic: TopicId) -> bool {
        let name = self.state.topic_name(topic).filter(|name| name.is_keyed_topic());
        let group = name.and_then(|name| self.state.groups().stateful(&name.owning_group()?));
        group.is_some_and(|group| self.check_membership(group).is_ok())
    }

    fn check_claims(&self, claims: Option<Claims>) -> EventsResult {
        let Claims { mut topics, copied_to, emitters, caller, .. } =
            claims.ok_or(Refused::Malformed)?;
        topics.extend(copied_to.into_iter().filter(|&topic| !self.may_copy_to(topic)));
        for &topic in &topics {
            // The log refuses a topic that was removed. It must not get a topic that is being created.
            match self.state.topic_name(topic) {
                Some(name) => self.check_publish(name)?,
                None if self.state.topics().was_removed(topic) => {}
                None => return Err(Refused::Malformed),
            }
        }
        // In the name of another credential, it could fill the quota of that caller, plant an answer, or shift blame.
        if caller.is_some_and(|caller| caller != self.credential.as_str()) {
            return Err(Refused::Malformed);
        }
        match emitters.into_iter().find(|it| self.state.groups().is_foreign(it, self.permissions)) {
            Some(group) => {
                Err(Forbidden::Emitter { credential: self.credential.clone(), group }.into())
            }
            None => Ok(topics),
        }
    }

    /// Checks a message of the instance's group member. Each call of `check_events` checks the next of its
    /// [findings](Findings).
    fn check_member_message(
        &self,
        message: &mut ToLeader,
        mut check_events: impl FnMut() -> EventsResult,
    ) -> Result<(), BadMessage> {
        match message {
            ToLeader::Resume(resume) => {
                for service in &resume.services {
                    self.check_involved(service.group)?;
                    check_declaration(&service.declaration)?;
                }
                for batch in &mut resume.batches {
                    self.check_involved(batch.group)?;
                    for ResumeEvent { result, attempt, .. } in &mut batch.events {
                        result
                            .iter_mut()
                            .for_each(|result| self.censor(result, *attempt, &mut check_events));
                    }
                }
                Ok(())
            }
            ToLeader::ServiceUp { group, declaration } => {
                self.check_involved(*group).and(check_declaration(declaration))
            }
            ToLeader::ServiceDraining { group } | ToLeader::Workers { group, .. } => {
                self.check_involved(*group)
            }
            ToLeader::Report { group, report, .. } => {
                report.duration = report.duration.min(DURATION_MAX);
                self.check_involved(*group)?;
                let is_block_allowed = self.check_emitted(check_events()).is_ok();
                for outcome in report.outcomes.exceptions_mut() {
                    outcome.duration = outcome.duration.min(DURATION_MAX);
                    self.censor(&mut outcome.result, outcome.attempt, &mut check_events);
                }
                if !is_block_allowed {
                    report.outcomes = self.censor_block(mem::take(&mut report.outcomes));
                }
                Ok(())
            }
            ToLeader::Received { .. } | ToLeader::Ping { .. } => Ok(()),
            // Its events were not screened, because its receiver upgrades it first.
            ToLeader::ListedReport { .. } => Err(BadMessage::InvalidOutcomes),
        }
    }

    /// Lists the successes of a block that emits a forbidden event, so that only those at fault fail. A block is small.
    fn censor_block(&self, outcomes: Outcomes) -> Outcomes {
        let are_in_block: Vec<bool> = outcomes.by_position().map(|it| it.is_none()).collect();
        let mut listed = outcomes.into_vec();
        for (outcome, is_in_block) in listed.iter_mut().zip(are_in_block) {
            if is_in_block && let DeliveryResult::DoneEmitting(sections) = &outcome.result {
                let mut claims = Claims::of_emitted(sections);
                let check_events = || self.check_claims(claims.take());
                self.censor(&mut outcome.result, outcome.attempt, check_events);
            }
        }
        Outcomes::listed(listed)
    }

    /// Checks that the instance may send a message about this group. Only members get events, so the gate is the
    /// command to join. An instance that has lost its permission may still speak of the group, and so may an instance
    /// whose group was deleted.
    fn check_involved(&self, group: GroupId) -> Result<(), BadMessage> {
        match self.state.groups().has_joined(group, self.process.node) {
            Some(false) => Err(BadMessage::ForeignGroup { group }),
            Some(true) | None => Ok(()),
        }
    }

    /// Replaces a result that emits events which may not be stored, and cuts its text.
    fn censor(
        &self,
        result: &mut DeliveryResult,
        attempt: u32,
        mut check_events: impl FnMut() -> EventsResult,
    ) {
        match result {
            DeliveryResult::DoneEmitting(_) => {
                if let Err(refused) = self.check_emitted(check_events()) {
                    let message = format!("the emitted events were rejected: {refused}");
                    let after = RETRY_DELAY_MAX.min(Duration::from_secs(attempt.into()));
                    *result = DeliveryResult::Retry { after, class: FailureClass::Error, message };
                }
            }
            // As after a reaction that has failed, the dead letter is stored without its events.
            DeliveryResult::Reacted(emitted) if self.check_emitted(check_events()).is_err() => {
                emitted.clear()
            }
            DeliveryResult::Skipped { reason: text }
            | DeliveryResult::Retry { message: text, .. }
            | DeliveryResult::DeadLetter { message: text, .. }
            | DeliveryResult::GiveUp { message: text, .. } => *text = cut_message(text).to_owned(),
            _ => {}
        }
    }

    /// Checks that the instance may emit events to these topics. The next attempt creates a removed topic again.
    fn check_emitted(&self, topics: EventsResult) -> Result<(), Refused> {
        let removed = topics?.into_iter().find(|&topic| self.state.topic_name(topic).is_none());
        removed.map_or(Ok(()), |topic| Err(Refused::NoSuchTopic { topic }))
    }
}

/// Whether workflows stay within their limit, and name only handled events.
fn are_handled(workflows: &[DeclaredWorkflow], handled: &EventFilters) -> bool {
    let mut filters = workflows.iter().flat_map(DeclaredWorkflow::filters);
    n_workflow_filters(workflows) <= GROUP_TYPES_MAX
        && filters.all(|it| handled.position(it).is_some())
}

fn check_declaration(declaration: &Declaration) -> Result<(), BadMessage> {
    let fits = declaration.filter_sets().all(EventFilters::is_within_limits)
        && declaration.cancellable.is_within_limits()
        && are_handled(
            &declaration.workflows,
            declaration.handled.as_ref().unwrap_or(&EventFilters::default()),
        )
        && are_within_limits(&declaration.schedules);
    if fits && declaration.batching.wait <= DURATION_MAX {
        Ok(())
    } else {
        Err(BadMessage::InvalidDeclaration)
    }
}

fn are_within_limits(schedules: &DeclaredSchedules) -> bool {
    schedules.len() <= GROUP_SCHEDULES_MAX && schedules.values().all(Timing::is_within_limits)
}

#[cfg(test)]
mod authorization_test;
