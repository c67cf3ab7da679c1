//! `tidings down`: stops all instances and nodes that `tidings up` has started.

use tidings_command::context::Context;
use tidings_command::error::CliError;

use crate::command::cluster_flags::{ClusterFlags, how_stopped};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Remove the cluster with its data
    #[arg(long)]
    wipe: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let (cluster, output) = (args.cluster.open()?, &context.output);
    let stopped = cluster.stop().await?;
    output.list(&stopped, &["NAME", "STOPPED"], |it| vec![it.name.to_string(), how_stopped(it)])?;
    let dir = args.cluster.dir.display();
    if args.wipe {
        let up = cluster.command("tidings up");
        cluster.wipe()?;
        output.hint(&format!("removed {dir}"));
        output.next_here(&[&up]);
    } else {
        output.hint(&format!("the data stays in {dir}"));
        output.next_here(&[&cluster.command("tidings up")]);
    }
    Ok(())
}
