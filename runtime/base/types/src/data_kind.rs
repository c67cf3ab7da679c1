//! The kinds of user data that tidings stores or copies.
//!
//! Erasures, restores and `tests/accept/data_kinds.rs` match on [`DataKind`] without a wildcard, and each table of
//! the store and each internal topic names its kind. So a new place for user data does not pass the compiler and the
//! tests until it is erased, redacted, backed up and limited.

use std::fmt;

use crate::name::TopicName;
use crate::store::{MoveTable, Table};

/// Declares the enum together with its list, which thus cannot lack a variant.
macro_rules! data_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// A kind of user data: keys, payloads, headers, state, or texts that can quote them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum DataKind {
            $($(#[$doc])* $kind,)*
        }

        impl DataKind {
            /// All kinds, in their order.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name in the HTTP API.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

data_kinds! {
    /// The events of publishers, handlers, bridges and cron schedules, and their keyed copies.
    Events = "events",
    /// The events of timers that have fired.
    TimerEvents = "timer_events",
    /// The copies of rows and messages that could not become events. Each has the key of its original.
    RefusalReports = "refusal_reports",
    /// Nobody can erase them, so they must have no data of any key.
    AuditRecords = "audit_records",
    /// A group's records of events that it has not handled: the errors of attempts, redriven dead letters, and cancellations.
    UnhandledEvents = "unhandled_events",
    /// The cron schedules that operators have set, each with the key and the payload of its ticks.
    Schedules = "schedules",
    /// The events that wait for their time.
    ScheduledEvents = "scheduled_events",
    /// Each has its event and its error, and also the original event if an operator has edited it.
    DeadLetters = "dead_letters",
    /// The requests of callers, with their replies.
    Requests = "requests",
    /// The asks of keys, with their contexts, and with copies of their requests and answers.
    Asks = "asks",
    /// Keyed state.
    States = "states",
    /// The entries in the maps of keys.
    Entries = "entries",
    /// The timers of keys.
    Timers = "timers",
    /// The last errors of services, instances, bridges and webhooks. They are only in memory.
    ErrorTexts = "error_texts",
    /// The step results of unsettled events, dead letters and recently finished jobs.
    Steps = "steps",
}

impl DataKind {
    /// The kind of the events in a topic. `None` for an internal topic that tidings does not create.
    pub fn of_topic(topic: &TopicName) -> Option<Self> {
        if topic.is_audit() {
            Some(Self::AuditRecords)
        } else if topic.is_timer_topic() {
            Some(Self::TimerEvents)
        } else if topic.refusing_bridge().is_some() {
            Some(Self::RefusalReports)
        } else if topic.is_tick_topic() || topic.is_keyed_topic() || !topic.is_internal() {
            Some(Self::Events)
        } else {
            None
        }
    }

    /// The kind of the rows in a table of the store.
    pub const fn of_table(table: Table) -> Self {
        match table {
            Table::State(_) | Table::Move(MoveTable::Journal) => Self::States,
            Table::Move(MoveTable::Taken | MoveTable::Staged) => Self::UnhandledEvents,
            Table::Entries(_) => Self::Entries,
            Table::Asks(_) => Self::Asks,
            Table::Timers(_) => Self::Timers,
            Table::Steps(_) => Self::Steps,
            Table::Replies(_) => Self::Requests,
            Table::DeadLetters(_) => Self::DeadLetters,
            Table::Scheduled(_) | Table::ScheduledIds(_) => Self::ScheduledEvents,
        }
    }
}

impl fmt::Display for DataKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_internal_topic_has_no_kind() {
        for (name, kind) in [
            ("orders", Some(DataKind::Events)),
            ("orders.refused", Some(DataKind::Events)),
            ("bridge.cell.orders.refused", Some(DataKind::RefusalReports)),
            ("tidings.timers.billing", Some(DataKind::TimerEvents)),
            ("tidings.schedules.billing", Some(DataKind::Events)),
            ("tidings.audit", Some(DataKind::AuditRecords)),
            ("tidings.copies", None),
        ] {
            assert_eq!(DataKind::of_topic(&TopicName::new(name).unwrap()), kind, "{name}");
        }
    }
}
