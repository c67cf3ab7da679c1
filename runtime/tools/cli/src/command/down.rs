//! `tidings down`: stops all instances and nodes that `tidings up` has started.

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_launcher::cluster::{Cluster, command_for_all};

use crate::command::cluster_flags::{
    ClusterFlags, how_stopped, in_cell, list_by_cell, waiting_for,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Delete the cluster and its data
    #[arg(long)]
    wipe: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let clusters = args.cluster.open_all(context)?;
    let output = &context.output;
    let mut stopped = Vec::new();
    // The first cell runs the dependencies of all cells.
    for cluster in clusters.iter().rev() {
        stopped.extend(in_cell(cluster, cluster.stop(|it| output.hint(&waiting_for(&it))).await?));
    }
    list_by_cell(output, &stopped, &["NAME", "STOPPED"], |it| {
        vec![it.name.to_string(), how_stopped(it)]
    })?;
    let dirs: Vec<_> = clusters.iter().map(|it| it.dir().display().to_string()).collect();
    if args.wipe {
        if clusters.iter().any(|cluster| cluster.cell().is_some()) {
            output.hint(
                "the broker still holds these cells' data; delete it there, or give new cells a different cell.name",
            );
        }
        // The directory of the first cell contains the others.
        clusters.into_iter().rev().try_for_each(Cluster::wipe)?;
        output.hint(&format!("removed {}", dirs.join(", ")));
    } else {
        output.hint(&format!("the data stays in {}", dirs.join(", ")));
    }
    output.next_here(&[&command_for_all(&args.cluster.dir, "tidings up")]);
    Ok(())
}
