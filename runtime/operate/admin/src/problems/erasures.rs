//! The problem of erased data that a node has not wiped from its files in time.

use tidings_api::{PendingErasureInfo, ProblemInfo, ProblemKind, Severity};

use crate::problems::text::{count, problem};

pub(crate) fn wipe_overdue(oldest: PendingErasureInfo, n_overdue: u64) -> ProblemInfo {
    let nodes = oldest.waiting_for.join(", ");
    ProblemInfo {
        detail: format!(
            "{} not wiped within `retention.wipe_within`. No read returns the data. If a node is down, start it, \
             or remove it with `tidings node remove` and destroy its data directory.",
            count(n_overdue, "erasure was", "erasures were")
        ),
        since: Some(oldest.wipe_by),
        command: "tidings erase --pending".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::WipeOverdue,
            format!("Erased data is still in the files of {nodes}"),
        )
    }
}
