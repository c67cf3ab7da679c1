//! How long publishing and delivery stood still after each kill. Each step of an upgrade counts like a kill.

use std::collections::BTreeMap;

use serde::Serialize;
use tidings_checker::history::{HistoryEvent, Impact, Installed, Line};
use tidings_command::output::count_noun;

use crate::verify::good_events::is_database_fault;

/// A pause that begins later than this after a kill has another cause.
const WINDOW_US: u64 = 15_000_000;

/// How long the kills of a run have interrupted publishing and delivery. Scripts rely on the names: fields are added
/// and never renamed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Outages {
    /// Kills that were followed by successful publishes.
    kills: u64,
    /// Longest time between two successful publishes around a kill: median over all kills.
    publish_p50_ms: f64,
    publish_max_ms: f64,
    /// Longest time between two started handlers of a group.
    delivery_p50_ms: f64,
    delivery_max_ms: f64,
}

impl Outages {
    /// Measures the outages in a history. Returns `None` without a kill.
    pub(super) fn of(lines: &[Line]) -> Option<Self> {
        let mut kills = Vec::new();
        let mut published = Vec::new();
        let mut started: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        // A service whose database fails has another reason to stand still.
        let has_database_faults = lines.iter().any(|it| is_database_fault(&it.seen));
        let mut left_out = None;
        for line in lines {
            match &line.seen {
                HistoryEvent::Run(run) if has_database_faults => left_out = run.dependent_group,
                HistoryEvent::Fault {
                    impact: Some(Impact::Failover),
                    installed: Installed::Yes,
                    ..
                } => {
                    kills.push(line.at_us);
                }
                HistoryEvent::Published { .. } => published.push(line.at_us),
                HistoryEvent::Started { group, .. } if left_out != Some(*group) => {
                    started.entry(*group).or_default().push(line.at_us);
                }
                _ => {}
            }
        }
        // The nodes that are killed together, or twice in a row, have one outage.
        kills.dedup_by(|next, kill| *next < *kill + 100_000);
        let publish = outages(&kills, &published);
        let delivery: Vec<_> = started.values().map(|at| outages(&kills, at)).collect();
        let worst = |idx: usize| delivery.iter().filter_map(|of_group| of_group.get(idx)).max();
        let delivery = (0..kills.len()).filter_map(worst).copied().collect();
        let n_kills = publish.len() as u64;
        let (publish_p50_ms, publish_max_ms) = median_and_max_ms(publish)?;
        let (delivery_p50_ms, delivery_max_ms) = median_and_max_ms(delivery)?;
        Some(Self {
            kills: n_kills,
            publish_p50_ms,
            publish_max_ms,
            delivery_p50_ms,
            delivery_max_ms,
        })
    }

    pub(super) fn text(&self) -> String {
        let Self { publish_p50_ms, publish_max_ms, delivery_p50_ms, delivery_max_ms, .. } = self;
        format!(
            "after {}: publishing interrupted for {publish_p50_ms:.0} ms (median), \
             {publish_max_ms:.0} ms (max); delivery for {delivery_p50_ms:.0} ms, \
             {delivery_max_ms:.0} ms",
            count_noun(self.kills, "stop")
        )
    }
}

/// For each kill, the longest pause between two of these sorted times that ends after it.
fn outages(kills: &[u64], times: &[u64]) -> Vec<u64> {
    let mut outages = Vec::new();
    for (idx, &kill) in kills.iter().enumerate() {
        let end = kills.get(idx + 1).copied().unwrap_or(u64::MAX).min(kill + WINDOW_US);
        let first = times.partition_point(|at| *at <= kill).saturating_sub(1);
        let last = times.partition_point(|at| *at <= end);
        let around = times.get(first..last).unwrap_or_default();
        let pauses = around.iter().zip(around.iter().skip(1)).map(|(from, to)| to - from);
        outages.extend(pauses.max());
    }
    outages
}

fn median_and_max_ms(mut times_us: Vec<u64>) -> Option<(f64, f64)> {
    times_us.sort_unstable();
    let ms = |us: &u64| *us as f64 / 1e3;
    Some((ms(times_us.get(times_us.len() / 2)?), ms(times_us.last()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause that a kill causes counts, also if the next kill comes soon, and not an earlier
    /// pause.
    #[test]
    fn outages_are_the_longest_pauses_after_kills() {
        let times = [0, 5_000, 6_000, 7_000, 9_500, 9_600, 10_000, 13_000, 13_100];
        assert_eq!(outages(&[7_500, 10_100], &times), [2_500, 3_000]);
        assert!(outages(&[20_000], &times).is_empty());
        assert_eq!(median_and_max_ms(vec![3_000, 1_000, 2_000]), Some((2.0, 3.0)));
        assert_eq!(Outages::of(&[]), None);
    }
}
