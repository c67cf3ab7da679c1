//! Starts, scales and deploys the instances of services.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use tidings_checker::history::Impact;
use tidings_config::key::variable;
use tidings_launcher::credentials;
use tidings_launcher::deployment::create_topics;
use tidings_launcher::process::NodeCommand;
use tidings_launcher::project::{ProjectService, Protocol};
use tokio::time::Instant;

use super::{Nemesis, NodeFailure};
use crate::harness::NoAnswer;

/// A service that runs as instances.
#[derive(Clone, Debug)]
pub struct ServiceSetup {
    pub service: ProjectService,
    /// The file from which the instances read their secret.
    pub credential_file: PathBuf,
    /// The numbers of the processes that can be its instances. The lowest numbers run.
    pub processes: Range<u32>,
    /// The number of the process that runs its canary.
    pub canary: Option<u32>,
}

impl ServiceSetup {
    /// Its processes that are clients of the HTTP API: all or none.
    pub(in crate::harness) fn clients(&self) -> impl Iterator<Item = u32> {
        self.processes
            .clone()
            .chain(self.canary)
            .filter(|_| self.service.protocol == Protocol::Http)
    }
}

impl Nemesis {
    /// Gives each service its credential, and starts its instances. The nodes must be ready.
    pub(in crate::harness) async fn start_services(&mut self) -> Result<(), NoAnswer> {
        let client = self.client();
        for ServiceSetup { service, credential_file, .. } in &self.services {
            credentials::provide(&client, service, credential_file).await?;
            create_topics(&client, service).await?;
            if service.protocol == Protocol::Http {
                service
                    .permissions
                    .consume
                    .keys()
                    .for_each(|group| self.journal.add_client_service(group.to_string()));
            }
        }
        Ok(self.restore_services().await?)
    }

    pub(super) fn is_client(&self, process: u32) -> bool {
        self.service_of_client(process).is_some()
    }

    /// The command that starts a process. The secret of a client is known only once the nodes run.
    pub(super) fn command_of(&mut self, process: u32) -> io::Result<NodeCommand> {
        let command = self.node(process).setup.command.clone();
        let Some(setup) = self.service_of_client(process) else { return Ok(command) };
        setup.service.with_secret(command, &setup.credential_file).map_err(io::Error::other)
    }

    fn service_of_client(&self, process: u32) -> Option<&ServiceSetup> {
        self.services.iter().find(|service| service.clients().any(|client| client == process))
    }

    /// Variables with the URLs of the nodes, and of the first instance of each service with a port.
    pub(in crate::harness) fn address_variables(&self) -> Vec<(String, String)> {
        let of_service = |ServiceSetup { service, processes, .. }: &ServiceSetup| {
            let name = service.name.as_str().to_uppercase().replace('-', "_");
            (format!("VERIFY_{name}_URL"), self.urls(&[processes.start]))
        };
        let services = self.services.iter().filter(|it| it.service.has_port).map(of_service);
        services.chain([(variable("client.server"), self.urls(&self.members()))]).collect()
    }

    /// Starts the instances that the project file asks for. An instance that has a data directory
    /// from an earlier start runs too, because nobody else can settle the events of its groups.
    pub(in crate::harness) async fn restore_services(&mut self) -> Result<(), NodeFailure> {
        for ServiceSetup { service, processes, .. } in self.services.clone() {
            for (idx, process) in (0..).zip(processes) {
                let instance = self.node(process);
                instance.should_run |= idx < service.n_instances || instance.setup.data.exists();
            }
        }
        self.start_dependencies().await?;
        self.start_all().await
    }

    /// Gives a service another number of instances, which may be zero. `choice` decides the service
    /// and the number. Returns a description for the user.
    pub(super) async fn scale(&mut self, choice: u64) -> Result<String, NodeFailure> {
        let n_services = self.services.len() as u64;
        let chosen = self.services.get((choice % n_services) as usize).cloned();
        let ServiceSetup { service, processes, .. } = chosen.expect("the index is a remainder");
        let n_max = processes.len() as u64;
        let n_before = self.running().iter().filter(|it| processes.contains(it)).count() as u64;
        let n_after = (n_before + 1 + choice / n_services % n_max) % (n_max + 1);
        let what = match n_after {
            0 => "scaling to zero",
            _ if n_after < n_before => "scaling down",
            _ => "scaling up",
        };
        self.record_fault(None, what.to_owned(), None);
        for (idx, process) in (0..).zip(processes) {
            self.node(process).should_run = idx < n_after;
            if idx >= n_after {
                self.stop(process).await?;
            }
        }
        self.start_all().await?;
        Ok(format!("{}  scaled from {n_before} to {n_after} instances", service.name))
    }

    /// One step of a rolling deploy: gives the next instance its new program, and restarts the
    /// instance if it runs. Returns a description for the user.
    pub(super) async fn deploy_next(&mut self) -> Result<String, NodeFailure> {
        let mut instances = (1..).zip(&mut self.nodes);
        let next = instances.find_map(|(it, node)| Some((it, node.setup.new_version.take()?)));
        let (process, command) = next.expect("one step was planned for each new version");
        self.node(process).setup.command = command;
        let name = self.name(process);
        if !self.node(process).should_run {
            self.journal.deployed(process);
            return Ok(format!("{name}  gets the new version for its next start"));
        }
        let began = Instant::now();
        self.fault(process, "deploy", Some(Impact::NewVersion));
        self.stop(process).await?;
        self.journal.deployed(process);
        self.start_all().await?;
        let returned = format!("ready again after {:.0?}", began.elapsed());
        Ok(format!("{name}  {:<32}  {returned}", "SIGTERM, then the new version"))
    }
}
