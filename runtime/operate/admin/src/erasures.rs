//! Erasures: removes all data of some keys, and tells how far the nodes have wiped it from their files.

// In reading order; each module uses only the modules above it.
mod selection;

mod tally;

mod brokers;

mod eraser;

mod search;

mod rows;

mod steps;

mod cells;

mod jobs;

mod pending;

pub(crate) use eraser::Asker;
