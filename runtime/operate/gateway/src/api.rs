//! The handlers of the node's routes, and the state that they share.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Uri;
use serde::de::DeserializeOwned;
use tidings_actors::publish::RawPublisher;
use tidings_admin::{Admin, CellScope};
use tidings_api::routes::Route;
use tidings_api::{AuditRecord, Endpoint, HasBody};
use tidings_node::credentials::quotas::Reservation;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::Leases;
use tidings_types::quota::Quota;

pub(crate) use self::response::{ApiResult, Content, Reply};
use self::response::{cleared, description, json, ok, ok_cleared, ok_for, untyped};
use crate::body::{BodyBudget, HeldMemory, RequestBody};
use crate::caller::Caller;
use crate::event_request::parse_object;
use crate::identity::Identity;
use crate::limits::{BODIES_BYTES_MAX, CLIENT_MEMORY_FRACTION, COMMAND_BYTES_MAX};
use crate::live::Live;
use crate::memory_pool::MemoryPool;
use crate::params::{demand_json, query};
use crate::problem::Problem;

pub(crate) mod answers;
pub(crate) mod backup;
pub(crate) mod bridges;
pub(crate) mod cancellations;
pub(crate) mod cells;
pub(crate) mod chain;
pub(crate) mod cluster;
pub(crate) mod credentials;
pub(crate) mod dead_letters;
pub(crate) mod entries;
pub(crate) mod erasures;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod leases;
mod open_runs;
pub(crate) mod probes;
pub(crate) mod publish;
pub(crate) mod replies;
pub(crate) mod reports;
mod response;
mod retries;
pub(crate) mod runs;
pub(crate) mod scheduled;
pub(crate) mod schedules;
pub(crate) mod schemas;
pub(crate) mod service_call;
pub(crate) mod services;
pub(crate) mod socket;
pub(crate) mod state;
pub(crate) mod steps;
pub(crate) mod supervisors;
pub(crate) mod test_mode;
pub(crate) mod topics;
pub(crate) mod watch;
pub(crate) mod work;
pub(crate) mod workflows;

/// State of all handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    shared: Arc<Shared>,
}

struct Shared {
    admin: Arc<Admin>,
    publisher: RawPublisher,
    budget: BodyBudget,
    scratch: MemoryPool,
    responses: MemoryPool,
    watchers: MemoryPool,
    live: Live,
    leases: Leases,
}

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api").finish_non_exhaustive()
    }
}

impl Api {
    pub(crate) fn new(admin: Arc<Admin>) -> Self {
        let publisher = admin.node().publisher();
        let live = Live::new(Arc::clone(&admin));
        let n_bytes = admin.node().memory_budget_bytes() / CLIENT_MEMORY_FRACTION;
        let budget = BodyBudget::new(n_bytes.min(BODIES_BYTES_MAX));
        let scratch = MemoryPool::new("running requests", n_bytes);
        let responses = MemoryPool::new("unread responses", n_bytes);
        let watchers = MemoryPool::new("unread updates", n_bytes / 2);
        let leases = Leases::new(admin.node().clone());
        Self {
            shared: Arc::new(Shared {
                admin,
                publisher,
                budget,
                scratch,
                responses,
                watchers,
                live,
                leases,
            }),
        }
    }

    pub(crate) fn handle(&self) -> &NodeHandle {
        self.shared.admin.node()
    }

    pub(crate) fn admin(&self) -> &Arc<Admin> {
        &self.shared.admin
    }

    fn publisher(&self) -> &RawPublisher {
        &self.shared.publisher
    }

    pub(crate) fn live(&self) -> &Live {
        &self.shared.live
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.shared.leases
    }

    /// Reads a body within the caller's memory quota, unless its credential is revoked meanwhile.
    pub(crate) async fn read_body(
        &self,
        caller: &Caller,
        body: Body,
        n_bytes_max: usize,
    ) -> Result<RequestBody, Problem> {
        let reading = self.shared.budget.read(body, n_bytes_max, self.quota_of(caller));
        caller.until_revoked(self.handle(), reading).await?
    }

    /// An empty part of the memory for bodies, which can grow within the caller's quota.
    pub(crate) fn memory_of(&self, caller: &Caller) -> HeldMemory {
        self.shared.budget.memory(self.quota_of(caller))
    }

    /// An empty part of a credential's quota of the memory for bodies; `None` for an operator.
    pub(crate) fn quota_of(&self, caller: &Caller) -> Option<Reservation> {
        let capacity = self.shared.budget.capacity();
        Some(self.handle().quotas().reservation(
            caller.credential()?,
            Quota::RequestBytes,
            capacity,
        ))
    }

    /// The memory for parsed batches, and for responses that are being built.
    pub(crate) fn scratch(&self) -> &MemoryPool {
        &self.shared.scratch
    }

    /// The memory for responses that their clients have not read.
    pub(crate) fn responses(&self) -> &MemoryPool {
        &self.shared.responses
    }

    /// The memory for large updates that their watchers have not read. Slow watchers must not use up that of responses.
    pub(crate) fn watchers(&self) -> &MemoryPool {
        &self.shared.watchers
    }

    /// Reads the JSON body of a command.
    async fn read_json<T: DeserializeOwned + Send>(
        &self,
        request: Incoming<impl HasBody<T>>,
    ) -> Result<T, Problem> {
        self.read_json_up_to(request, COMMAND_BYTES_MAX).await
    }

    async fn read_json_up_to<T: DeserializeOwned + Send>(
        &self,
        request: Incoming<impl HasBody<T>>,
        n_bytes_max: usize,
    ) -> Result<T, Problem> {
        Ok(self.hold_json(request, n_bytes_max).await?.0)
    }

    /// Reads and parses a JSON body, and also returns the body. A request that may wait keeps it, so that its memory
    /// still counts.
    async fn hold_json<T: DeserializeOwned + Send>(
        &self,
        request: Incoming<impl HasBody<T>>,
        n_bytes_max: usize,
    ) -> Result<(T, RequestBody), Problem> {
        demand_json(request.http.headers())?;
        let caller = request.caller();
        let body = self.read_body(&caller, request.http.into_body(), n_bytes_max).await?;
        let parser = || parse_object(&body.bytes);
        Ok((caller.parse(self.handle(), body.bytes.len(), parser).await?, body))
    }
}

/// A request to the route `E`.
pub(crate) struct Call<E: Endpoint> {
    path: E,
    query: E::Query,
    request: Incoming<E>,
}

/// The headers and the unread body of a request to the route `E`.
struct Incoming<E> {
    http: Request,
    route: PhantomData<E>,
}

impl<E: Endpoint<Query: DeserializeOwned>> Call<E> {
    /// Parses the path and the query of a request. `params` are the names and the decoded values of the parameters in
    /// the path.
    pub(crate) fn new(
        route: Route,
        mut params: Vec<(String, String)>,
        http: Request,
    ) -> Result<Self, Problem> {
        let path = E::from_params(&mut |name| take_param(&mut params, name));
        // The query type `()` is parsed from an empty query.
        let query = if route.has_query() { query(http.uri()) } else { query(&Uri::default()) }?;
        Ok(Self { path, query, request: Incoming { http, route: PhantomData } })
    }
}

fn take_param(params: &mut Vec<(String, String)>, name: &str) -> String {
    let idx = params.iter().position(|(own, _)| own == name);
    params.swap_remove(idx.expect("the router has matched the pattern")).1
}

impl<E> Incoming<E> {
    fn identity(&self) -> Identity {
        Identity::of(self.http.extensions())
    }

    /// The record of an operator's change, for the audit topics of the other cells that carry it out.
    fn audit(&self) -> Option<AuditRecord> {
        self.http.extensions().get().cloned()
    }

    /// The scope of a change that covers all cells.
    fn all_cells(&self) -> CellScope {
        let credential = self.caller().credential().cloned();
        CellScope::AllCells { audit: self.audit().map(Box::new), credential }
    }

    fn caller(&self) -> Caller {
        Caller::of(self.http.extensions())
    }
}
