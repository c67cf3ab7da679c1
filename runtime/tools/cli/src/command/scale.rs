//! `tidings scale` and `restart`: change the instances of a project while it runs, or restart nodes.

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};
use tidings_launcher::cluster::Cluster;
use tidings_launcher::deployment::Deployment;
use tidings_launcher::instance::Instance;
use tidings_launcher::node::ClusterNode;
use tidings_launcher::readiness::ProcessReport;

use crate::command::cluster_flags::{ClusterFlags, find_instances, project_of, show, tell_step};
use crate::command::up::restart_node;

const SCALE_ABOUT: &str = "\
Set the number of instances of a project's services

Surplus instances finish their handlers before they stop. Their logs and data directories are kept. The \
next `tidings up` returns to the numbers in the project file.";

const RESTART_ABOUT: &str = "\
Restart a project's instances, or nodes, one at a time

Each instance stops gracefully, and starts with the current program and project file. The next \
instance waits until it is ready. If it does not become ready, the other instances keep running.

For a service that connects over HTTP, or with `surge = true`, an additional instance tries the new version first. \
If that version is broken, no old instance is stopped.";

#[derive(Debug, clap::Args)]
#[command(about = SCALE_ABOUT.lines().next(), long_about = SCALE_ABOUT)]
pub(crate) struct ScaleArgs {
    /// A service and its number of instances, such as billing=5
    #[arg(required = true, value_name = "SERVICE=N", value_parser = parse_count)]
    counts: Vec<(String, u16)>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(Debug, clap::Args)]
#[command(about = RESTART_ABOUT.lines().next(), long_about = RESTART_ABOUT)]
pub(crate) struct RestartArgs {
    /// Services and instances, such as billing or billing.2; or nodes, such as n1
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn scale(context: &Context, args: ScaleArgs) -> Result<(), CliError> {
    let cluster = &args.cluster.open(context)?;
    let output = &context.output;
    let project = &project_of(cluster)?;
    let mut counts = Vec::new();
    for (name, n_instances) in args.counts {
        let service = project.service(&name)?;
        let usage = |what| CliError::Usage { what, help: "choose fewer instances" };
        service.check_count(n_instances).map_err(usage)?;
        counts.push((service, n_instances));
    }
    let deployment = Deployment { cluster, project, on_step: &|step| tell_step(output, step) };
    for (service, n_instances) in &counts {
        deployment.scale(service, *n_instances).await?;
    }
    let mut instances = cluster.instances()?;
    instances.retain(|it| counts.iter().any(|(service, _)| service.name == it.name.service));
    show_instances(output, cluster, &instances).await?;
    for (service, n_instances) in counts {
        let name = &service.name;
        let n_declared = service.n_instances;
        let has = format!("{name} has {}", count_noun(n_instances.into(), "instance"));
        output.hint(&if n_instances == n_declared {
            has
        } else {
            format!("{has}; the next `up` returns to {n_declared}, as the project file says")
        });
    }
    suggest(output, cluster);
    Ok(())
}

pub(crate) async fn restart(context: &Context, args: RestartArgs) -> Result<(), CliError> {
    let cluster = &args.cluster.open(context)?;
    let output = &context.output;
    if let Some(nodes) = find_nodes(cluster, &args.names) {
        return restart_nodes(output, cluster, &nodes).await;
    }
    let project = &project_of(cluster)?;
    let instances = find_instances(cluster, &args.names)?;
    let deployment = Deployment { cluster, project, on_step: &|step| tell_step(output, step) };
    deployment.restart(&instances).await?;
    show_instances(output, cluster, &instances).await?;
    suggest(output, cluster);
    Ok(())
}

/// The named nodes in the order of their ids, each once; `None` if a name is not that of a node.
fn find_nodes(cluster: &Cluster, names: &[String]) -> Option<Vec<ClusterNode>> {
    let all = cluster.nodes();
    let mut nodes = Vec::new();
    for name in names {
        nodes.push(all.iter().find(|node| node.daemon().name.matches(name))?.clone());
    }
    nodes.sort_by_key(|node| node.id);
    nodes.dedup_by_key(|node| node.id);
    Some(nodes)
}

async fn restart_nodes(
    output: &Output,
    cluster: &Cluster,
    nodes: &[ClusterNode],
) -> Result<(), CliError> {
    for node in nodes {
        output.hint(&format!("restarting {}", node.id));
        restart_node(cluster, node.clone()).await?;
    }
    let mut reports = Vec::new();
    for node in nodes {
        reports.push(ProcessReport::of_node(node).await?);
    }
    show(output, &reports)?;
    suggest(output, cluster);
    Ok(())
}

async fn show_instances(
    output: &Output,
    cluster: &Cluster,
    instances: &[Instance],
) -> Result<(), CliError> {
    let mut reports = Vec::new();
    for instance in instances {
        reports.push(ProcessReport::of_instance(cluster, instance).await?);
    }
    show(output, &reports)
}

fn suggest(output: &Output, cluster: &Cluster) {
    output.next_here(&[&cluster.command("tidings ps"), &cluster.command("tidings down")]);
}

fn parse_count(text: &str) -> Result<(String, u16), String> {
    let count = text.split_once('=').and_then(|(name, n)| Some((name.to_owned(), n.parse().ok()?)));
    count.ok_or_else(|| "it must be a service and a number, such as billing=5".to_owned())
}
