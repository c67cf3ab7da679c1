//! The tasks that keep an instance in touch with the leader.

use std::time::Duration;

use ractor::ActorStatus;
use tidings_types::seam::millis;
use tokio::join;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::error::CommandError;
use crate::handle::NodeHandle;
use crate::messages::instance_question::{InstanceReport, Program, Question, ReportAnswer};

pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// The time between two reports of an instance that is not ready yet. Until the instance is ready, it reports more
/// often, so that operators see it soon.
pub(crate) const STARTING_INTERVAL: Duration = Duration::from_millis(200);

/// Sends reports to the leader until the instance stops.
pub(crate) async fn run(instance: NodeHandle, program: Program) {
    let mut has_warned = false;
    while instance.commands.pubsub.get_status() < ActorStatus::Stopping {
        has_warned = has_warned || warn_of_unreached_nodes(&instance);
        let report = report(&instance, program.clone());
        let interval = if report.is_ready { INTERVAL } else { STARTING_INTERVAL };
        // Both questions leave together, so that they wake the leader only once.
        let (reported, refreshed) = join!(send(&instance, report), instance.refresh_view());
        if let Err(error) = reported.and(refreshed) {
            debug!(%error, "heartbeat failed");
        }
        sleep(interval).await;
    }
}

/// Sends a report to the leader, and follows its answer.
pub(crate) async fn send(
    instance: &NodeHandle,
    report: InstanceReport,
) -> Result<(), CommandError> {
    let answer: ReportAnswer = instance.ask(&Question::Report(Box::new(report))).await?;
    for group in &answer.restarts {
        instance.shared.registry.restart(group, instance.id());
    }
    if let Some(at_ms) = answer.erased_at_ms {
        // An instance must not learn the keys of other teams.
        instance.shared.forget_erased(at_ms, &|_| true);
    }
    Ok(())
}

/// Warns of nodes that the addresses of the instance seem to leave out, and returns whether there are such nodes.
/// Operators see the warning as the last error of the instance.
fn warn_of_unreached_nodes(instance: &NodeHandle) -> bool {
    let uplink = instance.shared.uplink.as_ref();
    let uptime = instance.reports().uptime();
    let Some(warning) = uplink.and_then(|it| it.unreached_nodes(uptime)) else { return false };
    warn!("{warning}");
    instance.shared.note_error(warning);
    true
}

pub(crate) fn report(instance: &NodeHandle, program: Program) -> InstanceReport {
    let shared = &instance.shared;
    let reports = instance.reports();
    InstanceReport {
        program,
        started_ms: instance.wall_ms().saturating_sub(millis(reports.uptime())),
        is_ready: instance.instance_checks().iter().all(|check| check.ok),
        is_draining: shared.is_draining(),
        services: reports.services(),
        publishers: shared.topics.publishers(),
        last_error: shared.last_error(),
        erased_at_ms: shared.erased_at_ms(),
    }
}
