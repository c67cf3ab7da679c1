//! Reads a leased event's key for the workflow engine.

use std::fmt::Display;
use std::sync::OnceLock;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tidings_actors::cluster::{EntryQuery, EntrySelection, ReadStateError};
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::layout::entries::{ExpectedRevision, MapEntry};
use tidings_types::layout::row::Row;
use tidings_types::step::Step;
use tidings_types::workflow::{JOURNAL_BYTES_MAX, OPEN_RUN_MAP};
use tidings_workflow::{EngineError, EntryPage, PageReader, Reader};

use crate::api::workflows::Host;
use crate::emit::HandlerCall;
use crate::limits::KEPT_RUN_BYTES_MAX;

type Read<'a, T> = BoxFuture<'a, Result<T, EngineError>>;

pub(super) struct KeyReader<'a> {
    pub(super) host: Host<'a>,
}

impl KeyReader<'_> {
    /// It counts the maps' entries, because no earlier event of the key shares the batch.
    fn row(&self) -> &Row {
        self.host.call.cause.row.as_ref().expect("a routed event has its key's row")
    }

    fn n_entries(&self, map: &str) -> u64 {
        self.row()
            .maps
            .iter()
            .find(|totals| totals.name == map)
            .map_or(0, |totals| totals.n_entries)
    }

    async fn read(&self, map: &str, selection: EntrySelection) -> Result<EntryPage, EngineError> {
        if self.n_entries(map) == 0 {
            return Ok(EntryPage::default());
        }
        let HandlerCall { node, consumer, cause, .. } = self.host.call;
        let query = EntryQuery {
            group: consumer.group.clone(),
            key: Bytes::copy_from_slice(cause.delivery.event.key()),
            map: map.to_owned(),
            selection,
            expected: (self.row().revision)
                .map(|delivered| ExpectedRevision { delivered, n_changes: 0 }),
            with_state: false,
        };
        let reading = node.read_entries(query).await.map_err(unavailable)?;
        Ok(EntryPage { entries: reading.entries, has_more: reading.has_more })
    }
}

impl PageReader for KeyReader<'_> {
    fn page(&self, map: &'static str, range: NameRange) -> Read<'_, EntryPage> {
        let NameRange { from, to, is_reversed, limit } = range;
        Box::pin(self.read(map, EntrySelection::Range { from, to, is_reversed, limit }))
    }
}

impl Reader for KeyReader<'_> {
    fn get<'a>(&'a self, map: &'static str, name: &'a str) -> Read<'a, Option<MapEntry>> {
        Box::pin(async move {
            let kept = (map == OPEN_RUN_MAP).then_some(&self.host.call.cause.open_run);
            if let Some(entry) = kept.and_then(OnceLock::get) {
                return Ok(Some(entry.clone()));
            }
            let mut page = self.read(map, EntrySelection::Names(vec![name.to_owned()])).await?;
            let Some((_, entry)) = page.entries.pop() else { return Ok(None) };
            if let Some(kept) = kept.filter(|_| entry.json.len() <= KEPT_RUN_BYTES_MAX) {
                // The copy frees the buffer that the entry was read into.
                kept.get_or_init(|| MapEntry {
                    json: Bytes::copy_from_slice(&entry.json),
                    ..entry
                });
            }
            Ok(Some(entry))
        })
    }

    fn count(&self, map: &'static str) -> Read<'_, u64> {
        Box::pin(async move { Ok(self.n_entries(map)) })
    }

    fn answers(&self, query: AnswersQuery) -> Read<'_, AnswersPage> {
        let HandlerCall { node, consumer, .. } = self.host.call;
        Box::pin(async move {
            node.read_answers(consumer.group.clone(), query).await.map_err(|error| match error {
                ReadStateError::AskGone => EngineError::Pause(error.to_string()),
                _ => unavailable(error),
            })
        })
    }

    fn steps(&self) -> Read<'_, Vec<Step>> {
        let Host { attempts, idx, .. } = self.host;
        Box::pin(async move {
            let mut steps = Vec::new();
            let mut next = Some(0);
            while let Some(from_step) = next {
                let mut page = attempts.read_steps(idx, from_step).await.map_err(unavailable)?;
                steps.append(&mut page.steps);
                next = page.next_step;
                if steps.iter().map(Step::n_bytes).sum::<usize>() > JOURNAL_BYTES_MAX {
                    return Err(EngineError::Pause(format!(
                        "its steps have more than {JOURNAL_BYTES_MAX} bytes, so they do not fit a journal"
                    )));
                }
            }
            Ok(steps)
        })
    }
}

fn unavailable(error: impl Display) -> EngineError {
    EngineError::Unavailable(format!("the run cannot be read: {error}"))
}
