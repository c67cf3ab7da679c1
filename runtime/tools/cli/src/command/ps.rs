//! `tidings ps`: shows the nodes and instances that `tidings up` has started.

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_launcher::cluster::command_for_all;
use tidings_launcher::readiness::{ProcessState, reports};

use crate::command::cluster_flags::{ClusterFlags, find, in_cell, show_by_cell};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only these nodes, instances or services, such as n1, billing.2 or billing
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let clusters = args.cluster.open_all(context)?;
    let first = clusters.first().expect("there is a cluster or a cell");
    // One cell with this name is enough.
    for name in args.names.chunks(1) {
        if clusters.iter().all(|cluster| find(cluster, name).is_err()) {
            find(first, name)?;
        }
    }
    let names = &args.names;
    let mut lines = Vec::new();
    let mut next = None;
    for cluster in &clusters {
        let mut reports = reports(cluster).await?;
        reports.retain(|it| names.is_empty() || names.iter().any(|name| it.name.matches(name)));
        if !cluster.partitioned().is_empty() {
            next.get_or_insert(cluster.command("tidings chaos heal"));
        }
        if let Some(report) = reports.iter().find(|report| report.state != ProcessState::Ready) {
            let verb = if report.state == ProcessState::NotReady { "logs" } else { "chaos revive" };
            next.get_or_insert(cluster.command(&format!("tidings {verb} {}", report.name)));
        }
        lines.extend(in_cell(cluster, reports));
    }
    show_by_cell(&context.output, &lines)?;
    let next = next.unwrap_or_else(|| first.command("tidings chaos kill leader"));
    context.output.next_here(&[&next, &command_for_all(&args.cluster.dir, "tidings down")]);
    Ok(())
}
