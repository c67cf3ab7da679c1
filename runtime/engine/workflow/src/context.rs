//! What a host tells the engine: the handled event, and a way to read what its key has stored.

use futures_util::future::BoxFuture;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::layout::entries::MapEntry;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::RowTimer;
use tidings_types::offset::TopicOffset;
use tidings_types::step::Step;
use tidings_types::ticket::Ticket;
use tidings_types::workflow::{Run, WorkflowSpec};

use crate::error::{EngineError, Result};

/// One attempt at a workflow's event.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub service: &'a str,
    /// The service's name before any rename, from which idempotency keys derive.
    pub original_service: &'a str,
    pub specs: &'a [WorkflowSpec],
    pub topic: &'a str,
    pub position: TopicOffset,
    pub event: &'a Event,
    /// The event's ticket with the longest deadline, if a caller waits for this service.
    pub ticket: Option<Ticket>,
    /// Whether earlier attempts have recorded steps.
    pub has_steps: bool,
    /// The key's timers, without the one that the event fires.
    pub timers: &'a [RowTimer],
    pub now_ms: u64,
    pub reader: &'a dyn Reader,
}

/// Reads the handled key as it was before the event. All calls for one attempt must see the same entries.
///
/// The engine asks for maps that may be empty, so an implementation should answer those without I/O.
pub trait Reader: PageReader {
    fn get<'a>(
        &'a self,
        map: &'static str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<MapEntry>>>;

    fn count(&self, map: &'static str) -> BoxFuture<'_, Result<u64>>;

    fn answers(&self, query: AnswersQuery) -> BoxFuture<'_, Result<AnswersPage>>;

    /// The steps that all attempts of the event have recorded so far.
    fn steps(&self) -> BoxFuture<'_, Result<Vec<Step>>>;
}

/// The part of a [`Reader`] that visits a map.
pub trait PageReader: Sync {
    /// The first entries in a range: at least one if it has any, and a bounded number of bytes.
    fn page(&self, map: &'static str, range: NameRange) -> BoxFuture<'_, Result<EntryPage>>;
}

/// The result of [`PageReader::page`].
#[derive(Debug, Default)]
pub struct EntryPage {
    pub entries: Vec<(String, MapEntry)>,
    /// Whether the page ends before both the range and its limit do.
    pub has_more: bool,
}

impl<'a> Context<'a> {
    /// The workflow that this event type starts.
    pub(crate) fn find_spec(&self, start_type: &str) -> Option<&'a WorkflowSpec> {
        self.specs.iter().find(|spec| spec.starts_with(start_type))
    }

    /// Fails if this instance lacks the run's workflow. The retry may reach another version.
    pub(crate) fn spec_of(&self, run: &Run) -> Result<&'a WorkflowSpec> {
        self.find_spec(&run.workflow).ok_or_else(|| {
            EngineError::Retry(format!(
                "{run} needs a workflow that this instance lacks; deploy it again, or force-cancel the run"
            ))
        })
    }

    pub(crate) fn key(&self) -> String {
        String::from_utf8_lossy(self.event.key()).into_owned()
    }
}
