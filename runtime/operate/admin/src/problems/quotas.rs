//! The problem of a credential that has asked for more than its quota.

use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tidings_types::name::CredentialName;
use tidings_types::quota::{Quota, QuotaExceeded};

use crate::problems::text::problem;

pub(crate) fn quota_exceeded(name: &CredentialName, exceeded: &QuotaExceeded) -> ProblemInfo {
    let QuotaExceeded { quota, limit } = exceeded;
    let (remedy, listed) = match quota {
        Quota::Topics => ("Look for topics that it no longer needs.", "topic"),
        Quota::Groups | Quota::Subscriptions | Quota::EventTypes => {
            ("Look for services and event types that it no longer needs.", "service")
        }
        Quota::Schedules => ("Look for schedules that it no longer needs.", "schedule"),
        Quota::SchemaBytes | Quota::CompiledSchemaBytes => {
            ("Look for schemas that it no longer needs.", "schema")
        }
        Quota::Connections
        | Quota::RequestBytes
        | Quota::StateReads
        | Quota::WaitingRequests
        | Quota::WaitingCalls
        | Quota::Watchers => ("Its program must send fewer concurrent requests.", "credential"),
        Quota::CheckSeconds => {
            ("Its program must send less data at a time, or use simpler schemas.", "schema")
        }
        Quota::AuditBytes => ("`tidings credential audit` shows its changes.", "credential"),
        Quota::PublishRate => ("`tidings credential limit` changes its rate.", "credential"),
    };
    let title = format!("Credential {name} has reached its quota of {limit} {quota}");
    ProblemInfo {
        detail: format!("It was rejected or throttled within the last five minutes. {remedy}"),
        command: format!("tidings {listed} ls"),
        ..problem(Severity::Warning, ProblemKind::QuotaExceeded, title)
    }
}
