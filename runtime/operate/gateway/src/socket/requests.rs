//! Carries out a socket's generic requests, through the same responder as requests over HTTP.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use tidings_api::error_codes;
use tidings_api::routes::Route;
use tidings_http::responder::{Client, Responder};
use tokio::sync::Semaphore;

use crate::api::Content;
use crate::body::HeldMemory;
use crate::limits::SOCKET_READS_MAX;
use crate::problem::Problem;
use crate::routes::Matched;

/// What a request does, which decides what becomes of it without a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// It changes nothing, and may build a large response.
    Read,
    /// It changes nothing, and waits for a handler.
    Wait,
    /// It pushes leases until it ends.
    Subscription,
    /// It may change something, so nobody can say that it was not carried out once it has begun.
    Change,
}

/// A response without its headers.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
}

/// The parts that the running requests of one socket share.
pub(super) struct Executor<'a> {
    responder: &'a dyn Responder,
    client: Client<'a>,
    /// The headers of the upgrade that count for each request.
    pub(super) headers: &'a HeaderMap,
    reads: Semaphore,
}

impl RequestKind {
    /// # Errors
    /// If a generic request cannot use the route.
    pub(super) fn of(matched: Matched) -> Result<Self, Problem> {
        match matched.route {
            Some(
                Route::OpenSocket
                | Route::Watch
                | Route::WatchKey
                | Route::ExportState
                | Route::ExportEvents
                | Route::ExportRows
                | Route::ExportEntries
                | Route::ExportRetractions,
            ) => {
                let detail = format!("{} needs its own connection", matched.pattern);
                Err(Problem::new(error_codes::NOT_FOR_SOCKET, detail))
            }
            Some(Route::Lease) => {
                let detail = r#"to lease events on a socket, send a frame with "op":"subscribe""#;
                Err(Problem::new(error_codes::NOT_FOR_SOCKET, detail))
            }
            Some(Route::WaitForReply | Route::WaitUntilSettled | Route::WaitForUpdates) => {
                Ok(Self::Wait)
            }
            Some(route) if !route.is_read() => Ok(Self::Change),
            _ => Ok(Self::Read),
        }
    }
}

impl Answer {
    pub(super) async fn of(content: Content) -> Self {
        match content {
            Content::Json { status, body } => Self { status, body },
            Content::Http(response) => Self::read(response).await,
        }
    }

    pub(super) async fn read(response: Response) -> Self {
        let status = response.status();
        match to_bytes(response.into_body(), usize::MAX).await {
            Ok(body) => Self { status, body: body.into() },
            Err(error) => Self::from(&Problem::new(error_codes::DEFECT, error.to_string())),
        }
    }
}

impl From<&Problem> for Answer {
    fn from(problem: &Problem) -> Self {
        Self { status: problem.status(), body: problem.body() }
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
        Answer::read(self.responder.answer(request, self.client).await).await
    }
}

/// The body of a request. It keeps the `memory` of its message until the handler reads it, and so counts it itself.
pub(super) fn request_body(bytes: Bytes, mut memory: Option<HeldMemory>) -> Body {
    Body::new(Full::new(bytes).map_frame(move |frame| {
        drop(memory.take());
        frame
    }))
}
