//! Cron schedules, as commands and the replicated state have them. The event of a schedule is a *tick*.
//!
//! A schedule of a service is named `GROUP.NAME`, and its ticks go to the [tick topic](GroupName::tick_topic) of that
//! group. The name of an operator's schedule has no dot, so nobody can take the name of another owner.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::attachment::Attachment;
use crate::id::{GroupId, TopicId};
use crate::limits::{
    GROUP_SCHEDULES_MAX, NAME_BYTES_MAX, SCHEDULES_MAX, TICK_EVENT_BYTES_MAX, TIMING_BYTES_MAX,
};
use crate::name::{GroupName, ScheduleName};

/// The zone of a schedule that names none.
pub const ZONE_DEFAULT: &str = "UTC";
/// The header of a tick that stands for several due times. It has the earliest of them, as RFC 3339.
pub const MISSED_SINCE: &str = "missedsince";
/// The [types of ticks](ScheduleName::tick_type) begin with this.
const TICK_TYPE_PREFIX: &str = "tidings.tick.";

/// When a schedule ticks. The state machine compares these texts, and never interprets them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The cron expression, such as `0 2 * * *`.
    pub expression: String,
    /// The time zone, such as `Europe/Berlin`.
    pub zone: String,
}

/// The schedules of one version of a service, by their names without the group.
pub type DeclaredSchedules = BTreeMap<ScheduleName, Timing>;

/// When a schedule ticks, and where its ticks go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub timing: Timing,
    pub topic: TopicId,
    /// The group whose service declares it. `None` for the schedule of an operator.
    pub group: Option<GroupId>,
    pub event: TickEvent,
}

/// The fields that all ticks of a schedule share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickEvent {
    pub kind: String,
    pub key: String,
    /// JSON that replaces the [`TickData`].
    pub data: Option<String>,
}

/// The usual payload of a tick, as JSON. It does not depend on when the tick is published, so that a tick which a
/// restore repeats is the same event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickData {
    /// The name of the schedule, without its group.
    pub name: String,
    /// The due time as RFC 3339, with the offset of the schedule's zone.
    pub due: String,
    /// The same time in milliseconds since 1970.
    pub due_ms: u64,
}

/// A request that never reaches the log: the leader computes its times, and proposes a [`ScheduleChange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleRequest {
    /// A service starts. Its missing schedules are created, and the others stay as they are.
    Declare { group: GroupId, schedules: DeclaredSchedules },
    /// Creates or changes a schedule.
    Set { name: ScheduleName, definition: Definition },
    /// Publishes an extra tick now.
    Run { name: ScheduleName },
}

/// A change to the schedules. The order is persisted, and times are wall times in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Creates or changes schedules of one owner, each with its first due time after `wall_ms`. A schedule keeps
    /// its next time if that has passed, or if its timing stays the same.
    Store { wall_ms: u64, schedules: Vec<(ScheduleName, Definition, u64)> },
    /// Deletes a schedule. Its group forgets the type of its ticks.
    Remove { name: ScheduleName },
    /// Appends a tick, and moves its schedule on, in one step.
    Tick {
        name: ScheduleName,
        /// The step to the next due time; `None` for an extra tick.
        advance: Option<Advance>,
        /// A records section with the tick, whose time is its due time.
        records: Attachment,
    },
}

/// The step of a schedule to its next due time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// The revision that the schedule must still have, or the tick is refused. So each tick is appended once.
    pub revision: u64,
    pub next_ms: u64,
}

/// Why a schedule was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum ScheduleRefused {
    #[error("schedule {name} does not exist")]
    Missing { name: ScheduleName },
    #[error("schedule {name:?}: {reason}")]
    Invalid { name: String, reason: String },
    #[error(
        "schedule limit reached: {GROUP_SCHEDULES_MAX} per service, {SCHEDULES_MAX} in all; `tidings schedule ls` \
         lists them"
    )]
    TooMany,
    #[error(
        "the type, key and data of a schedule have {n_bytes} bytes, which exceeds {TICK_EVENT_BYTES_MAX} bytes"
    )]
    TooLarge { n_bytes: usize },
    #[error("the schedule has ticked or changed since this tick was computed")]
    Outdated,
    #[error(
        "the schedule {name} publishes to the topic; remove it first with `tidings schedule rm {name}`"
    )]
    NeedsTopic { name: ScheduleName },
    #[error(
        "a running service declares the schedule {name}, and would create it again; deploy a version without it, \
         or hold its ticks with `tidings service pause {group}`"
    )]
    Declared { name: ScheduleName, group: GroupName },
    #[error(
        "a broadcast service cannot have a schedule, because each tick comes once; declare it in another service"
    )]
    Broadcast,
    #[error(
        "schedules do not work with [broker], because each process would tick; run them on a cluster of nodes"
    )]
    WithBroker,
}

impl Timing {
    pub const fn is_within_limits(&self) -> bool {
        self.expression.len() <= TIMING_BYTES_MAX && self.zone.len() <= TIMING_BYTES_MAX
    }
}

impl TickEvent {
    /// The ticks of a schedule whose owner chooses nothing else.
    pub fn of(name: &ScheduleName) -> Self {
        Self { kind: name.tick_type(), key: name.short().to_owned(), data: None }
    }

    /// Checks the size of the type, the key and the data together.
    ///
    /// # Errors
    /// If it is too large for the replicated state.
    pub fn check_size(&self) -> Result<(), ScheduleRefused> {
        match self.kind.len() + self.key.len() + self.data.as_ref().map_or(0, String::len) {
            ..=TICK_EVENT_BYTES_MAX => Ok(()),
            n_bytes => Err(ScheduleRefused::TooLarge { n_bytes }),
        }
    }
}

impl ScheduleName {
    /// The full name of the schedule that the service of `group`, or else an operator, calls `short`.
    ///
    /// # Errors
    /// If `short` has a dot, or the result is no valid name.
    pub fn of(group: Option<&GroupName>, short: &str) -> Result<Self, ScheduleRefused> {
        let prefix = group.map(|group| format!("{group}.")).unwrap_or_default();
        let name = Self::new(format!("{prefix}{short}")).ok().filter(|it| it.short() == short);
        name.ok_or_else(|| {
            let n_max = NAME_BYTES_MAX.saturating_sub(prefix.len());
            let reason =
                format!("its name must have 1 to {n_max} of the characters a-z, 0-9, '_' and '-'");
            ScheduleRefused::invalid(short, &reason)
        })
    }

    /// The name without the group.
    pub fn short(&self) -> &str {
        self.as_str().rsplit_once('.').map_or(self.as_str(), |(_, short)| short)
    }

    /// The event type of the schedule's ticks, such as `tidings.tick.nightly.v1`. With a type of its own, a tick goes
    /// only to the versions of a service that know its schedule, and has its own retry policy.
    pub fn tick_type(&self) -> String {
        tick_type(self.short())
    }
}

/// [`ScheduleName::tick_type`] for a short name that is not checked yet.
pub fn tick_type(short: &str) -> String {
    format!("{TICK_TYPE_PREFIX}{short}.v1")
}

impl ScheduleRefused {
    pub fn invalid(name: &str, reason: &impl ToString) -> Self {
        Self::Invalid {
            name: name.chars().take(NAME_BYTES_MAX).collect(),
            reason: reason.to_string(),
        }
    }
}
