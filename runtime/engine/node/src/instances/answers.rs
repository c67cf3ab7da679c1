//! The [RPCs](tidings_actors::instance::rpcs) that instances may call, and the leader's replies.
//!
//! An instance learns nothing of the topics that its credential does not name.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::catalog::topics::VisibleTopic;
use tidings_actors::cluster::{
    CancelRequest, CancelScheduled, Cancelled, Goal, NewSchema, OldReader, ReadStateError,
    RunQuery, StoreQuery, Wait, WaitEnd, WatchQuery,
};
use tidings_actors::instance::rpcs::{
    ClusterView, DescribeCluster, InstanceReport, Position, ReadStoredTimes, ReportReply,
    ServedElsewhere,
};
use tidings_actors::messages::rpc::RpcRequest;
use tidings_api::SupervisorState;
use tidings_replica::Replica;
use tidings_state_machine::StateMachine;
use tidings_types::credential::Permissions;
use tidings_types::disk_quota::Holder;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::schema::SchemaOwner;

use crate::bridges::Bridges;
use crate::instances::links::InstanceLinks;
use crate::replica::group_position;
use crate::storage::keyed_state::Lookup;

/// The reply to an RPC.
pub(crate) enum Answer {
    Ready(Bytes),
    /// It is known when this wait ends.
    Later(Wait),
    /// It is the result of this cancellation.
    Cancel(Box<CancelRequest>),
    /// It is the result of this cancellation in the outboxes and in the other cells.
    CancelScheduled(CancelScheduled),
    /// It is the status of this workflow run.
    Run(RunQuery),
    /// It is the field that this schema renames.
    RenamedField(NewSchema),
    /// It says whether this watcher has updates to read.
    Watch(WatchQuery),
    /// It has the times at which this event and some later ones were stored.
    StoredTimes(TopicOffset),
    /// It is empty, once the node has noted this reader.
    OldReader(OldReader),
}

/// The facts beside the replicated state from which the leader answers.
pub(crate) struct Sources<'a> {
    pub(crate) links: &'a InstanceLinks,
    pub(crate) bridges: &'a Bridges,
    /// Wall time of the last erasure, or 0.
    pub(crate) erased_at_ms: u64,
}

/// The allowlist for instances: they may call only these RPCs, and store queries that pass [`authorize_read`].
/// Returns `None` for any other RPC, and if the instance is closed or its credential is revoked.
pub(crate) fn answer(
    sources: &Sources<'_>,
    replica: &Replica,
    instance: NodeId,
    request: &RpcRequest,
) -> Option<Answer> {
    let state = replica.state();
    // An instance without a credential is hosted by a node, and only sends reports.
    let none = Permissions::default();
    let credential = &state.instance(instance)?.credential;
    let permissions = match credential {
        Some(name) => &state.credential(name)?.permissions,
        None => &none,
    };
    let ready = if let Some((report, reply)) = request.parse::<InstanceReport>() {
        reply.encode(&take_report(sources, instance, report))
    } else if let Some((DescribeCluster { topics, groups }, reply)) = request.parse() {
        reply.encode(&view(replica, permissions, topics, &groups))
    } else if let Some((mut wait, reply)) = request.parse::<Wait>() {
        if permissions.may_use(&wait.topic) {
            // An instance gets only its own answers, whichever caller it names.
            if let Goal::Answered { caller, .. } = &mut wait.goal {
                *caller = Some(credential.clone()?);
            }
            return Some(Answer::Later(wait));
        }
        reply.encode(&Some(WaitEnd::NotSubscribed))
    } else if let Some((mut cancel, _)) = request.parse::<CancelRequest>() {
        cancel.by = Some(credential.clone()?);
        cancel.is_operator = false;
        return Some(Answer::Cancel(Box::new(cancel)));
    } else if let Some((mut cancel, reply)) = request.parse::<CancelScheduled>() {
        if permissions.may_publish(&cancel.topic) {
            cancel.by = Some(credential.clone()?);
            return Some(Answer::CancelScheduled(cancel));
        }
        reply.encode(&Ok(Cancelled::default()))
    } else if let Some((query, _)) = request.parse::<RunQuery>() {
        return Some(Answer::Run(RunQuery { by: Some(credential.clone()?), ..query }));
    } else if let Some((mut new, reply)) = request.parse::<NewSchema>() {
        let credential = credential.as_ref()?;
        // The registration gives a publisher's schema to the credential too.
        if let SchemaOwner::Publisher(name) = &mut new.schema.owner {
            *name = credential.to_string();
        }
        if new.schema.owner.check_permission(credential, permissions, &new.topic).is_ok() {
            new.schema.credential = Some(credential.clone());
            return Some(Answer::RenamedField(new));
        }
        reply.encode(&Ok(None))
    } else if let Some((query, reply)) = request.parse::<WatchQuery>() {
        if permissions.may_join(&query.group) {
            return Some(Answer::Watch(query));
        }
        // The read then says what is wrong.
        reply.encode(&true)
    } else if let Some((ReadStoredTimes(event), reply)) = request.parse() {
        let name = state.topic_name(event.topic);
        if name.is_some_and(|name| permissions.may_use(name) || may_run_owner(permissions, name)) {
            return Some(Answer::StoredTimes(event));
        }
        reply.encode(&Err(ReadStateError::EventGone))
    } else if let Some((reader, reply)) = request.parse::<OldReader>() {
        if permissions.may_join(&reader.group) {
            let name = credential.as_ref().map(ToString::to_string);
            return Some(Answer::OldReader(OldReader { name, ..reader }));
        }
        reply.encode(&())
    } else if let Some((Position(group), reply)) = request.parse() {
        let mut position = None;
        if permissions.may_join(&group) {
            position = group_position(state, &group, &sources.bridges.topics_behind_broker());
        }
        reply.encode(&position)
    } else if let Some((ServedElsewhere(mut groups), reply)) = request.parse() {
        groups.retain(|group| permissions.may_join(group));
        reply.encode(&served_elsewhere(sources.links, state, instance, &groups))
    } else {
        return None;
    };
    Some(Answer::Ready(ready))
}

/// The lookup for the query of an instance, which may read the groups that its credential names.
pub(crate) fn authorize_read(
    state: &StateMachine,
    credential: &CredentialName,
    query: StoreQuery,
) -> Result<Lookup, ReadStateError> {
    if !state.credential(credential).is_some_and(|it| it.permissions.may_join(query.group())) {
        return Err(ReadStateError::Forbidden);
    }
    Lookup::resolve(Arc::new(query), state)
}

/// Whether this is an internal topic of a group that the permissions name.
fn may_run_owner(permissions: &Permissions, topic: &TopicName) -> bool {
    topic.owning_group().is_some_and(|group| permissions.may_join(&group))
}

fn take_report(sources: &Sources<'_>, instance: NodeId, mut report: InstanceReport) -> ReportReply {
    let texts_since_ms = report.started_ms.max(report.erased_at_ms);
    let erased_at_ms = Some(sources.erased_at_ms).filter(|&at_ms| at_ms > texts_since_ms);
    if erased_at_ms.is_some() {
        report.forget_error_texts();
    }
    ReportReply { restarts: sources.links.set_report(instance, report), erased_at_ms }
}

fn view(
    replica: &Replica,
    permissions: &Permissions,
    mut topics: BTreeSet<TopicName>,
    groups: &BTreeSet<GroupId>,
) -> ClusterView {
    let state = replica.state();
    topics.retain(|name| permissions.may_use(name));
    for (group, read) in groups.iter().filter_map(|&group| state.groups().topics_of(group)) {
        let names = read.filter_map(|topic| state.topic_name(topic));
        topics.extend(names.filter(|name| permissions.may_consume(group, name)).cloned());
    }
    let describe = |name: TopicName| {
        let id = state.topic_id(&name)?;
        Some(VisibleTopic { may_publish: permissions.may_publish(&name), name, id })
    };
    let may_publish =
        |topic: &_| state.topic_name(*topic).is_some_and(|name| permissions.may_publish(name));
    let may_use =
        |topic: &_| state.topic_name(*topic).is_some_and(|name| permissions.may_use(name));
    let mut disk_quotas = state.disk().disk_quotas().clone();
    disk_quotas.reply_limits.clear();
    disk_quotas.overflowing.clear();
    disk_quotas.full_elsewhere.retain(|topic, _| may_use(topic));
    disk_quotas
        .used_up
        .retain(|it| matches!(it, Holder::Events(id) | Holder::Scheduled(id) if may_use(id)));
    disk_quotas.burst_allowances.retain(|group, _| permissions.may_join(group));
    let mut cell = state.cells().settings();
    cell.iter_mut().for_each(|it| it.topics.retain(|name| permissions.may_use(name)));
    ClusterView {
        cell,
        version: state.version(),
        nodes: replica.members().into_keys().collect(),

        full_schedules: state.scheduled().full().iter().copied().filter(may_publish).collect(),
        disk_quotas,
        topics: topics.into_iter().filter_map(describe).collect(),
    }
}

/// The groups among `names` that a member other than `asker` serves. A node that is a member counts as serving. If its
/// handlers block too, it stays in the group, because the instance has left.
fn served_elsewhere(
    links: &InstanceLinks,
    state: &StateMachine,
    asker: NodeId,
    names: &BTreeSet<GroupName>,
) -> Vec<(GroupId, GroupName)> {
    let serves = |member: NodeId, group: &GroupName| {
        let report = links.describe(member).and_then(|it| it.report);
        let service = report.as_ref().and_then(|report| report.services.get(group.as_str()));
        member != asker
            && (!member.is_instance()
                || service.is_some_and(|it| it.state == SupervisorState::Running))
    };
    let groups = names.iter().filter_map(|name| state.group(name));
    let served =
        groups.filter(|group| group.members.iter().any(|member| serves(member.node, &group.name)));
    served.map(|group| (group.id, group.name)).collect()
}
