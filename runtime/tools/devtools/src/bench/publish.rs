//! `tidings bench publish`: durably stored events per second.

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::{process, progress};

use crate::bench::{give, load, node};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    load: load::Load,
    #[command(flatten)]
    node: node::BenchLocation,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let Args { load, node } = args;
        let bench_node = node::BenchNode::start(context, node, None).await?;
        let bar = progress::events(&context.output, load.n_events());
        let published = load::publish(&load, bench_node.running.publisher(), &bar).await;
        bar.finish_and_clear();
        let setup = bench_node.setup(load.size as usize, 0);
        bench_node.stop().await?;
        let (times, wall) = published?;
        give(&context.output, &times.result("publish", wall, &setup), "events")?;
        context.output.next_here(&["tidings bench e2e --services 2", "tidings bench disk"]);
        Ok(())
    })
}
