//! The context of one running erasure, and the way in which it runs its commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::error::CommandError;
use tidings_api::{AuditRecord, EraseRequest};
use tidings_state_machine::StateMachine;
use tidings_types::effect::CommandReply;
use tidings_types::erasure::ErasureScope;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::offset::Term;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::erasures::selection::{UnknownNames, scope_of};
use crate::erasures::tally::{Found, Tally};
use crate::error::{EraseError, FindError};

/// How long one command is repeated while the leader is busy, or while other commands conflict with it.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Who has asked for an erasure.
#[derive(Clone)]
pub(crate) enum Asker {
    /// With the record of the request, for the audit topics of other cells.
    Operator(Option<Box<AuditRecord>>),
    /// The cell that an operator has asked. It has checked the names, some of which may exist only there.
    OtherCell,
}

impl Asker {
    pub(super) fn audit(&self) -> Option<AuditRecord> {
        match self {
            Self::Operator(record) => record.as_deref().cloned(),
            Self::OtherCell => None,
        }
    }
}

/// One erasure or dry run on the leader.
pub(super) struct Eraser {
    pub(super) admin: Arc<Admin>,
    /// The request, without repeated keys.
    pub(super) request: Arc<EraseRequest>,
    pub(super) asker: Asker,
    pub(super) scope: ErasureScope,
    pub(super) tally: Mutex<Tally>,
    term: Term,
    pub(super) n_searched: Arc<AtomicU64>,
}

impl Eraser {
    /// Prepares an erasure on the current state of the leader.
    ///
    /// # Errors
    /// If the request is invalid, or this node does not lead.
    pub(super) async fn new(
        admin: Arc<Admin>,
        request: EraseRequest,
        asker: Asker,
    ) -> Result<Self, EraseError> {
        let (term, state) = leader_state(&admin).await?;
        let unknown = match asker {
            Asker::Operator(_) => UnknownNames::Refused,
            Asker::OtherCell => UnknownNames::Ignored,
        };
        let scope = scope_of(&request, &state, unknown)?;
        Ok(Self {
            admin,
            request: Arc::new(request),
            asker,
            scope,
            tally: Mutex::default(),
            term,
            n_searched: Arc::default(),
        })
    }

    /// The same erasure with another scope, and without its counts so far.
    pub(super) fn with_scope(&self, scope: ErasureScope) -> Self {
        Self {
            admin: Arc::clone(&self.admin),
            request: Arc::clone(&self.request),
            asker: self.asker.clone(),
            scope,
            tally: Mutex::default(),
            term: self.term,
            n_searched: Arc::clone(&self.n_searched),
        }
    }

    /// The current state.
    ///
    /// # Errors
    /// If the term has ended, and with it the hold on the keys.
    pub(super) async fn state(&self) -> Result<Box<StateMachine>, FindError> {
        let (term, state) = leader_state(&self.admin).await?;
        if term == self.term { Ok(state) } else { Err(CommandError::NotProposed.into()) }
    }

    pub(super) fn count(&self, found: Found, count: usize) {
        self.tally.lock().add(found, count);
    }

    pub(super) fn count_searched(&self, n_items: usize) {
        self.n_searched.fetch_add(n_items as u64, Ordering::Relaxed);
    }

    pub(super) fn n_searched(&self) -> u64 {
        self.n_searched.load(Ordering::Relaxed)
    }

    pub(super) async fn run(
        &self,
        request: impl Into<LeaderRequest>,
    ) -> Result<CommandReply, FindError> {
        let request: LeaderRequest = request.into();
        self.insist(|| self.admin.node.run(request.clone())).await
    }

    /// Repeats a change for which the leader has no capacity at the moment.
    pub(super) async fn insist<T, F: Future<Output = Result<T, CommandError>>>(
        &self,
        change: impl Fn() -> F,
    ) -> Result<T, FindError> {
        let node = &self.admin.node;
        let deadline = node.now() + PATIENCE;
        loop {
            match change().await {
                Err(CommandError::NotProposed) if node.is_leader() && node.now() < deadline => {}
                result => return Ok(result?),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The term of the leader, and a clone of its state. A clone of the state is cheap, and is searched without the PubSub
/// actor.
async fn leader_state(admin: &Admin) -> Result<(Term, Box<StateMachine>), FindError> {
    let (status, state) =
        admin.reports.replica(|it| (it.status(), Box::new(it.state().clone()))).await?;
    if status.leader != Some(admin.node.id()) || !admin.node.is_leader() {
        return Err(CommandError::NotProposed.into());
    }
    Ok((status.term, state))
}
