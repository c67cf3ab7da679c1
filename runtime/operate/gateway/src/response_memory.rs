//! Bounds the memory of responses: while they are built, and until their clients have read them.
//!
//! A read whose response finds no room drops it. A GET of a page then waits and builds it again, and other reads get 429.
//! Any other response reports a change that was made, so it is only counted, and makes later reads wait.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use hyper::body::Body as _;
use tidings_api::routes::Route;
use tidings_api::{Permission, error_codes};
use tidings_types::limits::{STATE_BYTES_MAX, STORE_PAGE_BYTES_MAX};
use tokio::time::Instant;

use crate::api::Api;
use crate::caller::Caller;
use crate::limits::{MEMORY_WAIT, PAGE_BYTES_MAX, UNCOUNTED_BYTES_MAX};
use crate::memory_pool::{Owner, PoolMemory};
use crate::problem::Problem;
use crate::routes::Matched;

/// Answers an admitted request within the node's memory for clients.
pub(crate) async fn answer_within_memory<F: Future<Output = Response>>(
    api: &Api,
    matched: Matched,
    request: Request,
    answer: impl Fn(Request) -> F,
) -> Result<Response, Problem> {
    let caller = Caller::of(request.extensions());
    let credential = caller.credential();
    let n_scratch_bytes = matched.route.map_or(0, scratch_bytes);
    let is_refusable = n_scratch_bytes > 0 || is_plain_read(matched);
    let (head, body) = request.into_parts();
    let may_repeat = n_scratch_bytes > 0 && head.method == Method::GET;
    let mut repeat = may_repeat.then(|| Request::from_parts(head.clone(), Body::empty()));
    let mut request = Request::from_parts(head, body);
    let mut reserved: Option<PoolMemory> = None;
    let deadline = Instant::now() + MEMORY_WAIT;
    loop {
        let scratch = match n_scratch_bytes {
            0 => None,
            n_bytes => {
                let readers = || Owner::ReadersOf(request.uri().path().to_owned());
                let owner = credential.cloned().map_or_else(readers, Owner::Credential);
                Some(api.scratch().take(owner, n_bytes, deadline).await?)
            }
        };
        let response = answer(request).await;
        // A stream bounds its own memory.
        let n_bytes = response.body().size_hint().exact().unwrap_or(0) as usize;
        if n_bytes <= UNCOUNTED_BYTES_MAX {
            return Ok(response);
        }
        let is_watcher = matched.route == Some(Route::WaitForUpdates);
        let responses = if is_watcher { api.watchers() } else { api.responses() };
        let memory = match reserved.take() {
            Some(memory) if memory.n_bytes() >= n_bytes => Some(memory),
            // The page has grown during the wait. Its turn has come all the same.
            Some(_) => Some(responses.count(credential, n_bytes)),
            None if is_refusable => responses.try_take(credential, n_bytes),
            None => Some(responses.count(credential, n_bytes)),
        };
        if let Some(memory) = memory {
            return with_memory(response, memory).await;
        }
        drop((response, scratch));
        request = repeat.take().ok_or_else(|| responses.exhausted())?;
        reserved = Some(responses.take(credential, n_bytes, deadline).await?);
    }
}

/// The memory that it may take to build a route's response, apart from small ones.
const fn scratch_bytes(route: Route) -> usize {
    match route {
        // The events, and their JSON in a buffer that doubles.
        Route::ReadEvents
        | Route::ShowChain
        | Route::ListScheduled
        | Route::ListRetrying
        | Route::ListDeadLetters
        | Route::ListServiceDeadLetters => 2 * PAGE_BYTES_MAX + PAGE_BYTES_MAX / 2,
        Route::ShowEvent | Route::ShowEventAt | Route::ShowDeadLetter | Route::ShowRun => {
            PAGE_BYTES_MAX
        }
        Route::ListStates
        | Route::ListTimers
        | Route::ListRuns
        | Route::ReadEntries
        | Route::ReadChanges
        | Route::ShowPastState
        | Route::ReadAnswers => 2 * (STORE_PAGE_BYTES_MAX + STATE_BYTES_MAX),
        _ => 0,
    }
}

/// Whether a request changes nothing, and operators do not need it to see what is wrong.
fn is_plain_read(matched: Matched) -> bool {
    matched.route.is_some_and(Route::is_read)
        && !matched.is_monitoring()
        && !matches!(matched.permission, Permission::Public | Permission::Admin)
}

async fn with_memory(response: Response, memory: PoolMemory) -> Result<Response, Problem> {
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(|error| Problem::new(error_codes::DEFECT, error.to_string()))?;
    Ok(Response::from_parts(head, memory.held_by(bytes).into()))
}
