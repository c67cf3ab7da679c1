//! What a program needs of its process, whether that is a node or an instance.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;

use axum::Router;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::process::ProcessHandle;
use tidings_api::CheckInfo;
use tidings_http::server::{BindError, RunningServer, ServerOptions};

use crate::error::Error;

/// A running node or instance. It is a trait, because a program without the feature `server` has no node.
pub(crate) trait Process: Any + fmt::Debug + Send + Sync {
    fn handle(&self) -> &ProcessHandle;

    /// Serves its own routes and the routes of services until `shutdown`.
    fn serve(
        &self,
        options: &ServerOptions,
        routes: Router,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<RunningServer, BindError>;

    /// The address on which it admits instances, if it does.
    fn instances_addr(&self) -> Option<SocketAddr>;

    /// The checks of `/readyz`.
    fn checks(&self) -> Vec<CheckInfo>;

    /// Waits until only a new process can go on.
    fn failed(&self) -> BoxFuture<'_, Error>;

    /// Begins the shutdown, so that `/readyz` fails.
    fn close_intake(&self);

    /// Waits for running handlers, and commits their outcomes.
    fn finish_handlers(&self) -> BoxFuture<'_, ()>;

    /// Stops the services and the actors.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()>;
}
