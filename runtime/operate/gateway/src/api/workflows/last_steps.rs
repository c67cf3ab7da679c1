//! Makes the unrecorded steps of a report durable before its response.
//!
//! A client that gets no response repeats its report at another node, so a node's crash loses no step.

use std::pin::Pin;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::join_all;
use tidings_api::{ReportedOutcome, error_codes};
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::{Attempts, LeasedEvent};
use tidings_types::layout::entries::store_key;
use tidings_types::step::Step;
use tidings_types::workflow::{OPEN_RUN_MAP, RUNS_MAP};
use tidings_workflow::Changes;
use tokio::time::timeout;

use crate::caller::Caller;
use crate::limits::LAST_STEP_TIMEOUT;
use crate::problem::Problem;

/// The unrecorded steps of one report.
#[derive(Default)]
pub(crate) struct LastSteps {
    /// Each yields `true` once its ack has stored its run.
    commits: Vec<Pin<Box<dyn Future<Output = bool> + Send>>>,
    /// The steps that need their own records, with the indexes of their tokens.
    others: Vec<(usize, Step)>,
}

impl LastSteps {
    /// The store key of a run that an ack writes. `None` if the ack may still be rejected for what else it does.
    pub(crate) fn run_entry(
        ack: &ReportedOutcome,
        changes: &Changes,
        event: &LeasedEvent,
    ) -> Option<Bytes> {
        let key = event.delivery.event.key();
        if ack.changes_state() || !ack.asks.is_empty() || !changes.is_sure_to_commit(key) {
            return None;
        }
        [RUNS_MAP, OPEN_RUN_MAP].into_iter().find_map(|map| {
            let mut writes = changes.entries.maps.get(map)?.entries.iter();
            writes
                .find(|(_, entry)| entry.is_some())
                .map(|(name, _)| store_key(key, map, name.as_bytes()))
        })
    }

    /// Lets a step ride with the ack that writes this entry. Call it before the ack is applied.
    pub(crate) fn ride(&mut self, node: &NodeHandle, attempts: &Attempts, entry: Bytes) {
        if let Some(group) = attempts.group() {
            self.commits.push(Box::pin(node.next_write(group, entry)));
        }
    }

    /// Notes the step of an outcome that it cannot ride with.
    pub(crate) fn record(&mut self, idx: usize, step: Step) {
        self.others.push((idx, step));
    }

    /// Records the steps that do not ride. It fails only if the client should repeat its report.
    pub(crate) async fn record_others(
        &mut self,
        attempts: &Attempts,
        caller: &Caller,
    ) -> Result<(), Problem> {
        if self.others.is_empty() {
            return Ok(());
        }
        let mut records = Vec::new();
        for (idx, step) in self.others.drain(..) {
            records.push(attempts.record_step(idx, step, caller.secret()));
        }
        let errors = join_all(records).await.into_iter().filter_map(Result::err).map(Problem::from);
        let mut outages =
            errors.filter(|problem| problem.status() == StatusCode::SERVICE_UNAVAILABLE);
        outages.next().map_or(Ok(()), Err)
    }

    /// Waits for the acks. If this node still has its cluster, one that stays away for seconds counts as rejected: a
    /// cancellation has come first.
    pub(crate) async fn wait_for_acks(self, node: &NodeHandle) -> Result<(), Problem> {
        if self.commits.is_empty() {
            return Ok(());
        }
        let written = timeout(LAST_STEP_TIMEOUT, join_all(self.commits)).await;
        if written.is_ok_and(|written| !written.contains(&false)) {
            return Ok(());
        }
        node.catch_up()
            .await
            .map_err(|error| Problem::new(error_codes::NOT_PROPOSED, error.to_string()))
    }
}
