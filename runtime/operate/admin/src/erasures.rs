//! Erasures: removes all data of some keys, and tells how far the nodes have wiped it from their files.

// In reading order; each module uses only the modules above it.
mod keyed_copies;
mod selection;

mod tally;

mod brokers;

pub(crate) mod eraser;

mod search;

mod reports;

mod rows;

mod steps;

mod cells;

mod jobs;

mod pending;

use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::Reports;

use crate::admin::Admin;
use crate::metrics::Metrics;

/// Erases keys, and tracks the wipes that follow.
#[derive(Clone, Copy)]
pub struct Erasures<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reports: &'a Reports,
    metrics: &'a Metrics,
}

impl Admin {
    pub const fn erasures(&self) -> Erasures<'_> {
        Erasures { admin: self, node: &self.node, reports: &self.reports, metrics: &self.metrics }
    }
}
