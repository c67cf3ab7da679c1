//! HTTP of a process: its server, the routes of services, and the response for a failed publish.

use std::fmt;

use axum::Router;
use axum::response::{IntoResponse, Response};
use tidings_actors::process::ProcessHandle;
use tidings_api::error_codes;
use tidings_config::config::Config;
use tidings_http::error_response::ErrorResponse;
use tidings_http::server::{RunningServer, ServerOptions, TlsFiles};
use tokio::sync::oneshot;

use crate::error::Result;
use crate::process::Process;
use crate::publish::{PublishError, Publisher};

/// Creates the routes of services once the node has started.
#[derive(Default)]
pub(crate) struct Routes {
    makers: Vec<RoutesMaker>,
}

struct RoutesMaker {
    /// Who publishes through these routes, for operators.
    source: String,
    make: Box<dyn FnOnce(Publisher) -> Router + Send>,
}

impl Routes {
    pub(crate) fn add(
        &mut self,
        source: String,
        routes: impl FnOnce(Publisher) -> Router + Send + 'static,
    ) {
        self.makers.push(RoutesMaker { source, make: Box::new(routes) });
    }

    fn make(self, process: &ProcessHandle) -> Router {
        let make = |RoutesMaker { source, make }| make(Publisher::new(process.clone(), &source));
        self.makers.into_iter().map(make).fold(Router::new(), Router::merge)
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes").field("n_routers", &self.makers.len()).finish()
    }
}

/// The running HTTP server.
#[derive(Debug)]
pub(crate) struct Http {
    pub(crate) server: RunningServer,
    stop: oneshot::Sender<()>,
}

/// Where and how the process listens.
pub(crate) fn server_options(config: &Config) -> ServerOptions {
    let certificate = config.http.tls_cert.clone();
    let key = config.http.tls_key.clone();
    ServerOptions {
        listen: config.http_address(),
        tls: config.http.has_tls().then_some(TlsFiles { certificate, key }),
        routes_listen: config.http.routes_listen,
        node_origins: config.node_origins(),
        drain_timeout: config.node.drain_timeout,
    }
}

impl Http {
    /// Serves the own routes of a process, and the routes of its services.
    pub(crate) fn start(config: &Config, process: &dyn Process, routes: Routes) -> Result<Self> {
        let options = server_options(config);
        let (stop, stopped) = oneshot::channel();
        // Dropping the sender also stops the server.
        let shutdown = Box::pin(async move { drop(stopped.await) });
        let server = process.serve(&options, routes.make(process.handle()), shutdown)?;
        Ok(Self { server, stop })
    }

    pub(crate) async fn stop(self) {
        // This fails only if the server has stopped already.
        let _ = self.stop.send(());
        self.server.ended().await;
    }
}

/// Lets a route return the error of `publisher.publish(&event).await?` as its response.
///
/// The statuses are those of the node's own routes: with 4xx, 429 and 503 the event is not stored, with 504 the
/// outcome is unknown.
impl IntoResponse for PublishError {
    fn into_response(self) -> Response {
        let response = match &self {
            Self::Node(error) => ErrorResponse::from(error),
            Self::Encode { .. } | Self::TopicName { .. } => {
                ErrorResponse::new(error_codes::BAD_EVENT, self.to_string())
            }
            Self::Topic { .. } => ErrorResponse::new(error_codes::UNAVAILABLE, self.to_string()),
            Self::IdInUse { .. } => ErrorResponse::new(error_codes::ID_IN_USE, self.to_string()),
            Self::RenamedField { .. } => {
                ErrorResponse::new(error_codes::RENAMED_FIELD, self.to_string())
            }
            // The caller may be a stranger. The gateway adds the cause for those who may see it.
            Self::Stall { error, .. } => return Self::clone(error).into_response(),
        };
        response.into_response()
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;
    use tidings_actors::error::CommandError;
    use tidings_core::error::PublishError as NodeError;
    use tidings_types::retry::RetryClass;

    use crate::codec::EncodeError;
    use crate::publish::PublishError;

    /// The status must be 504 if, and only if, the publish outcome is unknown. If only the topic
    /// could not be created, the event is not stored.
    #[test]
    fn status_is_504_only_if_the_outcome_is_unknown() {
        let source = EncodeError::new("no");
        let cases = [
            (PublishError::Encode { event_type: "a.v1", source }, 422),
            (PublishError::Topic { topic: "a".to_owned(), source: CommandError::Unknown }, 503),
            (NodeError::Busy.into(), 429),
            (NodeError::StorageFull.into(), 503),
            (NodeError::Unknown.into(), 504),
        ];
        for (error, status) in cases {
            assert_eq!(status == 504, error.retry() == RetryClass::Unknown, "{error}");
            assert_eq!(error.into_response().status(), status);
        }
    }
}
