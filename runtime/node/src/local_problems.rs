//! Problems that a node finds in itself. They are part of its view, so the status of every node
//! shows them, and each one has a metric and log lines.

use std::sync::PoisonError;

use jiff::SignedDuration;
use tidings_log::DiskSpace;

use crate::api::ProblemInfo;
use crate::clock_agreement::{ClockStatus, JUMP_WAIT, TOLERANCE_MS};
use crate::problems::problem;
use crate::shared::Shared;

/// What is wrong with this node now. It is called for every view, so it only reads memory.
pub(crate) fn local_problems(shared: &Shared) -> Vec<ProblemInfo> {
    let mut problems = Vec::new();
    problems.extend(disk_full(shared));
    problems.extend(clocks_differ(shared));
    for problem in &mut problems {
        problem.node = Some(shared.name.clone());
    }
    problems
}

fn clocks_differ(shared: &Shared) -> Option<ProblemInfo> {
    let ClockStatus { offset_ms, has_jumped, dissent } =
        *shared.clock_status.lock().unwrap_or_else(PoisonError::into_inner);
    let name = &shared.name;
    let (severity, title, detail) = match dissent {
        Some((peer, ahead_ms)) => (
            3,
            format!("The clocks of {name} and {peer} differ"),
            format!(
                "{peer} is {}, and no third node can say which clock is right. Scheduled events \
                 can be early or late. Correct the wrong clock, or start the missing nodes.",
                offset_text(ahead_ms)
            ),
        ),
        None if offset_ms.unsigned_abs() <= TOLERANCE_MS => return None,
        None if has_jumped => (
            2,
            format!("The clock of {name} has jumped and is {}", offset_text(offset_ms)),
            format!(
                "Scheduled events follow the former time, until the new one has lasted for {} \
                 minutes. If the new time is right, a restart takes it over at once.",
                JUMP_WAIT.as_secs() / 60
            ),
        ),
        None => (
            2,
            format!("The clock of {name} is {}", offset_text(offset_ms)),
            format!(
                "{name} uses the time on which the nodes agree instead, but a second wrong clock \
                 can move scheduled events. Synchronize the clock of its machine with NTP."
            ),
        ),
    };
    let command = "tidings scheduled ls".to_owned();
    Some(ProblemInfo { detail, command, ..problem(severity, "clocks_differ", title) })
}

/// Such as `1h 30m ahead`, rounded to seconds.
fn offset_text(ahead_ms: i64) -> String {
    let seconds = (ahead_ms.saturating_abs().saturating_add(500)) / 1_000;
    let direction = if ahead_ms < 0 { "behind" } else { "ahead" };
    format!("{:#} {direction}", SignedDuration::from_secs(seconds))
}

fn disk_full(shared: &Shared) -> Option<ProblemInfo> {
    let paused = match shared.reader.space() {
        DiskSpace::Available => return None,
        DiskSpace::PublishPaused => "Publishing is paused there.",
        DiskSpace::DeliveryPaused => "Publishing and delivery are paused there.",
    };
    Some(ProblemInfo {
        detail: format!(
            "{paused} Free disk space, or let groups settle old events so that retention can \
             delete them."
        ),
        command: "tidings group ls".to_owned(),
        ..problem(5, "disk_full", format!("{} is low on disk space", shared.name))
    })
}
