//! Fixed seeds that together exercise every simulated feature.

mod slow;

use crate::plan::Plan;
use crate::run::run;
use crate::stats::Stats;

fn run_all(n_nodes: usize, seeds: std::ops::Range<u64>) -> Stats {
    let mut stats = Stats::default();
    for seed in seeds {
        let report = run(Plan::random(n_nodes, seed));
        assert_eq!(report.violation, None, "{n_nodes} nodes, seed {seed}");
        stats += report.stats;
    }
    stats
}

#[test]
#[ignore = "takes seconds"]
fn the_scan_continues_when_a_circuit_breaker_blocks_the_last_cached_key() {
    run_all(5, 5_120_955..5_120_956);
}

/// Races that any change of timing can move to another seed. Only the longer searches reach them reliably.
const RARE: [&str; 8] = [
    "dead_requests",
    "erased_requests",
    "forbidden_ticket_answers",
    "lagging_reads",
    "rejections",
    "repeated_steps",
    "stale_reads",
    "stalls",
];

/// Every counter in [`Stats`] must rise, including those added later. If one stays at zero, find a seed for it with
/// `tidings-sim run`, which prints the counters.
#[test]
#[ignore = "takes a minute"]
fn fixed_seeds_exercise_every_feature() {
    let runs: [(usize, &[u64]); 3] = [
        (1, &[504, 506, 507, 519, 521, 531, 534, 539, 542, 549, 603, 703]),
        (3, &[500, 502, 503, 537, 585, 605, 636, 702, 803, 900]),
        (5, &[736]),
    ];
    let mut stats = Stats::default();
    for (n_nodes, seeds) in runs {
        for &seed in seeds {
            stats += run_all(n_nodes, seed..seed + 1);
        }
    }
    let mut missing = stats.named();
    missing.retain(|(name, count)| *count == 0 && !RARE.contains(name));
    assert!(missing.is_empty(), "no fixed seed exercises {missing:?}");
}
