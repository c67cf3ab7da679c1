//! Runs fixed seeds of cells.

use super::{CellStats, sweep, trace};

#[test]
fn cells_keep_all_invariants_with_losses_moves_and_restores() {
    let summary = sweep(0..12, 1);
    assert_eq!(summary.failure, None);
    let stats = summary.stats;
    assert!(stats.resends > 0 && stats.restores > 0 && stats.moved_partitions > 0, "{stats:?}");
}

/// Every counter must rise, including those added later. If one stays at zero, find a seed for it with
/// `tidings-sim cells`, which prints the counters.
#[test]
#[ignore = "takes seconds"]
fn fixed_seeds_exercise_every_feature() {
    let mut stats = CellStats::default();
    for seed in [0, 1, 18, 34, 86, 92, 162, 319, 377, 442, 516, 556, 730] {
        let summary = sweep(seed..seed + 1, 1);
        assert_eq!(summary.failure, None);
        stats += summary.stats;
    }
    let mut missing = stats.named();
    // Fewer than one seed in a hundred loses an answer, and any change of timing can move that to another seed.
    missing.retain(|&(name, count)| count == 0 && name != "lost_answers");
    assert!(missing.is_empty(), "no fixed seed exercises {missing:?}");
}

#[test]
#[ignore = "takes seconds"]
fn an_aborted_move_ends_although_the_broker_loses_the_last_message_of_its_backlog() {
    assert_eq!(sweep(5_120_139..5_120_140, 1).failure, None);
}

#[test]
#[ignore = "takes seconds"]
fn a_ticket_may_expire_if_its_partition_has_moved_since_the_backup_of_a_restored_cell() {
    // In the first run, the key of the request moves. In the second, the key that answers its ticket does.
    for seed in [7_979_236_221, 7_979_238_266] {
        assert_eq!(sweep(seed..seed + 1, 1).failure, None);
    }
}

#[test]
#[ignore = "takes seconds"]
fn a_new_leader_does_not_start_a_move_again_that_its_predecessor_has_just_released() {
    for seed in [3_000_361, 3_006_141, 3_016_705] {
        assert_eq!(sweep(seed..seed + 1, 1).failure, None);
    }
}

#[test]
#[ignore = "takes seconds"]
fn a_recovery_waits_for_its_answers_while_the_broker_is_down() {
    assert_eq!(sweep(3_014_487..3_014_488, 1).failure, None);
}

#[test]
#[ignore = "takes seconds"]
fn a_reader_that_starts_between_the_parts_of_a_message_gets_that_message() {
    // The cursor comes from a move in the first run, and from a backup in the second.
    for seed in [3_012_101, 3_043_709] {
        assert_eq!(sweep(seed..seed + 1, 1).failure, None);
    }
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(sweep(12..16, 1).hash, sweep(12..16, 1).hash);
    assert!(trace(3) == trace(3));
}
