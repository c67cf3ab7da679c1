//! References to events as users type them: `users@4711`, or `users@3:4711` in partition 3 at a broker.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;
use serde_json::json;
use tidings::api::is_zero;
use tidings_types::offset::EventPosition;

/// A topic and a position in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct EventRef {
    pub(crate) topic: String,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) partition: u32,
    pub(crate) offset: u64,
}

impl EventRef {
    pub(crate) fn new(topic: &str, partition: u32, offset: u64) -> Self {
        Self { topic: topic.to_owned(), partition, offset }
    }

    pub(crate) const fn position(&self) -> EventPosition {
        EventPosition::new(self.partition, self.offset)
    }
}

impl FromStr for EventRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (topic, offset) = text.split_once('@').ok_or("expected TOPIC@OFFSET")?;
        let EventPosition { partition, offset } =
            offset.parse().map_err(|_| format!("{offset:?} is not an offset"))?;
        if topic.is_empty() {
            return Err("expected TOPIC@OFFSET".to_owned());
        }
        Ok(Self::new(topic, partition, offset.get()))
    }
}

impl fmt::Display for EventRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.topic, self.position())
    }
}

/// Selects failed events of one group.
#[derive(Debug, clap::Args)]
pub(crate) struct EventArgs {
    /// The events, each as TOPIC@OFFSET
    #[arg(required_unless_present = "all")]
    events: Vec<EventRef>,
    /// All events of the group
    #[arg(long, conflicts_with = "events")]
    all: bool,
}

impl EventArgs {
    /// The selection as the body of a request, with the events under this name.
    pub(crate) fn body(&self, name: &str) -> String {
        if self.all { json!({ "all": true }) } else { json!({ name: self.events }) }.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_read_back_as_shown() {
        for text in ["orders.eu@12", "orders@3:12"] {
            assert_eq!(text.parse::<EventRef>().unwrap().to_string(), text);
        }
        for bad in ["users", "users@", "@3", "users@x", "users@-1"] {
            assert!(bad.parse::<EventRef>().is_err(), "{bad}");
        }
    }
}
