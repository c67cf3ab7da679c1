//! The problems of credentials that expire soon, have just expired, or do not allow their services.

use tidings_api::{ProblemInfo, ProblemKind, Severity, time_text};
use tidings_node::credentials::refused_services::RefusedService;
use tidings_state_machine::StateMachine;
use tidings_types::credential::Expiry;
use tidings_types::name::CredentialName;

use crate::problems::text::problem;

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// The longest warning before a credential expires. A credential is a problem for the last quarter of its lifetime, but
/// at most for this long.
const WARNING_MS_MAX: u64 = 14 * DAY_MS;
/// The number of credentials that one problem names.
const NAMED_MAX: usize = 5;

/// A credential that needs attention.
struct Due<'a> {
    name: &'a CredentialName,
    at_ms: u64,
}

/// The problem of a client that a node refuses before it has an instance.
pub(crate) fn refused_service(refused: &RefusedService) -> ProblemInfo {
    let RefusedService { credential, group, reason } = refused;
    let title = format!("{group} cannot start with the credential {credential}");
    ProblemInfo {
        detail: "Its process keeps trying. Fix the service name, or grant the credential permission, either under \
                 `consume` in the project file or with `tidings credential allow`."
            .to_owned(),
        error: Some(reason.clone()),
        // Any credential can ask for any service, which must not make that service look ill.
        base_service: Some(credential.to_string()),
        command: "tidings credential ls".to_owned(),
        ..problem(Severity::Error, ProblemKind::CannotStart, title)
    }
}

/// One problem for all credentials that expire soon, and one for all that have expired.
pub(crate) fn expiring_credentials(state: &StateMachine, wall_ms: u64) -> Vec<ProblemInfo> {
    let mut due = Vec::new();
    for (name, credential) in state.access().credentials() {
        if let Some(expiry) = credential.expiry.filter(|&expiry| is_near(expiry, wall_ms)) {
            due.push(Due { name, at_ms: expiry.at_ms });
        }
    }
    due.sort_by_key(|it| it.at_ms);
    let (expired, expiring) = due.split_at(due.partition_point(|it| it.at_ms <= wall_ms));
    expired_problem(expired).into_iter().chain(expiring_problem(expiring)).collect()
}

/// Whether an expiry is near enough, before or after now, to be a problem. Many credentials are meant to end, so an
/// expired one is shown only for as long as the warning was.
fn is_near(expiry: Expiry, wall_ms: u64) -> bool {
    expiry.at_ms.abs_diff(wall_ms) <= WARNING_MS_MAX.min(expiry.lifetime_ms / 4)
}

fn expiring_problem(due: &[Due<'_>]) -> Option<ProblemInfo> {
    let first = due.first()?.name;
    let title = match due.len() {
        1 => format!("Credential {first} expires soon"),
        n_due => format!("{n_due} credentials expire soon"),
    };
    Some(ProblemInfo {
        detail: format!(
            "Requests and instances will be rejected: {}. Rotate a credential to renew it, or extend it and keep its \
             secret with `tidings credential expire {first} --in DURATION`.",
            list(due)
        ),
        command: format!("tidings credential rotate {first} --keep-old 24h"),
        ..problem(Severity::Warning, ProblemKind::CredentialExpiring, title)
    })
}

fn expired_problem(due: &[Due<'_>]) -> Option<ProblemInfo> {
    let Due { name: first, at_ms } = due.first()?;
    let title = match due.len() {
        1 => format!("Credential {first} has expired"),
        n_due => format!("{n_due} credentials have expired"),
    };
    Some(ProblemInfo {
        detail: format!(
            "Requests and instances are rejected: {}. Rotate a credential to renew it. If it was meant to expire, \
             remove it with `tidings credential revoke {first}`.",
            list(due)
        ),
        since: Some(time_text(*at_ms)),
        command: format!("tidings credential rotate {first} --keep-old 0s"),
        ..problem(Severity::Warning, ProblemKind::CredentialExpired, title)
    })
}

fn list(due: &[Due<'_>]) -> String {
    let describe = |it: &Due<'_>| format!("{} from {}", it.name, time_text(it.at_ms));
    let mut named: Vec<_> = due.iter().take(NAMED_MAX).map(describe).collect();
    if due.len() > NAMED_MAX {
        named.push(format!("and {} more", due.len() - NAMED_MAX));
    }
    named.join(", ")
}
