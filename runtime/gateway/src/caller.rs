//! The caller of a request, and the actions that a caller with a credential may take.

use axum::http::Extensions;
use tidings_node::handle::NodeHandle;
use tidings_node::instance::Secret;
use tidings_types::credential::Forbidden;
use tidings_types::name::{CredentialName, GroupName, TopicName};

use crate::error_codes;
use crate::event_request::EventRequest;
use crate::problem::Problem;

/// The sender of a request.
#[derive(Clone)]
pub(crate) enum Caller {
    /// It has the node's token, or the node needs none.
    Operator,
    /// It has sent this secret, which may be wrong or revoked.
    Service(Secret),
}

/// An action that a credential may allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Publishes or emits to a topic.
    Publish(TopicName),
    /// Leases the events of a group: of these topics, and of all topics that the group reads already.
    Consume(GroupName, Vec<TopicName>),
    /// Reads a group, or the state of one of its keys.
    ShowGroup(GroupName),
    /// Only shows a valid credential, as for the description of the API.
    Authenticate,
}

impl Caller {
    /// The caller that access control has noted in a request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or(Self::Operator)
    }

    /// Checks that no event claims to be emitted by the group of another credential.
    pub(crate) async fn check_emitters(
        &self,
        node: &NodeHandle,
        events: &[EventRequest<'_>],
    ) -> Result<(), Problem> {
        let Self::Service(secret) = self else { return Ok(()) };
        let groups: Vec<_> = events.iter().filter_map(EventRequest::emitter).collect();
        if groups.is_empty() {
            return Ok(());
        }
        let credential = secret.name().clone();
        let forbidden = node.read_state(move |state| {
            let permissions = &state.credential(&credential)?.permissions;
            let group =
                groups.into_iter().find(|group| state.is_foreign_group(group, permissions))?;
            Some(Forbidden::Emitter { credential, group })
        });
        forbidden
            .await?
            .map_or(Ok(()), |it| Err(Problem::new(error_codes::FORBIDDEN, it.to_string())))
    }

    pub(crate) fn credential(&self) -> Option<&CredentialName> {
        match self {
            Self::Operator => None,
            Self::Service(secret) => Some(secret.name()),
        }
    }

    /// Checks the secret and the action against the state that this node has applied.
    pub(crate) async fn check(&self, node: &NodeHandle, action: Action) -> Result<(), Problem> {
        let Self::Service(secret) = self else { return Ok(()) };
        let (name, read_group) = (secret.name().clone(), action.consumed_group().cloned());
        let found = node.read_state(move |state| {
            let group = read_group.and_then(|group| state.group_topics(state.group(&group)?.id));
            let topics = group.into_iter().flat_map(|(_, topics)| topics);
            let topics: Vec<_> = topics.filter_map(|it| state.topic_name(it).cloned()).collect();
            Some((state.credential(&name)?.clone(), topics))
        });
        let (found, wall_ms) = (found.await?, node.wall_ms());
        let valid = found.filter(|(it, _)| it.verifiers(wall_ms).any(|key| secret.matches(&key)));
        let Some((valid, read_topics)) = valid else {
            let detail = "the credential does not exist, is revoked, or has another secret";
            return Err(Problem::new(error_codes::NO_TOKEN, detail));
        };
        let (permissions, credential) = (valid.permissions, secret.name().clone());
        let forbidden = match action {
            Action::Publish(topic) if topic.is_internal() => {
                Some(Forbidden::InternalTopic { topic })
            }
            Action::Publish(topic) => (!permissions.may_publish(&topic))
                .then_some(Forbidden::Publish { credential, topic }),
            Action::Consume(group, _) | Action::ShowGroup(group)
                if !permissions.may_join(&group) =>
            {
                Some(Forbidden::Group { credential, group })
            }
            Action::Consume(group, topics) => {
                let mut topics = topics.into_iter().chain(read_topics);
                let topic = topics.find(|topic| !permissions.may_consume(&group, topic));
                topic.map(|topic| match topic.is_internal() {
                    true => Forbidden::InternalTopic { topic },
                    false => Forbidden::Consume { credential, group: group.to_string(), topic },
                })
            }
            Action::ShowGroup(_) | Action::Authenticate => None,
        };
        forbidden.map_or(Ok(()), |it| Err(Problem::new(error_codes::FORBIDDEN, it.to_string())))
    }
}

impl Action {
    const fn consumed_group(&self) -> Option<&GroupName> {
        match self {
            Self::Consume(group, _) => Some(group),
            Self::Publish(_) | Self::ShowGroup(_) | Self::Authenticate => None,
        }
    }
}
