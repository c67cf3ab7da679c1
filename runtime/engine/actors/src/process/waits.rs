//! Waits until a group has settled an event, or has answered a request.
//!
//! A node waits for its own replica, and an instance for the leader's replica.

use std::time::Duration;

pub use tidings_state_machine::Answer;
use tidings_state_machine::IdHash;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::error::{CallError, CommandError};
use crate::handle::{NodeHandle, RETRY_INTERVAL};
use crate::messages::call::call;
use crate::messages::instance_question::Question;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::waiters::{Goal, Wait, WaitEnd};
use crate::shared::service_registry::ServiceState;

/// Why an event is not settled at the end of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotSettled {
    /// The group is behind, or is retrying the event.
    Timeout,
    /// No group of this name reads the topic.
    NotSubscribed,
}

/// A request that is in the log.
#[derive(Clone, Debug)]
pub struct StoredRequest<'a> {
    /// The group that was asked.
    pub group: GroupName,
    pub topic: TopicName,
    pub offset: Offset,
    /// The id of the event.
    pub id: &'a str,
}

impl NodeHandle {
    /// The credential of an instance. A node has none.
    pub fn own_credential(&self) -> Option<&CredentialName> {
        self.shared.uplink.as_ref().map(|uplink| &uplink.credential)
    }

    /// The group of a service. If this process runs it as a broadcast service, that is the group of this process.
    pub fn group_of(&self, service: &GroupName) -> GroupName {
        let runs = |own: &GroupName| self.shared.registry.read(|all| all.contains_key(own));
        service.owned_by(self.shared.owner).ok().filter(runs).unwrap_or_else(|| service.clone())
    }

    /// Whether a group exists and reads a topic. `true` may be a second old.
    ///
    /// # Errors
    /// If no leader can tell, or the node has stopped.
    pub async fn is_subscribed(
        &self,
        group: &GroupName,
        topic: &TopicName,
    ) -> Result<bool, CommandError> {
        if self.shared.known_readers.contains(group, topic, self.now()) {
            return Ok(true);
        }
        let wait = Wait { group: group.clone(), topic: topic.clone(), goal: Goal::Subscribed };
        let here =
            || call(&self.commands.pubsub, |port| ToPubSub::WaitForGroup(wait.clone(), port));
        let end = if self.shared.is_instance() {
            self.ask(&Question::Wait(wait.clone())).await?
        } else if here().await? == WaitEnd::Reached {
            WaitEnd::Reached
        } else {
            // The group may be new, and this node may not have applied that yet.
            self.catch_up().await?;
            here().await?
        };
        if end == WaitEnd::Reached {
            self.shared.known_readers.insert(wait.group, wait.topic, self.now());
        }
        Ok(end == WaitEnd::Reached)
    }

    /// Waits until the [group of a service](Self::group_of) has settled an event.
    ///
    /// # Errors
    /// Only after `wait_max`, because a service that has just started may not have subscribed yet.
    pub async fn wait_until_settled(
        &self,
        service: &GroupName,
        topic: TopicName,
        offset: Offset,
        wait_max: Duration,
    ) -> Result<(), NotSettled> {
        let mut error = NotSettled::Timeout;
        let settled = async {
            loop {
                let group = self.group_of(service);
                let topic = topic.clone();
                if error == NotSettled::NotSubscribed
                    && self.is_subscribed(&group, &topic).await == Ok(true)
                {
                    error = NotSettled::Timeout;
                }
                if !self.is_starting_broadcast(&group) {
                    match self.wait(Wait { group, topic, goal: Goal::Settled(offset) }).await {
                        Ok(WaitEnd::NotSubscribed) => error = NotSettled::NotSubscribed,
                        Ok(_) => return,
                        Err(_) => {}
                    }
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        let result = timeout(wait_max, Box::pin(settled)).await;
        result.map_err(|_| error)
    }

    /// Waits for the answer to a stored request of the credential `caller`. `None` after `wait_max`, or if this
    /// process has stopped.
    pub async fn wait_for_answer(
        &self,
        request: StoredRequest<'_>,
        caller: Option<&CredentialName>,
        wait_max: Duration,
    ) -> Option<Answer> {
        let StoredRequest { group, topic, offset, id } = request;
        let goal = Goal::Answered { offset, id: IdHash::of(id), caller: caller.cloned() };
        let wait = Wait { group, topic, goal };
        match timeout(wait_max, self.wait(wait)).await.ok()?.ok()? {
            WaitEnd::Answered(answer) => Some(answer),
            WaitEnd::NotSubscribed | WaitEnd::Reached => Some(Answer::Unavailable),
        }
    }

    /// Whether this is the group of a broadcast service that is still starting. A broadcast service that replays its
    /// topics still has the acks of its previous start.
    fn is_starting_broadcast(&self, group: &GroupName) -> bool {
        group.owner().is_some()
            && self.shared.registry.read(|services| {
                services.get(group).is_some_and(|status| status.state == ServiceState::Starting)
            })
    }

    /// Waits until a group has reached a goal. The wait outlasts changes of the leader, so its caller must set a
    /// deadline.
    async fn wait(&self, wait: Wait) -> Result<WaitEnd, CallError> {
        if self.shared.is_instance() {
            let question = Question::Wait(wait);
            loop {
                match self.ask(&question).await {
                    Ok(Some(end)) => return Ok(end),
                    Ok(None) => {}
                    Err(CommandError::Call(CallError::Stopped)) => return Err(CallError::Stopped),
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            }
        }
        let (port, ended) = oneshot::channel();
        let message = ToPubSub::WaitForGroup(wait, port.into());
        self.commands.pubsub.cast(message).map_err(|_| CallError::Stopped)?;
        ended.await.map_err(|_| CallError::Stopped)
    }
}
