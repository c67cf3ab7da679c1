//! The processes of a run: its nodes, the instances of its services, and the proxies between them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use tidings_command::error::CliError;
use tidings_config::nodes::show_nodes;
use tidings_launcher::ports;
use tidings_launcher::project::{Placement, Project, ProjectService, Protocol};
use tidings_launcher::temporary::TemporaryNode;

use crate::harness::nemesis::{Dependency, NodeSetup, ServiceSetup, System};
use crate::verify::setup::{Dir, file_failed};

/// A service that a run starts as instances.
pub(super) struct Deployment {
    pub(super) service: ProjectService,
    /// The most instances that run at one time.
    pub(super) n_instances_max: u16,
    /// The version that replaces it during the run.
    pub(super) new_version: Option<ProjectService>,
    /// The version that runs beside it for a while.
    pub(super) canary: Option<ProjectService>,
}

/// Builds a [`System`], first its nodes and then its instances.
pub(super) struct Builder<'a> {
    pub(super) dir: &'a Dir,
    /// The path after which the logs of the processes are named.
    pub(super) log: &'a Path,
    /// Whether links go through proxies.
    pub(super) has_proxies: bool,
    pub(super) nodes: &'a [TemporaryNode],
    /// The project, whose dependencies have the ports of this run.
    pub(super) project: Option<&'a Project>,
    pub(super) system: System,
}

impl Builder<'_> {
    /// Connects the nodes, and adds the dependencies and the instances.
    pub(super) fn build(mut self, deployments: Vec<Deployment>) -> Result<System, CliError> {
        if let Some(project) = self.project {
            self.add_project(project)?;
        }
        for (number, node) in (1..).zip(self.nodes) {
            let mut proxies = BTreeMap::new();
            // The larger id dials.
            let dialled = if self.has_proxies { 1..number } else { 0..0 };
            for (peer_number, peer) in dialled.zip(self.nodes) {
                let target = peer.cluster.address.parse().expect("nodes listen on loopback");
                proxies.insert(peer.id, self.route(number, peer_number, target)?);
            }
            let Some(setup) = self.system.processes.get_mut(number as usize - 1) else { continue };
            let mut command =
                setup.command.clone().setting("cluster.proxies", show_nodes(&proxies));
            if !deployments.is_empty() {
                command = command.setting("instances.listen", node.instances_address());
            }
            setup.command = command;
        }
        let n_instances =
            deployments.iter().map(|it| it.n_instances_max + u16::from(it.canary.is_some())).sum();
        let mut ports = free_ports(n_instances, self.nodes, self.project)?.into_iter();
        for Deployment { service, n_instances_max, new_version, canary } in deployments {
            let credential_file = self.dir.scratch().join(format!("{}.secret", service.name));
            let first = self.next_number();
            for (number, port) in (1..=n_instances_max).zip(&mut ports) {
                let name = format!("{}.{number}", service.name);
                self.add_instance(&service, new_version.as_ref(), name, port, &credential_file)?;
            }
            let processes = first..self.next_number();
            for (canary, port) in canary.iter().zip(&mut ports) {
                self.add_instance(
                    canary,
                    None,
                    format!("{}.canary", service.name),
                    port,
                    &credential_file,
                )?;
            }
            let canary = canary.map(|_| processes.end);
            self.system.services.push(ServiceSetup { service, credential_file, processes, canary });
        }
        Ok(self.system)
    }

    fn add_project(&mut self, project: &Project) -> Result<(), CliError> {
        for node in &mut self.system.processes {
            node.command.variables.extend(project.node_variables.clone());
        }
        self.system.setup.clone_from(&project.setup);
        for program in &project.dependencies {
            program.check_program()?;
            let name = program.name.to_string();
            let port = program.first_port;
            let data_dir = &std::path::absolute(self.dir.data().join(format!("{name}.1")))?;
            fs::create_dir_all(data_dir).map_err(|error| file_failed(data_dir, &error))?;
            let log = &self.log.with_extension(format!("{name}.1.log"));
            File::create(log).map_err(|error| file_failed(log, &error))?;
            let place =
                Placement { connect: &[], credential_file: Path::new(""), port, data_dir, log };
            self.system.dependencies.push(Dependency {
                name,
                command: program.command(place).attached(&std::env::current_exe()?),
                checks: program.ready_checks(port),
                stop_signal: program.stop_signal,
                process: None,
            });
        }
        Ok(())
    }

    fn add_instance(
        &mut self,
        service: &ProjectService,
        new_version: Option<&ProjectService>,
        name: String,
        port: u16,
        credential_file: &Path,
    ) -> Result<(), CliError> {
        let process = self.next_number();
        let mut connect = Vec::new();
        for (node_number, node) in (1..).zip(self.nodes) {
            let (scheme, target) = match service.protocol {
                Protocol::Instance => ("", node.instances_address()),
                Protocol::Http => ("http://", (Ipv4Addr::LOCALHOST, node.port).into()),
                Protocol::None => continue,
            };
            connect.push(format!("{scheme}{}", self.route(process, node_number, target)?));
        }
        if service.protocol == Protocol::Http {
            // A client stays with its first node, and the faults of each node should hit some client.
            connect.rotate_left(process as usize % usize::from(self.system.n_first));
        }
        // The path of a socket must be short, so it does not have the name of the service.
        let journal = self.dir.scratch().join(format!("{process}.sock"));
        let data = std::path::absolute(self.dir.data().join(&name))?;
        let log = self.log.with_extension(format!("{name}.log"));
        File::create(&log).map_err(|error| file_failed(&log, &error))?;
        let place = Placement {
            connect: &connect,
            credential_file,
            port: service.has_port.then_some(port),
            data_dir: &data,
            log: &log,
        };
        let tidings = std::env::current_exe()?;
        let command_of = |version: &ProjectService| {
            let mut command = version.command(place).setting("log.handlers", journal.display());
            // A killed instance cannot delete its temporary directory.
            let scratch = self.dir.scratch().display().to_string();
            command.variables.insert(0, ("TMPDIR".to_owned(), scratch));
            command.attached(&tidings)
        };
        let command = command_of(service);
        let new_version = new_version.map(command_of);
        let checks = service.ready_checks(place.port);
        self.system.processes.push(NodeSetup {
            name,
            command,
            new_version,
            port,
            checks,
            journal,
            data,
        });
        Ok(())
    }

    /// The address that the process `from` dials to reach the port `target` of the process `to`.
    fn route(&mut self, from: u32, to: u32, target: SocketAddr) -> Result<String, CliError> {
        let proxies = &mut self.system.proxies;
        Ok(if self.has_proxies { proxies.add(from, to, target)? } else { target }.to_string())
    }

    fn next_number(&self) -> u32 {
        self.system.processes.len() as u32 + 1
    }
}

/// The project with free ports for its dependencies, so that a run never touches the database of `tidings up`.
pub(super) fn with_own_ports(
    project: &Project,
    nodes: &[TemporaryNode],
) -> Result<Project, CliError> {
    let ports = free_ports(project.dependencies.len() as u16, nodes, Some(project))?;
    Ok(project.with_ports(&ports)?.with_secrets()?)
}

/// Finds at least so many free ports. The ports of the nodes and of the project are still free, and must not be chosen
/// again.
fn free_ports(
    n_ports: u16,
    nodes: &[TemporaryNode],
    project: Option<&Project>,
) -> Result<Vec<u16>, CliError> {
    let programs = project.into_iter().flat_map(Project::programs);
    let taken: Vec<_> = programs
        .filter_map(|it| Some(it.first_port?..=it.port_of(it.n_instances)?))
        .chain(nodes.iter().map(|node| node.port..=node.instances_address().port()))
        .collect();
    let mut ports = ports::choose(0, n_ports + taken.len() as u16)?;
    ports.retain(|port| !taken.iter().any(|range| range.contains(port)));
    Ok(ports)
}
