//! `tidings status`: shows the problems of a cluster, and then the status of its nodes and instances.

use std::time::{Duration, Instant};

use tidings::api::routes::{ListCells, ShowStatus};
use tidings::api::{CellList, CheckInfo, ProblemInfo, Severity, StatusInfo, printable};
use tidings_actors::status::bridge::bridge_name;
use tidings_client::ClientError;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};
use tidings_config::quantity::{show_duration, show_size};

use crate::command::backup_text::known_until_text;
use crate::command::cell_text::{cell_lines, cells_text};
use crate::command::instance::instances_table;
use crate::command::node::nodes_table;
use crate::command::workflow_text;

/// Commands that are suggested for problems.
const PROBLEMS_SHOWN: usize = 3;
/// Interval at which `--until-healthy` asks again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Wait up to --timeout for the node to be ready, as /readyz reports; exit with 3 if it is not. Failing events and
    /// paused keys do not count
    #[arg(long)]
    until_healthy: bool,
    /// Refresh every second until Ctrl-C
    #[arg(short, long, conflicts_with = "until_healthy")]
    watch: bool,
    /// Also show the data directory, log positions and passing checks
    #[arg(long)]
    details: bool,
    /// Show every cell's problems, partitions and backlogs
    #[arg(long, conflicts_with_all = ["until_healthy", "details"])]
    all_cells: bool,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    if args.all_cells {
        return of_all_cells(context, args.watch).await;
    }
    if args.watch {
        return watch(context, args.details).await;
    }
    let server = context.client()?;
    let deadline = Instant::now() + context.load()?.config.client.timeout;
    let status = loop {
        let status = server.call(ShowStatus::request()).await;
        let is_ready = matches!(&status, Ok(status) if unready(status).is_none());
        let is_worth_waiting = match &status {
            Ok(_) | Err(ClientError::Unreachable { .. } | ClientError::Lost { .. }) => true,
            Err(_) => false,
        };
        if is_ready || !args.until_healthy || !is_worth_waiting || Instant::now() >= deadline {
            break status;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }?;
    let output = &context.output;
    output.one(&status, |status| show(status, args.details))?;
    let commands = status.problems.iter().map(|problem| problem.command.as_str());
    let mut next: Vec<_> = commands.take(PROBLEMS_SHOWN).collect();
    next.dedup();
    output.next(if next.is_empty() { &["tidings service ls", "tidings topic ls"] } else { &next });
    output.hint(&format!("dashboard:  {0}/ui/   metrics:  {0}/metrics", server.url()));
    match unready(&status) {
        None => Ok(()),
        Some(check) => Err(CliError::Node {
            exit: if args.until_healthy { 3 } else { 1 },
            code: "T0607",
            what: format!("node {} is not ready: {}: {}", status.node, check.check, check.detail),
            help: "if it just started, wait; otherwise check its log".to_owned(),
        }),
    }
}

/// Shows the status until the process ends. While no node answers, it says so.
async fn watch(context: &Context, with_details: bool) -> Result<(), CliError> {
    let server = context.client()?;
    loop {
        match server.call(ShowStatus::request()).await {
            Ok(status) => {
                context.output.clear_screen()?;
                context.output.one(&status, |status| show(status, with_details))?;
            }
            Err(error) => context.output.hint(&error.to_string()),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn of_all_cells(context: &Context, is_watching: bool) -> Result<(), CliError> {
    let server = context.client_of_any_cell()?;
    let output = &context.output;
    if !is_watching {
        return output.one(&server.call(ListCells::request()).await?, show_cells);
    }
    loop {
        match server.call(ListCells::request()).await {
            Ok(list) => {
                output.clear_screen()?;
                output.one(&list, show_cells)?;
            }
            Err(error) => output.hint(&error.to_string()),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn show_cells(list: &CellList) -> String {
    let mut lines = Vec::new();
    for status in &list.cells {
        let number = status.number;
        if status.cell.is_none() {
            lines.push(format!(
                "PROBLEM  cell {number} does not answer. Ask its nodes with `tidings status`."
            ));
        } else if status.problems.is_empty() {
            lines.push(format!("cell {number}: no problems"));
        }
        for problem in &status.problems {
            let title = format!("cell {number}: {}", problem.title);
            lines.extend(problem_lines(&ProblemInfo { title, ..problem.clone() }));
        }
    }
    lines.extend([String::new(), cells_text(list)]);
    lines.join("\n")
}

fn unready(status: &StatusInfo) -> Option<&CheckInfo> {
    status.checks.iter().find(|check| !check.ok)
}

fn show(status: &StatusInfo, with_details: bool) -> String {
    let mut lines: Vec<_> = status.problems.iter().flat_map(problem_lines).collect();
    let noted = status.checks.iter().filter(|check| !check.ok || check.is_degraded);
    lines.extend(noted.map(|check| check_line(if check.ok { "warn" } else { "FAIL" }, check)));
    if lines.is_empty() {
        lines.push("no problems".to_owned());
    }
    let StatusInfo { node, version, role, cluster, cluster_version, .. } = status;
    let readiness = if unready(status).is_none() { "ready" } else { "NOT READY" };
    let uptime = show_duration(Duration::from_millis(status.uptime_ms / 1_000 * 1_000));
    lines.extend([
        String::new(),
        format!("{node}   {readiness}   {role}   tidings {version}   up {uptime}"),
        format!(
            "  holds    {}   {}   log {}",
            count_noun(status.topics, "topic"),
            count_noun(status.services, "service"),
            rounded(status.log_bytes)
        ),
        format!("  cluster  {cluster}   version {cluster_version}"),
    ]);
    lines.extend(status.runs.map(|runs| format!("  runs     {}", workflow_text::counts(runs))));
    lines.extend(status.cell.iter().flat_map(cell_lines));
    if let Some(restored) = &status.restored {
        let known =
            known_until_text(&restored.erasures_known_until, &restored.revocations_known_until);
        lines.push(format!("  restored from cluster {}; {known}", restored.from_cluster));
    }
    let own = status.nodes.iter().find(|it| it.name == *node);
    if let Some(address) = own.and_then(|it| it.instances_address.as_ref()) {
        lines.push(format!("  admits   instances on {address}"));
    }
    if with_details {
        lines.extend(detail_lines(status));
    }
    if status.nodes.len() > 1 {
        lines.extend([String::new(), nodes_table(&status.nodes)]);
    }
    if !status.instances.is_empty() {
        lines.extend([String::new(), instances_table(&status.instances)]);
    }
    lines.join("\n")
}

/// The internals of the node, and its checks that pass.
fn detail_lines(status: &StatusInfo) -> Vec<String> {
    let StatusInfo { data_dir, disk_space, incarnation, term, .. } = status;
    let mut lines = vec![
        format!("  data     {data_dir}   space: {disk_space}   incarnation {incarnation}"),
        format!(
            "  log      term {term}   committed {}   applied {}",
            count(status.commit_index),
            count(status.applied_index)
        ),
    ];
    let has_problem = |group: &str| {
        status
            .problems
            .iter()
            .any(|it| it.severity > Severity::Notice && it.service.as_deref() == Some(group))
    };
    // A bridge can be idle on this node while it fails on another.
    let fails_elsewhere = |check: &str| bridge_name(check).is_some() && has_problem(check);
    let passed =
        status.checks.iter().filter(|it| it.ok && !it.is_degraded && !fails_elsewhere(&it.check));
    lines.extend(passed.map(|check| check_line("  ok", check)));
    lines
}

fn check_line(mark: &str, check: &CheckInfo) -> String {
    format!("{mark}     {}: {}", check.check, check.detail)
}

/// The problem in one line, and the error behind it in a second line.
fn problem_lines(problem: &ProblemInfo) -> Vec<String> {
    let ProblemInfo { severity, title, detail, error, .. } = problem;
    let mark = if *severity > Severity::Warning { "PROBLEM" } else { "note   " };
    let error = error.iter().flat_map(|error| error.lines());
    let error = error.map(|line| format!("           {}", printable(line)));
    [format!("{mark}  {title}. {detail}")].into_iter().chain(error).collect()
}

/// Shows a size, rounded to MiB.
fn rounded(bytes: u64) -> String {
    show_size(bytes.next_multiple_of(1 << 20))
}
