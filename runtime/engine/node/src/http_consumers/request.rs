//! The requests of consumers that lease events, and their results.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::delivery::activity::Activity;
use tidings_actors::service::row_edits::RowEdits;
use tidings_api::{ClientState, CrashRequest};
use tidings_core::declaration::Declaration;
use tidings_core::worker_batches::Delivery;
use tidings_link::instances::Secret;
use tidings_types::claim::ClientKey;
use tidings_types::id::{NodeId, WorkerId};
use tidings_types::layout::entries::{EntryWrites, MapEntry};
use tidings_types::layout::row::Row;
use tidings_types::name::GroupName;
use tidings_types::stack_trace::StackTrace;
use tokio::sync::oneshot;

use crate::http_consumers::doorbell::{Doorbell, News};
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::hosted_instance::ClientIdentity;
use crate::http_consumers::plan::Plan;
use crate::http_consumers::token::{LeaseKey, Token, TokenClient};

/// The most tokens in one request.
pub const HOLDING_MAX: usize = 65_536;

/// One service of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    pub client: ClientIdentity,
    /// The group of the service. For a broadcast service, it is the client's own group.
    pub group: GroupName,
    pub plan: Plan,
}

impl Consumer {
    /// Its client, if that can claim events.
    pub(super) fn client_key(&self) -> Option<ClientKey> {
        let TokenClient { id, can_claim, .. } = self.token_client();
        can_claim.then(|| ClientKey::new(self.client.credential.as_ref(), id))
    }

    pub(super) fn token_client(&self) -> TokenClient {
        TokenClient {
            id: self.client.id.unwrap_or(0),
            can_claim: self.client.id.is_some() && self.plan.workers.is_some(),
            is_broadcast: self.plan.is_broadcast,
        }
    }

    pub(super) fn declaration(&self) -> Declaration {
        Declaration { client: self.client_key(), ..self.plan.declaration() }
    }
}

/// Where the instance of a client with an id may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hosting {
    /// Another node may have it already.
    AnyNode,
    ThisNode,
}

/// The terms on which a client asks for events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTerms {
    /// The most events of the lease. With 0, the request only keeps the client connected.
    pub n_events_max: usize,
    /// How long the request waits for an event.
    pub wait: Duration,
    /// How long the lease lasts after the grant, and after each report.
    pub duration: Duration,
}

/// A lease request or subscription, apart from its consumer.
#[derive(Clone, Debug)]
pub struct LeaseCall {
    pub terms: LeaseTerms,
    pub holding: Option<Holding>,
    pub crash: Option<CrashRequest>,
    /// The leases end when this secret is no longer valid for their events. An operator has no secret.
    pub holder: Option<Secret>,
}

/// All tokens that a client has for one service.
///
/// A response can be lost where its node cannot see that, as in a proxy. Only the client knows what it has received.
#[derive(Clone, Debug)]
pub struct Holding {
    /// Grows with each request, so that a delayed list does no harm.
    pub sequence: u64,
    pub tokens: Vec<Token>,
}

impl LeaseCall {
    /// Whether the client cannot handle events now.
    pub(super) fn is_down(&self) -> bool {
        self.crash.as_ref().is_some_and(|crash| crash.is_down)
    }
}

/// The answer to a request for a lease.
#[derive(Debug)]
pub struct Grant {
    pub instance: NodeId,
    /// Whether a broadcast service has yet to settle the events from before its start, or from an absence of its
    /// client.
    pub is_catching_up: bool,
    /// The events of one worker are adjacent, and only they can have the same key.
    pub events: Vec<Arc<LeasedEvent>>,
    /// The stale tokens among those that the client holds.
    pub fenced: Vec<Token>,
    pub guard: GrantGuard,
}

/// Gives a granted lease back when it is dropped, as when its request is cancelled. Its events lose no attempt.
#[derive(Debug, Default)]
pub struct GrantGuard(Option<(Arc<Doorbell>, LeaseKey)>);

impl GrantGuard {
    pub(super) const fn new(doorbell: Arc<Doorbell>, lease: LeaseKey) -> Self {
        Self(Some((doorbell, lease)))
    }

    /// Keeps the lease, because its response is on its way.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        if let Some((doorbell, lease)) = self.0.take() {
            doorbell.ring(News::Unsent(lease));
        }
    }
}

/// A delivery with the name of its topic.
#[derive(Debug)]
pub struct LeasedEvent {
    pub token: Token,
    pub topic: String,
    pub delivery: Delivery,
    /// The row of the event's key. In a stateful group, the first event of each key has it.
    pub row: Option<Row>,
    pub worker: WorkerId,
    /// Its position in the batch of that worker.
    pub(super) position: usize,
    /// Whether an ordinary failure would make the event a dead letter, or pause its key.
    pub is_last_attempt: bool,
    /// Whether the workflow engine routes it. It is then its key's only leased event, and has the row.
    pub is_routed: bool,
    /// The entry of its key's open run, if that is small and the engine has read it.
    pub open_run: OnceLock<MapEntry>,
    /// How long its handler may keep the whole client silent.
    pub(super) max_silence: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepPurpose {
    /// Takes back the later events of the run, which must not wait behind a long handler.
    Open,
    Record,
    /// A new step is recorded, so the attempt counts as the first one.
    RenewAttempts,
}

/// A leased event whose handler runs, as its client has said.
#[derive(Debug)]
pub struct RunningHandler {
    /// The index of its token in the request.
    pub idx: usize,
    /// For how long the handler has run.
    pub duration: Duration,
    pub activity: Activity,
}

/// The outcome of one leased event.
#[derive(Debug)]
pub struct EventOutcome {
    /// The index of its token in the request.
    pub idx: usize,
    pub outcome: Outcome,
    /// How long the handler ran, if the client has said so.
    pub duration: Option<Duration>,
    /// The stack trace of a failure. Only a dead letter keeps it.
    pub trace: Option<StackTrace>,
}

/// The result of a client's handler. Each text is the reason that operators see.
#[derive(Debug)]
pub enum Outcome {
    Ack(Ack),
    /// These entries are stored, and the event is redelivered without using an attempt.
    Checkpoint(EntryWrites),
    /// There was nothing to do.
    Skip(String),
    /// The attempt failed.
    Retry(String),
    /// The event comes again after this delay, and uses no attempt.
    RetryIn(Duration, String),
    /// As `RetryIn`, but limited by a step's policy instead of the wait limit.
    StepRetry(Duration, String),
    /// The handler did not handle a step's final failure.
    StepFailed(String),
    Timeout(String),
    /// The emitted events cannot be stored now.
    WaitForCapacity(String),
    /// A system that the handler needs is down.
    Unavailable(String),
    DeadLetter(String),
    Undecodable(String),
    /// The state, an emitted event or the reply can never be stored.
    Unstorable(String),
    UnreadableState(String),
    /// A workflow's function does not fit its run.
    Diverged(String),
    /// The event was not started, and is delivered again without a failed attempt.
    Release,
    /// The handler goes on after its timeout. Another outcome follows when it has ended.
    Overdue,
}

/// The effects of a success, which are stored in one transaction with its ack.
#[derive(Debug, Default)]
pub struct Ack {
    /// The asks, the emitted events and the replies, as records sections.
    pub emitted: Vec<Bytes>,
    /// The new state as JSON; `None` if it is unchanged or deleted.
    pub state: Option<Bytes>,
    pub edits: RowEdits,
    /// Present if the event counts as skipped. It then emits nothing.
    pub skip_reason: Option<String>,
}

/// The response to a report.
#[derive(Debug, Default)]
pub struct Receipt {
    /// The cancelled events without an outcome, in the leases that the report has extended.
    pub cancelled: Vec<Token>,
    /// The report's stale tokens.
    pub fenced: Vec<Token>,
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, LeaseError>>;

/// The secret with which a lease ends. `None` if the client is an operator.
pub(super) type Holder = Option<Secret>;

/// A request to a consumer's task while its service is not open.
#[derive(Debug)]
pub(super) enum Request {
    Join(Reply<()>),
    Stop(ClientState),
}
