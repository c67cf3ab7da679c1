//! Carries out the requests of a socket, through the same responder as requests over HTTP.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use serde::Deserialize;
use tidings_api::error_codes;
use tidings_api::routes::{Report, Route};
use tidings_http::responder::{Client, Responder};
use tokio::sync::Semaphore;

use crate::body::HeldMemory;
use crate::limits::SOCKET_READS_MAX;
use crate::problem::Problem;
use crate::routes::Matched;
use crate::socket::message::RequestHead;

/// What a request does, which decides what becomes of it without a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// It changes nothing, and may build a large response.
    Read,
    /// It changes nothing, and waits for a handler.
    Wait,
    /// It waits for a lease, which must be given back if the client does not get it.
    Lease,
    /// It may change something, so nobody can say that it was not carried out once it has begun.
    Change,
}

/// A response without its headers.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
}

/// The parts that the running requests of one socket share.
pub(super) struct Executor<'a> {
    responder: &'a dyn Responder,
    client: Client<'a>,
    /// The headers of the upgrade that count for each request.
    pub(super) headers: &'a HeaderMap,
    reads: Semaphore,
}

/// The part of a response that is needed to give its lease back.
#[derive(Deserialize)]
pub(super) struct Grant {
    lease: String,
}

impl RequestKind {
    /// # Errors
    /// If the response of the route is no text that ends.
    pub(super) fn of(matched: Matched) -> Result<Self, Problem> {
        match matched.route {
            Some(
                Route::OpenSocket
                | Route::Watch
                | Route::ExportState
                | Route::ExportEvents
                | Route::ExportRows
                | Route::ExportEntries
                | Route::ExportRetractions,
            ) => {
                let detail = format!("{} needs a connection of its own", matched.pattern);
                Err(Problem::new(error_codes::NOT_FOR_SOCKET, detail))
            }
            Some(Route::Lease) => Ok(Self::Lease),
            Some(Route::WaitForReply | Route::WaitUntilSettled) => Ok(Self::Wait),
            Some(route) if !route.is_read() => Ok(Self::Change),
            _ => Ok(Self::Read),
        }
    }
}

impl From<&Problem> for Answer {
    fn from(problem: &Problem) -> Self {
        Self { status: problem.status(), body: problem.body().into() }
    }
}

impl<'a> Executor<'a> {
    pub(super) fn new(
        responder: &'a dyn Responder,
        client: Client<'a>,
        headers: &'a HeaderMap,
    ) -> Self {
        Self { responder, client, headers, reads: Semaphore::new(SOCKET_READS_MAX) }
    }

    pub(super) async fn answer(&self, request: Request, kind: RequestKind) -> Answer {
        let _permit =
            if kind == RequestKind::Read { self.reads.acquire().await.ok() } else { None };
        let response = self.responder.answer(request, self.client).await;
        let status = response.status();
        match to_bytes(response.into_body(), usize::MAX).await {
            Ok(body) => Answer { status, body },
            Err(error) => Answer::from(&Problem::new(error_codes::DEFECT, error.to_string())),
        }
    }

    /// Gives a lease back as its client would, so its events lose no attempt, and the lease may be of another node.
    /// If that fails, the lease expires.
    pub(super) async fn give_back(&self, grant: Grant) {
        let body = Body::from(r#"{"give_back":true}"#);
        let head = RequestHead::post(Report::path(&grant.lease));
        let request = head.into_request(self.headers).expect("the path is percent-encoded");
        self.answer(request.map(|()| body), RequestKind::Change).await;
    }
}

impl Grant {
    /// The grant in the response to a request for a lease, if it has one.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok()
    }
}

/// The body of a request. It keeps the `memory` of its message until the handler reads it, and so counts it itself.
pub(super) fn request_body(bytes: &[u8], mut memory: Option<HeldMemory>) -> Body {
    // A copy, because a slice would keep the whole read buffer for as long as the request waits.
    let body = Full::new(Bytes::copy_from_slice(bytes));
    Body::new(body.map_frame(move |frame| {
        drop(memory.take());
        frame
    }))
}
