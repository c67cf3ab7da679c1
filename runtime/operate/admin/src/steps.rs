//! Reads the steps of events for operators.

use tidings_api::StepInfo;
use tidings_node_core::task::journals::read_step;
use tidings_store::Store;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::journal::{EndedJournal, Journal, RowKind};
use tidings_types::step::EventTag;
use tidings_types::store::Table;

use crate::admin::{Admin, unreadable};
use crate::error::FindError;

/// The result bytes that are shown of one journal, alone and in a list.
pub(crate) const SHOWN_BYTES_MAX: usize = 8 << 20;
pub(crate) const LISTED_BYTES_MAX: usize = 64 << 10;
/// The most journals of one event and hour that are compared. Each replay adds one.
const REPLAYS_MAX: usize = 64;

/// The steps of a journal, without the results that would need a read.
fn outlines(journal: &Journal) -> Vec<StepInfo> {
    let mut steps = Vec::new();
    for (number, outline) in (0..).zip(journal.outlines()) {
        let omitted_bytes = journal.row_bytes(number).map(|n_bytes| n_bytes as u64);
        steps.push(StepInfo { omitted_bytes, ..StepInfo::new(outline) });
    }
    steps
}

/// The steps of a journal, with as many results as fit into `n_bytes_max`.
pub(crate) async fn with_results(
    admin: &Admin,
    group: GroupId,
    topic: TopicId,
    journal: Journal,
    n_bytes_max: usize,
) -> Result<Vec<StepInfo>, FindError> {
    let mut steps = outlines(&journal);
    if !journal.has_result_rows() {
        return Ok(steps);
    }
    let read = move |store: &Store| {
        let mut free_bytes = n_bytes_max;
        // The latest steps come first, because they explain how the job ended.
        for (number, info) in (0..steps.len() as u16).zip(&mut steps).rev() {
            if let Some(n_bytes) = journal.row_bytes(number)
                && n_bytes <= free_bytes
                && let Some(step) =
                    read_step(store, group, topic, &journal, number).map_err(unreadable)?
            {
                free_bytes -= n_bytes;
                *info = StepInfo::new(&step);
            }
        }
        Ok(steps)
    };
    Ok(admin.reader.read_store(read).await?)
}

/// The journal with which a group last settled an event, if the history still has it.
pub(crate) async fn find_in_history(
    admin: &Admin,
    group: GroupId,
    topic: TopicId,
    event: EventTag,
) -> Result<Option<Journal>, FindError> {
    let hours = admin.node.read_state(move |state| state.steps().history_hours(group)).await?;
    if hours.is_empty() {
        return Ok(None);
    }
    let read = move |store: &Store| {
        for hour in hours {
            let keys = RowKind::History { hour }.keys_of(topic, &event);
            let page = store.scan(Table::Steps(group), &keys, REPLAYS_MAX, SHOWN_BYTES_MAX);
            let mut found = Vec::new();
            for (_, value) in page.map_err(unreadable)?.value.rows {
                found.push(EndedJournal::parse(&value).map_err(unreadable)?);
            }
            if let Some(latest) = found.into_iter().max_by_key(|row| row.ended_ms) {
                return Ok(Some(latest.journal));
            }
        }
        Ok(None)
    };
    Ok(admin.reader.read_store(read).await?)
}
