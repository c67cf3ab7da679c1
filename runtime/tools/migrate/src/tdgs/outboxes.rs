//! Lists the cancellations that were waiting for the rows of an outbox, which TDG8 has no place for.

use crate::error::OutboxCancellation;
use crate::tdgs::layout::{Action, State};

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
