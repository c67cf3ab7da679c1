//! A consumer's authorized request, from an HTTP route or a native frame, and the way to the node that hosts its tokens.

use serde::de::DeserializeOwned;
use tidings_actors::error::CommandError;
use tidings_node::http_consumers::{Attempts, Hosting, LeaseError, NamedToken};
use tidings_types::name::GroupName;

use crate::api::{Api, Incoming, Reply, cleared};
use crate::body::RequestBody;
use crate::caller::Caller;
use crate::event_request::parse_object;
use crate::forward::{IsForwarded, read_response, write_post};
use crate::identity::{Clearance, Identity};
use crate::params::{demand_json, group};
use crate::problem::Problem;

/// A lease request, report or step whose caller may consume the service.
pub(crate) struct ServiceCall {
    pub(crate) service: GroupName,
    pub(crate) caller: Caller,
    pub(crate) identity: Identity,
    pub(crate) hosting: Hosting,
    /// It counts against the caller's memory quota until the call ends.
    pub(crate) body: RequestBody,
}

/// Where a call's tokens are open.
pub(super) enum Found<T> {
    Here(Attempts),
    /// At another node, which sent this response.
    Forwarded(Reply<T>),
}

impl ServiceCall {
    /// Reads the call from an HTTP request.
    pub(super) async fn read<E>(
        api: &Api,
        service: String,
        request: Incoming<E>,
        n_bytes_max: usize,
    ) -> Result<Self, Problem> {
        let service = group(service)?;
        let caller = request.caller();
        let identity = request.identity();
        let is_forwarded = request.http.extensions().get::<IsForwarded>().is_some();
        let hosting = if is_forwarded { Hosting::ThisNode } else { Hosting::AnyNode };
        demand_json(request.http.headers())?;
        let body = api.read_body(&caller, request.http.into_body(), n_bytes_max).await?;
        Ok(Self { service, caller, identity, hosting, body })
    }

    pub(super) fn clearance(&self) -> Result<Clearance, Problem> {
        self.identity.clear_group(&self.service)
    }

    pub(super) async fn parse<T: DeserializeOwned + Send>(&self, api: &Api) -> Result<T, Problem> {
        let bytes = &self.body.bytes;
        self.caller.parse(api.handle(), bytes.len(), || parse_object(bytes)).await
    }

    /// Finds the attempts of at least one token, or forwards the call to their host. `path` builds its route's path.
    pub(super) async fn find<T>(
        &self,
        api: &Api,
        tokens: &[NamedToken],
        path: fn(&str) -> String,
    ) -> Result<Found<T>, Problem> {
        let Self { service, caller, identity, hosting, body } = self;
        let hosts =
            match api.leases().attempts(service, caller.credential(), tokens, *hosting).await {
                Err(LeaseError::HostedBy(hosts)) if *hosting == Hosting::AnyNode => hosts,
                result => return Ok(Found::Here(result?)),
            };
        let (Some(&host), Some(first)) = (hosts.first(), tokens.first()) else {
            return Err(LeaseError::HostedBy(hosts).into());
        };
        let request = write_post(path(service.as_str()), caller, identity, &body.bytes);
        // Boxed, because most calls reach their host directly, and their futures should stay small.
        let response = Box::pin(api.handle().forward_http_to(host, request)).await;
        if matches!(response, Err(CommandError::NotProposed)) {
            return Err(Box::pin(api.leases().unreachable(service, &first.token, host))
                .await
                .into());
        }
        cleared(self.clearance()?, read_response(response?)?).map(Found::Forwarded)
    }
}
