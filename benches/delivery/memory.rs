//! Workloads that restart a node with a backlog of 1 GiB, and read its peak memory.

use std::fs;

use tidings_benches::Result;

use crate::Figure;
use crate::cluster::Cluster;
use crate::service::{Job, OUTAGE};

const EVENT_BYTES: usize = 512 << 10;
const N_EVENTS: usize = (1 << 30) / EVENT_BYTES;
const PEAK_MIB_MAX: u64 = 200;

pub(crate) async fn many_keys() -> Result<Figure> {
    let cluster = restart_with_backlog(|number| Job::new(format!("large-{number}"), 20)).await?;
    drain(cluster, true).await
}

/// The key fails until the node has read past all of its events, and then it recovers.
pub(crate) async fn retrying_key() -> Result<Figure> {
    let cluster = restart_with_backlog(|_| Job { fails: true, ..Job::new("large", 0) }).await?;
    let has_read_past = cluster.wait_for_successes("last", 1).await.is_ok();
    fs::remove_file(cluster.dir().join(OUTAGE))?;
    drain(cluster, has_read_past).await
}

async fn restart_with_backlog(job: impl Fn(usize) -> Job) -> Result<Cluster> {
    let mut cluster = Cluster::start(1, "old").await?;
    cluster.stop(1).await?;
    cluster.revive(1, "none").await?;
    for number in 0..N_EVENTS {
        cluster.publish([Job { padding: "x".repeat(EVENT_BYTES), ..job(number) }]).await?;
    }
    cluster.publish([Job::new("last", 0)]).await?;
    cluster.stop(1).await?;
    cluster.revive(1, "old").await?;
    Ok(cluster)
}

async fn drain(mut cluster: Cluster, has_read_past: bool) -> Result<Figure> {
    cluster.wait_for_successes("large", N_EVENTS).await?;
    let peak_mib = cluster.peak_memory_mib(1)?;
    let remark = if has_read_past { "" } else { ", but other keys waited" };
    Ok(Figure {
        seen: format!("peak {peak_mib} MiB{remark}"),
        target: format!("at most {PEAK_MIB_MAX} MiB"),
        is_met: has_read_past && peak_mib <= PEAK_MIB_MAX,
    })
}
