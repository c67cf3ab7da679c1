//! The tasks and handlers of services that need the log, such as bridges.
//!
//! A [`ServiceSpec`](tidings_actors::service::ServiceSpec) describes a service of any process. These constructors give
//! its code the [`NodeHandle`]. In an instance, that code never runs, and operators see why.

use std::future::ready;
use std::sync::Arc;

use tidings_actors::service::{Handler, NewHandler, NewTask, ServiceEnv};

use crate::handle::NodeHandle;

/// A task that gets the handle of its node.
pub fn node_task<F>(run: impl Fn(NodeHandle) -> F + Send + Sync + 'static) -> NewTask
where
    F: Future<Output = ()> + Send + 'static,
{
    Arc::new(move |env| {
        let task = NodeHandle::of(&env.handle).map(&run);
        Box::pin(async {
            task.map_err(|error| error.to_string())?.await;
            Ok(())
        })
    })
}

/// A handler that gets the handle of its node.
pub fn node_handler<H: Handler>(
    new: impl Fn(NodeHandle, &ServiceEnv) -> H + Send + Sync + 'static,
) -> NewHandler {
    Arc::new(move |env| {
        let node = NodeHandle::of(&env.handle).map_err(|error| error.to_string());
        Box::pin(ready(node.map(|node| Box::new(new(node, env)) as Box<dyn Handler>)))
    })
}
