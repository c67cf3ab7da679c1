//! Cells: the status of all of them, the moves of partitions, and the answers to the admins of other cells.

// In reading order; each module uses only the modules above it.
mod status;

mod moves;

mod answers;
