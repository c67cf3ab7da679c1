//! HTTP of a node: the gateway, routes of services, and the response for a failed publish.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::response::{IntoResponse, Response};
use tidings_actors::instance::handle::InstanceHandle;
use tidings_actors::process::ProcessHandle;
use tidings_admin::Admin;
use tidings_config::config::Config;
use tidings_gateway::error_codes;
use tidings_gateway::problem::Problem;
use tidings_gateway::serve::{GatewayOptions, RunningGateway, TlsFiles, serve, serve_instance};
use tokio::sync::oneshot;

use crate::error::Result;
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

/// The running gateway.
#[derive(Debug)]
pub(crate) struct Http {
    gateway: RunningGateway,
    stop: oneshot::Sender<()>,
}

impl Http {
    /// Serves the API of a node, and the routes of its services.
    pub(crate) fn of_node(config: &Config, admin: &Arc<Admin>, routes: Routes) -> Result<Self> {
        let (stop, shutdown) = stop_signal();
        let routes = routes.make(admin.node());
        Ok(Self {
            gateway: serve(Self::options(config), Arc::clone(admin), routes, shutdown)?,
            stop,
        })
    }

    /// Serves the probes of an instance, and the routes of its services.
    pub(crate) fn of_instance(
        config: &Config,
        instance: &InstanceHandle,
        routes: Routes,
    ) -> Result<Self> {
        let (stop, shutdown) = stop_signal();
        let routes = routes.make(instance);
        Ok(Self {
            gateway: serve_instance(&Self::options(config), instance, routes, shutdown)?,
            stop,
        })
    }

    fn options(config: &Config) -> GatewayOptions {
        let token = &config.http.token;
        let token = (!token.is_empty()).then(|| token.expose().to_owned());
        let certificate = config.http.tls_cert.clone();
        let key = config.http.tls_key.clone();
        GatewayOptions {
            listen: config.http_address(),
            token,
            tls: config.http.has_tls().then_some(TlsFiles { certificate, key }),
            routes_listen: config.http.routes_listen,
            drain_timeout: config.node.drain_timeout,
        }
    }

    pub(crate) const fn addr(&self) -> SocketAddr {
        self.gateway.local_addr()
    }

    pub(crate) fn url(&self) -> String {
        self.gateway.url()
    }

    pub(crate) const fn routes_addr(&self) -> Option<SocketAddr> {
        self.gateway.routes_addr()
    }

    pub(crate) async fn stop(self) {
        // This fails only if the gateway has stopped already.
        let _ = self.stop.send(());
        self.gateway.ended().await;
    }
}

/// A sender, and a future that ends once that sender is used or dropped.
fn stop_signal() -> (oneshot::Sender<()>, impl Future<Output = ()>) {
    let (stop, stopped) = oneshot::channel();
    (stop, async move { drop(stopped.await) })
}

/// The same status codes as on the node's own routes: with 4xx, 429 and 503 the event is not
/// stored, with 504 the outcome is unknown.
impl From<&PublishError> for Problem {
    fn from(error: &PublishError) -> Self {
        match error {
            PublishError::Node(error) => Self::from(error),
            PublishError::Encode { .. } | PublishError::TopicName { .. } => {
                Self::new(error_codes::BAD_EVENT, error.to_string())
            }
            PublishError::Topic { .. } => Self::new(error_codes::UNAVAILABLE, error.to_string()),
        }
    }
}

impl From<PublishError> for Problem {
    fn from(error: PublishError) -> Self {
        Self::from(&error)
    }
}

/// Lets a route return the error of `publisher.publish(&event).await?` as its response.
impl IntoResponse for PublishError {
    fn into_response(self) -> Response {
        Problem::from(&self).into_response()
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
