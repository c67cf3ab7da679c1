//! Cells: the status of all of them, moves, changes in all cells, retirements, and the answers to other cells.

// In reading order; each module uses only the modules above it.
mod status;

mod moves;

pub(crate) mod changes;

mod retirement;

mod answers;
