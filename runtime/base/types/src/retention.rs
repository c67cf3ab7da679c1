//! Retention settings: how long and how much of a topic is kept.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An age that no event reaches.
pub const FOREVER: Duration = Duration::MAX;
/// How long a loss of unhandled events is a problem.
pub const LOSS_SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// The retention of a cluster, for topics without settings of their own. Events that a group has not
/// settled are kept longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Older events are deleted.
    pub age: Duration,
    /// Bytes of settled events that the topics without settings share. The largest topic loses its oldest
    /// events first. 0: no limit.
    pub bytes: u64,
    /// A group no longer holds back an event that has waited for a member for this time.
    pub idle_group: Duration,
}

impl Retention {
    /// Nothing is deleted.
    pub const FOREVER: Self = Self { age: FOREVER, bytes: 0, idle_group: FOREVER };
    /// Every settled event is deleted.
    pub const NONE: Self = Self { age: Duration::ZERO, ..Self::FOREVER };
}

/// The settings of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRetention {
    /// Older events are deleted; `None` for [`Retention::age`].
    pub age: Option<Duration>,
    /// The size limit of the topic, beyond which its oldest events are deleted; `None` for no limit.
    pub bytes: Option<u64>,
    /// Whether these limits also delete events that a group has not settled.
    pub drops: bool,
}

impl TopicRetention {
    /// Whether [`Retention::bytes`] applies to the topic.
    pub const fn shares_bytes(&self) -> bool {
        self.age.is_none() && self.bytes.is_none()
    }
}
