//! The RPCs that admins send to other nodes and cells.

pub(crate) mod cells;
pub(crate) mod nodes;
pub(crate) mod seek_terms;
