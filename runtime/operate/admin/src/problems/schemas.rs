//! The problems of misspelled types, and of schemas that check nothing.

use tidings_api::{ProblemInfo, ProblemKind, Severity, printable, shell_quote};
use tidings_node::schemas::SchemaReport;

use crate::problems::text::problem;

pub(crate) fn schema_problems(report: &SchemaReport) -> impl Iterator<Item = ProblemInfo> {
    let mistaken = report.mistaken_types.iter().map(|(topic, mistake)| ProblemInfo {
        detail: format!(
            "Events of this type were published to {topic} within the last hour. They are stored, but {mistake}. Fix \
             the publisher, or deploy a handler."
        ),
        command: format!("tidings schema ls {}", shell_quote(topic)),
        ..problem(Severity::Notice, ProblemKind::UnhandledType, format!("No service handles {}", mistake.event_type))
    });
    let unusable = report.unusable_schemas.iter().map(|reason| ProblemInfo {
        detail: "Invalid events of its type may be accepted until it is fixed or removed."
            .to_owned(),
        error: Some(printable(reason)),
        command: "tidings schema ls".to_owned(),
        ..problem(Severity::Notice, ProblemKind::UnusableSchema, "A schema cannot be used")
    });
    mistaken.chain(unusable)
}
