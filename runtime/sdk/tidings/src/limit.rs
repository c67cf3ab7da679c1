//! Concurrency and rate limits for a service's handlers, across all its processes.

use std::num::NonZeroU32;

use tidings_core::declaration::{self, Period, Rate};

/// How many handlers may run at the same time, and how many attempts may start in a second, a minute or an hour.
///
/// Pass it to [`Plan::limit`](crate::plan::Plan::limit) for the whole service, or to
/// [`Plan::limit_per_key_prefix`](crate::plan::Plan::limit_per_key_prefix) for each tenant. Events over a limit wait in
/// the log; they don't fail or use up an attempt.
///
/// ```
/// # use tidings::prelude::*;
/// let connections = Limit::concurrency(200);
/// let quota = Limit::per_second(500);
/// let reports = Limit::per_hour(100);
/// let both = Limit::concurrency(200).per_second(500);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    concurrency: Option<u32>,
    /// The number of attempts in a period.
    rate: Option<(u32, Period)>,
}

/// A [`Limit`] on concurrency, to which a rate can be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConcurrencyLimit(u32);

impl Limit {
    /// Allows at most `n_calls` concurrent handler calls. For a service-wide limit, a batch counts as one call. For a
    /// tenant limit, each of the tenant's keys in a batch counts as one call.
    ///
    /// Zero fails with [`PlanError::ZeroLimit`](crate::service::PlanError::ZeroLimit).
    #[must_use]
    pub const fn concurrency(n_calls: u32) -> ConcurrencyLimit {
        ConcurrencyLimit(n_calls)
    }

    /// Allows at most `n_attempts` attempts per second, on average. Retries count, and so does each event of a batch.
    /// Events without a handler do not count.
    ///
    /// Zero fails with [`PlanError::ZeroLimit`](crate::service::PlanError::ZeroLimit).
    #[must_use]
    pub const fn per_second(n_attempts: u32) -> Self {
        Self { concurrency: None, rate: Some((n_attempts, Period::Second)) }
    }

    /// Like [`per_second`](Self::per_second), but per minute. The attempts are spread evenly: with 10, one starts every
    /// 6 s. After an idle period, the burst allowance is one attempt plus a fiftieth of `n_attempts`.
    #[must_use]
    pub const fn per_minute(n_attempts: u32) -> Self {
        Self { concurrency: None, rate: Some((n_attempts, Period::Minute)) }
    }

    /// Like [`per_minute`](Self::per_minute), but per hour.
    #[must_use]
    pub const fn per_hour(n_attempts: u32) -> Self {
        Self { concurrency: None, rate: Some((n_attempts, Period::Hour)) }
    }

    /// The name of a setting that is zero, and so would let no event start.
    pub(crate) const fn zero_setting(self) -> Option<&'static str> {
        match self {
            Self { concurrency: Some(0), .. } => Some("concurrency"),
            Self { rate: Some((0, Period::Second)), .. } => Some("per_second"),
            Self { rate: Some((0, Period::Minute)), .. } => Some("per_minute"),
            Self { rate: Some((0, Period::Hour)), .. } => Some("per_hour"),
            _ => None,
        }
    }

    /// The strictest of several limits, as the leader gets it.
    pub(crate) fn strictest(limits: impl Iterator<Item = Self>) -> declaration::Limit {
        let declared = limits.map(|limit| declaration::Limit {
            concurrency: limit.concurrency.and_then(NonZeroU32::new),
            rate: limit.rate.and_then(|(n_attempts, period)| Rate::new(n_attempts, period)),
        });
        declared.fold(declaration::Limit::default(), declaration::Limit::strictest)
    }
}

impl ConcurrencyLimit {
    /// Also limits the rate, as [`Limit::per_second`] does.
    #[must_use]
    pub const fn per_second(self, n_attempts: u32) -> Limit {
        Limit { concurrency: Some(self.0), ..Limit::per_second(n_attempts) }
    }

    /// Also limits the rate, as [`Limit::per_minute`] does.
    #[must_use]
    pub const fn per_minute(self, n_attempts: u32) -> Limit {
        Limit { concurrency: Some(self.0), ..Limit::per_minute(n_attempts) }
    }

    /// Also limits the rate, as [`Limit::per_hour`] does.
    #[must_use]
    pub const fn per_hour(self, n_attempts: u32) -> Limit {
        Limit { concurrency: Some(self.0), ..Limit::per_hour(n_attempts) }
    }
}

impl From<ConcurrencyLimit> for Limit {
    fn from(ConcurrencyLimit(n_calls): ConcurrencyLimit) -> Self {
        Self { concurrency: Some(n_calls), rate: None }
    }
}
