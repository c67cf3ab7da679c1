//! The open workflow runs that come with a lease, for a client that stores its runs itself. Each saves it a request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_node::credentials::quotas::Reservation;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::{Consumer, LeasedEvent};
use tidings_types::layout::entries::Revision;
use tidings_types::quota::Quota;
use tidings_types::workflow::OPEN_RUN_MAP;

use crate::caller::Caller;
use crate::limits::{BODIES_BYTES_MAX, LEASE_RUNS_BYTES_MAX};

#[derive(Default)]
pub(super) struct OpenRuns {
    /// Each run's JSON, by its event's index in the lease.
    runs: BTreeMap<usize, Bytes>,
    quota: Option<Reservation>,
}

impl OpenRuns {
    /// Reads the runs that this node has, within the response's limit and the caller's memory quota.
    pub(super) async fn read(
        node: &NodeHandle,
        caller: &Caller,
        Consumer { group, plan, .. }: &Consumer,
        events: &[Arc<LeasedEvent>],
    ) -> Self {
        if !plan.workflow_specs.is_empty() {
            return Self::default();
        }
        let keys = events.iter().enumerate().filter_map(|(idx, it)| Some((idx, key_with_run(it)?)));
        let (indices, keys): (Vec<_>, Vec<_>) = keys.unzip();
        if keys.is_empty() {
            return Self::default();
        }
        // Boxed, because most leases have no runs, and their futures should stay small.
        let runs = Box::pin(node.read_open_runs(group, keys, LEASE_RUNS_BYTES_MAX)).await;
        let reserve = |name| node.quotas().reservation(name, Quota::RequestBytes, BODIES_BYTES_MAX);
        let mut open = Self { runs: BTreeMap::new(), quota: caller.credential().map(reserve) };
        for (idx, run) in indices.into_iter().zip(runs) {
            let Some(run) = run else { continue };
            if open.quota.as_mut().is_some_and(|quota| quota.grow(run.len()).is_err()) {
                break;
            }
            open.runs.insert(idx, run);
        }
        open
    }

    pub(super) fn take(&mut self, idx: usize) -> Option<Box<RawValue>> {
        serde_json::from_slice(&self.runs.remove(&idx)?).ok()
    }
}

fn key_with_run(leased: &LeasedEvent) -> Option<(Bytes, Revision)> {
    let row = leased.row.as_ref()?;
    if !row.maps.iter().any(|map| map.name == OPEN_RUN_MAP) {
        return None;
    }
    Some((Bytes::copy_from_slice(leased.delivery.event.key()), row.revision?))
}
