//! The problem of a service whose steps have used up their memory or disk quota.

use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tidings_state_machine::StepLoad;
use tidings_types::name::service_of;

use crate::problems::requests::is_nearly_full;
use crate::problems::text::{count, problem};

/// The problem of a group whose further events cannot begin their steps, or soon cannot.
pub(crate) fn steps_full(load: &StepLoad) -> Option<ProblemInfo> {
    let StepLoad { group, n_events, n_bytes, quota_bytes, result_bytes, lacks_disk_space } = load;
    let jobs = count(*n_events, "unfinished job holds", "unfinished jobs hold");
    let cause = if *lacks_disk_space {
        format!(
            "{jobs} {} MiB of step results, and the service has used up its disk quota. Add disk space, or return \
             smaller step results.",
            result_bytes >> 20
        )
    } else if is_nearly_full(*n_bytes, *quota_bytes) {
        format!(
            "{jobs} {} KiB of step records in memory, and the service's quota is {} KiB. Reduce the number of jobs \
             that wait between steps.",
            n_bytes >> 10,
            quota_bytes >> 10
        )
    } else {
        return None;
    };
    let service = service_of(group.as_str()).0;
    Some(ProblemInfo {
        detail: format!(
            "{cause} Beyond the quota, new jobs wait without using attempts, while jobs that have started continue. \
             Capacity frees up as they finish."
        ),
        base_service: Some(service.to_owned()),
        service: Some(group.to_string()),
        command: format!("tidings service show {group}"),
        ..problem(
            Severity::Error,
            ProblemKind::StepsFull,
            format!("{service} has no capacity for more steps"),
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
        let load = StepLoad {
            group,
            n_events: 2,
            n_bytes: 899,
            quota_bytes: 1_000,
            result_bytes: 3 << 20,
            lacks_disk_space: false,
        };
        assert_eq!(steps_full(&load), None);
        let on_disk = steps_full(&StepLoad { lacks_disk_space: true, ..load.clone() }).unwrap();
        assert!(on_disk.detail.starts_with("2 unfinished jobs hold 3 MiB"), "{on_disk:?}");
        let found = steps_full(&StepLoad { n_bytes: 900, ..load }).unwrap();
        assert_eq!(found.title, "exports has no capacity for more steps");
    }
}
