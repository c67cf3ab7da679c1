//! Arguments that select dead letters: by name, by condition, or all.

use serde_json::{Map, Value, json};
use tidings_client::segment;
use tidings_command::error::CliError;

use crate::command::event_ref::EventRef;

/// Conditions that dead letters must meet.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DeadLetterFilterArgs {
    /// Only events of this topic
    #[arg(long)]
    topic: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Only with this reason: fatal, attempts_exhausted, undecodable, operator, process_crashed,
    /// waited_too_long or wrong_topic
    #[arg(long)]
    reason: Option<String>,
    /// Only with this text in the last error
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
    fn words(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let Self { topic, kind, reason, error, since, until } = self;
        let words = [
            ("topic", topic),
            ("type", kind),
            ("reason", reason),
            ("error", error),
            ("since", since),
            ("until", until),
        ];
        words.into_iter().filter_map(|(name, word)| Some((name, word.as_ref()?)))
    }

    /// The conditions as a query string, followed by `more`.
    pub(crate) fn query(&self, more: &[(&str, String)]) -> String {
        let words = self.words().map(|(name, word)| (name, word.clone()));
        let words = words.chain(more.iter().map(|(name, word)| (*name, word.clone())));
        let words: Vec<_> =
            words.map(|(name, word)| format!("{name}={}", segment(&word))).collect();
        if words.is_empty() { String::new() } else { format!("?{}", words.join("&")) }
    }
}

/// Selects dead letters of one group.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DeadLetterArgs {
    /// The events, each as TOPIC@OFFSET
    events: Vec<EventRef>,
    /// All dead letters of the group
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
    pub(crate) fn body(&self, dry_run: bool) -> Result<Value, CliError> {
        let fit: Map<_, _> = self
            .filter
            .words()
            .map(|(name, word)| (name.to_owned(), Value::from(&**word)))
            .collect();
        let body = match (self.events.is_empty(), self.all, fit.is_empty()) {
            (false, false, true) => json!({ "events": self.events, "dry_run": dry_run }),
            (true, true, true) => json!({ "all": true, "dry_run": dry_run }),
            (true, false, false) => json!({ "where": fit, "dry_run": dry_run }),
            _ => {
                return Err(CliError::Usage {
                    what: "select dead letters in exactly one way".to_owned(),
                    help: "name them as TOPIC@OFFSET, or use --all, or conditions: \
                           --topic, --type, --reason, --error, --since, --until",
                });
            }
        };
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter() -> DeadLetterFilterArgs {
        DeadLetterFilterArgs {
            reason: Some("fatal".to_owned()),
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
        let body = |selection: &DeadLetterArgs| selection.body(true).ok().map(|it| it.to_string());
        let all = DeadLetterArgs { all: true, ..none.clone() };
        assert_eq!(body(&all).unwrap(), r#"{"all":true,"dry_run":true}"#);
        let named = DeadLetterArgs { events: events.clone(), ..none.clone() };
        let expected = r#"{"dry_run":true,"events":[{"offset":7,"topic":"users"}]}"#;
        assert_eq!(body(&named).unwrap(), expected);
        let fitting = DeadLetterArgs { filter: filter(), ..none.clone() };
        let expected = r#"{"dry_run":true,"where":{"reason":"fatal","since":"10 m"}}"#;
        assert_eq!(body(&fitting).unwrap(), expected);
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
        assert_eq!(DeadLetterFilterArgs::default().query(&[]), "");
        let more = [("after", "users@7".to_owned())];
        assert_eq!(filter().query(&more), "?reason=fatal&since=10%20m&after=users%407");
    }
}
