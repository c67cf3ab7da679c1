//! Workloads in which keys with one fast event each are behind keys that make trouble.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tidings_benches::Result;
use tokio::time::sleep;

use crate::Figure;
use crate::cluster::Cluster;
use crate::service::Job;

const WAIT_MAX: Duration = Duration::from_millis(200);
/// Quiet keys come in rounds, each in one publish.
const N_ROUNDS: u64 = 20;
const ROUND_KEYS: u64 = 16;
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn behind_hot_key() -> Result<Figure> {
    behind(vec![Job::new("hot", 3); 3_000]).await
}

pub(crate) async fn behind_slow_event() -> Result<Figure> {
    behind(vec![Job::new("slow", 10_000)]).await
}

pub(crate) async fn behind_failing_keys() -> Result<Figure> {
    let cluster = Cluster::start(1, "old").await?;
    let failing = |key| Job { fails: true, ..Job::new(format!("failing-{key}"), 10) };
    cluster.publish((0..200).map(failing)).await?;
    after_scan(&cluster).await
}

pub(crate) async fn behind_retrying_key() -> Result<Figure> {
    let cluster = Cluster::start(1, "old").await?;
    for _ in 0..250 {
        cluster.publish(vec![Job { fails: true, ..Job::new("retrying", 0) }; 2_000]).await?;
    }
    after_scan(&cluster).await
}

/// The first quiet keys are published together with the trouble, so that they can share its batches.
async fn behind(trouble: Vec<Job>) -> Result<Figure> {
    let cluster = Cluster::start(1, "old").await?;
    cluster.warm_up().await?;
    measure(&cluster, trouble).await
}

/// The backlog has been scanned when an event behind it is handled.
async fn after_scan(cluster: &Cluster) -> Result<Figure> {
    cluster.publish([Job::new("last", 0)]).await?;
    let began = Instant::now();
    cluster.wait_for_successes("last", 1).await?;
    let scan = began.elapsed();
    let figure = measure(cluster, Vec::new()).await?;
    Ok(Figure { seen: format!("{}, after a scan of {scan:.1?}", figure.seen), ..figure })
}

async fn measure(cluster: &Cluster, mut trouble: Vec<Job>) -> Result<Figure> {
    let mut acked_us = BTreeMap::new();
    for number in 0..N_ROUNDS {
        let quiet = |key| Job { number, ..Job::new(format!("quiet-{number}-{key}"), 0) };
        let jobs = trouble.drain(..).chain((0..ROUND_KEYS).map(quiet));
        acked_us.insert(number, cluster.publish(jobs).await?);
        sleep(ROUND_INTERVAL).await;
    }
    let longest = longest_wait(cluster, "quiet", &acked_us, ROUND_KEYS).await?;
    Ok(Figure {
        seen: format!("longest wait {:.1} ms", longest.as_secs_f64() * 1e3),
        target: format!("at most {WAIT_MAX:?}"),
        is_met: longest <= WAIT_MAX,
    })
}

/// The longest time from the acknowledgement of a publish to the end of a handler. `acked_us` has the
/// time for each number, which `n_each` jobs with this key prefix have.
pub(crate) async fn longest_wait(
    cluster: &Cluster,
    prefix: &str,
    acked_us: &BTreeMap<u64, u64>,
    n_each: u64,
) -> Result<Duration> {
    let mut longest_us = 0;
    for success in cluster.wait_for_successes(prefix, acked_us.len() * n_each as usize).await? {
        let acked_us = acked_us.get(&success.number).ok_or("an unknown job was handled")?;
        longest_us = success.end_us.saturating_sub(*acked_us).max(longest_us);
    }
    Ok(Duration::from_micros(longest_us))
}
