//! Tenants: how much of its limit each key prefix uses.
//!
//! A key needs a *permit* of its tenant before it becomes ready. A permit reserves one place of the
//! tenant's concurrency and one token of its rate. The token is taken only when the event is
//! delivered, so that events which wait for a worker cannot start in a burst later.
//!
//! Tenants take turns for workers, in rounds: the key with the n-th permit of its tenant is n rounds ahead of
//! the current round. So the first key of a tenant waits for about one key of each other tenant. Each
//! [priority class](crate::dispatcher::fairness::priority_classes) has its own rounds, and the classes of one tenant take turns for its permits.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use tidings_core::declaration::TenantLimit;
use tidings_types::key::key_hash;

use crate::dispatcher::events::tracked_events::KeyId;
use crate::dispatcher::fairness::local_limit::{CellShare, LocalLimit};
use crate::dispatcher::fairness::priority_classes::{ClassTurns, PriorityClass};
use crate::dispatcher::fairness::token_bucket::TokenBucket;

/// The number of tenants beyond which a tenant without events is forgotten before its bucket is full again. With a
/// rate for an hour, a group would otherwise remember every tenant of the last hour.
const TENANTS_MAX: usize = 1_000_000;

/// The hash of a key prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TenantId(u64);

/// The rank of a ready key: its round, followed by a number that orders the keys of one round.
pub(crate) type Turn = NonZeroU64;

const ROUND_SHIFT: u32 = 20;

/// The rounds in which tenants get workers.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    current: u64,
    n_turns: u64,
}

impl Rounds {
    /// The turn of a key whose tenant has this many permits.
    pub(crate) fn next_turn(&mut self, n_permits: u32) -> Turn {
        self.n_turns = (self.n_turns + 1) % (1 << ROUND_SHIFT);
        let round = self.current + u64::from(n_permits.max(1));
        Turn::new(round << ROUND_SHIFT | self.n_turns).unwrap_or(Turn::MIN)
    }

    /// Notes that the key with this turn starts. It ends one round at most, because it may have overtaken keys that
    /// wait for a read.
    pub(crate) fn start(&mut self, turn: Turn) {
        self.current += u64::from(self.current < turn.get() >> ROUND_SHIFT);
    }
}

/// The tenants of one group. A tenant that uses nothing is forgotten.
#[derive(Debug, Default)]
pub(crate) struct Tenants {
    /// `None` if the group has no limit per tenant.
    separator: Option<char>,
    limit: LocalLimit,
    usage: BTreeMap<TenantId, Usage>,
    /// When each tenant must be looked at again, in milliseconds of monotonic time.
    timers: BTreeSet<(u64, TenantId)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// Keys that are at a worker.
    n_running: u32,
    /// Keys that have a permit and are not delivered yet.
    n_permits: u32,
    bucket: TokenBucket,
    /// The key that has got a permit last, while it has that permit.
    last_holder: Option<KeyId>,
    turns: ClassTurns,
}

/// The part of a key before its first separator.
pub(crate) fn prefix(key: &[u8], separator: char) -> &[u8] {
    let mut buffer = [0; 4];
    let separator = separator.encode_utf8(&mut buffer).as_bytes();
    let end = key.windows(separator.len()).position(|window| window == separator);
    key.get(..end.unwrap_or(key.len())).unwrap_or_default()
}

impl Tenants {
    pub(crate) const fn separator(&self) -> Option<char> {
        self.separator
    }

    /// Sets the limit. Returns whether keys now have other tenants than before; then all permits and
    /// counts are void.
    pub(crate) fn set_limit(
        &mut self,
        declared: Option<TenantLimit>,
        share: CellShare,
        now_ms: u64,
    ) -> bool {
        let separator = declared.map(|it| it.separator);
        let limit = declared.map(|it| LocalLimit::new(it.limit, share)).unwrap_or_default();
        let has_other_tenants = self.separator != separator;
        if has_other_tenants {
            *self = Self::default();
        } else if self.limit != limit {
            self.timers = self.usage.keys().map(|&tenant| (0, tenant)).collect();
            self.usage.values_mut().for_each(|usage| usage.bucket.change_rate(limit.rate, now_ms));
        }
        self.separator = separator;
        self.limit = limit;
        has_other_tenants
    }

    /// The tenant of a key. `None` if the group has no limit per tenant.
    pub(crate) fn of(&self, key: &[u8]) -> Option<TenantId> {
        Some(TenantId(key_hash(prefix(key, self.separator()?), "")))
    }

    /// Gives a key in this class a permit, if the limit allows another permit.
    pub(crate) fn try_permit(
        &mut self,
        tenant: TenantId,
        key: KeyId,
        class: PriorityClass,
        now_ms: u64,
    ) -> bool {
        let concurrency = self.limit.concurrency;
        let has_token = self.has_token(tenant, now_ms);
        let usage = self.usage.entry(tenant).or_default();
        let has_place = concurrency.is_none_or(|max| usage.n_running + usage.n_permits < max.get());
        if has_token && has_place {
            usage.n_permits += 1;
            usage.last_holder = Some(key);
            usage.turns.take(class);
        }
        has_token && has_place
    }

    /// The turns of a tenant's classes for its permits.
    pub(crate) fn turns(&self, tenant: TenantId) -> ClassTurns {
        self.usage.get(&tenant).map(|usage| usage.turns).unwrap_or_default()
    }

    /// The key that has got the last permit of a tenant, unless it has used or returned that permit.
    pub(crate) fn last_holder(&self, tenant: TenantId) -> Option<KeyId> {
        self.usage.get(&tenant)?.last_holder
    }

    /// Whether the running keys and the permits of a tenant together exceed its concurrency.
    pub(crate) fn is_over_limit(&self, tenant: TenantId) -> bool {
        let usage = self.usage.get(&tenant).copied().unwrap_or_default();
        self.limit.concurrency.is_some_and(|max| max.get() < usage.n_running + usage.n_permits)
    }

    /// Takes back the permit of a key that has used it, or does not need it any more.
    pub(crate) fn return_permit(&mut self, tenant: TenantId, key: KeyId) {
        let usage = self.change(tenant);
        usage.n_permits -= 1;
        usage.last_holder = usage.last_holder.filter(|&holder| holder != key);
    }

    /// Whether there is a token that no permit reserves.
    pub(crate) fn has_token(&self, tenant: TenantId, now_ms: u64) -> bool {
        let usage = self.usage.get(&tenant).copied().unwrap_or_default();
        u64::from(usage.n_permits) < usage.bucket.n_tokens(self.limit.rate, now_ms)
    }

    pub(crate) fn take_token(&mut self, tenant: TenantId, now_ms: u64) {
        let rate = self.limit.rate;
        self.change(tenant).bucket.take(rate, now_ms);
    }

    pub(crate) fn key_started(&mut self, tenant: TenantId) {
        self.change(tenant).n_running += 1;
    }

    pub(crate) fn key_ended(&mut self, tenant: TenantId) {
        self.change(tenant).n_running -= 1;
    }

    pub(crate) fn n_permits(&self, tenant: TenantId) -> u32 {
        self.usage.get(&tenant).map_or(0, |usage| usage.n_permits)
    }

    pub(crate) fn n_running(&self, tenant: TenantId) -> u32 {
        self.usage.get(&tenant).map_or(0, |usage| usage.n_running)
    }

    /// Makes a tenant [due](Self::next_due) now.
    pub(crate) fn wake(&mut self, tenant: TenantId) {
        self.change(tenant);
    }

    /// Takes a tenant that may be able to give permits. The caller gives them, and then calls
    /// [`rest`](Self::rest).
    pub(crate) fn next_due(&mut self, now_ms: u64) -> Option<TenantId> {
        self.timers.first().filter(|(at_ms, _)| *at_ms <= now_ms)?;
        self.timers.pop_first().map(|(_, tenant)| tenant)
    }

    /// Lets a tenant rest that can give no more permits now. It is due again with its next token or its next change.
    pub(crate) fn rest(&mut self, tenant: TenantId, has_waiting_keys: bool, now_ms: u64) {
        let Some(&Usage { n_running, n_permits, bucket, .. }) = self.usage.get(&tenant) else {
            return;
        };
        let is_unused = !has_waiting_keys && n_running == 0 && n_permits == 0;
        let at_ms = match self.limit.rate {
            Some(rate) if is_unused && self.usage.len() <= TENANTS_MAX => {
                Some(bucket.full_ms(rate))
            }
            Some(rate) if has_waiting_keys => bucket.more_than_ms(n_permits.into(), rate),
            _ => None,
        };
        if let Some(at_ms) = at_ms.filter(|&at_ms| now_ms < at_ms) {
            self.timers.insert((at_ms, tenant));
        } else if is_unused {
            self.usage.remove(&tenant);
        }
    }

    pub(crate) fn next_timer_ms(&self) -> Option<u64> {
        self.timers.first().map(|&(at_ms, _)| at_ms)
    }

    fn change(&mut self, tenant: TenantId) -> &mut Usage {
        self.timers.insert((0, tenant));
        self.usage.entry(tenant).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_is_the_key_up_to_the_first_separator() {
        assert_eq!(prefix(b"acme:order:7", ':'), b"acme");
        assert_eq!(prefix(b"acme", ':'), b"acme");
        assert_eq!(prefix(b"", ':'), b"");
        assert_eq!(prefix("acme→7".as_bytes(), '→'), b"acme");
    }
}
