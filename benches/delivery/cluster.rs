//! Nodes as child processes in a temporary directory, and a client for them.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;
use tidings::Event;
use tidings::api::ServiceInfo;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::{Result, peak_resident_mib};
use tidings_client::{Connection, JSON, PublishOutcome};
use tidings_launcher::process::{NodeCommand, NodeProcess};
use tidings_launcher::temporary::{self, TemporaryNode};
use tokio::time::sleep;

use crate::service::{GROUP, Job, OUTAGE, Ordered, Shipped, Success, read_journal};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a workload waits for anything.
const PATIENCE: Duration = Duration::from_secs(30);

/// The nodes are killed on drop.
pub(crate) struct Cluster {
    nodes: Vec<ClusterNode>,
    dir: TempDir,
}

struct ClusterNode {
    setup: TemporaryNode,
    process: Option<NodeProcess>,
}

impl Cluster {
    /// Starts nodes with this version of the service, and with the outage of failing jobs.
    pub(crate) async fn start(n_nodes: usize, version: &str) -> Result<Self> {
        // Not the directory for temporary files, which may be in memory.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        fs::write(dir.path().join(OUTAGE), "")?;
        let nodes = temporary::cluster(dir.path(), n_nodes.try_into()?, 0)?;
        let nodes = nodes.into_iter().map(|setup| ClusterNode { setup, process: None }).collect();
        let mut cluster = Self { nodes, dir };
        (1..=n_nodes).try_for_each(|id| cluster.spawn(id, version))?;
        cluster.wait_for_group("all members", |group| group.members.len() == n_nodes).await?;
        for topic in [Ordered::TOPIC, Shipped::TOPIC] {
            let body = json!({ "name": topic }).to_string();
            cluster.client().post("/v1/topics", JSON, body).await?.json::<serde_json::Value>()?;
        }
        Ok(cluster)
    }

    fn spawn(&mut self, id: usize, version: &str) -> Result<()> {
        let log = self.dir().join(format!("n{id}.log"));
        let command = NodeCommand::new(std::env::current_exe()?, ["node", version], log);
        let mut command = self.node(id).setup.configure(command).command()?;
        command.current_dir(self.dir());
        self.node(id).process = Some(NodeProcess::start(command)?);
        Ok(())
    }

    /// Starts a node that is down, and waits until it is ready. Nodes are numbered from 1.
    pub(crate) async fn revive(&mut self, id: usize, version: &str) -> Result<()> {
        self.spawn(id, version)?;
        let ClusterNode { setup, process } = self.node(id);
        let process = process.as_mut().expect("it was just started");
        Ok(process.wait_until_ready(setup.port, PATIENCE).await?)
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self, id: usize) {
        self.node(id).process = None;
    }

    /// SIGTERM.
    pub(crate) async fn stop(&mut self, id: usize) -> Result<()> {
        let mut process = self.node(id).process.take().ok_or("the node is down")?;
        process.stop(PATIENCE).await?.ok_or("the node does not stop")?;
        Ok(())
    }

    /// The most resident memory that the process of a node has had, in MiB. Only Linux tells.
    pub(crate) fn peak_memory_mib(&mut self, id: usize) -> Result<u64> {
        Ok(peak_resident_mib(self.node(id).process.as_ref().ok_or("the node is down")?)? as u64)
    }

    fn node(&mut self, id: usize) -> &mut ClusterNode {
        self.nodes.get_mut(id - 1).expect("the cluster has this node")
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn http_ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.setup.port).collect()
    }

    fn client(&self) -> Connection {
        let running = self.nodes.iter().find(|node| node.process.is_some());
        Connection::local(running.expect("a node runs").setup.port)
    }

    /// Publishes up to 1 MiB of jobs together. Returns the time of the acknowledgement.
    pub(crate) async fn publish(&self, jobs: impl IntoIterator<Item = Job>) -> Result<u64> {
        match publish::<Ordered>(&mut self.client(), jobs).await {
            PublishOutcome::Stored { .. } => Ok(now_us()),
            outcome => Err(format!("publishing ended with {outcome:?}").into()),
        }
    }

    /// Lets the node see fast handlers, after which it makes its batches large.
    pub(crate) async fn warm_up(&self) -> Result<()> {
        self.publish((0..2_000).map(|key| Job::new(format!("fast-{key}"), 0))).await?;
        self.wait_until_settled().await
    }

    pub(crate) async fn wait_until_settled(&self) -> Result<()> {
        self.wait_for_group("all events to be settled", |group| group.lag == 0).await
    }

    pub(crate) async fn wait_for_group(
        &self,
        what: &str,
        is_it: impl Fn(ServiceInfo) -> bool,
    ) -> Result<()> {
        let has_happened = async || {
            let answer = self.client().get(&format!("/v1/services/{GROUP}")).await;
            answer.and_then(|answer| answer.json()).is_ok_and(&is_it)
        };
        wait_for(what, has_happened).await
    }

    /// The successes so far whose keys start with this prefix.
    pub(crate) fn successes(&self, prefix: &str) -> Result<Vec<Success>> {
        let mut all = read_journal(self.dir())?;
        all.retain(|success| success.key.starts_with(prefix));
        Ok(all)
    }

    /// Waits until there are this many of these successes.
    pub(crate) async fn wait_for_successes(
        &self,
        prefix: &str,
        n_wanted: usize,
    ) -> Result<Vec<Success>> {
        let is_complete = async || self.successes(prefix).is_ok_and(|all| all.len() >= n_wanted);
        wait_for(&format!("the {prefix} keys"), is_complete).await?;
        self.successes(prefix)
    }
}

/// Publishes jobs together, as events of type `E`.
pub(crate) async fn publish<E: Event>(
    client: &mut Connection,
    jobs: impl IntoIterator<Item = Job>,
) -> PublishOutcome {
    let line = |job: Job| json!({ "type": E::TYPE, "key": job.key, "data": job }).to_string();
    let lines: Vec<_> = jobs.into_iter().map(line).collect();
    client.publish(E::TOPIC, true, lines.join("\n")).await
}

async fn wait_for(what: &str, has_happened: impl AsyncFn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !has_happened().await {
        if began.elapsed() > PATIENCE {
            return Err(format!("waited {PATIENCE:?} for {what}").into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
