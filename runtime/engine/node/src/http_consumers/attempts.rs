//! The attempts that a report or a step request names: finds their host, and reclaims them if necessary.

use std::borrow::Cow;
use std::sync::Arc;

use tidings_actors::service::steps::{OpenSteps, StepClient, StepLogError};
use tidings_link::instances::Secret;
use tidings_state_machine::StateMachine;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::name::{CredentialName, GroupName, GroupOwner};
use tidings_types::step::Step;
use tokio::time::{sleep, timeout};

use crate::http_consumers::claims::Standing;
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::joining;
use crate::http_consumers::lease_table::LeaseTable;
use crate::http_consumers::leases::{Leases, Task};
use crate::http_consumers::request::{
    Consumer, EventOutcome, Hosting, LeasedEvent, Outcome, Receipt, RunningHandler, StepPurpose,
};
use crate::http_consumers::service::{DECISION_INTERVAL, DECISION_TIMEOUT, SharedService};
use crate::http_consumers::steps::{PATIENCE, StepRequests};
use crate::http_consumers::token::Token;

/// A token in a request.
#[derive(Clone, Copy, Debug)]
pub struct NamedToken {
    pub token: Token,
    /// Whether its outcome is `release`, which needs no claim.
    pub is_release: bool,
}

/// The tokens of one request, at least one of which is open at this node.
#[derive(Debug)]
pub struct Attempts {
    service: Arc<SharedService>,
    step_requests: Arc<StepRequests>,
    tokens: Vec<Token>,
    /// The event of each token; `None` if the token is stale.
    events: Vec<Option<Arc<LeasedEvent>>>,
}

impl Leases {
    /// Looks up the tokens of a request to `service`. It waits only if it has to claim some of them, and then for at
    /// most two seconds.
    ///
    /// # Errors
    /// [`LeaseError::Ended`] if all tokens are stale, or [`LeaseError::HostedBy`] with the node to ask instead.
    pub async fn attempts(
        &self,
        service: &GroupName,
        credential: Option<&CredentialName>,
        named: &[NamedToken],
        hosting: Hosting,
    ) -> Result<Attempts, LeaseError> {
        let first = &named.first().ok_or(LeaseError::Ended)?.token;
        if !named.iter().all(|it| it.token.has_same_host(first)) {
            return Err(LeaseError::MixedTokens);
        }
        let group = group_of(service, first)?;
        let local = self.service_of(&group, credential, first);
        let attempts = match local.and_then(|service| self.look_up(service, named)) {
            Some(attempts) if attempts.is_decided(named) => attempts,
            _ if first.client.can_claim => {
                let claim = self.claim(&group, credential, first, named, hosting);
                Box::pin(timeout(DECISION_TIMEOUT, claim))
                    .await
                    .map_err(|_| LeaseError::Undecided)??
            }
            _ if hosting == Hosting::AnyNode && first.place.lease.node != self.node.id() => {
                return Err(LeaseError::HostedBy(vec![first.place.lease.node]));
            }
            _ => return Err(LeaseError::Ended),
        };
        if attempts.events.iter().all(Option::is_none) {
            Err(LeaseError::Ended)
        } else {
            Ok(attempts)
        }
    }

    /// The error for a request whose host cannot be reached.
    pub async fn unreachable(
        &self,
        service: &GroupName,
        token: &Token,
        host: NodeId,
    ) -> LeaseError {
        let Ok(group) = group_of(service, token).map(Cow::into_owned) else {
            return LeaseError::Ended;
        };
        let has_left = move |state: &StateMachine| {
            let members = state.group(&group).into_iter().flat_map(|group| group.members);
            members.filter_map(|member| state.instance(member.node)?.host).all(|it| it.node != host)
        };
        let has_ended = !token.client.can_claim
            && self.node.catch_up().await.is_ok()
            && self.node.read_state(has_left).await == Ok(true);
        if has_ended { LeaseError::Ended } else { LeaseError::HostUnreachable { host } }
    }

    /// Claims tokens, if this node is their client's newest host.
    async fn claim(
        &self,
        group: &GroupName,
        credential: Option<&CredentialName>,
        first: &Token,
        named: &[NamedToken],
        hosting: Hosting,
    ) -> Result<Attempts, LeaseError> {
        let is_needed = |it: &&NamedToken| !it.is_release;
        let needed: Vec<_> = named.iter().filter(is_needed).map(|it| it.token).collect();
        self.node.catch_up().await?;
        let service = loop {
            let newest =
                joining::newest_member(&self.node, group, credential, first.client.id).await?;
            if let Some(host) = newest.map(|it| it.host).filter(|&host| host != self.node.id()) {
                return Err(match hosting {
                    Hosting::AnyNode => LeaseError::HostedBy(vec![host]),
                    Hosting::ThisNode => LeaseError::Undecided,
                });
            }
            if let Some(refusal) = LeaseError::of_node(self.node.condition()) {
                return Err(refusal);
            }
            match self.service_of(group, credential, first) {
                Some(service) if service.read(|_| ()).is_some() => break service,
                // It is about to join its group.
                Some(_) => sleep(DECISION_INTERVAL).await,
                None if needed.is_empty() => return Err(LeaseError::Ended),
                None => return Err(LeaseError::NotConnected),
            }
        };
        service.turn(|service, now| {
            service.note_report(now);
            let knows_all = service.knows_all_tokens();
            let table = &mut service.table;
            for NamedToken { token, is_release } in named {
                let is_late = knows_all && table.claims.standing(token) == Standing::Claimable;
                if (*is_release || is_late) && table.get(token).is_none() {
                    table.claims.release(token);
                }
            }
            table.reclaim(&needed, now);
        });
        service.decided(&needed).await?;
        self.look_up(service, named).ok_or(LeaseError::Undecided)
    }

    /// The local service that is responsible for a token.
    fn service_of(
        &self,
        group: &GroupName,
        credential: Option<&CredentialName>,
        token: &Token,
    ) -> Option<Arc<SharedService>> {
        let is_responsible = |task: &&Task| {
            let consumer = &task.service.consumer;
            if consumer.client.credential.as_ref() != credential {
                false
            } else if token.client.can_claim {
                consumer.token_client() == token.client
            } else {
                task.id == token.place.lease.task
            }
        };
        let tasks = self.tasks.borrow();
        tasks.get(group)?.iter().rfind(is_responsible).map(|task| Arc::clone(&task.service))
    }

    fn look_up(&self, service: Arc<SharedService>, named: &[NamedToken]) -> Option<Attempts> {
        let tokens: Vec<_> = named.iter().map(|it| it.token).collect();
        let events =
            service.read(|table| tokens.iter().map(|it| table.get(it).cloned()).collect())?;
        Some(Attempts { service, step_requests: Arc::clone(&self.step_requests), tokens, events })
    }
}

impl Attempts {
    pub fn consumer(&self) -> &Consumer {
        &self.service.consumer
    }

    /// `None` once the service has left its group.
    pub fn group(&self) -> Option<GroupId> {
        self.service.read(LeaseTable::group)
    }

    /// The event of the token with this index; `None` if that token is stale.
    pub fn event(&self, idx: usize) -> Option<&LeasedEvent> {
        self.events.get(idx)?.as_deref()
    }

    /// Takes outcomes, and extends the leases of all tokens. It returns before the outcomes are committed: the node
    /// keeps them until then, also across a leader change.
    ///
    /// # Errors
    /// No outcome was applied.
    pub fn report(
        &self,
        outcomes: Vec<EventOutcome>,
        running: Vec<RunningHandler>,
        holder: Option<&Secret>,
    ) -> Result<Receipt, LeaseError> {
        let result = self.service.turn(|service, now| {
            service.note_report(now);
            service.check_leader(now)?;
            // Otherwise the outcome of a token that was bound after the look-up would be lost.
            let mut looked_up = self.tokens.iter().zip(&self.events);
            if looked_up.any(|(token, event)| event.is_none() && service.table.get(token).is_some())
            {
                return Err(LeaseError::Undecided);
            }
            service.table.report(&self.tokens, outcomes, running, holder, now)
        });
        result.unwrap_or_else(|| Err(self.closed_error()))
    }

    /// Takes outcomes that the node has decided without the client. They are no sign of its life.
    pub fn settle(&self, outcomes: Vec<(Token, Outcome)>) {
        self.service.turn(|service, now| service.table.settle(outcomes, now));
    }

    /// Returns a page of the steps of the token with this index, for the workflow engine.
    ///
    /// # Errors
    /// If the token is stale, or the leader does not reply.
    pub async fn read_steps(&self, idx: usize, from_step: u16) -> Result<OpenSteps, LeaseError> {
        let token = self.tokens.get(idx).ok_or(LeaseError::Ended)?;
        let client = self.service.read(|table| table.step_client(token)).flatten();
        let client = client.ok_or(LeaseError::Ended)?;
        let _waiting = self.step_requests.admit(token.place, None)?;
        Ok(client.open(from_step, PATIENCE).await?)
    }

    /// Returns a page of the first token's steps, and extends its lease. The later events of its run are released.
    ///
    /// # Errors
    /// No step may run.
    pub async fn open_steps(
        &self,
        from_step: u16,
        holder: Option<&Secret>,
    ) -> Result<OpenSteps, LeaseError> {
        let token = self.tokens.first().ok_or(LeaseError::Ended)?;
        let client = self.step_client(token, StepPurpose::Open, holder)?;
        let _waiting = self.step_requests.admit(token.place, None)?;
        client.open(from_step, PATIENCE).await.map_err(|error| self.step_error(token, error))
    }

    /// Commits a step of the token with this index, and extends its lease. Returns the step that counts instead, if its name is
    /// already recorded.
    ///
    /// # Errors
    /// The step is not recorded, unless the leader's reply was lost.
    pub async fn record_step(
        &self,
        idx: usize,
        step: Step,
        holder: Option<&Secret>,
    ) -> Result<Option<Step>, LeaseError> {
        let token = self.tokens.get(idx).ok_or(LeaseError::Ended)?;
        let client = self.step_client(token, StepPurpose::Record, holder)?;
        let _waiting = self.step_requests.admit(token.place, Some(step.name.clone()))?;
        let is_finished = step.result.is_finished();
        let earlier =
            client.record(step, PATIENCE).await.map_err(|error| self.step_error(token, error))?;
        if is_finished && client.is_renewed_by(earlier.as_ref()) {
            // The step is recorded even if the lease has ended meanwhile, and then no outcome needs the renewal.
            let _ = self.step_client(token, StepPurpose::RenewAttempts, holder);
        }
        Ok(earlier)
    }

    /// Whether each token was open or is known to be stale, so that no claim is needed.
    fn is_decided(&self, named: &[NamedToken]) -> bool {
        if self.events.iter().all(Option::is_some) {
            return true;
        }
        let is_decided = self.service.turn(|service, now| {
            let table = &mut service.table;
            let missing = named.iter().zip(&self.events).filter(|(_, event)| event.is_none());
            for (NamedToken { token, is_release }, _) in missing {
                if table.get(token).is_some() || table.check_stale(token).is_err() {
                    return false;
                } else if *is_release {
                    table.claims.release(token);
                } else {
                    table.claims.note_named(token, now);
                }
            }
            true
        });
        is_decided == Some(true)
    }

    fn step_client(
        &self,
        token: &Token,
        purpose: StepPurpose,
        holder: Option<&Secret>,
    ) -> Result<StepClient, LeaseError> {
        let result = self.service.turn(|service, now| {
            // A renewal follows the leader's reply, so it is no sign of life.
            if purpose != StepPurpose::RenewAttempts {
                service.note_report(now);
            }
            service.table.access_steps(token, purpose, holder, now)
        });
        result.unwrap_or_else(|| Err(self.closed_error()))
    }

    /// The leader also fences a delivery that this node has returned, but then the client can reclaim its attempt.
    fn step_error(&self, token: &Token, error: StepLogError) -> LeaseError {
        if error != StepLogError::Fenced {
            return error.into();
        }
        let is_final = |table: &LeaseTable| match table.get(token) {
            Some(event) => self.events.iter().flatten().any(|it| Arc::ptr_eq(it, event)),
            None => table.check_stale(token).is_ok(),
        };
        match self.service.turn(|service, _| is_final(&service.table)) {
            Some(true) => LeaseError::Ended,
            Some(false) => LeaseError::Undecided,
            None => self.closed_error(),
        }
    }

    /// The error after the service has left its group.
    fn closed_error(&self) -> LeaseError {
        if self.consumer().token_client().can_claim {
            LeaseError::Undecided
        } else {
            LeaseError::Ended
        }
    }
}

/// The group of a token. Each client of a broadcast service has its own.
fn group_of<'a>(service: &'a GroupName, token: &Token) -> Result<Cow<'a, GroupName>, LeaseError> {
    if !token.client.is_broadcast {
        return Ok(Cow::Borrowed(service));
    }
    let own = service.owned_by(GroupOwner::Directory(token.client.id));
    own.map(Cow::Owned).map_err(|_| LeaseError::Ended)
}
