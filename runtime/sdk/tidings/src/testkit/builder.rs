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
use crate::service::{PlanError, Service, node_task, spec};
use crate::step_probe::StepProbe;

/// Collects a test's services and tasks. `N` is the kind of node that it starts: a `TestNode` or a
/// [`TestServer`](super::TestServer).
pub struct TestBuilder<N> {
    pub(super) services: Vec<ServiceSpec>,
    /// Why one of them must not run on a node.
    pub(super) restart_error: Option<PlanError>,
    pub(super) n_attempts: Arc<AtomicU64>,
    pub(super) steps: Arc<StepProbe>,
    node: PhantomData<fn() -> N>,
}

impl<N> TestBuilder<N> {
    /// Adds a service, as [`Node::service`](crate::node::Node::service) does.
    ///
    /// # Panics
    /// If the plan is invalid.
    #[must_use]
    pub fn service<S: Service>(self, new_service: impl Fn() -> S + Send + Sync + 'static) -> Self {
        self.service_with(move |_| ready(Ok(new_service())))
    }

    /// Adds a service, as [`Node::service_with`](crate::node::Node::service_with) does.
    ///
    /// # Panics
    /// If the plan is invalid.
    #[must_use]
    pub fn service_with<S, F>(
        mut self,
        new_service: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Service,
        F: Future<Output = Result<S, Failure>> + Send + 'static,
    {
        let n_attempts = Some(Arc::clone(&self.n_attempts));
        let probes = Probes { n_attempts, journal: None, steps: Some(Arc::clone(&self.steps)) };
        let service = spec(new_service, probes).unwrap_or_else(|error| panic!("{error}"));
        self.services.push(service.spec);
        self.restart_error = self.restart_error.or(service.restart_error);
        self
    }

    /// Crashes a handler each time it records a [step](crate::step), so that a single test run exercises recovery after
    /// every step. The test must produce the same result as without crashes. See [the example](crate::step).
    ///
    /// A [workflow](crate::workflow) also crashes once at each wait and at its end, just before the ack.
    ///
    /// The worker restarts with a new service value, and the crash does not count against the retry policy. Concurrent
    /// steps that are still running are cancelled, and so run again. Clones of this builder crash too.
    #[must_use]
    pub fn crash_after_each_step(self) -> Self {
        self.steps.crash_after_each_step();
        self
    }

    /// Adds a task, as [`Node::task`](crate::node::Node::task) does.
    ///
    /// # Panics
    /// If the name is invalid.
    #[must_use]
    pub fn task<F>(
        mut self,
        name: &'static str,
        restart: Restart,
        run: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Handled> + Send + 'static,
    {
        let spec = node_task(task_spec(name, restart, run));
        self.services.push(spec.unwrap_or_else(|error| panic!("{error}")));
        self
    }
}

impl<N> Default for TestBuilder<N> {
    fn default() -> Self {
        Self {
            services: Vec::new(),
            restart_error: None,
            n_attempts: Arc::default(),
            steps: Arc::default(),
            node: PhantomData,
        }
    }
}

impl<N> Clone for TestBuilder<N> {
    fn clone(&self) -> Self {
        let n_attempts = Arc::clone(&self.n_attempts);
        Self {
            services: self.services.clone(),
            restart_error: self.restart_error.clone(),
            n_attempts,
            steps: Arc::clone(&self.steps),
            node: PhantomData,
        }
    }
}

impl<N> fmt::Debug for TestBuilder<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestBuilder").field("services", &self.services).finish_non_exhaustive()
    }
}
