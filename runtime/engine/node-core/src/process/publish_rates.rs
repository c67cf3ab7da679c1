//! The publish rates of credentials. Only the leader counts, so a rate holds for the whole cluster.
//!
//! Each credential has a leaky bucket with capacity for the events of one second. A batch is admitted while the bucket
//! is not full, and may overfill it. So no batch is too large, and the average still holds.
//!
//! Emitted events are never refused, because their handler would have to run again. Their group is *throttled*
//! instead: it gets no events while the bucket is full.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::num::NonZeroU32;
use std::time::Duration;

use tidings_types::id::GroupId;
use tidings_types::name::CredentialName;
use tidings_types::quota::{Quota, QuotaExceeded};

/// The buckets of the credentials that have a rate and have published.
#[derive(Debug, Default)]
pub(super) struct PublishRates {
    buckets: BTreeMap<CredentialName, Bucket>,
    /// The groups for the dispatcher, each with `true` if it is throttled now.
    changes: Vec<(GroupId, bool)>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// The content in billionths of an event, so that a whole number leaks in each nanosecond.
    level: u128,
    leaked_at: Duration,
    throttled: BTreeSet<GroupId>,
}

const ONE_EVENT: u128 = Duration::from_secs(1).as_nanos();

impl PublishRates {
    /// Counts events that a credential publishes, or that its group `emitter` has emitted.
    ///
    /// # Errors
    /// If published events are refused, or if the emitter is throttled.
    pub(super) fn count(
        &mut self,
        now: Duration,
        credential: &CredentialName,
        rate: NonZeroU32,
        n_events: u32,
        emitter: Option<GroupId>,
    ) -> Result<(), QuotaExceeded> {
        let exceeded = QuotaExceeded { quota: Quota::PublishRate, limit: rate.get().into() };
        let bucket = self.buckets.entry(credential.clone()).or_default();
        bucket.leak(now, Some(rate), &mut self.changes);
        if emitter.is_none() && bucket.is_full(rate) {
            return Err(exceeded);
        }
        bucket.level += u128::from(n_events) * ONE_EVENT;
        let Some(group) = emitter.filter(|_| bucket.is_full(rate)) else { return Ok(()) };
        bucket.throttled.insert(group);
        self.changes.push((group, true));
        Err(exceeded)
    }

    /// Lets all buckets leak at the current rates of their credentials.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        rate_of: impl Fn(&CredentialName) -> Option<NonZeroU32>,
    ) {
        self.buckets.retain(|credential, bucket| {
            bucket.leak(now, rate_of(credential), &mut self.changes);
            bucket.level > 0
        });
    }

    /// Whether all buckets have leaked out.
    pub(super) fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// Takes the groups that were throttled (`true`) or released since the last call, in order.
    pub(super) fn take_changes(&mut self) -> Vec<(GroupId, bool)> {
        mem::take(&mut self.changes)
    }
}

impl Bucket {
    fn leak(
        &mut self,
        now: Duration,
        rate: Option<NonZeroU32>,
        changes: &mut Vec<(GroupId, bool)>,
    ) {
        let elapsed = now.saturating_sub(mem::replace(&mut self.leaked_at, now));
        let leaked = rate.map_or(u128::MAX, |rate| elapsed.as_nanos() * u128::from(rate.get()));
        self.level = self.level.saturating_sub(leaked);
        if !rate.is_some_and(|rate| self.is_full(rate)) {
            changes.extend(mem::take(&mut self.throttled).into_iter().map(|group| (group, false)));
        }
    }

    fn is_full(&self, rate: NonZeroU32) -> bool {
        self.level + ONE_EVENT > u128::from(rate.get()) * ONE_EVENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: NonZeroU32 = NonZeroU32::new(10).unwrap();

    #[test]
    fn the_average_holds_for_every_size_of_batch() {
        let name = CredentialName::new("shop").unwrap();
        let admitted = [1, 50].map(|n_events| {
            let mut rates = PublishRates::default();
            let times = (0..60_000).map(Duration::from_millis);
            let admitted =
                times.filter(|&now| rates.count(now, &name, RATE, n_events, None).is_ok());
            admitted.count() as u32 * n_events
        });
        assert_eq!(admitted, [609, 650]);
    }

    #[test]
    fn an_emitter_is_throttled_until_there_is_capacity_or_no_rate() {
        let name = CredentialName::new("shop").unwrap();
        let group = GroupId::new(1);
        for (seconds, rate) in [(3, Some(RATE)), (2, None)] {
            let mut rates = PublishRates::default();
            assert!(rates.count(Duration::ZERO, &name, RATE, 30, Some(group)).is_err());
            rates.advance(Duration::from_secs(2), |_| Some(RATE));
            assert_eq!(rates.take_changes(), [(group, true)]);
            rates.advance(Duration::from_secs(seconds), |_| rate);
            assert_eq!(rates.take_changes(), [(group, false)]);
        }
    }
}
