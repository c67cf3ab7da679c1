//! Named cron schedules.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::fields::{is_false, null_as_default};
use crate::open_enum::open_enum;

/// A cron schedule, which publishes an event, its *tick*, at each due time.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleInfo {
    /// The schedule's name, which is `SERVICE.NAME` if a service declares it.
    pub name: String,
    /// The cron expression, such as `0 2 * * *`.
    pub cron: String,
    /// The expression in English.
    pub description: String,
    pub zone: String,
    /// The service that declares it. `None` if an operator created it.
    pub service: Option<String>,
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub key: String,
    /// Each tick's data. `None` if ticks carry the default fields `name`, `due` and `due_ms`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    pub state: ScheduleState,
    /// The next due time, RFC 3339 with the zone's offset. It is in the past unless the state is `scheduled`.
    pub next_at: String,
    /// Several due times after that one. Omitted when listing schedules.
    pub later: Vec<String>,
    pub last_tick: Option<TickInfo>,
}

open_enum! {
    /// A schedule's state, which explains why a due tick has not been published.
    pub enum ScheduleState {
        /// No tick is due.
        Scheduled = "scheduled",
        /// The service has not settled the last tick.
        Waiting = "waiting",
        /// The tick is overdue, which is a problem.
        Late = "late",
    }
}

/// A tick that was published.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TickInfo {
    /// When the tick was due, RFC 3339 with the zone's offset.
    pub due_at: String,
    pub topic: String,
    pub offset: u64,
    /// Whether the schedule's service has yet to settle it.
    pub is_pending: bool,
}

/// A schedule that an operator creates. Its type, key and data may total at most 1 KiB.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// The cron expression: minute, hour, day, month and weekday, such as `0 2 * * *`.
    pub cron: String,
    /// An IANA time zone, such as `Europe/Berlin`. The default is `UTC`.
    pub zone: Option<String>,
    /// The topic to publish ticks to. It is created if necessary.
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    /// The ticks' key. The default is the key that the type's schema names, or else the schedule's name.
    pub key: Option<String>,
    /// Each tick's data: any JSON. By default, ticks carry the fields `name`, `due` and `due_ms`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    /// Instead of `data`: gives each tick the JSON value `null`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub data_is_null: bool,
}
