//! Runs seeds that have found bugs.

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

/// A new leader validates the outcomes of a stateful group before all members have resumed. A key that passes the
/// limit of its tenant then must wait again if the last member brings a running event of that tenant.
#[test]
#[ignore = "takes seconds"]
fn tenant_limit_holds_when_a_member_resumes_late() {
    let stats = run_all(3, 410_072_006..410_072_007);
    assert!(stats.committed_successes > 50 && stats.at_concurrency_limit > 50, "{stats:?}");
}

/// The first member that resumes is draining, so the new leader reads its running events before it knows the limit.
#[test]
#[ignore = "takes seconds"]
fn tenant_limit_counts_the_events_of_a_draining_member() {
    let stats = run_all(3, 410_192_291..410_192_292);
    assert!(stats.committed_successes > 50 && stats.at_concurrency_limit > 30, "{stats:?}");
}
