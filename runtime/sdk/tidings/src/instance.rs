//! A program as a service instance.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::{env, fs, process};

use axum::Router;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::instance::directory::DataDir;
use tidings_actors::instance::rpcs::{Program, host_name};
use tidings_actors::instance::uplink::SecretSource;
use tidings_actors::instance::{self, InstanceOptions, RunningInstance};
use tidings_actors::process::ProcessHandle;
use tidings_actors::service::ServiceSpec;
use tidings_api::{CheckInfo, Language};
use tidings_config::config::Config;
use tidings_http::server::{BindError, RunningServer, ServerOptions};

use crate::error::{Error, Result};
use crate::process::Process;

/// A process that runs services for the nodes of a cluster.
#[derive(Debug)]
struct Instance(RunningInstance);

/// Starts an instance, and waits until a node has admitted it.
pub(crate) async fn start(
    config: &Config,
    data: DataDir,
    services: Vec<ServiceSpec>,
) -> Result<Box<dyn Process>> {
    let secret = if config.credential_file.as_os_str().is_empty() {
        SecretSource::Value(config.credential.expose().parse().map_err(Error::Credential)?)
    } else {
        SecretSource::File(config.credential_file.clone())
    };
    let connect = config.connect_addresses();
    let drain_timeout = config.node.drain_timeout;
    let program = program(config);
    let options = InstanceOptions { connect, secret, data, program, services, drain_timeout };
    Ok(Box::new(Instance(instance::start(options).await?)))
}

impl Process for Instance {
    fn handle(&self) -> &ProcessHandle {
        self.0.handle.process()
    }

    fn serve(
        &self,
        options: &ServerOptions,
        routes: Router,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<RunningServer, BindError> {
        tidings_http::instance::serve(options, &self.0.handle, routes, shutdown)
    }

    fn instances_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn checks(&self) -> Vec<CheckInfo> {
        self.0.handle.checks()
    }

    fn failed(&self) -> BoxFuture<'_, Error> {
        Box::pin(Error::wait_for_fatal(&self.0.handle))
    }

    fn close_intake(&self) {
        self.0.close_intake();
    }

    fn finish_handlers(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.finish_handlers())
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.0.stop())
    }
}

/// Describes the running program. The parts that the system does not tell stay empty.
fn program(config: &Config) -> Program {
    let executable = env::current_exe().unwrap_or_default();
    let build = || {
        let metadata = fs::metadata(&executable).ok()?;
        let mut hasher = DefaultHasher::new();
        (metadata.len(), metadata.modified().ok()).hash(&mut hasher);
        Some(format!("{:07x}", hasher.finish() >> 36))
    };
    let version = Some(config.program_version.clone()).filter(|it| !it.is_empty()).or_else(build);
    Program {
        name: executable.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        language: Language::Rust,
        version: version.unwrap_or_default(),
        host: host_name(),
        pid: process::id(),
        drain_timeout_ms: config.node.drain_timeout.as_millis().try_into().ok(),
    }
}
