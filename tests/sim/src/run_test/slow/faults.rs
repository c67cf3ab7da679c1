//! Tests of named faults under load. The checker verifies all invariants after each run.

use std::time::Duration;

use tidings_core::declaration::{Limit, Period, Rate};
use tidings_types::retention::Retention;

use crate::fault::{Cut, Fault, FaultTarget};
use crate::net::Noise;
use crate::plan::{Handlers, Plan};
use crate::rng::SimRng;
use crate::run::run;
use crate::stats::Stats;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;

/// Runs four seeds with these faults. The checker must find no violation.
fn run_faults(n_stores: usize, plan: impl Fn(Plan) -> Plan, faults: &[(u64, Fault)]) -> Stats {
    let mut stats = Stats::default();
    for seed in 0..4 {
        let report = run(plan(Plan::of(n_stores, seed, faults.to_vec())));
        assert_eq!(report.violation, None, "seed {seed}");
        stats += report.stats;
    }
    assert!(stats.acked > 400, "{stats:?}");
    stats
}

fn unchanged(plan: Plan) -> Plan {
    plan
}

/// The leader is killed repeatedly while publishers wait for results. No acknowledged event may be
/// lost, and publishing must continue.
#[test]
#[ignore = "slow"]
fn leader_is_killed() {
    let kills: Vec<_> =
        (1..8).map(|n| (n * SECOND, Fault::Kill(FaultTarget::Leader, 200 * MS))).collect();
    let stats = run_faults(3, unchanged, &kills);
    assert!(stats.kills >= 28 && stats.leaderships > 12, "{stats:?}");
}

/// While two of three replicas run, the failure of a follower must not fail a publish at another
/// node.
#[test]
#[ignore = "slow"]
fn follower_is_killed() {
    let kills: Vec<_> =
        (1..8).map(|n| (n * SECOND, Fault::Kill(FaultTarget::Follower, 300 * MS))).collect();
    let stats = run_faults(3, unchanged, &kills);
    assert!(stats.kills >= 28 && stats.refused == 0, "{stats:?}");
}

/// While a majority is down, nothing may be acknowledged. Once it is back, all events must be
/// processed.
#[test]
#[ignore = "slow"]
fn majority_is_killed() {
    let faults = [(3 * SECOND, Fault::Power(FaultTarget::Majority, 3 * SECOND))];
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.powercuts == 8, "{stats:?}");
}

/// All nodes are killed at once, 13 times, with one and with three replicas. Acknowledged events
/// and settled positions must survive each restart.
#[test]
#[ignore = "slow"]
fn all_are_killed_at_once() {
    let kills: Vec<_> =
        (1..=13).map(|n| (n * 500 * MS, Fault::Kill(FaultTarget::All, 20 * MS * n))).collect();
    for n_stores in [1, 3] {
        // Each kill also hits the instance.
        let stats = run_faults(n_stores, unchanged, &kills);
        assert_eq!(stats.kills, 4 * 13 * (n_stores as u64 + 1), "{stats:?}");
    }
}

/// The leader is suspended for 0.3, 2 and 5 s. Afterwards it must acknowledge nothing that the other
/// nodes do not have, and its workers must settle no events that were reassigned.
#[test]
#[ignore = "slow"]
fn leader_is_suspended() {
    let suspend = |at, for_us| (at, Fault::Suspend(FaultTarget::Leader, for_us));
    let faults = [
        suspend(SECOND, 300 * MS),
        suspend(2 * SECOND, 2 * SECOND),
        suspend(5 * SECOND, 5 * SECOND),
    ];
    assert!(run_faults(3, unchanged, &faults).suspensions == 12);
}

/// Single writes take 5 s, under more load than fits into a segment. The process and the leader
/// must stay within their byte limits, and must continue afterwards.
#[test]
#[ignore = "slow"]
fn slow_disk_under_load() {
    let slow = |at| (at * SECOND, Fault::Slow(FaultTarget::Leader, 200 * MS, 5 * SECOND));
    for n_stores in [1, 3] {
        let high_load = |plan| Plan { n_calls: 1_000, ..plan };
        let stats = run_faults(n_stores, high_load, &[slow(1), slow(7)]);
        assert_eq!(stats.other_faults, 8, "{stats:?}");
        // Without another node that could lead, the callers give up.
        assert_eq!(stats.unknown > 0, n_stores == 1, "{stats:?}");
    }
}

/// Single nodes lose power and their unsynced data.
#[test]
#[ignore = "slow"]
fn one_node_loses_power() {
    let faults: Vec<_> =
        (1..8).map(|n| (n * SECOND, Fault::Power(FaultTarget::Any, 400 * MS))).collect();
    assert!(run_faults(3, unchanged, &faults).powercuts >= 25);
}

/// All nodes lose power at once.
#[test]
#[ignore = "slow"]
fn all_nodes_lose_power() {
    for n_stores in [1, 3] {
        let faults = [1, 3, 5, 7].map(|n| (n * SECOND, Fault::Power(FaultTarget::All, 300 * MS)));
        assert!(run_faults(n_stores, unchanged, &faults).powercuts >= 32);
    }
}

/// Two of five nodes are suspended, another node with the newest entries loses power, and then the
/// other two are suspended. Events acknowledged by three nodes must survive in every majority.
#[test]
#[ignore = "slow"]
fn suspend_two_power_off_one_suspend_two() {
    let at_time = |at: u64, fault| (at * 100 * MS, fault);
    let faults = [
        at_time(20, Fault::Suspend(FaultTarget::Node(0), 1_500 * MS)),
        at_time(20, Fault::Suspend(FaultTarget::Node(1), 1_500 * MS)),
        at_time(33, Fault::Power(FaultTarget::Node(2), 200 * MS)),
        at_time(35, Fault::Suspend(FaultTarget::Node(3), 3_000 * MS)),
        at_time(35, Fault::Suspend(FaultTarget::Node(4), 3_000 * MS)),
    ];
    let stats = run_faults(5, unchanged, &faults);
    assert!(stats.suspensions == 16 && stats.powercuts == 4, "{stats:?}");
}

/// The leader is cut off. It must acknowledge nothing, and the other nodes must elect a new leader.
#[test]
#[ignore = "slow"]
fn leader_is_cut_off() {
    let faults =
        [1, 4].map(|n| (n * SECOND, Fault::Cut(Cut::Alone(FaultTarget::Leader), 2 * SECOND)));
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.cuts == 8 && stats.leaderships >= 12, "{stats:?}");
}

/// A leader that cannot send or cannot receive must be replaced.
#[test]
#[ignore = "slow"]
fn leader_cannot_send_or_receive() {
    let faults = [
        (SECOND, Fault::Cut(Cut::Deaf(FaultTarget::Leader), 2 * SECOND)),
        (4 * SECOND, Fault::Cut(Cut::Mute(FaultTarget::Leader), 2 * SECOND)),
    ];
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.leaderships >= 12, "{stats:?}");
}

/// The leader and a follower cannot reach each other, but a third replica reaches both. They must
/// not depose each other again and again.
#[test]
#[ignore = "slow"]
fn leader_and_follower_cannot_reach_each_other() {
    let faults = [1, 4].map(|n| (n * SECOND, Fault::Cut(Cut::Bridge, 2_500 * MS)));
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.leaderships <= 4 * (1 + 3 * 2), "{stats:?}");
}

/// A link fails and recovers several times per second.
#[test]
#[ignore = "slow"]
fn link_flaps() {
    let faults =
        [1, 3, 5].map(|n| (n * SECOND, Fault::Flap(Cut::Alone(FaultTarget::Any), 250 * MS)));
    assert!(run_faults(3, unchanged, &faults).cuts >= 40);
}

/// Raft messages are duplicated, delayed, reordered and lost.
#[test]
#[ignore = "slow"]
fn messages_are_duplicated_delayed_and_lost() {
    let noise = Noise { drop_percent: 8, double_percent: 20, late_percent: 20, late_us: 500 * MS };
    run_faults(3, |plan| Plan { noise, ..plan }, &[]);
}

/// A disk is lost. A new node with a new id replaces it while publishing continues.
#[test]
#[ignore = "slow"]
fn lost_disk_is_replaced() {
    for target in [FaultTarget::Leader, FaultTarget::Follower] {
        let stats = run_faults(3, unchanged, &[(2 * SECOND, Fault::Replace(target))]);
        assert_eq!(stats.changes, 4, "{stats:?}");
    }
}

/// The disk of the leader stalls, or is full. Another node must lead, and publishing must continue.
#[test]
#[ignore = "slow"]
fn leader_with_a_bad_disk_gives_up() {
    for fault in [Fault::Slow, |target, lasts, _| Fault::Full(target, lasts)] {
        let bad = fault(FaultTarget::Leader, 4 * SECOND, 6 * SECOND);
        let stats = run_faults(3, unchanged, &[(2 * SECOND, bad)]);
        assert!(stats.leaderships > 4 && stats.refused == 0, "{stats:?}");
    }
}

/// A follower restarts with an old copy of its disk or with an empty one, but with its old id. It
/// must detect this and stop; otherwise acknowledged entries could be lost. A new node replaces it.
#[test]
#[ignore = "slow"]
fn rolled_back_replica_stops() {
    let back = (5 * SECOND, Fault::RollBack(FaultTarget::Follower, 300 * MS));
    let copied = [(2 * SECOND, Fault::Copy(FaultTarget::All)), back];
    // Until it detects the rollback, such a member could handle events again, because its
    // incarnation numbers repeat. So only the instance runs workers.
    let without_workers_on_replicas = |plan: Plan| {
        let serving = plan.groups.iter().map(|_| vec![3]).collect();
        Plan { serving, ..plan }
    };
    for faults in [&copied[..], &[back]] {
        let stats = run_faults(3, without_workers_on_replicas, faults);
        assert_eq!(stats.corruptions, 4, "{stats:?}");
        assert_eq!(stats.changes, 4, "{stats:?}");
    }
}

/// A bit in the log of a follower is flipped, while the other follower lags and the leader is cut off.
#[test]
#[ignore = "slow"]
fn flipped_bit_loses_nothing() {
    let faults = [(2 * SECOND, Fault::FlipAfterAck), (7 * SECOND, Fault::FlipAfterAck)];
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.flips >= 6 && stats.tail_cuts >= 2, "{stats:?}");
}

/// Every node loses archive files, and all restart, so that each must find its corruption and the good copies.
#[test]
#[ignore = "slow"]
fn corrupted_archives_heal() {
    let corruption = (3..9).map(|n| (n * SECOND, Fault::CorruptArchive(FaultTarget::All)));
    let faults: Vec<_> =
        corruption.chain([(9 * SECOND, Fault::Power(FaultTarget::All, SECOND))]).collect();
    let archives_soon = |plan: Plan| {
        let retention = Retention { archive_after: Duration::from_secs(1), ..Retention::FOREVER };
        Plan { retention, ..plan }
    };
    let stats = run_faults(3, archives_soon, &faults);
    assert!(stats.corrupted_archive_files >= 12, "{stats:?}");
}

/// All disks are corrupted in different data: once while all nodes are down, and once while they run.
#[test]
#[ignore = "slow"]
fn bit_rot_on_all_disks_heals() {
    for stopped_percent in [100, 0] {
        let stats =
            run_faults(3, unchanged, &[(5 * SECOND, Fault::BitRot(stopped_percent, SECOND))]);
        assert!(stats.healed == 12 && stats.harms >= 12, "{stats:?}");
        assert!(stopped_percent == 0 || stats.start_repairs >= 6, "{stats:?}");
    }
}

/// Two of three disks are restored. Events may be lost, but then the third node must halt.
#[test]
#[ignore = "slow"]
fn rollback_of_a_majority_is_detected() {
    let restore = Fault::Restore(FaultTarget::Majority, 6 * SECOND);
    let faults = vec![(2 * SECOND, Fault::Copy(FaultTarget::All)), (3 * SECOND, restore)];
    let mut stats = Stats::default();
    for seed in 0..16 {
        let plan = Plan::of(3, seed, faults.clone());
        let report =
            run(Plan { groups: Vec::new(), serving: Vec::new(), later_percent: 0, ..plan });
        assert_eq!(report.violation, None, "seed {seed}");
        stats += report.stats;
    }
    assert!(stats.rollbacks == 32 && stats.corruptions > 0, "{stats:?}");
}

/// Wall clocks jump by an hour in both directions. No retry may be early, late or repeated.
#[test]
#[ignore = "slow"]
fn wall_clocks_jump() {
    let jump = |at: u64, ms| (at * SECOND, Fault::Jump(FaultTarget::Any, ms));
    let faults = [jump(1, 3_600_000), jump(2, -3_600_000), jump(3, -3_600_000), jump(4, 500)];
    assert!(run_faults(3, unchanged, &faults).other_faults == 16);
}

/// Replicas are added, removed and replaced under load, during network partitions.
#[test]
#[ignore = "slow"]
fn membership_changes_under_load() {
    let faults = [
        (SECOND, Fault::Grow),
        (2 * SECOND, Fault::Cut(Cut::Alone(FaultTarget::Leader), SECOND)),
        (4 * SECOND, Fault::Replace(FaultTarget::Follower)),
        (5 * SECOND, Fault::Cut(Cut::Bridge, SECOND)),
        (7 * SECOND, Fault::Shrink(FaultTarget::Follower)),
    ];
    let stats = run_faults(3, unchanged, &faults);
    assert!(stats.changes == 8 && stats.cuts == 8, "{stats:?}");
}

/// A new replica receives a snapshot while the leader purges its log, and loses power several times
/// during the transfer.
#[test]
#[ignore = "slow"]
fn snapshot_is_installed_despite_purges_and_crashes() {
    let mut faults = vec![(4 * SECOND, Fault::Replace(FaultTarget::Follower))];
    // The new node has the last index, after three replicas and an instance.
    faults.extend(
        (1..12).map(|n| (4 * SECOND + n * 60 * MS, Fault::Power(FaultTarget::Node(4), 30 * MS))),
    );
    let frequent_purges = |plan| Plan { checkpoint_every_us: 100 * MS, ..plan };
    let stats = run_faults(3, frequent_purges, &faults);
    assert!(stats.installs >= 3 && stats.checkpoints > 20, "{stats:?}");
}

/// After a restart, cluster time runs a tenth faster until it has caught up. A backlog must still
/// start at the rate that the author set.
#[test]
#[ignore = "slow"]
fn rate_limit_holds_after_a_restart() {
    let limit = Limit { concurrency: None, rate: Rate::new(200, Period::Second) };
    let with_backlog = |mut plan: Plan| {
        plan.workload.limit = limit;
        plan.workload.burst_percent = 30;
        Plan { groups: vec![vec![0, 1]], serving: vec![vec![0]], ..plan }
    };
    let kill = (4 * SECOND, Fault::Kill(FaultTarget::Leader, 3 * SECOND));
    let stats = run_faults(1, with_backlog, &[kill]);
    assert!(stats.at_rate_limit > 1_000, "{stats:?}");
}

/// Two instances run all workers.
fn on_instances(plan: Plan) -> Plan {
    let machines = vec![plan.n_stores, plan.n_stores + 1];
    let serving = plan.groups.iter().map(|_| machines.clone()).collect();
    Plan { n_instances: 2, serving, ..plan }
}

/// Instances are cut off, are suspended and lose power. None of that may count as a crash of an event.
#[test]
#[ignore = "slow"]
fn silent_instances_blame_no_event() {
    let one = FaultTarget::Instance;
    let faults = [
        (SECOND, Fault::Cut(Cut::Alone(one), 2 * SECOND)),
        (4 * SECOND, Fault::Suspend(one, 2 * SECOND)),
        (6 * SECOND, Fault::Power(one, 100 * MS)),
    ];
    let stats = run_faults(1, on_instances, &faults);
    assert!(stats.instances == 12 && stats.counted_crashes == 0, "{stats:?}");
}

/// The leader must report the crashes of instances, because they remember nothing. Their successors must not
/// inherit their records.
#[test]
#[ignore = "slow"]
fn crashed_instances_are_reported_and_closed() {
    let handlers = Handlers { kill: 1, ..Handlers::default() };
    let stats =
        run_faults(1, |plan| Plan { handlers, closes_instances: true, ..on_instances(plan) }, &[]);
    assert!(stats.counted_crashes > 8 && stats.closings == 4, "{stats:?}");
}

/// The services are scaled to zero and up again, lose a permission and a credential, and write to a topic that
/// is not allowed.
#[test]
#[ignore = "slow"]
fn instances_are_scaled_and_lose_their_permissions() {
    let faults = [
        (SECOND, Fault::Restart(FaultTarget::Instances, SECOND)),
        (3 * SECOND, Fault::Withdraw(2 * SECOND)),
        (6 * SECOND, Fault::Revoke(SECOND)),
    ];
    let stats = run_faults(3, |plan| Plan { forbidden_percent: 10, ..on_instances(plan) }, &faults);
    assert!(
        stats.reused_ids >= 4 && stats.refused_instances == 4 && stats.forbidden_writes > 40,
        "{stats:?}"
    );
}

/// The disk stalls while the instances drain, so they close while they are still members and hold events.
#[test]
#[ignore = "slow"]
fn instances_close_before_they_have_drained() {
    let faults = [
        (2 * SECOND, Fault::Slow(FaultTarget::Leader, 200 * MS, 4 * SECOND)),
        (2_200 * MS, Fault::Restart(FaultTarget::Instances, SECOND)),
    ];
    let handlers = Handlers { hang: 100, ..Handlers::default() };
    let stats = run_faults(1, |plan| Plan { handlers, ..on_instances(plan) }, &faults);
    assert_eq!(stats.instances, 16, "{stats:?}");
}

/// Broken members and an outage must cost no good event, and each check of that must have something to judge.
#[test]
#[ignore = "slow"]
fn work_goes_on_beside_broken_members_and_after_an_outage() {
    let mut stats = Stats::default();
    for seed in 0..4 {
        let plan = Plan { load_us: 20 * SECOND, n_instances: 2, ..Plan::of(1, seed, Vec::new()) };
        let report = run(plan.healing(&mut SimRng::new(seed)));
        assert_eq!(report.violation, None, "seed {seed}");
        stats += report.stats;
    }
    assert!(
        stats.broken_attempts > 50 && stats.probe_checks > 5 && stats.resume_checks > 5,
        "{stats:?}"
    );
}

/// A leader with a slow disk must hand over once. A slow or hanging follower, and equally slow disks, must cause no
/// election. That also holds if the cluster is almost idle, so that its replicas have few syncs to judge by.
#[test]
#[ignore = "slow"]
fn disks_stay_slow() {
    let mut stats = Stats::default();
    for (target, by_us) in [
        (FaultTarget::Leader, 350 * MS),
        (FaultTarget::Follower, 350 * MS),
        (FaultTarget::Follower, 15 * SECOND),
        (FaultTarget::All, 350 * MS),
        (FaultTarget::All, 1_200 * MS),
    ] {
        for (seed, n_stores, n_calls) in [(0, 3, 200), (1, 3, 10), (2, 5, 200)] {
            let plan =
                Plan::of(n_stores, seed, vec![(4 * SECOND, Fault::StaysSlow(target, by_us))]);
            let report = run(Plan { load_us: 18 * SECOND, n_calls, acknowledged_min: 1, ..plan });
            assert_eq!(report.violation, None, "{target:?} by {by_us} µs, seed {seed}");
            stats += report.stats;
        }
    }
    let counts = [stats.slow_leaders, stats.slow_followers, stats.equally_slow_disks];
    assert_eq!(counts, [3, 6, 6]);
}
