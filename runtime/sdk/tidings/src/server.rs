//! A program as a node, which needs the feature `server`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::process::ProcessHandle;
use tidings_actors::service::ServiceSpec;
use tidings_admin::{Admin, Recorder};
use tidings_api::CheckInfo;
use tidings_config::config::{Config, RetentionConfig, Secret, TimeoutProfile};
use tidings_http::server::{BindError, RunningServer, ServerOptions};
use tidings_http::waiting;
use tidings_node::lifecycle::{ClusterOptions, NodeOptions, RunningNode, start};
use tidings_types::retention::Retention;
use tidings_types::version::ClusterVersion;
use tokio::sync::{oneshot, watch};

use crate::error::{Error, Result};
use crate::http::server_options;
use crate::process::Process;

/// The node that a program starts unless it is an instance.
#[derive(Default)]
pub(crate) struct Server {
    pub(crate) extensions: Vec<Extension>,
    /// Why the start waits for a repair, once it does.
    pub(crate) start_problem: watch::Sender<Option<String>>,
}

/// Changes the options with which the node starts.
type Extension = Box<dyn FnOnce(&mut NodeOptions) -> Result<()> + Send>;

/// A process that stores events.
#[derive(Debug)]
pub(crate) struct EmbeddedNode {
    node: RunningNode,
    pub(crate) admin: Arc<Admin>,
    /// The setting `http.token`.
    token: Secret,
}

impl Server {
    /// Starts the node with its services.
    pub(crate) async fn start(
        self,
        config: &Config,
        services: Vec<ServiceSpec>,
    ) -> Result<Box<dyn Process>> {
        let RetentionConfig { age, bytes, archive_after, wipe_within, .. } = config.retention;
        let node = config.node.id;
        let cluster = &config.cluster;
        let cluster = cluster.own_address(node).map(|address| ClusterOptions {
            nodes: cluster.nodes.clone(),
            address: address.to_owned(),
            proxies: cluster.proxies.clone(),
            partition_file: Some(cluster.partition_file.clone())
                .filter(|file| !file.as_os_str().is_empty()),
            certs: cluster.certs.clone(),
        });
        // A size of 0 lets the node choose.
        let chosen =
            |n_bytes: u64| (n_bytes > 0).then(|| usize::try_from(n_bytes).unwrap_or(usize::MAX));
        let recorder = Arc::<Recorder>::default();
        let mut options = NodeOptions {
            node,
            cluster,
            instances: config.instances.listen,
            services,
            version_max: config
                .cluster
                .version_max
                .map_or(ClusterVersion::NEWEST, |it| it.min(ClusterVersion::NEWEST)),
            relaxed: config.replica.timeouts == TimeoutProfile::Relaxed,
            drain_timeout: config.node.drain_timeout,
            memory_bytes: chosen(config.node.memory),
            payload_bytes: chosen(config.delivery.bytes),
            store_memory_bytes: chosen(config.node.store_memory),
            retention: Retention { age, bytes, archive_after, ..Retention::FOREVER },
            wipe_within,
            step_history: config.retention.step_history,
            scrub_interval: config.node.scrub_interval,
            observer: Arc::<Recorder>::clone(&recorder),
            start_problem: self.start_problem.clone(),
            ..NodeOptions::new(&config.node.data_dir)
        };
        for extension in self.extensions {
            extension(&mut options)?;
        }
        let node = start_and_explain(options, config).await?;
        let admin = Admin::start(&node.handle, recorder);
        Ok(Box::new(EmbeddedNode { node, admin, token: config.http.token.clone() }))
    }
}

/// Starts the node. While it waits for a repair, its HTTP port says why.
async fn start_and_explain(options: NodeOptions, config: &Config) -> Result<RunningNode> {
    let mut problem = options.start_problem.subscribe();
    let mut starting = start(options);
    tokio::select! {
        started = &mut starting => return Ok(started?),
        Ok(()) = problem.changed() => {}
    }
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = Box::pin(async move { drop(stopped.await) });
    let server = waiting::serve(&server_options(config), problem, shutdown)?;
    let started = starting.await;
    drop(stop);
    server.ended().await;
    Ok(started?)
}

impl Process for EmbeddedNode {
    fn handle(&self) -> &ProcessHandle {
        self.node.handle.process()
    }

    fn serve(
        &self,
        options: &ServerOptions,
        routes: Router,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<RunningServer, BindError> {
        let token = (!self.token.is_empty()).then(|| self.token.expose());
        tidings_gateway::serve::serve(options, token, Arc::clone(&self.admin), routes, shutdown)
    }

    fn instances_addr(&self) -> Option<SocketAddr> {
        self.node.instances_addr()
    }

    fn checks(&self) -> Vec<CheckInfo> {
        self.admin.health().checks()
    }

    fn failed(&self) -> BoxFuture<'_, Error> {
        Box::pin(async { Error::Service(self.node.handle.service_failure().await) })
    }

    fn close_intake(&self) {
        self.node.close_intake();
    }

    fn finish_handlers(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.node.finish_handlers())
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.node.stop())
    }
}
