//! Links between real processes: the normal case, crashes, suspensions and attacks.
//!
//! There can be only one linked node in a process, so each test starts this binary again for each
//! of its nodes.
#![cfg(test)]

mod attacks;
mod hazards;
mod lifecycle;
mod node;
mod process;
