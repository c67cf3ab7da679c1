//! Runs the first seeds of cells.

use super::{sweep, trace};

#[test]
fn cells_keep_all_invariants_with_losses_moves_and_restores() {
    let summary = sweep(0..12, 1);
    assert_eq!(summary.failure, None);
    let stats = summary.stats;
    assert!(stats.resends > 0 && stats.restores > 0 && stats.moved_partitions > 0, "{stats:?}");
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(sweep(12..16, 1).hash, sweep(12..16, 1).hash);
    assert!(trace(3) == trace(3));
}
