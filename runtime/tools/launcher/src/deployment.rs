//! Starts, scales and restarts the instances of a project, on the nodes of a cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::slice;
use std::time::{Duration, Instant, SystemTime};

use tidings_api::NewTopic;
use tidings_api::routes::CreateTopic;
use tidings_client::NodeClient;
use tidings_config::load::{Options, load, load_from};
use tidings_types::credential::TopicPattern;
use tidings_types::limits::DRAIN_TIMEOUT;
use tidings_types::name::CredentialName;

use crate::cluster::Cluster;
use crate::credentials::Replaced;
use crate::daemon::{Draining, Launch, Stopped};
use crate::error::LaunchError;
use crate::files::{absolute, file_names, make_private_dir};
use crate::instance::{self, Instance, StartRecord};
use crate::name::InstanceName;
use crate::process::NodeCommand;
use crate::project::{Placement, Project, ProjectService, Protocol};
use crate::ready_check::{Cause, NotReady, Started, first_failure, poll_interval};
use crate::{credentials, ports};

/// The time that an instance has to become ready. It is longer than the time after which an instance gives up its
/// search for a node.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the cluster is asked to prepare a service, while its responses get lost.
const PREPARE_TRIES: usize = 3;

/// A project on a cluster. Only its dependencies can start while the nodes do not run.
pub struct Deployment<'a> {
    pub cluster: &'a Cluster,
    pub project: &'a Project,
    /// The function that is called after each step.
    pub on_step: &'a dyn Fn(Step<'_>),
}

/// A step of a deployment.
#[derive(Clone, Copy, Debug)]
pub enum Step<'a> {
    Draining(&'a Draining),
    Stopped(&'a Stopped),
    /// This additional instance starts, to try the new version.
    Surge(&'a InstanceName),
    /// The cluster refuses a service of the instance for this reason. The instance keeps trying.
    Refused {
        instance: &'a InstanceName,
        reason: &'a str,
    },
    /// The instance has become ready, this long after its start.
    Ready {
        instance: &'a InstanceName,
        after: Duration,
    },
    /// The credential had other permissions than the project file.
    PermissionsReplaced(&'a CredentialName),
    /// The credential existed, and the launcher did not have its secret.
    SecretReplaced(&'a CredentialName),
    /// The service is no longer in the project file.
    Revoked(&'a CredentialName),
}

impl Deployment<'_> {
    /// Makes the dependencies match the project file, as [`Self::apply`] does for the services.
    pub async fn apply_dependencies(&self) -> Result<(), LaunchError> {
        let mut instances = self.cluster.instances()?;
        instances.retain(|it| {
            it.is_dependency() || self.service_of(it).is_ok_and(ProjectService::is_dependency)
        });
        let kept = self.remove_surplus(&self.project.dependencies, instances).await?;
        self.update(&self.project.dependencies, &kept).await
    }

    /// Makes credentials and instances match the project file, and waits until all instances are ready. Running
    /// instances stay untouched, unless they are surplus or their settings have changed.
    pub async fn apply(&self) -> Result<(), LaunchError> {
        let mut instances = self.cluster.instances()?;
        instances.retain(|it| !it.is_dependency());
        let kept = self.remove_surplus(&self.project.services, instances).await?;
        self.withdraw_unused_credentials().await?;
        for service in &self.project.services {
            self.provide_topics_and_credential(service).await?;
        }
        self.update(&self.project.services, &kept).await
    }

    /// Removes the instances that these programs do not need, and returns the other instances that run.
    async fn remove_surplus(
        &self,
        programs: &[ProjectService],
        instances: Vec<Instance>,
    ) -> Result<Vec<Instance>, LaunchError> {
        let mut surplus = Vec::new();
        let mut kept = Vec::new();
        for instance in instances {
            let InstanceName { service, number } = &instance.name;
            let port = instance.record()?.port;
            match programs.iter().find(|program| program.name == *service) {
                // Its new port may be the old port of another instance, so all of them stop first.
                Some(service) if service.port_of(*number).is_some_and(|it| Some(it) != port) => {
                    surplus.push(instance);
                }
                Some(service) if *number <= service.n_instances => kept.push(instance),
                _ => surplus.push(instance),
            }
        }
        self.remove(&surplus).await?;
        kept.retain(Instance::is_running);
        Ok(kept)
    }

    /// Starts the missing instances of these programs, and replaces the running ones whose settings have changed.
    /// Afterwards, all of them are ready.
    async fn update(
        &self,
        programs: &[ProjectService],
        running: &[Instance],
    ) -> Result<(), LaunchError> {
        let wanted: Vec<_> =
            programs.iter().flat_map(|it| self.first_instances(it, it.n_instances)).collect();
        let mut current = Vec::new();
        let mut outdated = Vec::new();
        for instance in running.iter().cloned() {
            let record = instance.record()?;
            let has_port = self.service_of(&instance)?.has_port;
            let is_current = has_port == record.port.is_some()
                && self.command(&instance, record.port)?.1 == record;
            if is_current { current.push(instance) } else { outdated.push(instance) }
        }
        self.start_missing(&wanted).await?;
        let (new_versions, others): (Vec<_>, Vec<_>) = current
            .into_iter()
            .partition(|it| outdated.iter().any(|other| other.name.service == it.name.service));
        // An earlier `up` may have left a new version that is not ready. It must not replace further instances.
        self.wait_for_running(&new_versions).await?;
        self.replace_in_turn(&outdated).await?;
        // They may have lost their node a moment ago. They come last, so that a broken service blocks no other deploy.
        self.wait_for_running(&others).await
    }

    /// Starts or stops instances, so that the instances 1 to `n_instances` of the service run.
    pub async fn scale(
        &self,
        service: &ProjectService,
        n_instances: u16,
    ) -> Result<(), LaunchError> {
        if n_instances > 0 {
            self.prepare(service).await?;
        }
        let mut surplus = self.cluster.instances()?;
        surplus.retain(|it| it.name.service == service.name && it.name.number > n_instances);
        self.remove(&surplus).await?;
        self.start_missing(&self.first_instances(service, n_instances)).await
    }

    /// Replaces one instance after the other. It ends at the first instance that does not become ready.
    pub async fn restart(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        self.prepare_all(instances).await?;
        let mut instances = instances.to_vec();
        // A broken program then fails before a working instance is stopped.
        instances.sort_by_cached_key(|it| (it.name.service.clone(), it.is_running()));
        self.replace_in_turn(&instances).await
    }

    /// Starts the instances that do not run, and waits until all these instances are ready.
    pub async fn revive(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        let (running, stopped): (Vec<_>, Vec<_>) =
            instances.iter().cloned().partition(Instance::is_running);
        self.prepare_all(&stopped).await?;
        self.start_missing(&stopped).await?;
        self.wait_for_running(&running).await
    }

    async fn wait_for_running(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        for instance in instances {
            self.wait_until_ready(instance, instance.daemon().resumed(), Instant::now()).await?;
        }
        Ok(())
    }

    fn first_instances(&self, service: &ProjectService, n_instances: u16) -> Vec<Instance> {
        let name = |number| InstanceName { service: service.name.clone(), number };
        (1..=n_instances).map(|number| Instance::new(self.cluster.dir(), name(number))).collect()
    }

    fn service_of(&self, instance: &Instance) -> Result<&ProjectService, LaunchError> {
        self.project.service(instance.name.service.as_str())
    }

    async fn prepare_all(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        let names: BTreeSet<_> = instances.iter().map(|it| it.name.service.as_str()).collect();
        for name in names {
            self.prepare(self.project.service(name)?).await?;
        }
        Ok(())
    }

    /// Finds a missing program or an unreachable cluster before any instance is stopped.
    async fn prepare(&self, service: &ProjectService) -> Result<(), LaunchError> {
        service.check_program()?;
        if service.is_dependency() {
            return Ok(());
        }
        self.provide_topics_and_credential(service).await
    }

    async fn provide_topics_and_credential(
        &self,
        service: &ProjectService,
    ) -> Result<(), LaunchError> {
        let file = self.cluster.credentials_dir().join(service.name.as_str());
        let replaced = provide(|| self.cluster.client(), service, &file).await?;
        if replaced.permissions {
            (self.on_step)(Step::PermissionsReplaced(&service.name));
        }
        if replaced.secret {
            (self.on_step)(Step::SecretReplaced(&service.name));
        }
        Ok(())
    }

    async fn withdraw_unused_credentials(&self) -> Result<(), LaunchError> {
        let dir = self.cluster.credentials_dir();
        let unused = file_names(&dir)?.into_iter().filter(|it| self.project.service(it).is_err());
        for name in unused.filter_map(|name| CredentialName::new(name).ok()) {
            credentials::withdraw(&self.cluster.client()?, &name, &dir.join(name.as_str())).await?;
            (self.on_step)(Step::Revoked(&name));
        }
        Ok(())
    }

    /// Replaces the instances one at a time. The instances of each service must be adjacent.
    async fn replace_in_turn(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        for of_service in instances.chunk_by(|a, b| a.name.service == b.name.service) {
            let surge = self.surge_instance(of_service)?;
            let replace = async {
                if let Some(instance) = &surge {
                    (self.on_step)(Step::Surge(&instance.name));
                    // The next port of the project file may belong to another service.
                    let has_port = self.service_of(instance)?.has_port;
                    let launch =
                        self.start(instance, has_port.then(|| self.free_port()).transpose()?)?;
                    let ready = self.wait_until_ready(instance, launch, Instant::now()).await;
                    ready.map_err(|cause| LaunchError::SurgeFailed {
                        log: instance.daemon().log_file(),
                        cause: Box::new(cause),
                    })?;
                }
                self.stop_and_start(of_service).await
            };
            let replaced = replace.await;
            self.remove(surge.as_slice()).await?;
            replaced?;
        }
        Ok(())
    }

    /// An additional instance, unless the first of these instances is stopped and so can try the new version itself.
    fn surge_instance(&self, replaced: &[Instance]) -> Result<Option<Instance>, LaunchError> {
        let Some(first) = replaced.first().filter(|it| it.is_running()) else { return Ok(None) };
        let service = self.service_of(first)?;
        let last =
            self.cluster.instances()?.into_iter().rfind(|it| it.name.service == service.name);
        let number = last.map_or(0, |it| it.name.number).max(service.n_instances) + 1;
        let name = InstanceName { service: service.name.clone(), number };
        Ok(service.has_surge.then(|| Instance::new(self.cluster.dir(), name)))
    }

    async fn stop_and_start(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        for instance in instances.iter().map(slice::from_ref) {
            self.stop(instance).await?;
            self.start_missing(instance).await?;
        }
        Ok(())
    }

    async fn remove(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        self.stop(instances).await?;
        instances.iter().try_for_each(Instance::forget)
    }

    async fn stop(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        let client = self.cluster.client().ok();
        let on_draining = |draining: Draining| (self.on_step)(Step::Draining(&draining));
        let stopped = instance::stop(instances, client.as_ref(), on_draining).await?;
        for stopped in stopped.iter().filter(|it| it.signal.is_some()) {
            (self.on_step)(Step::Stopped(stopped));
        }
        Ok(())
    }

    /// Starts the instances that do not run, all at once. Returns the first failure after each of
    /// them is ready or has failed.
    async fn start_missing(&self, instances: &[Instance]) -> Result<(), LaunchError> {
        let began = Instant::now();
        let mut launches = Vec::new();
        for instance in instances.iter().filter(|instance| !instance.is_running()) {
            let has_port = self.service_of(instance)?.has_port;
            let port = has_port.then(|| self.choose_port(instance)).transpose()?;
            launches.push((instance, self.start(instance, port)?));
        }
        let mut result = Ok(());
        for (instance, launch) in launches {
            let ready = self.wait_until_ready(instance, launch, began).await;
            result = result.and(ready);
        }
        result
    }

    fn start(&self, instance: &Instance, port: Option<u16>) -> Result<Launch, LaunchError> {
        let (command, record) = self.command(instance, port)?;
        instance.write_record(&record)?;
        if record.is_dependency {
            make_private_dir(&instance.daemon().data_dir())?;
        }
        instance.daemon().start(command)
    }

    /// The port from the project file, or else the port of the last start, or else a free port.
    fn choose_port(&self, instance: &Instance) -> Result<u16, LaunchError> {
        if let Some(port) = self.service_of(instance)?.port_of(instance.name.number) {
            let instance = instance.name.clone();
            let in_use = |cause| LaunchError::InstancePortInUse { instance, port, cause };
            return ports::listen(port).map(|_| port).map_err(in_use);
        }
        let last = instance.record().ok().and_then(|record| record.port);
        if let Some(port) = last.filter(|port| ports::listen(*port).is_ok()) {
            return Ok(port);
        }
        self.free_port()
    }

    fn free_port(&self) -> Result<u16, LaunchError> {
        // An instance that is starting has not opened its port yet.
        let records = self.cluster.instances()?.into_iter().map(|other| other.record());
        let taken = records.filter_map(|record| record.map(|it| it.port).transpose());
        ports::choose_except(&taken.collect::<Result<Vec<_>, LaunchError>>()?)
    }

    fn command(
        &self,
        instance: &Instance,
        port: Option<u16>,
    ) -> Result<(NodeCommand, StartRecord), LaunchError> {
        let service = self.service_of(instance)?;
        let daemon = instance.daemon();
        let file = absolute(&self.cluster.credentials_dir().join(service.name.as_str()))?;
        let connect = match service.protocol {
            Protocol::Instance => self.cluster.instances_addresses(),
            Protocol::Http => vec![self.cluster.servers()],
            Protocol::None => Vec::new(),
        };
        let command = service.command(Placement {
            connect: &connect,
            credential_file: &file,
            port,
            data_dir: &absolute(&daemon.data_dir())?,
            log: &daemon.log_file(),
        });
        let command = service.with_secret(command, &file)?;
        let record = StartRecord {
            port,
            checks: service.ready_checks(port),
            is_dependency: service.is_dependency(),
            stop_signal: service.stop_signal,
            drain_timeout: drain_timeout(service),
            program: service.program.clone(),
            arguments: service.arguments.clone(),
            variables: command.variables.clone(),
        };
        Ok((command, record))
    }

    async fn wait_until_ready(
        &self,
        instance: &Instance,
        mut launch: Launch,
        began: Instant,
    ) -> Result<(), LaunchError> {
        let client = self.cluster.client()?;
        let checks = instance.record()?.checks;
        let dir = self.cluster.dir().to_owned();
        let name = instance.name.clone();
        let mut has_told_refusal = false;
        loop {
            // A child stops running a moment before it has a status, so only its status counts.
            let status = launch.ended()?;
            if status.is_some() || launch.pid().is_none() && instance.daemon().started().is_none() {
                let log = launch.quoted_log();
                return Err(LaunchError::InstanceEnded { dir, instance: name, status, log });
            }
            let launched =
                launch.pid().map(|pid| Started { pid, at: SystemTime::now() - began.elapsed() });
            let Some(process) = launched.or_else(|| instance.daemon().started()) else { continue };
            let Some(NotReady { cause, detail, .. }) =
                first_failure(&checks, process, &client).await
            else {
                (self.on_step)(Step::Ready { instance: &name, after: began.elapsed() });
                return Ok(());
            };
            match cause {
                Cause::InstanceRefused => {
                    // The next `up` then starts it again, and waits for it.
                    instance::stop(slice::from_ref(instance), None, drop).await?;
                    return Err(LaunchError::InstanceRefused {
                        dir,
                        instance: name,
                        reason: detail,
                    });
                }
                Cause::ClientRefused if !has_told_refusal => {
                    (self.on_step)(Step::Refused { instance: &name, reason: &detail });
                    has_told_refusal = true;
                }
                Cause::ClientRefused | Cause::Pending => {}
            }
            if began.elapsed() > READY_TIMEOUT {
                let reason = format!("after {READY_TIMEOUT:?}: {detail}");
                let log = launch.quoted_log();
                return Err(LaunchError::InstanceNotReady { dir, instance: name, reason, log });
            }
            tokio::time::sleep(poll_interval(&checks)).await;
        }
    }
}

/// Creates the topics and the credential of a service, and leaves the secret in `file`.
///
/// A node can die or hang during a request. All these requests may be repeated, so each further try takes a new client,
/// which looks for a node that answers.
///
/// # Errors
/// [`LaunchError::Client`] and [`LaunchError::File`].
pub async fn provide(
    new_client: impl Fn() -> Result<NodeClient, LaunchError>,
    service: &ProjectService,
    file: &Path,
) -> Result<Replaced, LaunchError> {
    for _ in 1..PREPARE_TRIES {
        match try_to_provide(&new_client()?, service, file).await {
            Err(LaunchError::Client(error)) if error.is_outcome_unknown() => {}
            result => return result,
        }
    }
    try_to_provide(&new_client()?, service, file).await
}

async fn try_to_provide(
    client: &NodeClient,
    service: &ProjectService,
    file: &Path,
) -> Result<Replaced, LaunchError> {
    create_topics(client, service).await?;
    credentials::provide(client, service, file).await
}

/// Creates the topics that a client of the HTTP API may read. Without a library, it does not create them itself.
///
/// # Errors
/// [`LaunchError::Client`].
pub async fn create_topics(
    client: &NodeClient,
    service: &ProjectService,
) -> Result<(), LaunchError> {
    if service.protocol == Protocol::Instance {
        return Ok(());
    }
    // The nodes make internal topics themselves, such as the topic for the ticks of a group.
    let public = service.permissions.consume.values().flatten().filter(|it| !it.is_internal());
    for name in public.filter_map(TopicPattern::name) {
        client.call(CreateTopic::request(&NewTopic { name: name.to_string() })).await?;
    }
    Ok(())
}

/// The longest `node.drain_timeout` that the program may read: from `env`, or from inherited variables.
fn drain_timeout(service: &ProjectService) -> Duration {
    let file = service.env.get("TIDINGS_CONFIG").map(|file| service.work_dir.join(file));
    let variables: Vec<_> = service.env.iter().map(|(name, it)| (name.into(), it.into())).collect();
    let own = load_from(&Options::with_file(file).for_client(), &variables);
    // The program itself reports settings that are wrong.
    let loaded = [own, load(Options::default().for_client())].into_iter().flatten();
    loaded.map(|loaded| loaded.config.node.drain_timeout).max().unwrap_or(DRAIN_TIMEOUT)
}
