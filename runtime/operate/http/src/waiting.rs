//! The server of a node that cannot start before its peers have repaired its files.
//!
//! The process is live, because a restart would not help. All other requests get the reason why it is not ready.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use tidings_actors::cluster::BoxFuture;
use tidings_api::error_codes;
use tidings_api::routes::Route;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error_response::ErrorResponse;
use crate::probes;
use crate::responder::{Audience, Client, Responder};
use crate::server::{self, BindError, RunningServer, ServerOptions};

/// Serves the probes until `shutdown`, on the caller's runtime. Like them, the problem is open to everybody who reaches
/// the port for operators.
///
/// # Errors
/// If an address cannot be listened on, or the certificate cannot be used.
pub fn serve(
    options: &ServerOptions,
    problem: watch::Receiver<Option<String>>,
    shutdown: BoxFuture<'static, ()>,
) -> Result<RunningServer, BindError> {
    server::start(options, &Handle::current(), Arc::new(Waiting { problem }), shutdown)
}

struct Waiting {
    problem: watch::Receiver<Option<String>>,
}

impl Responder for Waiting {
    fn answer<'a>(&'a self, request: Request, client: Client<'a>) -> BoxFuture<'a, Response> {
        let is_operator = client.audience == Audience::Operators;
        let probes = [Route::Livez.pattern(), Route::Startupz.pattern()];
        let response = if is_operator && probes.contains(&request.uri().path()) {
            probes::liveness(None)
        } else {
            let problem = self.problem.borrow().clone().filter(|_| is_operator);
            let detail = problem.unwrap_or_else(|| "the node is starting".to_owned());
            ErrorResponse::new(error_codes::NOT_READY, detail).into_response()
        };
        Box::pin(async { response })
    }
}
