//! Builder for a node, and the running node.

use std::fmt;
use std::future::{pending, ready};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::instance::directory::DataDir;
use tidings_actors::process::ProcessHandle;
use tidings_actors::service::ServiceSpec;
use tidings_actors::telemetry::handler_journal::HandlerJournal;
use tidings_config::config::{Config, LogConfig};
use tidings_config::error::ConfigError;

use crate::context::{Probes, SERVICES_DIR, ServiceContext};
use crate::error::{Error, Result, ServiceFailure};
use crate::failure::{Failure, Handled};
use crate::http::{Http, Routes};
use crate::plan::{Restart, task_spec};
use crate::process::Process;
use crate::publish::Publisher;
use crate::server::Server;
use crate::service::{PlanError, Service, node_task, spec};
use crate::signals::ShutdownSignal;
use crate::{instance, logging};

/// Builder for a node: one process with its log, HTTP API and services.
///
/// With `TIDINGS_CONNECT` and `TIDINGS_CREDENTIAL` set, the same program is a *service instance*: it runs its services
/// against a cluster, and has no log, vote or ID of its own. Without the `server` feature, it can only be an instance.
///
/// ```no_run
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
/// # struct UserSignedUp { user_id: Uuid }
/// # struct Welcome;
/// # impl Service for Welcome {
/// #     const NAME: &'static str = "welcome";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::user_signed_up) }
/// # }
/// # impl Welcome {
/// #     async fn user_signed_up(&mut self, _: UserSignedUp, _: &mut Cx) -> Handled { Ok(()) }
/// # }
/// #[tokio::main]
/// async fn main() -> tidings::Result<()> {
///     Node::from_env()?.service(|| Welcome).run().await
/// }
/// ```
pub struct Node {
    pub(crate) config: Config,
    data: DataDir,
    services: Vec<Result<ServiceSpec, PlanError>>,
    escalate_after: Option<Duration>,
    probes: Result<Probes>,
    pub(crate) server: Server,
    routes: Routes,
}

impl Node {
    /// Reads the configuration from `TIDINGS_*` variables and from the file that `TIDINGS_CONFIG`
    /// names.
    ///
    /// By default, data is stored in `./.tidings` and HTTP listens on `127.0.0.1:7270`.
    ///
    /// # Errors
    /// [`Error::Config`] if the configuration is invalid. The error names the setting and its source.
    pub fn from_env() -> Result<Self> {
        crate::config::from_env().map(Self::with)
    }

    /// Creates a builder with this configuration.
    pub fn with(config: Config) -> Self {
        let socket = &config.log.handlers;
        let journal = || match HandlerJournal::connect(socket) {
            Ok(journal) => Ok(Probes { journal: Some(Arc::new(journal)), ..Probes::default() }),
            Err(source) => Err(Error::Handlers { socket: socket.clone(), source }),
        };
        let probes = if socket.as_os_str().is_empty() { Ok(Probes::default()) } else { journal() };
        let data = if config.is_instance() && config.node.data_dir.as_os_str().is_empty() {
            DataDir::temporary()
        } else {
            DataDir::Durable(config.node.data_dir.clone())
        };
        Self {
            config,
            data,
            services: Vec::new(),
            escalate_after: None,
            probes,
            server: Server::default(),
            routes: Routes::default(),
        }
    }

    /// The node's data directory. It might not exist until the node starts. An instance without `node.data_dir` uses a
    /// temporary directory, which is deleted when it stops.
    pub fn data_dir(&self) -> PathBuf {
        self.data.path().to_owned()
    }

    /// Directory for data that services derive from events, as in
    /// [`Cx::data_dir`](crate::cx::Cx::data_dir).
    pub fn services_dir(&self) -> PathBuf {
        self.data.path().join(SERVICES_DIR)
    }

    /// Adds a service. The closure creates a new value for each worker and after each restart.
    #[must_use]
    pub fn service<S: Service>(self, new_service: impl Fn() -> S + Send + Sync + 'static) -> Self {
        self.service_with(move |_| ready(Ok(new_service())))
    }

    /// Adds a service whose constructor is async, can fail, or needs information about its process.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # struct Mail { smtp: Smtp }
    /// # impl Service for Mail { const NAME: &'static str = "mail"; fn plan(plan: Plan<Self>) -> Plan<Self> { plan } }
    /// # struct Smtp;
    /// # impl Smtp { async fn connect(_: &str) -> std::io::Result<Self> { Ok(Self) } }
    /// # fn example(node: Node) -> Node {
    /// node.service_with(|_| async { Ok(Mail { smtp: Smtp::connect("localhost:25").await? }) })
    /// # }
    /// ```
    ///
    /// The closure is called for each worker and after each restart. All workers start at the same time, and a worker
    /// receives no events until its value is built. The process is not ready while it waits for the first worker.
    ///
    /// An error, a panic or a wait of more than 30 s crashes the worker, which restarts forever with a backoff of at
    /// most 10 s. Meanwhile, events wait or go to other processes, `tidings status` shows the error, and an instance
    /// without a worker is not ready. The constructor therefore does not need its own retries.
    #[must_use]
    pub fn service_with<S, F>(
        mut self,
        new_service: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Service,
        F: Future<Output = Result<S, Failure>> + Send + 'static,
    {
        let probes = self.probes.as_ref().cloned().unwrap_or_default();
        let is_durable = matches!(self.data, DataDir::Durable(_));
        let service = spec(new_service, probes).and_then(|service| match service.restart_error {
            Some(error) if is_durable => Err(error),
            _ => Ok(service.spec),
        });
        self.services.push(service);
        self
    }

    /// Adds a task that is not part of any service, such as a poller. The closure can capture values.
    ///
    /// It is supervised like a [service's task](crate::plan::Plan::task): an error or a panic is a crash, after which
    /// it restarts with backoff, if `restart` allows it.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # fn example(node: Node, orders: std::sync::Arc<std::sync::Mutex<Vec<u64>>>) -> Node {
    /// node.task("sweeper", Restart::Permanent, move |_| {
    ///     let orders = orders.clone();
    ///     async move {
    ///         tokio::time::sleep(5.secs()).await;
    ///         println!("{} orders", orders.lock().unwrap().len());
    ///         Ok(())
    ///     }
    /// })
    /// # }
    /// ```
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
        self.services.push(node_task(task_spec(name, restart, run)));
        self
    }

    /// Like [`Plan::escalate_after`](crate::plan::Plan::escalate_after), for all [tasks](Self::task) of this node, and
    /// for all services whose plans don't set their own limit.
    #[must_use]
    pub const fn escalate_after(mut self, limit: Duration) -> Self {
        self.escalate_after = Some(limit);
        self
    }

    /// Adds HTTP routes to the node's address. `/v1`, `/ui`, `/metrics`, `/livez`, `/readyz` and `/startupz` are
    /// reserved. If `http.routes_listen` is set, a second address serves only these routes, to anyone.
    ///
    /// Routes run on the same threads as the services. The closure is called once the node has started. Events that
    /// routes publish are attributed to the service that was added before them.
    #[must_use]
    pub fn routes(
        mut self,
        routes: impl FnOnce(Publisher) -> axum::Router + Send + 'static,
    ) -> Self {
        let service = self.services.iter().flatten().rfind(|service| service.is_subscriber());
        let source = service.map_or_else(|| "http".to_owned(), |service| service.group.to_string());
        self.routes.add(source, routes);
        self
    }

    /// Runs the node until SIGTERM or Ctrl-C, then shuts it down gracefully. Unfinished events are redelivered at the
    /// next start. Logs to standard error according to `log.level` and `log.format`, unless the program has set up its
    /// own logging.
    ///
    /// The process exits no later than 2 s after `node.drain_timeout`, even if a handler blocks all threads. A second
    /// signal exits immediately, with code 128 plus the signal's number.
    ///
    /// A node that conflicts with its cluster exits with code 78, which tells a service manager not to restart it. This
    /// happens if the node has halted or was removed, or if it belongs to a cluster but has no `[cluster]` settings.
    ///
    /// # Errors
    /// At startup, any error from [`start`](Self::start), [`Error::LogLevel`] or [`Error::Signals`]. After that, any
    /// error from [`Running::failed`]. An instance whose service [hangs](ServiceFailure::Hangs) cannot return, and
    /// exits with code 1.
    pub async fn run(self) -> Result<()> {
        // Listens first, so that a signal during the start is not lost.
        let drain_timeout = self.config.node.drain_timeout;
        let mut signal = ShutdownSignal::listen(drain_timeout).map_err(Error::Signals)?;
        if !tracing::dispatcher::has_been_set() {
            let LogConfig { level, format, .. } = &self.config.log;
            logging::start(level, *format).map_err(Error::LogLevel)?;
        }
        let data = self.data_dir();
        let is_instance = self.config.is_instance();
        let mut start_problem = self.server.start_problem.subscribe();
        // An instance can wait long for a node, and a node for a repair. Neither has anything to finish yet.
        let interrupted = async {
            let is_waiting = is_instance || start_problem.changed().await.is_ok();
            if is_waiting { signal.wait().await } else { pending().await }
        };
        let started = tokio::select! {
            started = self.start() => started,
            () = interrupted => return Ok(()),
        };
        let running = started.inspect_err(|error| {
            if error.contradicts_cluster() {
                // The exit code says the same, if nothing can be written.
                let _ = writeln!(io::stderr(), "Error: {error}");
                std::process::exit(ConfigError::EXIT.into());
            }
        })?;
        let routes = running.routes_addr();
        let routes = routes.map_or_else(String::new, |at| format!("   routes: http://{at}"));
        let started = format!("listening: {}{routes}", running.url());
        // A node works without a log, for example on a full disk.
        let _ = if is_instance {
            writeln!(io::stderr(), "{started}   instance: {}", running.process.handle().id())
        } else {
            writeln!(io::stderr(), "{started}   data: {}", data.display())
        };
        running.process.handle().core().spawn(exit_if_hanging(running.process.handle().clone()));
        let ended = tokio::select! {
            () = signal.wait() => Ok(()),
            error = running.failed() => Err(error),
        };
        running.stop().await;
        ended
    }

    /// Starts the node. Its services run on the caller's runtime.
    ///
    /// # Errors
    /// - [`Error::Plan`] if a service's plan is invalid.
    /// - [`Error::Start`] if the data directory or the cluster settings cannot be used.
    /// - [`Error::Instance`] if an instance cannot use its data directory, if its credential is rejected, or if no node
    ///   admits it within 30 s.
    /// - [`Error::Credential`] if an instance's credential is malformed.
    /// - [`Error::Tracing`] if the OpenTelemetry variables are invalid.
    /// - [`Error::NoServer`] if the program is not configured as an instance, and was built without the `server`
    ///   feature.
    /// - [`Error::Http`] if the HTTP address cannot be used.
    /// - [`Error::Bridge`] or [`Error::Broker`] if the configuration names a broker, an outbox or a
    ///   webhook that this program cannot use.
    pub async fn start(self) -> Result<Running> {
        self.probes?;
        #[cfg(feature = "otel")]
        crate::otel::start().map_err(Error::Tracing)?;
        if let Some((kind, name)) = self.config.bridge_tables().next() {
            let reason = "this program runs no bridges; add `.bridges()?` to its node".to_owned();
            return Err(Error::Bridge { table: format!("{kind}.{name}"), reason });
        }
        if self.config.broker.is_set() || self.config.cell.is_set() {
            let reason = "this program connects to no broker; add `.bridges()?` to its node";
            return Err(Error::Broker { reason: reason.to_owned() });
        }
        let mut services = self.services.into_iter().collect::<Result<Vec<_>, _>>()?;
        for service in &mut services {
            service.escalate_after = service.escalate_after.or(self.escalate_after);
        }
        let process = if self.config.is_instance() {
            instance::start(&self.config, self.data, services).await?
        } else {
            self.server.start(&self.config, services).await?
        };
        let http = match Http::start(&self.config, &*process, self.routes) {
            Ok(http) => http,
            Err(error) => {
                process.stop().await;
                return Err(error);
            }
        };
        Ok(Running { process, http })
    }
}

/// Ends the process if a service hangs. A runtime with a blocked thread cannot be shut down, so `main` would never end.
async fn exit_if_hanging(process: ProcessHandle) {
    if let failure @ ServiceFailure::Hangs { .. } = process.service_failure().await {
        // The exit code says the same, if nothing can be written.
        let _ = writeln!(io::stderr(), "Error: {failure}");
        std::process::exit(1);
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("config", &self.config)
            .field("services", &self.services)
            .finish_non_exhaustive()
    }
}

/// A running node or instance.
#[derive(Debug)]
pub struct Running {
    pub(crate) process: Box<dyn Process>,
    http: Http,
}

impl Running {
    /// Address that serves only service routes, if `http.routes_listen` is set.
    pub const fn routes_addr(&self) -> Option<SocketAddr> {
        self.http.server.routes_addr()
    }

    /// Address on which HTTP listens.
    pub const fn addr(&self) -> SocketAddr {
        self.http.server.local_addr()
    }

    /// URL of that address: `http://…`, or `https://…` if `http.tls_cert` is set.
    pub fn url(&self) -> String {
        self.http.server.url()
    }

    /// Address on which this node admits instances, if `instances.listen` is set.
    pub fn instances_addr(&self) -> Option<SocketAddr> {
        self.process.instances_addr()
    }

    /// Whether `/readyz` succeeds.
    pub fn is_ready(&self) -> bool {
        self.process.checks().iter().all(|check| check.ok)
    }

    /// Waits for a failure that only a new process can recover from: the cluster permanently rejects this instance
    /// ([`Error::Refused`]), or a service fails ([`Error::Service`]). The program should then [stop](Self::stop) the
    /// node and exit with the error, as [`Node::run`] does. Until it does, `/livez` fails.
    pub async fn failed(&self) -> Error {
        self.process.failed().await
    }

    /// Returns a publisher.
    pub fn publisher(&self) -> Publisher {
        Publisher::new(self.process.handle().clone(), "program")
    }

    /// Shuts the node down gracefully: rejects new requests, waits for in-flight requests and handlers, and commits
    /// their outcomes.
    pub async fn stop(self) {
        self.process.close_intake();
        // Both at once, because they share the time that a shutdown may take.
        tokio::join!(self.http.stop(), self.process.finish_handlers());
        self.process.stop().await;
        #[cfg(feature = "otel")]
        crate::otel::flush().await;
    }
}
