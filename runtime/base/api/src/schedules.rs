//! Named cron schedules.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::fields::{is_false, null_as_default};
use crate::open_enum::open_enum;

/// A cron schedule, which publishes an event, its *tick*, at each due time.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleInfo {
    /// The name of the schedule, which is `SERVICE.NAME` for the schedule of a service.
    pub name: String,
    /// The cron expression, such as `0 2 * * *`.
    pub cron: String,
    /// The expression in English.
    pub description: String,
    pub zone: String,
    /// The service that declares it. `None` for the schedule of an operator.
    pub service: Option<String>,
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub key: String,
    /// The data of each tick; `None` if each tick has the data `name`, `due` and `due_ms`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    pub state: ScheduleState,
    /// The next due time, as RFC 3339 with the offset of the zone. It has passed unless the state is `scheduled`.
    pub next_at: String,
    /// Some due times after that time. A list of schedules leaves them out.
    pub later: Vec<String>,
    pub last_tick: Option<TickInfo>,
}

open_enum! {
    /// The state of a schedule, which says why a due tick is not published.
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
    /// When the tick was due, RFC 3339, with the offset of the zone.
    pub due_at: String,
    pub topic: String,
    pub offset: u64,
    /// Whether the service of the schedule has yet to settle it.
    pub is_pending: bool,
}

/// The schedule of an operator. Its type, key and data may have 1 KiB together.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// The cron expression: minute, hour, day, month and weekday, such as `0 2 * * *`.
    pub cron: String,
    /// The time zone: a name of the IANA database, such as `Europe/Berlin`. The default is `UTC`.
    pub zone: Option<String>,
    /// The topic of the ticks, which is created if necessary.
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    /// The key of the ticks. The default is the key that the schema of the type names, or else the name of the
    /// schedule.
    pub key: Option<String>,
    /// The data of each tick, which is any JSON. By default, each tick has the data `name`, `due` and `due_ms`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub data: Option<Box<RawValue>>,
    /// Instead of `data`: gives each tick the JSON value `null`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub data_is_null: bool,
}
