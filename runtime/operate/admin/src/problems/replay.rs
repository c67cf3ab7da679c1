//! The problem of a replay that repeats emitted events.

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity};
use tidings_types::offset::Offset;

use crate::problems::text::problem;

/// The problem of a group that has replayed events of `topic` whose marks, `below` an offset, were forgotten.
pub(crate) fn emits_repeated(group: &ServiceInfo, topic: &str, below: Offset) -> ProblemInfo {
    let name = &group.name;
    ProblemInfo {
        detail: format!(
            "{name} has had more dead letters and cancellations than it can remember, so it no longer knows which \
             events it has handled before {topic}@{}. Its replay lets them emit, and other services may get those \
             events a second time.",
            below.get()
        ),
        base_service: Some(group.base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings service show {name}"),
        ..problem(
            Severity::Warning,
            ProblemKind::EmitsRepeated,
            format!("{name} emits again in its replay of {topic}"),
        )
    }
}
