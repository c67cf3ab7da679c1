//! Runs loom models and prints how many executions they explored.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Explores every execution of a model and prints their number, because a model that silently
/// shrinks proves nothing.
pub(super) fn explore(name: &'static str, model: impl Fn() + Sync + Send + 'static) {
    // The atomic of std, so that loom does not explore it.
    let n_executions = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&n_executions);
    loom::model(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        model();
    });
    let n_executions = n_executions.load(Ordering::Relaxed);
    assert!(n_executions > 1, "{name}: the threads never interleaved");
    println!("ok   loom {name}: {n_executions} executions");
}
