//! The services that a run starts as instances: the services of a project file, or the test services.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use tidings_command::error::CliError;
use tidings_launcher::project::{Project, ProjectService, Protocol};
use tidings_types::credential::Permissions;
use tidings_types::name::{CredentialName, GroupName};

use crate::verify::system::Deployment;

/// Scaling can give a service this many instances more than its project file does.
const SPARE_INSTANCES: u16 = 2;

/// The value of `--deploy`.
#[derive(Clone, Debug)]
pub(super) struct NewVersion {
    pub(super) service: String,
    pub(super) program: PathBuf,
}

pub(super) fn parse_new_version(text: &str) -> Result<NewVersion, String> {
    let parts =
        text.split_once('=').filter(|(service, path)| !service.is_empty() && !path.is_empty());
    let (service, program) =
        parts.ok_or("expected SERVICE=PROGRAM, such as billing=./billing-v2")?;
    Ok(NewVersion { service: service.to_owned(), program: program.into() })
}

/// The programs of a project that a run does not start, each with the reason.
pub(super) fn left_out(project: &Project) -> BTreeMap<String, String> {
    let named = |it: &ProjectService| Some((it.name.to_string(), why_left_out(it)?.to_owned()));
    project.services.iter().filter_map(named).collect()
}

fn why_left_out(service: &ProjectService) -> Option<&'static str> {
    if service.protocol != Protocol::Instance {
        return Some("it uses HTTP, so its handlers cannot be observed");
    }
    (service.n_instances == 0).then_some("the project file gives it no instance")
}

/// The other services of a project. All their programs must exist.
pub(super) fn deployments(
    project: &Project,
    new_versions: &[NewVersion],
    is_scaled: bool,
) -> Result<Vec<Deployment>, CliError> {
    let services = project.services.iter().filter(|it| why_left_out(it).is_none());
    if services.clone().next().is_none() {
        let reason = "it needs a service with at least one instance, and not over HTTP".to_owned();
        return Err(CliError::File { path: project.file.clone(), reason });
    }
    let mut new_programs = BTreeMap::new();
    for NewVersion { service, program } in new_versions {
        // Instances start in the directory of the project file.
        let program = std::path::absolute(program)?;
        let new = ProjectService { program, ..project.service(service)?.clone() };
        let is_repeated = new_programs.contains_key(&new.name);
        if let Some(why) = why_left_out(&new).or(is_repeated.then_some("it is named twice")) {
            let what = format!("a deploy of {service} cannot be verified: {why}");
            return Err(CliError::Usage { what, help: "leave out this --deploy; nothing was run" });
        }
        new.check_program()?;
        new_programs.insert(new.name, new.program);
    }
    let checked = |service: &ProjectService| {
        service.check_program()?;
        let new_program = new_programs.remove(&service.name);
        Ok(Deployment { new_program, ..deployment(service.clone(), is_scaled) })
    };
    services.map(checked).collect()
}

/// One service with the command line that runs the test services. Its groups read one topic, and may emit to it.
pub(super) fn of_test_services(
    command: &[String],
    (groups, topic): (&[&str], &str),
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
        permissions: Permissions { consume: consume.collect(), publish, publish_rate: None },
        env: BTreeMap::new(),
        first_port: None,
        has_data_dir: false,
    };
    deployment(service, is_scaled)
}

fn deployment(service: ProjectService, is_scaled: bool) -> Deployment {
    let n_instances_max = service.n_instances + if is_scaled { SPARE_INSTANCES } else { 0 };
    Deployment { service, n_instances_max, new_program: None }
}
