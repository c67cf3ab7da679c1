//! I31: the limits that an author sets hold, also across changes of leader. I29: so do the pools.
//!
//! Handlers of a removed member do not count, because nobody can stop them.

use tidings_core::declaration::Limit;

use crate::check::group_model::{Attempt, GroupModel};
use crate::stats::Stats;
use crate::workload::{Workload, tenant};

/// The percentage by which a rate may be exceeded within one second: by the burst of a bucket, a fast clock, and
/// deliveries that take different times.
const RATE_TOLERANCE_PERCENT: usize = 8;

/// Checks the limits after an attempt has started. Faults can hold deliveries up, so that up to
/// `n_held` of them start late.
pub(crate) fn check_limits(
    model: &GroupModel,
    workload: &Workload,
    attempt: &Attempt,
    n_held: usize,
    stats: &mut Stats,
) -> Result<(), String> {
    for (Limit { concurrency, rate }, of_tenant) in
        [(workload.limit, None), (workload.tenant_limit, Some(tenant(attempt.key)))]
    {
        let who = || of_tenant.map_or("the group".to_owned(), |it| format!("tenant {it}"));
        if let Some(max) = concurrency.map(|max| max.get() as usize) {
            let n_calls = model.n_calls(of_tenant);
            stats.at_concurrency_limit += u64::from(n_calls == max);
            if n_calls > max {
                return Err(format!(
                    "I31: {} runs {n_calls} handlers, and its limit is {max}",
                    who()
                ));
            }
        }
        if let Some(rate) = rate {
            let max = u64::from(rate.n_attempts.get()).div_ceil(rate.period.seconds()) as usize;
            let n_starts = model.recent_of(of_tenant).count();
            stats.at_rate_limit += u64::from(n_starts >= max * 9 / 10);
            if n_starts > max + max * RATE_TOLERANCE_PERCENT / 100 + 1 + n_held {
                return Err(format!(
                    "I31: {} starts {n_starts} attempts in a second, and its limit is {max}",
                    who()
                ));
            }
        }
    }
    Ok(())
}

/// Checks the pools after an attempt has started. A group gets half of a pool at most, and always
/// one event. The leader reads in log order, so it tracks all earlier events that are not settled.
pub(crate) fn check_pools(
    model: &GroupModel,
    workload: &Workload,
    attempt: &Attempt,
    stats: &mut Stats,
) -> Result<(), String> {
    let n_bytes_max = workload.payload_bytes / 2;
    let n_events_max = workload.tracked_events / 2;
    let n_bytes: usize = model.running.iter().map(|it| it.n_bytes).sum();
    let largest = model.running.iter().map(|it| it.n_bytes).max().unwrap_or_default();
    if n_bytes - largest > n_bytes_max {
        return Err(format!(
            "I29: handlers hold {n_bytes} bytes, and the group's quota is {n_bytes_max}"
        ));
    }
    if model.unsettled.len() <= n_events_max {
        return Ok(());
    }
    stats.beyond_tracked_pool += 1;
    let rank = model.rank(attempt.place);
    if rank >= n_events_max {
        return Err(format!(
            "I29: an event starts behind {rank} unsettled events, and the group may track {n_events_max}"
        ));
    }
    Ok(())
}
