//! Remembers checked requests for leases. A client sends the same bytes for each lease, with its whole plan.

use std::collections::HashMap;
use std::sync::Arc;

use axum::http::HeaderMap;
use bytes::Bytes;
use parking_lot::Mutex;
use tidings_api::{LeaseRequest, error_codes};
use tidings_node::http_consumers::{Consumer, LeaseTerms, RequestNumber};
use tidings_types::name::{CredentialName, GroupName};

use crate::consumer::{consumer, terms};
use crate::event_request::json_problem;
use crate::limits::BRIEF_PARSE_BYTES_MAX;
use crate::problem::Problem;

/// The header with the number of a request.
pub(crate) const REQUEST_NUMBER: &str = "tidings-request-number";
/// The header with the number of the first request that has had no response.
pub(crate) const UNANSWERED_FROM: &str = "tidings-unanswered-from";

/// The bytes of all remembered requests. Beyond them the node starts anew, and so forgets the clients that are gone.
const KNOWN_BYTES_MAX: usize = 1 << 20;
/// The bytes with which a request counts at least.
const REQUEST_BYTES_MIN: usize = 512;

/// A request for a lease, with everything on which its check depends.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RawRequest {
    pub(crate) group: GroupName,
    pub(crate) credential: Option<CredentialName>,
    pub(crate) user_agent: String,
    pub(crate) body: Bytes,
}

/// A request for a lease whose form is right. That says nothing about the permissions of its caller.
#[derive(Debug)]
pub(crate) struct CheckedRequest {
    pub(crate) body: LeaseRequest,
    pub(crate) consumer: Consumer,
    pub(crate) terms: LeaseTerms,
}

/// The recent requests for leases at one node.
#[derive(Debug, Default)]
pub(crate) struct KnownRequests(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    requests: HashMap<RawRequest, Arc<CheckedRequest>>,
    n_bytes: usize,
}

/// The number of a request for a lease, if its headers have one. It is not in the body, so that the body repeats itself.
pub(crate) fn request_number(headers: &HeaderMap) -> Result<Option<RequestNumber>, Problem> {
    let read = |name: &str| {
        let Some(value) = headers.get(name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
        number.map(Some).ok_or_else(|| {
            let detail = format!("the header {name} must be a whole number");
            Problem::new(error_codes::BAD_QUERY, detail)
        })
    };
    let Some(own) = read(REQUEST_NUMBER)? else { return Ok(None) };
    let unanswered_from = read(UNANSWERED_FROM)?.unwrap_or(own);
    Ok(Some(RequestNumber { own, unanswered_from }))
}

impl RawRequest {
    /// Parses and checks the request.
    pub(crate) fn check(&self) -> Result<Arc<CheckedRequest>, Problem> {
        let body: LeaseRequest =
            serde_json::from_slice(&self.body).map_err(|error| json_problem(&error))?;
        let consumer =
            consumer(self.group.clone(), &body, self.credential.clone(), &self.user_agent)?;
        let terms = terms(&body)?;
        Ok(Arc::new(CheckedRequest { body, consumer, terms }))
    }

    /// Whether it may be hashed and remembered.
    fn is_small(&self) -> bool {
        self.body.len() <= BRIEF_PARSE_BYTES_MAX
    }
}

impl KnownRequests {
    pub(crate) fn get(&self, request: &RawRequest) -> Option<Arc<CheckedRequest>> {
        if request.is_small() { self.0.lock().requests.get(request).cloned() } else { None }
    }

    pub(crate) fn insert(&self, request: RawRequest, checked: Arc<CheckedRequest>) {
        if !request.is_small() {
            return;
        }
        let n_bytes = (request.body.len() + request.user_agent.len()).max(REQUEST_BYTES_MIN);
        // Otherwise the body would keep the whole buffer of its connection.
        let body = Bytes::copy_from_slice(&request.body);
        let mut known = self.0.lock();
        if known.n_bytes + n_bytes > KNOWN_BYTES_MAX {
            *known = Known::default();
        }
        known.n_bytes += n_bytes;
        known.requests.insert(RawRequest { body, ..request }, checked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(credential: &str) -> RawRequest {
        RawRequest {
            group: GroupName::new("billing").unwrap(),
            credential: Some(CredentialName::new(credential).unwrap()),
            user_agent: String::new(),
            body: Bytes::from_static(br#"{"topics":["orders"]}"#),
        }
    }

    #[test]
    fn a_request_is_known_only_for_its_credential_and_within_the_bound() {
        let known = KnownRequests::default();
        let checked = request("first").check().unwrap();
        known.insert(request("first"), Arc::clone(&checked));
        assert!(Arc::ptr_eq(&known.get(&request("first")).unwrap(), &checked));
        assert!(known.get(&request("second")).is_none());

        for number in 0..KNOWN_BYTES_MAX / REQUEST_BYTES_MIN {
            known.insert(request(&format!("other{number}")), Arc::clone(&checked));
        }
        assert!(known.get(&request("first")).is_none());
    }
}
