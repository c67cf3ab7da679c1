//! The problem of a service whose steps have used up their memory.

use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tidings_state_machine::StepLoad;
use tidings_types::name::service_of;

use crate::problems::requests::is_nearly_full;
use crate::problems::text::{count, problem};

/// The problem of a group whose further events cannot begin their steps, or soon cannot.
pub(crate) fn steps_full(load: &StepLoad) -> Option<ProblemInfo> {
    let StepLoad { group, n_events, n_bytes, quota_bytes } = load;
    if !is_nearly_full(*n_bytes, *quota_bytes) {
        return None;
    }
    let service = service_of(group.as_str()).0;
    Some(ProblemInfo {
        detail: format!(
            "{} steps of {} KiB, and the quota of the service is {} KiB. Beyond it, events without steps wait and use no \
             attempt, while events with steps go on. Capacity returns when these are handled or become dead letters. Let \
             steps return less, or let fewer events wait between their steps.",
            count(*n_events, "unsettled event has", "unsettled events have"),
            n_bytes >> 10,
            quota_bytes >> 10,
        ),
        base_service: Some(service.to_owned()),
        service: Some(group.to_string()),
        command: format!("tidings service show {group}"),
        ..problem(
            Severity::Error,
            ProblemKind::StepsFull,
            format!("{service} has no capacity for further steps"),
        )
    })
}

#[cfg(test)]
mod tests {
    use tidings_types::name::GroupName;

    use super::*;

    #[test]
    fn a_service_is_named_shortly_before_its_events_wait() {
        let group = GroupName::new("exports").unwrap();
        let load = StepLoad { group, n_events: 2, n_bytes: 899, quota_bytes: 1_000 };
        assert_eq!(steps_full(&load), None);
        let found = steps_full(&StepLoad { n_bytes: 900, ..load }).unwrap();
        assert_eq!(found.title, "exports has no capacity for further steps");
    }
}
