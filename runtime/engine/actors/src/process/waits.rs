//! Waits until a group has settled an event, has answered a request, or has finished a workflow run.
//!
//! A node waits for its own replica, and an instance for the leader's replica.

use std::time::Duration;

use tidings_api::RunResultInfo;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use crate::cluster::{Goal, RunLookupError, RunQuery, Wait, WaitEnd};
use crate::error::CommandError;
use crate::messages::pubsub_client::RETRY_INTERVAL;
use crate::process::ProcessHandle;
use crate::status::registry::SupervisorState;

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

impl ProcessHandle {
    /// The credential of an instance. A node has none.
    pub fn own_credential(&self) -> Option<&CredentialName> {
        self.profile().credential.as_ref()
    }

    /// The group of a service. If this process runs it as a broadcast service, that is the group of this process.
    pub fn group_of(&self, service: &GroupName) -> GroupName {
        let runs = |own: &GroupName| self.registry().read(|all| all.contains_key(own));
        service.owned_by(self.profile().owner).ok().filter(runs).unwrap_or_else(|| service.clone())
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
        if self.catalog().known_readers.contains(group, topic, self.now()) {
            return Ok(true);
        }
        let is_subscribed = self.cluster().is_subscribed(group, topic).await?;
        if is_subscribed {
            self.catalog().known_readers.insert(group.clone(), topic.clone(), self.now());
        }
        Ok(is_subscribed)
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
                    match self
                        .cluster()
                        .wait(Wait { group, topic, goal: Goal::Settled(offset) })
                        .await
                    {
                        Ok(WaitEnd::NotSubscribed) => error = NotSettled::NotSubscribed,
                        Ok(_) => return Ok(()),
                        Err(_) => {}
                    }
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        let result = timeout(wait_max, Box::pin(settled)).await;
        result.unwrap_or(Err(error))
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
        match timeout(wait_max, self.cluster().wait(wait)).await.ok()?.ok()? {
            WaitEnd::Answered(answer) => Some(answer),
            WaitEnd::NotSubscribed | WaitEnd::Reached => Some(Answer::Unavailable),
        }
    }

    /// A workflow run's status and result. It may return an unfinished status before the query's wait is over.
    ///
    /// # Errors
    /// See [`RunLookupError`].
    pub async fn run_result(&self, query: RunQuery) -> Result<RunResultInfo, RunLookupError> {
        self.cluster().run_result(query).await
    }

    /// Whether this is the group of a broadcast service that is still starting. A broadcast service that replays its
    /// topics still has the acks of its previous start.
    fn is_starting_broadcast(&self, group: &GroupName) -> bool {
        group.owner().is_some()
            && self.registry().read(|services| {
                services.get(group).is_some_and(|status| status.state == SupervisorState::Starting)
            })
    }
}
