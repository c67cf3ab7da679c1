//! Problems with requests: callers that have too many open ones, and answers to tickets that reach nobody.

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity};
use tidings_state_machine::CallerLoad;
use tidings_types::name::service_of;

use crate::problems::text::{count, problem};
use crate::recorder::missed_tickets::MissedCounts;

/// Whether a quota is as good as used up. While requests come and go, a full quota is seldom full to the last byte.
pub(crate) const fn is_nearly_full(n_used: u64, n_max: u64) -> bool {
    n_used > 0 && n_used >= n_max / 10 * 9
}

/// The problem of a caller whose open requests to a group fill its quota.
pub(crate) fn requests_full(load: &CallerLoad) -> Option<ProblemInfo> {
    let CallerLoad { group, caller, n_open, n_open_max } = load;
    if !is_nearly_full(*n_open, *n_open_max) {
        return None;
    }
    let caller = match caller {
        Some(name) => format!("credential {name}"),
        None => "callers without a credential".to_owned(),
    };
    Some(ProblemInfo {
        detail: format!(
            "{} for an answer from {group}, and the quota allows {n_open_max}. Additional requests are rejected with \
             T0150 and are not stored; other callers and services are not affected. Capacity frees up when {group} \
             handles these requests, and when their tickets are answered or expire.",
            count(*n_open, "request waits", "requests wait"),
        ),
        base_service: Some(service_of(group.as_str()).0.to_owned()),
        service: Some(group.to_string()),
        command: format!("tidings service show {group}"),
        ..problem(
            Severity::Error,
            ProblemKind::RequestsFull,
            format!("{group} has too many open requests from {caller}"),
        )
    })
}

/// The problem of a group whose answers to tickets have done nothing.
pub(crate) fn missed_tickets(group: &ServiceInfo, counts: MissedCounts) -> ProblemInfo {
    let name = &group.name;
    let reasons = [
        (
            counts.n_expired,
            "came after the deadline, so the caller got `expired`: give the ticket more time",
        ),
        (
            counts.n_unknown,
            "found no request, because it was answered long ago, erased, or undone by a restore",
        ),
        (counts.n_not_named, "lacked permission, because the ticket does not name this service"),
    ];
    let reasons = reasons.into_iter().filter(|&(n_answers, _)| n_answers > 0);
    let sentences: Vec<_> = reasons
        .map(|(n_answers, why)| format!("{} {why}.", count(n_answers, "answer", "answers")))
        .collect();
    ProblemInfo {
        detail: format!("{} The rest of these handlers' work was committed.", sentences.join(" ")),
        base_service: Some(group.base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings service show {name}"),
        ..problem(
            Severity::Notice,
            ProblemKind::MissedTickets,
            format!("Answers of {name} to tickets have reached nobody"),
        )
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::name::GroupName;

    use super::*;

    #[test]
    fn a_caller_is_named_shortly_before_it_is_refused() {
        let group = GroupName::new("carts").unwrap();
        let load =
            CallerLoad { group, caller: Some("web".to_owned()), n_open: 899, n_open_max: 1_000 };
        assert_eq!(requests_full(&load), None);
        let found = requests_full(&CallerLoad { n_open: 900, ..load }).unwrap();
        assert_eq!(found.title, "carts has too many open requests from credential web");
        assert_eq!(found.command, "tidings service show carts");
    }

    #[test]
    fn only_the_reasons_that_have_occurred_are_named() {
        let counts = MissedCounts { n_unknown: 2, ..MissedCounts::default() };
        let detail = missed_tickets(&ServiceInfo::default(), counts).detail;
        assert!(detail.starts_with("2 answers found no request"), "{detail}");
        assert!(!detail.contains("deadline") && !detail.contains("lacked permission"), "{detail}");
    }
}
