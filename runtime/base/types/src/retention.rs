//! Retention settings: how long and how much of a topic is kept.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::TopicId;
use crate::name::TopicName;
use crate::offset::Offset;

/// An age that no event reaches.
pub const FOREVER: Duration = Duration::MAX;
/// How long an event waits for a copy of a broadcast service that is not running. The copy then counts as abandoned.
pub const ABANDONED_COPY_WAIT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How long a loss of unhandled events is a problem.
pub const LOSS_SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// The retention of a cluster, for topics without settings of their own. Events that a group has not
/// settled are kept longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The age at which events are deleted.
    pub age: Duration,
    /// Bytes of settled events that the topics without settings share. The largest topic loses its oldest
    /// events first. 0: no limit.
    pub bytes: u64,
    /// How long an event waits for a stateless group without members, at cluster version 1. Nodes propose [`FOREVER`],
    /// so only the entries of tidings 0.1 have another value.
    pub idle_service: Duration,
    /// The age at which events move from the log to the archive, which compresses them better.
    pub archive_after: Duration,
}

impl Retention {
    /// Nothing is deleted.
    pub const FOREVER: Self =
        Self { age: FOREVER, bytes: 0, idle_service: FOREVER, archive_after: FOREVER };
    /// Every settled event is deleted.
    pub const NONE: Self = Self { age: Duration::ZERO, ..Self::FOREVER };
}

/// The settings of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRetention {
    /// The age at which events are deleted; `None` for the [default](TopicRetention::age_in).
    pub age: Option<Duration>,
    /// The size limit of the topic, beyond which its oldest events are deleted; `None` for no limit.
    pub bytes: Option<u64>,
    /// Whether these limits also delete events that a group has not settled.
    pub drops: bool,
    /// Whether settled events are removed once their key has a newer event.
    pub compacts: bool,
}

impl TopicRetention {
    /// The settings that apply to the topic with this name. A bridge's report may be the only copy of a rejected
    /// message, so it waits for an operator by default.
    #[must_use]
    pub fn for_topic(self, name: &TopicName) -> Self {
        if name.refusing_bridge().is_some() {
            return Self { age: self.age.or(Some(FOREVER)), ..self };
        }
        self
    }

    /// Whether [`Retention::bytes`] applies to the topic.
    pub const fn quotas_bytes(&self) -> bool {
        self.age.is_none() && self.bytes.is_none() && !self.compacts
    }

    /// The age at which events are deleted. A compacted topic has no limits but its own, because its oldest event
    /// can be the current value of a key.
    pub fn age_in(&self, cluster: &Retention) -> Duration {
        self.age.unwrap_or(if self.compacts { FOREVER } else { cluster.age })
    }
}

/// The size of the events at consecutive offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsSize {
    /// The offsets without the gaps.
    pub n_events: u64,
    /// Bytes on the disk.
    pub stored_bytes: u64,
    pub uncompressed_bytes: u64,
}

/// The size of a topic in the archive of a leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedSize {
    pub topic: TopicId,
    /// The end of the topic at the last purge.
    pub end: Offset,
    /// Consecutive parts up to `end`, each with its first offset.
    pub parts: Vec<(Offset, EventsSize)>,
}
