//! The services of a test, before its node starts.

use std::fmt;
use std::future::ready;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tidings_actors::service::ServiceSpec;

use crate::context::{Probes, ServiceContext};
use crate::failure::{Failure, Handled};
use crate::plan::{Restart, task_spec};
use crate::service::{Service, node_task, spec};

/// Collects the services and tasks of a test. `N` is the kind of node that it starts: a `TestNode` or a
/// [`TestServer`](super::TestServer).
pub struct TestBuilder<N> {
    pub(super) services: Vec<ServiceSpec>,
    pub(super) n_attempts: Arc<AtomicU64>,
    node: PhantomData<fn() -> N>,
}

impl<N> TestBuilder<N> {
@METHODS@}

impl<N> Default for TestBuilder<N> {
    fn default() -> Self {
        Self { services: Vec::new(), n_attempts: Arc::default(), node: PhantomData }
    }
}

impl<N> Clone for TestBuilder<N> {
    fn clone(&self) -> Self {
        let n_attempts = Arc::clone(&self.n_attempts);
        Self { services: self.services.clone(), n_attempts, node: PhantomData }
    }
}

impl<N> fmt::Debug for TestBuilder<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestBuilder").field("services", &self.services).finish_non_exhaustive()
    }
}
