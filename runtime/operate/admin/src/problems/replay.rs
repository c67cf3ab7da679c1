//! The problem of a replay that repeats emitted events.

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity};

use crate::problems::text::problem;

/// The problem of a group whose replay of `topic` may have repeated emitted events.
pub(crate) fn emits_repeated(group: &ServiceInfo, topic: &str) -> ProblemInfo {
    let name = &group.name;
    ProblemInfo {
        detail: format!(
            "{name} is replaying events from {topic} and cannot suppress what they emit, so other services may receive \
             duplicates. This happens after it rejoins a topic, after a partition move, when a replayed handler asks, or \
             after very many dead letters. To stop it, run `tidings service pause {name}`."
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
