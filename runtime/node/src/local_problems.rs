//! Problems that a node finds in itself. They are part of its view, so the status of every node
//! shows them, and each one has a metric and log lines.

use tidings_log::DiskSpace;

use crate::api::ProblemInfo;
use crate::problems::problem;
use crate::shared::Shared;

/// What is wrong with this node now. It is called for every view, so it only reads memory.
pub(crate) fn local_problems(shared: &Shared) -> Vec<ProblemInfo> {
    let mut problems = Vec::new();
    problems.extend(disk_full(shared));
    for problem in &mut problems {
        problem.node = Some(shared.name.clone());
    }
    problems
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
