//! The tasks that keep an instance in touch with the leader.

use std::sync::Arc;
use std::time::Duration;

use tidings_types::seam::millis;
use tokio::join;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::error::CommandError;
use crate::instance::handle::InstanceHandle;
use crate::instance::leader_view::LeaderView;
use crate::instance::rpcs::{InstanceReport, Program, call};
use crate::process::ProcessHandle;

const INTERVAL: Duration = Duration::from_secs(1);
/// The time between two reports of an instance that is not ready yet. Until the instance is ready, it reports more
/// often, so that operators see it soon.
const STARTING_INTERVAL: Duration = Duration::from_millis(200);

/// The pause after a report.
pub const fn interval(is_ready: bool) -> Duration {
    if is_ready { INTERVAL } else { STARTING_INTERVAL }
}

/// Sends reports to the leader until the instance stops.
pub(crate) async fn run(instance: InstanceHandle, view: Arc<LeaderView>, program: Program) {
    let mut has_warned = false;
    while instance.is_running() {
        has_warned = has_warned || warn_of_unreached_nodes(&instance);
        let is_ready = instance.checks().iter().all(|check| check.ok);
        let report = report(&instance, program.clone(), is_ready);
        // Both RPCs leave together, so that they wake the leader only once.
        let (reported, refreshed) = join!(send(&instance, report), view.refresh());
        let refreshed = refreshed.map(|nodes| instance.uplink.set_nodes(nodes));
        if let Err(error) = reported.and(refreshed) {
            debug!(%error, "heartbeat failed");
        }
        sleep(interval(is_ready)).await;
    }
}

/// Sends a report to the leader, and follows its answer.
///
/// # Errors
/// If no leader answers.
pub async fn send(
    instance: &ProcessHandle,
    mut report: InstanceReport,
) -> Result<(), CommandError> {
    report.fit_calls();
    let answer = call(instance.pubsub(), &report).await?;
    for group in &answer.restarts {
        instance.registry().restart(group, instance.id());
    }
    if let Some(at_ms) = answer.erased_at_ms {
        // An instance must not learn the keys of other teams.
        instance.forget_erased(at_ms, &|_| true);
    }
    Ok(())
}

/// Warns of nodes that the addresses of the instance seem to leave out, and returns whether there are such nodes.
/// Operators see the warning as the last error of the instance.
fn warn_of_unreached_nodes(instance: &InstanceHandle) -> bool {
    let Some(warning) = instance.uplink.unreached_nodes(instance.uptime()) else { return false };
    warn!("{warning}");
    instance.condition().note_error(warning);
    true
}

/// Describes an instance for operators.
pub fn report(instance: &ProcessHandle, program: Program, is_ready: bool) -> InstanceReport {
    let condition = instance.condition();
    InstanceReport {
        program,
        started_ms: instance.wall_ms().saturating_sub(millis(instance.uptime())),
        is_ready,
        is_draining: condition.is_draining(),
        silent_ms: None,
        services: instance.service_summaries(),
        publishers: instance.catalog().topics.publishers(),
        last_error: condition.last_error(),
        erased_at_ms: condition.erased_at_ms(),
    }
}
