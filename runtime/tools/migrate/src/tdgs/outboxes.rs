//! Lists the cancellations that were waiting for the rows of an outbox, which TDG8 has no place for.

use serde::Deserialize;
use tidings_types::erasure::KeyDigest;
use tidings_types::id::GroupId;
use tidings_types::offset::LogIndex;

use crate::error::OutboxCancellation;
use crate::tdgs::layout::State;

#[derive(Deserialize)]
pub(super) struct OutboxCancellations {
    by_rows: Vec<(RowSelector, Vec<PendingCancellation>)>,
    _n_bytes: usize,
    _credential_bytes: Vec<(String, usize)>,
}

/// A variant for a key or an ID, and its digest.
type RowSelector = (u32, KeyDigest);

#[derive(Deserialize)]
struct PendingCancellation {
    _index: LogIndex,
    _cancelled_ms: u64,
    _rows: RowSelector,
    topic: Option<String>,
    _by: Option<String>,
    action: Action,
}

#[derive(Deserialize)]
enum Action {
    Settle { group: GroupId, _is_operator: bool, _is_topic_allowed: bool },
    DropScheduled { _source: Option<KeyDigest> },
}

pub(super) fn waiting_for_rows(state: &State) -> Vec<OutboxCancellation> {
    let mut cancellations = Vec::new();
    for (outbox, list) in &state.outbox_cancellations {
        for pending in list.by_rows.iter().flat_map(|(_, pending)| pending) {
            let service = match pending.action {
                Action::Settle { group, .. } => Some(state.group_name(group)),
                Action::DropScheduled { .. } => None,
            };
            let topic = pending.topic.clone();
            cancellations.push(OutboxCancellation::OfRows {
                outbox: outbox.clone(),
                service,
                topic,
            });
        }
    }
    cancellations
}
