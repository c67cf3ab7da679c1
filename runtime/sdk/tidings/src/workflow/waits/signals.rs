//! The signals that an activation can receive, which are read only as far as its filters need them.

use parking_lot::Mutex;
use tidings_actors::cluster::BoxFuture;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::workflow::Signal;
use tidings_workflow::{Candidate, Candidates, EngineError, EntryPage, PageReader, SignalPlace};

use super::unfit;
use crate::codec::DecodeError;
use crate::event::EventType;
use crate::failure::{Failure, Handled};
use crate::map::raw::RawMap;
use crate::workflow::spec::has_version;

/// The signals that one activation receives. A run then commits, so that a full buffer exceeds no limit of an event.
const RECEIVED_MAX: usize = 32;
/// The size of the signals that a `receive` reads at once.
const PAGE_BYTES: usize = 256 << 10;

/// Selects the signals that a `receive` takes.
pub(crate) trait SignalFilter: Sync {
    fn types(&self) -> Vec<EventType>;

    fn accepts(&self, signal: &Signal) -> Result<bool, DecodeError>;
}

pub(super) struct Signals {
    candidates: Candidates,
    map: RawMap,
    read: Mutex<ReadSignals>,
}

struct ReadSignals {
    /// Those that are not received.
    unreceived: Vec<Candidate>,
    /// Where the unread ones begin.
    next: Option<SignalPlace>,
    n_received: usize,
}

impl Signals {
    pub(super) fn new(candidates: Candidates, map: RawMap) -> Self {
        let read = ReadSignals {
            unreceived: Vec::new(),
            next: Some(SignalPlace::default()),
            n_received: 0,
        };
        Self { candidates, map, read: Mutex::new(read) }
    }

    /// Finds the oldest matching signal for the receive with this name, and returns its index.
    pub(super) async fn find(
        &self,
        name: &str,
        filter: &dyn SignalFilter,
        sent_by_ms: u64,
    ) -> Handled<Option<usize>> {
        let types = filter.types();
        let mut n_checked = 0;
        loop {
            let next = {
                let read = self.read.lock();
                for (idx, Candidate { signal, .. }) in
                    read.unreceived.iter().enumerate().skip(n_checked)
                {
                    if signal.arrived_ms <= sent_by_ms
                        && types.iter().any(|&kind| has_version(kind, &signal.event_type))
                        && filter.accepts(signal).map_err(|error| unfit(name, &error.reason))?
                    {
                        return Ok(Some(idx));
                    }
                }
                n_checked = read.unreceived.len();
                read.next.clone()
            };
            let Some(from) = next else { return Ok(None) };
            let mut page =
                self.candidates.page(self, from, PAGE_BYTES).await.map_err(
                    |error| match error {
                        EngineError::Unreadable(reason) => Failure::diverged(reason),
                        other => Failure::unavailable(other.to_string()),
                    },
                )?;
            let mut read = self.read.lock();
            read.unreceived.append(&mut page.items);
            read.next = page.next;
        }
    }

    /// Takes a signal that was found. Returns `None` if the activation has received enough.
    pub(super) fn take(&self, idx: usize) -> Option<Candidate> {
        let mut read = self.read.lock();
        read.n_received += 1;
        (read.n_received <= RECEIVED_MAX).then(|| read.unreceived.remove(idx))
    }
}

impl PageReader for Signals {
    fn page(
        &self,
        _: &'static str,
        range: NameRange,
    ) -> BoxFuture<'_, Result<EntryPage, EngineError>> {
        Box::pin(async {
            self.map.page(range).await.map_err(|error| EngineError::Unavailable(error.to_string()))
        })
    }
}
