//! Runs with so many seeds that they need a release build.

mod faults;

use super::run_all;
use crate::plan::Plan;
use crate::run::run;

/// Random faults must not violate any invariant, and must leave enough acknowledged events to
/// check.
#[test]
#[ignore = "slow"]
fn one_node_keeps_all_invariants() {
    let stats = run_all(1, 1_000..1_050);
    assert!(stats.acked > 5_000 && stats.powercuts > 20 && stats.kills > 20, "{stats:?}");
}

/// As above, with three nodes.
#[test]
#[ignore = "slow"]
fn three_nodes_keep_all_invariants() {
    let stats = run_all(3, 2_025..2_050);
    assert!(stats.acked > 4_000 && stats.powercuts > 20 && stats.cuts > 10, "{stats:?}");
    assert!(stats.duplicates > 100, "{stats:?}");
    assert!(stats.committed_successes > 500 && stats.timer_effects > 20, "{stats:?}");
    assert!(stats.entry_reads > 100 && stats.lagging_reads > 0, "{stats:?}");
    assert!(stats.compressed_sections > 100 && stats.sent_sections > 100, "{stats:?}");
    assert!(stats.flushes > 100 && stats.row_fetches > 2 && stats.row_checks > 100, "{stats:?}");
}

/// As above, with five nodes.
#[test]
#[ignore = "slow"]
fn five_nodes_keep_all_invariants() {
    let stats = run_all(5, 3_000..3_010);
    assert!(stats.acked > 1_500 && stats.powercuts > 5 && stats.cuts > 2, "{stats:?}");
}

/// Each situation of scheduling, of keyed state, of asks and of instances must occur, and each of its checks must have
/// something to judge. Otherwise the seeds would pass for lack of it.
#[test]
#[ignore = "slow"]
fn every_situation_occurs() {
    let stats = run_all(1, 4_080..4_140);
    let counts = [
        ("duplicates", stats.duplicates, 100),
        ("slow_attempts", stats.slow_attempts, 100),
        ("hanging_attempts", stats.hanging_attempts, 10),
        ("failing_attempts", stats.failing_attempts, 100),
        ("waiting_attempts", stats.waiting_attempts, 100),
        ("outage_attempts", stats.outage_attempts, 100),
        ("batched_attempts", stats.batched_attempts, 10),
        ("uncounted", stats.uncounted, 100),
        ("ignored", stats.ignored, 100),
        ("routed_by_type", stats.routed_by_type, 10),
        ("forgotten_types", stats.forgotten_types, 1),
        ("removed_events", stats.removed_events, 100),
        ("reloads", stats.reloads, 100),
        ("beyond_tracked_pool", stats.beyond_tracked_pool, 10),
        ("at_concurrency_limit", stats.at_concurrency_limit, 100),
        ("at_rate_limit", stats.at_rate_limit, 10),
        ("progress_checks", stats.progress_checks, 100),
        ("turn_checks", stats.turn_checks, 1),
        ("must_count_checks", stats.must_count_checks, 20),
        ("open_breaker_checks", stats.open_breaker_checks, 5),
        ("exhaustion_checks", stats.exhaustion_checks, 3),
        ("committed_successes", stats.committed_successes, 2_000),
        ("shared_commits", stats.shared_commits, 20),
        ("committed_emits", stats.committed_emits, 50),
        ("rejected_successes", stats.rejected_successes, 10),
        ("edits", stats.edits, 50),
        ("timer_effects", stats.timer_effects, 100),
        ("expiries", stats.expiries, 20),
        ("skipped_timers", stats.skipped_timers, 50),
        ("entry_writes", stats.entry_writes, 500),
        ("entry_reads", stats.entry_reads, 500),
        ("entry_pages", stats.entry_pages, 300),
        ("overlaid_pages", stats.overlaid_pages, 5),
        ("stale_reads", stats.stale_reads, 1),
        ("committed_asks", stats.committed_asks, 100),
        ("queued_requests", stats.queued_requests, 10),
        ("dead_requests", stats.dead_requests, 2),
        ("erased_requests", stats.erased_requests, 1),
        ("timed_out_asks", stats.timed_out_asks, 20),
        ("late_answers", stats.late_answers, 20),
        ("checked_answers", stats.checked_answers, 150),
        ("answered_tickets", stats.answered_tickets, 10),
        ("expired_tickets", stats.expired_tickets, 10),
        ("surplus_ticket_answers", stats.surplus_ticket_answers, 20),
        ("forbidden_ticket_answers", stats.forbidden_ticket_answers, 10),
        ("rejections", stats.rejections, 1),
        ("reused_ids", stats.reused_ids, 3),
        ("refused_instances", stats.refused_instances, 1),
        ("forbidden_writes", stats.forbidden_writes, 20),
        ("closings", stats.closings, 2),
        ("counted_crashes", stats.counted_crashes, 20),
        ("erased_events", stats.erased_events, 50),
        ("emits_at_quota", stats.emits_at_quota, 50),
        ("backlogs_at_quota", stats.backlogs_at_quota, 3),
        ("wipes", stats.wipes, 10),
    ];
    let rare: Vec<_> = counts.iter().filter(|(_, n, n_min)| n < n_min).collect();
    assert!(rare.is_empty(), "{rare:?} of {counts:?}");
}

/// Steps and cancellations must keep all invariants, and each of their situations must occur.
#[test]
#[ignore = "slow"]
fn steps_and_cancellations_keep_all_invariants() {
    let mut stats = run_all(1, 500..540);
    stats += run_all(3, 500..520);
    let counts = [
        ("steps", stats.steps, 500),
        ("repeated_steps", stats.repeated_steps, 1),
        ("replayed_steps", stats.replayed_steps, 50),
        ("abandoned_steps", stats.abandoned_steps, 1),
        ("running_cancellations", stats.running_cancellations, 10),
        ("waiting_cancellations", stats.waiting_cancellations, 10),
        ("cancelling_events", stats.cancelling_events, 1),
        ("late_cancellations", stats.late_cancellations, 5),
        ("interruptions", stats.interruptions, 5),
    ];
    let rare: Vec<_> = counts.iter().filter(|(_, n, n_min)| n < n_min).collect();
    assert!(rare.is_empty(), "{rare:?} of {counts:?}");
}

/// Claims must keep all invariants, and both verdicts must occur.
#[test]
#[ignore = "slow"]
fn claims_keep_all_invariants() {
    let mut stats = run_all(1, 900..920);
    stats += run_all(3, 900..910);
    assert!(stats.granted_claims > 20 && stats.claims > stats.granted_claims + 20, "{stats:?}");
}

/// A late deploy must keep all invariants, and both fates of a passed-over event must occur.
#[test]
#[ignore = "slow"]
fn late_deploys_keep_all_invariants() {
    let mut stats = run_all(1, 800..820);
    stats += run_all(3, 800..810);
    assert!(stats.caught_up_events > 50 && stats.moved_on_events > 50, "{stats:?}");
    assert!(stats.rejected_ids > 50, "{stats:?}");
}

/// A seed must repeat a run exactly, including trace and history; otherwise a failure could not be
/// reproduced. Another seed must give another run.
#[test]
#[ignore = "slow"]
fn seed_repeats_a_run() {
    for n_nodes in [1, 3, 5] {
        let mut hashes = Vec::new();
        for seed in [7, 8, 509] {
            let once = run(Plan::random(n_nodes, seed).traced());
            let again = run(Plan::random(n_nodes, seed).traced());
            assert!(once.trace.len() > 10_000, "the trace has text");
            assert!(once.trace == again.trace, "{n_nodes} nodes, seed {seed}: traces differ");
            assert!(once.history == again.history, "{n_nodes} nodes, seed {seed}");
            assert_eq!((once.hash, once.stats), (again.hash, again.stats));
            // Writing a trace must not change the run.
            assert_eq!(run(Plan::random(n_nodes, seed)).hash, once.hash);
            hashes.push(once.hash);
        }
        hashes.dedup();
        assert_eq!(hashes.len(), 3);
    }
}
