//! `tidings ps`: shows the nodes that `tidings up` has started.

use tidings_client::launcher::readiness::{NodeState, reports};
use tidings_command::context::Context;
use tidings_command::error::CliError;

use crate::command::cluster_flags::{ClusterFlags, show};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let cluster = args.cluster.open()?;
    let reports = reports(&cluster).await?;
    show(&context.output, &reports)?;
    let next = match reports.iter().find(|report| report.state != NodeState::Ready) {
        Some(report) if report.state == NodeState::NotReady => {
            format!("tidings logs {}", report.node)
        }
        Some(report) => format!("tidings revive {}", report.node),
        None => "tidings kill n1".to_owned(),
    };
    let next = [&next, "tidings down"].map(|command| cluster.command(command));
    context.output.next_here(&next.each_ref().map(String::as_str));
    Ok(())
}
