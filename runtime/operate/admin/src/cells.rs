//! Cells: the status of this cell and of all cells, the moves of partitions, and the questions between their admins.

// In reading order; each module uses only the modules above it.
pub(crate) mod question;

pub(crate) mod status;

mod moves;

mod answers;
