//! The services that a run starts as instances: the services of a project file, or the test services.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tidings_command::error::CliError;
use tidings_launcher::daemon::StopSignal;
use tidings_launcher::project::{Project, ProjectService, Protocol};
use tidings_types::credential::Permissions;
use tidings_types::name::{CredentialName, GroupName};

use crate::verify::system::Deployment;

/// The number of instances that scaling can give a service beyond its project file.
const SPARE_INSTANCES: u16 = 2;

/// The value of `--deploy` or `--canary`.
#[derive(Clone, Debug)]
pub(super) struct NewVersion {
    pub(super) service: String,
    /// The path of a program, which keeps the arguments of the project file, or else a whole command line.
    pub(super) program: String,
}

impl NewVersion {
    fn of(&self, project: &Project) -> Result<ProjectService, CliError> {
        let mut service = project.service(&self.service)?.clone();
        if self.program.contains(' ') && !Path::new(&self.program).exists() {
            service.program = "sh".into();
            service.arguments = vec!["-c".to_owned(), format!("exec {}", self.program)];
        } else {
            // Instances start in the directory of the project file.
            service.program = std::path::absolute(&self.program)?;
        }
        Ok(service)
    }
}

pub(super) fn parse_new_version(text: &str) -> Result<NewVersion, String> {
    let parts =
        text.split_once('=').filter(|(service, path)| !service.is_empty() && !path.is_empty());
    let (service, program) =
        parts.ok_or("expected SERVICE=PROGRAM, such as billing=./billing-v2")?;
    Ok(NewVersion { service: service.to_owned(), program: program.into() })
}

/// Refuses a bridge, an outbox or a webhook whose URL has not moved with the ports of the dependencies. The run would
/// write to a real broker, take the rows of a real database, or send signed events to a real receiver.
pub(super) fn refuse_external(original: &Project, moved: &Project) -> Result<(), CliError> {
    let before = &original.node_settings;
    let after = &moved.node_settings;
    let bridges = before.bridges.iter().zip(after.bridges.values());
    let bridges = bridges
        .map(|((name, old), new)| ("bridge", name, old.connection.url == new.connection.url));
    let outboxes = before.outboxes.iter().zip(after.outboxes.values());
    let outboxes = outboxes.map(|((name, old), new)| ("outbox", name, old.url == new.url));
    let webhooks = before.webhooks.iter().zip(after.webhooks.values());
    let webhooks = webhooks.map(|((name, old), new)| ("webhook", name, old.url == new.url));
    match bridges.chain(outboxes).chain(webhooks).find(|(.., is_external)| *is_external) {
        None => Ok(()),
        Some((kind, name, _)) => Err(CliError::Usage {
            what: format!(
                "the run would really use the server of [{kind}.{name}], which it does not start itself"
            ),
            help: "make it a dependency and write {NAME.port} in `url`; or, if it is only for tests, add --allow-external",
        }),
    }
}

/// The programs of a project that a run does not start, each with the reason.
pub(super) fn left_out(project: &Project) -> BTreeMap<String, String> {
    let named = |it: &ProjectService| Some((it.name.to_string(), why_left_out(it)?.to_owned()));
    project.services.iter().filter_map(named).collect()
}

fn why_left_out(service: &ProjectService) -> Option<&'static str> {
    if service.is_dependency() {
        return Some("it is a dependency");
    }
    (service.n_instances == 0).then_some("the project file gives it no instance")
}

/// The other services of a project. All their programs must exist.
pub(super) fn deployments(
    project: &Project,
    deploys: &[NewVersion],
    canaries: &[NewVersion],
    is_scaled: bool,
) -> Result<Vec<Deployment>, CliError> {
    let services = project.services.iter().filter(|it| why_left_out(it).is_none());
    if services.clone().next().is_none() {
        let reason = "it needs a service with at least one instance".to_owned();
        return Err(CliError::File { path: project.file.clone(), reason });
    }
    let mut named = BTreeSet::new();
    for version in deploys.iter().chain(canaries) {
        let new = version.of(project)?;
        let is_repeated = !named.insert(&version.service);
        if let Some(why) = why_left_out(&new).or(is_repeated.then_some("it is named twice")) {
            let what = format!("a deploy of {} cannot be verified: {why}", new.name);
            return Err(CliError::Usage {
                what,
                help: "omit this --deploy or --canary; nothing was run",
            });
        }
        new.check_program()?;
    }
    let checked = |service: &ProjectService| {
        service.check_program()?;
        let among = |versions: &[NewVersion]| {
            let version = versions.iter().find(|it| it.service == service.name.as_str());
            version.map(|it| it.of(project)).transpose()
        };
        // The groups of a data directory would wait for the return of the canary.
        let canary = among(canaries)?.map(|it| ProjectService { has_data_dir: false, ..it });
        Ok(Deployment {
            new_version: among(deploys)?,
            canary,
            ..deployment(service.clone(), is_scaled)
        })
    };
    services.map(checked).collect()
}

/// One service with the command line that runs the test services. Its groups read one topic, and may emit to it.
pub(super) fn of_test_services(
    command: &[String],
    groups: &[&str],
    topic: &str,
    n_instances: u16,
    is_scaled: bool,
) -> Deployment {
    const VALID: &str = "the names of the test are valid";
    let (program, arguments) = command.split_first().expect("a command line has a program");
    let publish = BTreeSet::from([topic.parse().expect(VALID)]);
    let consume =
        groups.iter().map(|group| (GroupName::new(*group).expect(VALID), publish.clone()));
    let service = ProjectService {
        name: CredentialName::new("verify").expect(VALID),
        program: program.into(),
        arguments: arguments.to_vec(),
        work_dir: ".".into(),
        protocol: Protocol::Instance,
        n_instances,
        permissions: Permissions { consume: consume.collect(), publish, ..Permissions::default() },
        env: BTreeMap::new(),
        first_port: None,
        has_data_dir: false,
        has_port: true,
        probe: None,
        has_surge: false,
        stop_signal: StopSignal::Term,
    };
    deployment(service, is_scaled)
}

fn deployment(service: ProjectService, is_scaled: bool) -> Deployment {
    let n_instances_max = service.n_instances + if is_scaled { SPARE_INSTANCES } else { 0 };
    Deployment { service, n_instances_max, new_version: None, canary: None }
}
