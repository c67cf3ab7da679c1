//! Shared by the commands for clusters of `tidings up`: which cluster, and which of its processes.

use std::path::PathBuf;

use serde::Serialize;
use tidings_command::context::{Context, running_demo};
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_launcher::cluster::{Cluster, DEFAULT_DIR, command_for};
use tidings_launcher::daemon::{Daemon, Draining, Stopped};
use tidings_launcher::deployment::Step;
use tidings_launcher::instance::Instance;
use tidings_launcher::project::Project;
use tidings_launcher::readiness::ProcessReport;

const REPORT_HEADER: [&str; 5] = ["NAME", "PID", "URL", "ROLE", "STATE"];

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Cluster directory
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    pub(super) dir: PathBuf,
}

/// One or more processes of a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ProcessNames {
    /// A node, an instance or all instances of a service, such as n1, billing.2 or billing
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
}

/// A line of a list that can cover several cells.
#[derive(Serialize)]
pub(super) struct InCell<T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    cell: Option<u16>,
    #[serde(flatten)]
    item: T,
}

impl ClusterFlags {
    /// The cluster, or the cell that --cell names, or else all cells.
    pub(super) fn open_all(&self, context: &Context) -> Result<Vec<Cluster>, CliError> {
        let cells = Cluster::open_cells(&self.dir)?;
        Ok(if cells.is_empty() || context.cell.is_some() {
            vec![self.open(context)?]
        } else {
            cells
        })
    }

    pub(super) fn open(&self, context: &Context) -> Result<Cluster, CliError> {
        let cluster = Cluster::open(&context.cluster_dir(&self.dir)?)?;
        cluster.or_else(|| running_demo(&self.dir)).ok_or_else(|| CliError::Node {
            exit: 1,
            code: "T0613",
            what: format!("there is no cluster in {}", self.dir.display()),
            help: format!("start one with `{}`", command_for(&self.dir, "tidings up -n 3")),
        })
    }
}

impl ProcessNames {
    pub(super) fn open(&self, context: &Context) -> Result<(Cluster, Vec<Daemon>), CliError> {
        let cluster = self.cluster.open(context)?;
        let daemons = find(&cluster, &self.names)?;
        Ok((cluster, daemons))
    }
}

/// The nodes and instances with these names, each of them once.
pub(super) fn find(cluster: &Cluster, names: &[String]) -> Result<Vec<Daemon>, CliError> {
    select(cluster.daemons()?, names, "node or instance", |daemon, text| daemon.name.matches(text))
}

/// The instances with these names, each of them once.
pub(super) fn find_instances(
    cluster: &Cluster,
    names: &[String],
) -> Result<Vec<Instance>, CliError> {
    select(cluster.instances()?, names, "instance", |it, text| it.daemon().name.matches(text))
}

fn select<T>(
    mut all: Vec<T>,
    names: &[String],
    kind: &str,
    matches: impl Fn(&T, &str) -> bool,
) -> Result<Vec<T>, CliError> {
    if let Some(name) = names.iter().find(|name| !all.iter().any(|it| matches(it, name))) {
        let what = format!("the cluster has no {kind} {name}");
        return Err(CliError::Usage { what, help: "`tidings ps` lists its nodes and instances" });
    }
    all.retain(|it| names.iter().any(|name| matches(it, name)));
    Ok(all)
}

/// The project that `tidings up` has started on the cluster, as its file is now.
pub(super) fn project_of(cluster: &Cluster) -> Result<Project, CliError> {
    let file = cluster.project_file().ok_or_else(|| CliError::Usage {
        what: format!("the cluster in {} runs no project", cluster.dir().display()),
        help: "list your programs in tidings.project.toml, and run `tidings up`",
    })?;
    Ok(cluster.part_of(Project::load(file)?))
}

/// Reports the progress of a deployment.
pub(super) fn tell_step(output: &Output, step: Step<'_>) {
    output.hint(&match step {
        Step::Draining(draining) => waiting_for(draining),
        Step::Stopped(stopped) => format!("stopped {}: {}", stopped.name, how_stopped(stopped)),
        Step::Surge(name) => format!("trying the new version in an additional instance, {name}"),
        Step::Refused { instance, reason } => {
            format!("{instance} cannot start, and keeps trying: {reason}")
        }
        Step::Ready { instance, after } => {
            format!("{instance} is ready after {:.1} s", after.as_secs_f64())
        }
        Step::PermissionsReplaced(name) => {
            format!("the credential {name} now has exactly the permissions in the project file")
        }
        Step::SecretReplaced(name) => {
            format!("the credential {name} has a new secret, and its old secret is no longer valid")
        }
        Step::Revoked(name) => {
            format!("revoked the credential {name}, because the project has no such service")
        }
    });
}

/// Says why a stop takes time.
pub(super) fn waiting_for(Draining { name, waited, drain_timeout }: &Draining) -> String {
    format!(
        "{name} has been finishing its work for {} s, and may take {} s",
        waited.as_secs(),
        drain_timeout.as_secs()
    )
}

pub(super) fn how_stopped(stopped: &Stopped) -> String {
    let seconds = stopped.duration_ms as f64 / 1_000.0;
    match stopped.signal {
        Some("KILL") => format!("killed, because it did not exit within {seconds:.1} s"),
        Some(_) => format!("after {seconds:.1} s"),
        None => "was not running".to_owned(),
    }
}

pub(super) fn in_cell<T>(cluster: &Cluster, items: Vec<T>) -> Vec<InCell<T>> {
    let cell = cluster.cell().map(|cell| cell.number);
    items.into_iter().map(|item| InCell { cell, item }).collect()
}

/// Prints a list. If there are cells, its first column names them.
pub(super) fn list_by_cell<T: Serialize>(
    output: &Output,
    lines: &[InCell<T>],
    header: &[&str],
    columns: impl Fn(&T) -> Vec<String>,
) -> Result<(), CliError> {
    let first = lines.iter().any(|line| line.cell.is_some()).then_some("CELL");
    output.list(lines, &[first.as_slice(), header].concat(), |line| {
        line.cell.iter().map(u16::to_string).chain(columns(&line.item)).collect()
    })
}

/// Prints the state of nodes and instances.
pub(super) fn show(output: &Output, reports: &[ProcessReport]) -> Result<(), CliError> {
    output.list(reports, &REPORT_HEADER, report_columns)
}

/// As [`show`], for processes that may belong to several cells.
pub(super) fn show_by_cell(
    output: &Output,
    reports: &[InCell<ProcessReport>],
) -> Result<(), CliError> {
    list_by_cell(output, reports, &REPORT_HEADER, report_columns)
}

fn report_columns(report: &ProcessReport) -> Vec<String> {
    let reason = report.reason.as_ref().map(|reason| format!(": {reason}"));
    let dash = || "-".to_owned();
    vec![
        report.name.to_string(),
        report.pid.map_or_else(dash, |pid| pid.to_string()),
        report.url.clone(),
        report.role.as_ref().map_or_else(dash, ToString::to_string),
        format!("{}{}", report.state, reason.unwrap_or_default()),
    ]
}
