//! The caller of a request, the actions that its credential allows, and the work that it may cause.

use axum::http::{Extensions, HeaderMap, header};
use tidings_actors::error::CommandError;
use tidings_actors::instance::Secret;
use tidings_api::error_codes;
use tidings_api::time_text;
use tidings_core::error::PublishError;
use tidings_node::handle::NodeHandle;
use tidings_types::credential::{Forbidden, Role};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::quota::{Quota, QuotaExceeded};
use tokio::time::timeout;

use crate::event_request::EventRequest;
use crate::identity::Identity;
use crate::limits::{BRIEF_PARSE_BYTES_MAX, CHECK_TIMEOUT};
use crate::problem::Problem;

/// The longest name of a program, which is stored with each event that the program publishes.
const PROGRAM_BYTES_MAX: usize = 64;

/// The sender of a request.
#[derive(Clone)]
pub(crate) enum Caller {
    /// It has the node's token, or the node needs none.
    Operator,
    /// Its credential has the role `admin`. Like the token, it is bound by no permissions and quotas.
    Admin(Secret),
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
}

impl Caller {
    /// The caller that access control has noted in a request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or(Self::Operator)
    }

    pub(crate) fn with_role(secret: Secret, role: Role) -> Self {
        if role == Role::Admin { Self::Admin(secret) } else { Self::Service(secret) }
    }

    /// The secret that it has sent, also as an administrator.
    pub(crate) const fn sent_secret(&self) -> Option<&Secret> {
        match self {
            Self::Operator => None,
            Self::Admin(secret) | Self::Service(secret) => Some(secret),
        }
    }

    /// The secret whose permissions and quotas bind it.
    pub(crate) const fn secret(&self) -> Option<&Secret> {
        match self {
            Self::Operator | Self::Admin(_) => None,
            Self::Service(secret) => Some(secret),
        }
    }

    /// Whether its credential is still valid, and has the permissions with which the request was admitted.
    pub(crate) fn is_still(&self, identity: &Identity, node: &NodeHandle) -> bool {
        let Some(secret) = self.sent_secret() else { return true };
        node.authenticate(secret).is_some_and(|it| it.permissions == identity.permissions)
    }

    /// Cancels `waiting` with the caller's credential. It must change nothing, because the response says so.
    pub(crate) async fn until_revoked<T>(
        &self,
        node: &NodeHandle,
        waiting: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let Some(secret) = self.sent_secret() else { return Ok(waiting.await) };
        tokio::select! {
            biased;
            done = waiting => Ok(done),
            () = node.revoked(secret) => Err(invalid_secret(node, secret)),
        }
    }

    /// Cancels work that takes [turns](tidings_node::credentials::turns) with the caller's credential, or after [`CHECK_TIMEOUT`].
    pub(crate) async fn within_time_limit<T>(
        &self,
        node: &NodeHandle,
        work: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        self.until_revoked(node, timeout(CHECK_TIMEOUT, work)).await?.map_err(|_| {
            let Some(credential) = self.credential() else {
                let detail = format!("the request was not checked within {CHECK_TIMEOUT:?}");
                return Problem::new(error_codes::TOO_MANY_REQUESTS, detail);
            };
            let exceeded =
                QuotaExceeded { quota: Quota::CheckSeconds, limit: CHECK_TIMEOUT.as_secs() };
            node.quotas().note_refusal(credential.clone(), exceeded);
            exceeded.into()
        })
    }

    /// Runs costly work in a turn of this caller.
    pub(crate) async fn in_turn<T: Send>(
        &self,
        node: &NodeHandle,
        work: impl FnOnce() -> Result<T, Problem> + Send,
    ) -> Result<T, Problem> {
        let mut result = None;
        // The work's type is erased, so that the wait is compiled only once.
        let work: Box<dyn FnOnce() + Send + '_> = Box::new(|| result = Some(work()));
        // Boxed, because most requests take no turn, and their futures should stay small.
        Box::pin(self.within_time_limit(node, node.turns().run(self.credential(), work))).await?;
        result.expect("the turn has run the work")
    }

    /// Runs a parser of `n_bytes`: at once if these are few, and otherwise in a turn.
    pub(crate) async fn parse<T: Send>(
        &self,
        node: &NodeHandle,
        n_bytes: usize,
        parser: impl FnOnce() -> Result<T, Problem> + Send,
    ) -> Result<T, Problem> {
        if n_bytes <= BRIEF_PARSE_BYTES_MAX { parser() } else { self.in_turn(node, parser).await }
    }

    /// Counts events against the publish rate of the caller's credential; see [`NodeHandle::count_published`].
    pub(crate) async fn count_published(
        &self,
        node: &NodeHandle,
        n_events: usize,
    ) -> Result<(), PublishError> {
        let Some(credential) = self.credential() else { return Ok(()) };
        node.count_published(credential, n_events).await.map_err(|error| match error {
            CommandError::Refused(refused) => refused.into(),
            _ => PublishError::Unavailable,
        })
    }

    /// Checks that no event claims to be emitted by the group of another credential.
    pub(crate) async fn check_emitters(
        &self,
        node: &NodeHandle,
        events: &[EventRequest<'_>],
    ) -> Result<(), Problem> {
        let Self::Service(secret) = self else { return Ok(()) };
        let groups: Vec<_> = events.iter().flat_map(EventRequest::claimed_emitters).collect();
        if groups.is_empty() {
            return Ok(());
        }
        let credential = secret.name().clone();
        let forbidden = node.read_state(move |state| {
            let permissions = &state.credential(&credential)?.permissions;
            let group =
                groups.into_iter().find(|group| state.groups().is_foreign(group, permissions))?;
            Some(Forbidden::Emitter { credential, group })
        });
        forbidden
            .await?
            .map_or(Ok(()), |it| Err(Problem::new(error_codes::FORBIDDEN, it.to_string())))
    }

    pub(crate) fn credential(&self) -> Option<&CredentialName> {
        match self {
            Self::Operator | Self::Admin(_) => None,
            Self::Service(secret) => Some(secret.name()),
        }
    }

    /// The name under which operators see the caller: its credential, or else the program in a header such as
    /// `user-agent: catalog tidings-python/0.1.0`.
    pub(crate) fn name<'a>(&'a self, headers: &'a HeaderMap) -> Option<&'a str> {
        if let Some(secret) = self.sent_secret() {
            return Some(secret.name().as_str());
        }
        let (program, library) = headers.get(header::USER_AGENT)?.to_str().ok()?.split_once(' ')?;
        let is_name = (1..=PROGRAM_BYTES_MAX).contains(&program.len())
            && program.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        (is_name && library.starts_with("tidings-")).then_some(program)
    }

    /// Checks that a waiting caller may still consume a group. An administrator may have lost its role meanwhile.
    pub(crate) async fn recheck_consumer(
        &self,
        node: &NodeHandle,
        group: &GroupName,
    ) -> Result<(), Problem> {
        let Some(secret) = self.sent_secret() else { return Ok(()) };
        let valid = node.authenticate(secret).ok_or_else(|| invalid_secret(node, secret))?;
        let current = Self::with_role(secret.clone(), valid.permissions.role);
        current.check(node, Action::Consume(group.clone(), Vec::new())).await?;
        // An administrator's instance belongs to no credential, so later reports would not find this request's leases.
        if current.credential() != self.credential() {
            let detail = "the credential's role has changed; repeat the request";
            return Err(Problem::new(error_codes::NOT_PROPOSED, detail));
        }
        Ok(())
    }

    /// Checks the secret and the action against the state that this node has applied.
    pub(crate) async fn check(&self, node: &NodeHandle, action: Action) -> Result<(), Problem> {
        let Self::Service(secret) = self else { return Ok(()) };
        let read_topics = match action.consumed_group() {
            Some(group) => Some(node.topics_of_group(group).await?),
            None => None,
        };
        let read_topics: &[TopicName] = read_topics.as_deref().unwrap_or_default();
        let valid = node.authenticate(secret).ok_or_else(|| invalid_secret(node, secret))?;
        let permissions = &valid.permissions;
        let credential = secret.name().clone();
        let forbidden = match action {
            Action::Publish(topic) if topic.is_internal() => {
                Some(Forbidden::InternalTopic { topic })
            }
            Action::Publish(topic) => (!permissions.may_publish(&topic))
                .then_some(Forbidden::Publish { credential, topic }),
            Action::Consume(group, _) if !permissions.may_join(&group) => {
                Some(Forbidden::Group { credential, group })
            }
            Action::Consume(group, topics) => {
                let mut topics = topics.iter().chain(read_topics);
                let topic = topics.find(|topic| !permissions.may_consume(&group, topic));
                topic.cloned().map(|topic| {
                    if topic.is_internal() {
                        Forbidden::InternalTopic { topic }
                    } else {
                        Forbidden::Consume { credential, group: group.to_string(), topic }
                    }
                })
            }
        };
        forbidden.map_or(Ok(()), |it| Err(Problem::new(error_codes::FORBIDDEN, it.to_string())))
    }
}

/// The error for a secret that is not valid. Only the holder of the right secret learns that its credential has
/// expired.
pub(crate) fn invalid_secret(node: &NodeHandle, secret: &Secret) -> Problem {
    let detail = match node.expiry_of(secret).filter(|expiry| expiry.at_ms <= node.wall_ms()) {
        Some(expiry) => format!(
            "the credential {name} expired at {}; an administrator can renew it with `tidings credential rotate \
             {name} --keep-old 0s`",
            time_text(expiry.at_ms),
            name = secret.name(),
        ),
        None => "the credential does not exist, is revoked, or has a different secret".to_owned(),
    };
    Problem::new(error_codes::NO_TOKEN, detail)
}

impl Action {
    const fn consumed_group(&self) -> Option<&GroupName> {
        match self {
            Self::Consume(group, _) => Some(group),
            Self::Publish(_) => None,
        }
    }
}
