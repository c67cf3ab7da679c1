//! Tests of the verdicts on whole histories.

mod cancellations;
mod common;
mod each_invariant;
mod model;
mod robust;
mod scheduling_by_key;
mod starvation;
