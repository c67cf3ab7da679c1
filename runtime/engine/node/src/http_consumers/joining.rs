//! How a consumer gets its instance, joins its group, and leaves it.

use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_actors::process::ProcessHandle;
use tidings_core::{Input, cron, member};
use tidings_state_machine::StateMachine;
use tidings_types::claim::ClientKey;
use tidings_types::cron::ScheduleRefused;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, Incarnation, NodeId};
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::seam::millis;
use tokio::time::sleep;
use tracing::warn;

use crate::handle::NodeHandle;
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::hosted_instance::{ClientIdentity, HostedInstance};
use crate::http_consumers::request::{Consumer, Hosting};

/// The pauses between the attempts to delete the group of a service that has stopped. The service must leave its
/// group first, which usually takes less than a second.
const REMOVAL_PAUSES_SECS: [u64; 7] = [1, 1, 2, 4, 8, 16, 32];
/// How long the group of a broadcast service waits for a client that has gone without a word.
const OWN_GROUP_KEPT: Duration = Duration::from_secs(600);
/// How often a node tries to end a stopped client's claims.
const END_ATTEMPTS: usize = 3;

/// An instance of a client in a group. The newest one is responsible for all of the client's tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientMember {
    pub(super) opened: Incarnation,
    pub(super) host: NodeId,
}

pub(super) fn members(
    state: &StateMachine,
    group: GroupId,
    credential: Option<&CredentialName>,
    client: u64,
) -> Vec<ClientMember> {
    let mut found = Vec::new();
    for instance in state.groups().members(group).filter_map(|id| state.instance(id)) {
        if let Some(host) = instance.host
            && host.client == Some(client)
            && instance.credential.as_ref() == credential
        {
            found.push(ClientMember { opened: instance.incarnation, host: host.node });
        }
    }
    found
}

/// A client's newest instance in a group, as far as this node knows.
pub(super) async fn newest_member(
    node: &NodeHandle,
    group: &GroupName,
    credential: Option<&CredentialName>,
    client: u64,
) -> Result<Option<ClientMember>, CommandError> {
    let group = group.clone();
    let credential = credential.cloned();
    let find = move |state: &StateMachine| {
        let all = members(state, state.group(&group)?.id, credential.as_ref(), client);
        all.into_iter().max_by_key(|it| it.opened)
    };
    Ok(node.read_state(find).await?)
}

/// The instance that is responsible for a consumer's tokens; `None` also if its client cannot claim events.
pub(super) async fn responsible_member(
    node: &NodeHandle,
    consumer: &Consumer,
) -> Result<Option<ClientMember>, CommandError> {
    let client = consumer.token_client();
    if !client.can_claim {
        return Ok(None);
    }
    newest_member(node, &consumer.group, consumer.client.credential.as_ref(), client.id).await
}

/// The nodes that host an instance of a client, as far as this node knows. The oldest instance comes first.
pub(super) async fn hosts(
    node: &NodeHandle,
    credential: Option<CredentialName>,
    client: u64,
) -> Result<Vec<NodeId>, CommandError> {
    let find = move |state: &StateMachine| {
        let own =
            state.access().instances().filter(|(_, instance)| instance.credential == credential);
        let hosted = own.filter_map(|(_, instance)| Some((instance.incarnation, instance.host?)));
        hosted.filter(|(_, host)| host.client == Some(client)).collect::<Vec<_>>()
    };
    let mut found = node.read_state(find).await?;
    found.sort_by_key(|&(opened, _)| opened);
    Ok(found.into_iter().map(|(_, host)| host.node).collect())
}

/// Opens the instance of a client. Behind a load balancer, several nodes get its first requests, and the first of
/// them in the log keeps its instance.
pub(super) async fn open(
    node: &NodeHandle,
    client: &ClientIdentity,
    hosting: Hosting,
) -> Result<HostedInstance, LeaseError> {
    check_no_other_host(node, client, hosting).await?;
    let instance = HostedInstance::open(node, client.clone()).await?;
    check_no_other_host(node, client, hosting).await?;
    Ok(instance)
}

async fn check_no_other_host(
    node: &NodeHandle,
    client: &ClientIdentity,
    hosting: Hosting,
) -> Result<(), LeaseError> {
    let Some(id) = client.id.filter(|_| hosting == Hosting::AnyNode) else { return Ok(()) };
    let all = hosts(node, client.credential.clone(), id).await?;
    let older: Vec<_> = all.into_iter().take_while(|&host| host != node.id()).collect();
    if older.is_empty() { Ok(()) } else { Err(LeaseError::HostedBy(older)) }
}

/// Creates the group if necessary, and joins it. The leader checks the credential, as for every instance.
/// Returns `None` if the client has a newer instance in the group, which only a new instance can replace.
pub(super) async fn join(
    node: &NodeHandle,
    instance: &ProcessHandle,
    consumer: &Consumer,
) -> Result<Option<GroupId>, LeaseError> {
    let Consumer { group: name, plan, .. } = consumer;
    node.catch_up().await?;
    let responsible = responsible_member(node, consumer).await?;
    if responsible.is_some_and(|it| it.opened > instance.profile().id.incarnation) {
        return Ok(None);
    }
    plan.named_topics().into_iter().try_for_each(|topic| check_topic(node, consumer, topic))?;
    check_patterns(node, consumer)?;
    check_schedules(node, consumer).map_err(|refused| CommandError::Refused(refused.into()))?;
    let created = instance.pubsub().run(plan.create_group(name)).await?;
    let CommandReply::Group(group, former_names) = created else {
        return Err(CommandError::Unknown.into());
    };
    // From here on, this node must know the group and its topics.
    node.catch_up().await?;
    instance.catalog().groups.insert(group, name);
    instance.catalog().groups.set_former_names(name, former_names);
    if let Err(error) = instance.pubsub().join_group(group, consumer.declaration()).await {
        // After a timeout, the instance would keep trying.
        if !matches!(error, CommandError::Refused(_)) {
            instance.pubsub().tell(Input::Member(member::Input::ServiceDraining { group }));
        }
        return Err(error.into());
    }
    Ok(Some(group))
}

/// Checks the schedules of a consumer before its group is created. The leader checks the expressions too, but only once
/// the group exists.
fn check_schedules(node: &NodeHandle, consumer: &Consumer) -> Result<(), ScheduleRefused> {
    let schedules = &consumer.plan.schedules;
    if node.topic_store().is_some() && !schedules.is_empty() {
        return Err(ScheduleRefused::WithBroker);
    }
    schedules.iter().try_for_each(|(name, timing)| cron::parse_named(name, timing).map(drop))
}

/// Checks the known topics that the patterns of a consumer match, if a broker stores topics. The log has only the
/// emitted events of a topic that a broker stores.
fn check_patterns(node: &NodeHandle, consumer: &Consumer) -> Result<(), LeaseError> {
    if node.topic_store().is_none() {
        return Ok(());
    }
    let filters = consumer.plan.filters();
    let topics = node.catalog().topics.names();
    let patterns = filters.patterns();
    let mut matching =
        topics.into_iter().filter(|topic| patterns.iter().any(|it| it.matches(topic)));
    matching.try_for_each(|topic| check_topic(node, consumer, topic))
}

fn check_topic(node: &NodeHandle, consumer: &Consumer, topic: TopicName) -> Result<(), LeaseError> {
    let credential =
        consumer.client.credential.as_ref().and_then(|it| node.parts.credentials.get(it));
    // The leader refuses this topic, without saying whether it exists.
    if credential.is_some_and(|it| !it.permissions.may_consume(&consumer.group, &topic)) {
        return Ok(());
    }
    if node.topic_store().is_some_and(|store| store.address_of(&topic).is_some()) {
        return Err(LeaseError::AtBroker { topic });
    }
    let exists = consumer.plan.creates_topics || node.publisher().known_topic(&topic).is_some();
    if exists { Ok(()) } else { Err(LeaseError::NoSuchTopic { topic }) }
}

/// Takes an idle instance out of its group. Without a failure detector, an instance does not leave by itself. Its last
/// outcomes must be committed by now.
pub(super) async fn leave_idle(node: &NodeHandle, instance: &ProcessHandle, group: GroupId) {
    let incarnation = instance.profile().id.incarnation;
    let leave = Command::LeaveGroup { group, node: instance.id(), incarnation };
    if node.profile().timeout_factor.is_none()
        && let Err(error) = node.pubsub().run(leave).await
    {
        warn!(service = node.catalog().groups.name_of(group), %error, "leaving the service failed");
    }
}

/// Ends all claims of a client that has stopped, so that their keys no longer wait for it.
pub(super) async fn end_claims(node: NodeHandle, client: ClientKey) {
    for attempt in 1..=END_ATTEMPTS {
        match try_to_end_claims(&node, client).await {
            Ok(()) => return,
            Err(error) if attempt == END_ATTEMPTS => {
                warn!(%error, "ending claims failed; their keys wait until they expire");
            }
            Err(_) => {}
        }
    }
}

async fn try_to_end_claims(node: &NodeHandle, client: ClientKey) -> Result<(), CommandError> {
    node.catch_up().await?;
    let find = move |state: &StateMachine| {
        let mut commands = Vec::new();
        for group in state.groups().ids() {
            let claims: Vec<_> =
                state.groups().claims(group).filter(|it| it.client == client).copied().collect();
            if !claims.is_empty() {
                commands.push(Command::EndClaims { group, claims });
            }
        }
        commands
    };
    for command in node.read_state(find).await? {
        node.pubsub().run(command).await?;
    }
    Ok(())
}

/// Deletes the group of a broadcast service. A client that has not stopped may return, also at another node, and then
/// its group stays. If this node ends first, the group expires like every idle group.
pub(super) async fn remove_own_group(node: NodeHandle, name: GroupName, has_stopped: bool) {
    let early = REMOVAL_PAUSES_SECS.map(|secs| (Duration::from_secs(secs), Duration::ZERO));
    let late = (OWN_GROUP_KEPT.mul_f32(1.1), OWN_GROUP_KEPT);
    for (pause, unused_for) in early.into_iter().filter(|_| has_stopped).chain([late]) {
        sleep(pause).await;
        let name = name.clone();
        let found = async {
            node.catch_up().await.ok()?;
            node.read_state(move |state| state.group(&name)).await.ok()?
        };
        let Some(group) = found.await else { continue };
        let is_unused = group
            .idle_since_ms
            .is_some_and(|since| node.cluster_ms().saturating_sub(since) >= millis(unused_for));
        if is_unused && node.pubsub().run(Command::RemoveGroup { group: group.id }).await.is_ok() {
            return;
        }
    }
}
