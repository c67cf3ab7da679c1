//! `tidings ps`: shows the nodes and instances that `tidings up` has started.

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_launcher::readiness::{ProcessState, reports};

use crate::command::cluster_flags::{ClusterFlags, find, show};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only these nodes, instances or services, such as n1, billing.2 or billing
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let cluster = args.cluster.open()?;
    let named = find(&cluster, &args.names)?;
    let mut reports = reports(&cluster).await?;
    reports.retain(|report| named.is_empty() || named.iter().any(|it| it.name == report.name));
    show(&context.output, &reports)?;
    let next = match reports.iter().find(|report| report.state != ProcessState::Ready) {
        Some(report) if report.state == ProcessState::NotReady => {
            format!("tidings logs {}", report.name)
        }
        Some(report) => format!("tidings revive {}", report.name),
        None => "tidings kill n1".to_owned(),
    };
    let next = [&next, "tidings down"].map(|command| cluster.command(command));
    context.output.next_here(&next.each_ref().map(String::as_str));
    Ok(())
}
