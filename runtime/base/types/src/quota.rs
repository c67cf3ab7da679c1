//! Quotas: the one rule by which credentials divide every limited resource.
//!
//! A credential may hold a quarter of the capacity that the others leave. So it needs no setting, and each further
//! credential still finds capacity. Network switches divide their buffers in this way, as *dynamic thresholds*.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::retry::RetryClass;

const QUOTA_DIVISOR: usize = 4;

/// A resource of which each credential has a quota. The order is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Quota {
    /// The topics that it has created.
    Topics,
    /// The groups that it may join.
    Groups,
    /// The subscriptions of these groups.
    Subscriptions,
    /// The event types that these groups remember.
    EventTypes,
    /// The text of the schemas that it has registered.
    SchemaBytes,
    /// The memory of these schemas at one node, once they are compiled.
    CompiledSchemaBytes,
    /// Its HTTP connections to one node.
    Connections,
    /// The bodies of its running HTTP requests at one node.
    RequestBytes,
    /// The seconds for which a request may take turns at parsing and checking. This limit is fixed.
    CheckSeconds,
    /// The reads of keyed state that the leader does for its instances at a time.
    StateReads,
    /// The events per second that it publishes in the whole cluster. An operator sets this limit.
    PublishRate,
    /// Its HTTP requests that wait for a reply at one node.
    WaitingRequests,
    /// The calls of its instances that wait at the leader for a handler.
    WaitingCalls,
    /// The cron schedules of its groups.
    Schedules,
    /// The audit records of its recent changes at one node. This limit is fixed.
    AuditBytes,
    /// Its watchers of keys that wait at one node.
    Watchers,
}

/// The use of a resource, in the unit of that resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The use by one credential.
    pub n_own: usize,
    /// The use by everybody else.
    pub n_others: usize,
}

/// A credential has asked for more than its quota, and has got nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("the credential would exceed its quota of {limit} {quota}")]
pub struct QuotaExceeded {
    pub quota: Quota,
    /// The quota, in the unit of the resource.
    pub limit: u64,
}

impl Quota {
    /// Checks that a credential may take `n_added` more of a resource that has this `capacity`.
    ///
    /// # Errors
    /// If it would then hold more than its quota. Taking nothing never fails, so a service can always restart.
    pub fn check(self, capacity: usize, usage: Usage, n_added: usize) -> Result<(), QuotaExceeded> {
        let limit = capacity.saturating_sub(usage.n_others).div_ceil(QUOTA_DIVISOR);
        if n_added == 0 || usage.n_own + n_added <= limit {
            return Ok(());
        }
        Err(QuotaExceeded { quota: self, limit: limit as u64 })
    }

    /// [`RetryClass::SameRequest`] if the resource becomes free by itself.
    pub const fn retry(self) -> RetryClass {
        match self {
            Self::Topics
            | Self::Groups
            | Self::Subscriptions
            | Self::EventTypes
            | Self::Schedules
            | Self::SchemaBytes
            | Self::CompiledSchemaBytes => RetryClass::Never,
            Self::Connections
            | Self::RequestBytes
            | Self::CheckSeconds
            | Self::StateReads
            | Self::WaitingRequests
            | Self::WaitingCalls
            | Self::AuditBytes
            | Self::Watchers
            | Self::PublishRate => RetryClass::SameRequest,
        }
    }
}

impl Usage {
    /// Adds up amounts. Each comes with `true` if the credential holds it.
    pub fn of(amounts: impl Iterator<Item = (bool, usize)>) -> Self {
        amounts.fold(Self::default(), |usage, (is_own, amount)| {
            if is_own {
                Self { n_own: usage.n_own + amount, ..usage }
            } else {
                Self { n_others: usage.n_others + amount, ..usage }
            }
        })
    }
}

/// The unit, which follows a number.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Topics => "topics",
            Self::Groups => "services",
            Self::Subscriptions => "subscriptions",
            Self::EventTypes => "event types",
            Self::Schedules => "schedules",
            Self::SchemaBytes => "bytes of schemas",
            Self::CompiledSchemaBytes => "bytes of compiled schemas",
            Self::Connections => "connections",
            Self::RequestBytes => "bytes of request bodies",
            Self::CheckSeconds => "seconds for checking a request",
            Self::Watchers => "watchers",
            Self::StateReads => "concurrent reads of state",
            Self::PublishRate => "published events per second",
            Self::WaitingRequests => "requests that wait for a reply",
            Self::WaitingCalls => "calls that wait for a handler",
            Self::AuditBytes => "bytes of recent audit records",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With fixed quarters, the fifth credential would get nothing.
    #[test]
    fn greedy_credentials_leave_room_for_the_next_one() {
        let mut n_others = 0;
        let taken = [(); 6].map(|()| {
            let fits =
                |&n_own: &usize| Quota::Topics.check(100, Usage { n_own, n_others }, 1).is_ok();
            let n_taken = (0..100).take_while(fits).count();
            n_others += n_taken;
            n_taken
        });
        assert_eq!(taken, [25, 19, 14, 11, 8, 6]);
        assert_eq!(Quota::Topics.check(100, Usage { n_own: 25, n_others: 58 }, 0), Ok(()));
    }
}
