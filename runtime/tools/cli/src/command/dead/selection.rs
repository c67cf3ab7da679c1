//! Arguments that select dead letters: by name, by condition, or all.

use tidings::api::{
    DeadLetterConditions, DeadLetterQuery, DeadLetterReason, EventRef, SelectionRequest,
};
use tidings_command::error::CliError;

/// Conditions that dead letters must meet.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DeadLetterFilterArgs {
    /// Only events in this topic
    #[arg(long)]
    topic: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Only dead letters with this reason: fatal, attempts_exhausted, undecodable, operator, process_crashed,
    /// waited_too_long, wrong_topic or unstorable
    #[arg(long)]
    reason: Option<DeadLetterReason>,
    /// Only dead letters whose last error contains this text
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Only dead letters since this time (2026-01-02T03:04:05Z) or age (10m)
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Only dead letters before this time or age
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
}

impl DeadLetterFilterArgs {
    pub(crate) fn query(self) -> DeadLetterQuery {
        let Self { topic, kind, reason, error, since, until } = self;
        DeadLetterQuery { topic, kind, reason, error, since, until, ..DeadLetterQuery::default() }
    }
}

/// Selects dead letters of one service.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DeadLetterArgs {
    /// The events, each as TOPIC@OFFSET
    events: Vec<EventRef>,
    /// All of the service's dead letters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    filter: DeadLetterFilterArgs,
}

impl DeadLetterArgs {
    /// The selection as the body of a request.
    ///
    /// # Errors
    /// If nothing is selected, or arguments contradict each other.
    pub(crate) fn body(&self, dry_run: bool) -> Result<SelectionRequest, CliError> {
        let Self { events, all, filter } = self.clone();
        let DeadLetterFilterArgs { topic, kind, reason, error, since, until } = filter;
        let conditions = DeadLetterConditions { topic, kind, reason, error, since, until };
        let conditions = Some(conditions).filter(|it| *it != DeadLetterConditions::default());
        if u8::from(!events.is_empty()) + u8::from(all) + u8::from(conditions.is_some()) != 1 {
            return Err(CliError::Usage {
                what: "select dead letters in exactly one way".to_owned(),
                help: "name them as TOPIC@OFFSET, or use --all, or filters: \
                       --topic, --type, --reason, --error, --since, --until",
            });
        }
        Ok(SelectionRequest { events, all, conditions, dry_run, cursor: None, limit: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter() -> DeadLetterFilterArgs {
        DeadLetterFilterArgs {
            reason: Some(DeadLetterReason::Fatal),
            since: Some("10 m".to_owned()),
            ..DeadLetterFilterArgs::default()
        }
    }

    #[test]
    fn it_is_said_in_one_way() {
        let none = DeadLetterArgs {
            events: Vec::new(),
            all: false,
            filter: DeadLetterFilterArgs::default(),
        };
        let events = vec!["users@7".parse().unwrap()];
        let body = |selection: &DeadLetterArgs| selection.body(true);
        let read = |json| serde_json::from_str::<SelectionRequest>(json).unwrap();
        let all = DeadLetterArgs { all: true, ..none.clone() };
        assert_eq!(body(&all).unwrap(), read(r#"{"all":true,"dry_run":true}"#));
        let named = DeadLetterArgs { events: events.clone(), ..none.clone() };
        let expected = r#"{"dry_run":true,"events":[{"offset":7,"topic":"users"}]}"#;
        assert_eq!(body(&named).unwrap(), read(expected));
        let fitting = DeadLetterArgs { filter: filter(), ..none.clone() };
        let expected = r#"{"dry_run":true,"where":{"reason":"fatal","since":"10 m"}}"#;
        assert_eq!(body(&fitting).unwrap(), read(expected));
        for bad in [
            none.clone(),
            DeadLetterArgs { events: events.clone(), all: true, ..none.clone() },
            DeadLetterArgs { all: true, filter: filter(), ..none.clone() },
            DeadLetterArgs { events, filter: filter(), ..none },
        ] {
            assert!(bad.body(false).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn queries_are_escaped() {
        let path = |query| tidings::api::routes::ListDeadLetters::request(&query).path;
        assert_eq!(path(DeadLetterFilterArgs::default().query()), "/v1/dead");
        let query = DeadLetterQuery { after: Some("users@7".to_owned()), ..filter().query() };
        assert_eq!(path(query), "/v1/dead?reason=fatal&since=10+m&after=users%407");
    }
}
