//! Workloads that compare the time for all events with the ideal.

use std::process::Command;

use serde::Deserialize;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;

use crate::Figure;
use crate::cluster::Cluster;
use crate::service::Job;

fn figure(share: f64, detail: &str, share_min: f64) -> Figure {
    let seen = format!("{:.1} % of the ideal, {detail}", share * 100.0);
    Figure { seen, target: format!("at least {} %", share_min * 100.0), is_met: share >= share_min }
}

/// Runs `tidings bench e2e` with these flags, in a process of its own.
pub(crate) async fn e2e(flags: &str, share_min: f64) -> Result<Figure> {
    #[derive(Deserialize)]
    struct Measured {
        share_of_ideal: f64,
        events_per_s: f64,
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.current_dir(env!("CARGO_TARGET_TMPDIR")).args(["bench", "e2e", "-o", "json"]);
    let output = command.args(flags.split(' ')).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).replace('\n', " ").into());
    }
    let Measured { share_of_ideal, events_per_s } = serde_json::from_slice(&output.stdout)?;
    Ok(figure(share_of_ideal, &format!("{events_per_s} events/s"), share_min))
}

/// 64 events of 300 ms arrive together, after fast events. Eight workers need 2.4 s for them.
pub(crate) async fn burst() -> Result<Figure> {
    let cluster = Cluster::start(1, "old").await?;
    cluster.warm_up().await?;
    let began_us = now_us();
    cluster.publish((0..64).map(|key| Job::new(format!("slow-{key}"), 300))).await?;
    cluster.wait_until_settled().await?;
    let wall_us = (now_us() - began_us) as f64;
    let handled = cluster.wait_for_successes("slow", 64).await?;
    let busy_us: u64 = handled.iter().map(|success| success.end_us - success.start_us).sum();
    Ok(figure(busy_us as f64 / 8.0 / wall_us, &format!("{:.2} s", wall_us / 1e6), 0.9))
}
