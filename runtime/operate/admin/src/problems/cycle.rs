//! The problem of a group whose emitted events keep coming back to it.

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity, show_event_command};

use crate::problems::text::{problem, quoted};
use crate::recorder::cycles::Cycle;

pub(crate) fn event_cycle(group: &ServiceInfo, cycle: &Cycle) -> ProblemInfo {
    let name = &group.name;
    let Cycle { id, kind, key, n_rounds } = cycle;
    let key = if key.is_empty() { "no key".to_owned() } else { format!("the key {}", quoted(key)) };
    ProblemInfo {
        detail: format!(
            "One event caused {name} to emit {} at least {n_rounds} times, each triggered by the previous one, most \
             recently with {key}. Nothing is dropped. If that is a mistake, `tidings service pause {name}` halts the \
             cycle while you fix the handler. Work that repeats with a timer or a delay is not reported.",
            quoted(kind)
        ),
        base_service: Some(group.base_service.clone()),
        service: Some(name.clone()),
        command: show_event_command(id),
        ..problem(
            Severity::Warning,
            ProblemKind::EventCycle,
            format!("{name} is in a cycle of events"),
        )
    }
}
