//! One tenant floods three nodes whose service has a rate for each tenant.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;
use tokio::time::sleep;

use crate::Figure;
use crate::cluster::Cluster;
use crate::quiet_keys::longest_wait;
use crate::service::{Job, TENANT_RATE};

const DEVIATION_MAX: f64 = 0.05;
const WAIT_MAX: Duration = Duration::from_secs(1);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);
/// The rate counts from this time after the flood, because a full token bucket allows a burst.
const BURST_US: u64 = 1_000_000;

pub(crate) async fn run() -> Result<Figure> {
    let cluster = Cluster::start(3, "limited").await?;
    let flood = || (0..2_000).map(|key| Job::new(format!("flood:{key}"), 10));
    let from_us = cluster.publish(flood()).await? + BURST_US;
    for _ in 0..9 {
        cluster.publish(flood()).await?;
    }
    let mut acked_us = BTreeMap::new();
    for number in 0..60 {
        let job = Job { number, ..Job::new(format!("other:{number}"), 10) };
        acked_us.insert(number, cluster.publish([job]).await?);
        sleep(PUBLISH_INTERVAL).await;
    }
    let window_us = from_us..now_us();
    let longest = longest_wait(&cluster, "other", &acked_us, 1).await?;
    let flooded = cluster.successes("flood")?;
    let n_started = flooded.iter().filter(|success| window_us.contains(&success.start_us)).count();
    let rate = n_started as f64 * 1e6 / (window_us.end - window_us.start) as f64;
    Ok(Figure {
        seen: format!("{rate:.1} events/s, another tenant waits {} ms", longest.as_millis()),
        target: format!("{TENANT_RATE} ± {} %, less than {WAIT_MAX:?}", DEVIATION_MAX * 100.0),
        is_met: (rate / f64::from(TENANT_RATE) - 1.0).abs() <= DEVIATION_MAX && longest < WAIT_MAX,
    })
}
