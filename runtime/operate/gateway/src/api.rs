//! The handlers of the node's routes, and the state that they share.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidings_admin::Admin;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::publish::RawPublisher;
use tidings_node::http_consumers::Leases;
use tidings_types::share::Share;

use crate::body::{BodyBudget, RequestBody};
use crate::caller::Caller;
use crate::event_request::json_problem;
use crate::limits::{BODIES_BYTES_MAX, COMMAND_BYTES_MAX};
use crate::live::Live;
use crate::params::demand_json;
use crate::problem::Problem;

pub(crate) mod backup;

pub(crate) mod bridges;

pub(crate) mod chain;
pub(crate) mod cluster;

pub(crate) mod credentials;

pub(crate) mod events;

pub(crate) mod groups;

pub(crate) mod dead_letters;

pub(crate) mod leases;

pub(crate) mod openapi;

pub(crate) mod probes;

pub(crate) mod publish;

pub(crate) mod scheduled;

pub(crate) mod schemas;

pub(crate) mod services;

pub(crate) mod state;

pub(crate) mod topics;

/// State of all handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    shared: Arc<Shared>,
}

struct Shared {
    admin: Arc<Admin>,
    publisher: RawPublisher,
    budget: BodyBudget,
    live: Live,
    leases: Leases,
}

impl Api {
    pub(crate) fn new(admin: Arc<Admin>) -> Self {
        let (publisher, live) = (admin.node().publisher(), Live::new(Arc::clone(&admin)));
        let (budget, leases) = (BodyBudget::default(), Leases::new(admin.node().clone()));
        Self { shared: Arc::new(Shared { admin, publisher, budget, live, leases }) }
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

    /// Reads a body within the caller's share of the memory, unless its credential is revoked meanwhile.
    pub(crate) async fn read_body(
        &self,
        caller: &Caller,
        body: Body,
        n_bytes_max: usize,
    ) -> Result<RequestBody, Problem> {
        let node = self.handle();
        let reserve = |name| node.shares().reservation(name, Share::RequestBytes, BODIES_BYTES_MAX);
        let share = caller.credential().map(reserve);
        caller.until_revoked(node, self.shared.budget.read(body, n_bytes_max, share)).await?
    }

    /// Reads the body of a command without parameters: an empty JSON object. It is required because
    /// pages of other sites cannot send JSON (CSRF).
    async fn read_empty(&self, request: axum::extract::Request) -> Result<(), Problem> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct EmptyBody {}
        let EmptyBody {} = self.read_json(request).await?;
        Ok(())
    }

    /// Reads the JSON body of a command.
    async fn read_json<T: DeserializeOwned>(
        &self,
        request: axum::extract::Request,
    ) -> Result<T, Problem> {
        self.read_json_up_to(request, COMMAND_BYTES_MAX).await
    }

    async fn read_json_up_to<T: DeserializeOwned>(
        &self,
        request: axum::extract::Request,
        n_bytes_max: usize,
    ) -> Result<T, Problem> {
        Ok(self.hold_json(request, n_bytes_max).await?.0)
    }

    /// Also returns the body. A request that may wait keeps it, so that its memory still counts.
    async fn hold_json<T: DeserializeOwned>(
        &self,
        request: axum::extract::Request,
        n_bytes_max: usize,
    ) -> Result<(T, RequestBody), Problem> {
        demand_json(request.headers())?;
        let caller = Caller::of(request.extensions());
        let body = self.read_body(&caller, request.into_body(), n_bytes_max).await?;
        let parser = || serde_json::from_slice(&body.bytes).map_err(|error| json_problem(&error));
        Ok((caller.parse(self.handle(), body.bytes.len(), parser).await?, body))
    }
}

pub(crate) type ApiResult = Result<Response, Problem>;

fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let body = serde_json::to_vec(value).expect("what a node shows is always JSON");
    let content_type = HeaderValue::from_static("application/json");
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

fn ok(value: &impl Serialize) -> ApiResult {
    Ok(json(StatusCode::OK, value))
}
