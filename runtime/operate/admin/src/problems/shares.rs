//! The problem of a credential that has asked for more than its share.

use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tidings_types::name::CredentialName;
use tidings_types::share::{Share, ShareExceeded};

use crate::problems::text::problem;

pub(crate) fn share_exceeded(name: &CredentialName, exceeded: &ShareExceeded) -> ProblemInfo {
    let ShareExceeded { share, limit } = exceeded;
    let (remedy, listed) = match share {
        Share::Topics => ("Look for topics that it no longer needs.", "topic"),
        Share::Groups | Share::Subscriptions | Share::EventTypes => {
            ("Look for services and event types that it no longer needs.", "service")
        }
        Share::Schedules => ("Look for schedules that it no longer needs.", "schedule"),
        Share::SchemaBytes | Share::CompiledSchemaBytes => {
            ("Look for schemas that it no longer needs.", "schema")
        }
        Share::Connections
        | Share::RequestBytes
        | Share::StateReads
        | Share::WaitingRequests
        | Share::WaitingCalls => ("Its program must send fewer requests at a time.", "credential"),
        Share::CheckSeconds => {
            ("Its program must send less data at a time, or needs simpler schemas.", "schema")
        }
        Share::AuditBytes => ("`tidings credential audit` shows its changes.", "credential"),
        Share::PublishRate => ("`tidings credential limit` changes its rate.", "credential"),
    };
    let title = format!("Credential {name} has reached its share of {limit} {share}");
    ProblemInfo {
        detail: format!("It was refused or slowed down within the last five minutes. {remedy}"),
        command: format!("tidings {listed} ls"),
        ..problem(Severity::Warning, ProblemKind::ShareExceeded, title)
    }
}
