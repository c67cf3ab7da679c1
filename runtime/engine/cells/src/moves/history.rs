//! Finds the events of moving partitions, and sorts them into history and events that have to wait.
//!
//! An event is *history* when all groups have settled it and all earlier events of its key. The others wait here, and
//! what still waits after the freeze is taken.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;

use tidings_state_machine::StateMachine;
use tidings_types::cell::LogPlace;
use tidings_types::cell::mirror::Stamp;
use tidings_types::cell::moves::Catalog;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::id::{TopicId, TypeHash};
use tidings_types::layout::records::Event;
use tidings_types::layout::stored_time::{StoredTime, with_stored_time};
use tidings_types::layout::transfer::{BATCH_BYTES, Fate, MovedEvent, TakenEvent};
use tidings_types::limits::DUPLICATE_WINDOW;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ownership::Ownership;
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;

use crate::answer_rows::load_answers;
use crate::host::HostError;
use crate::link::CellLink;
use crate::scan::LogScan;

/// The most waiting events, which take 160 MB. With a larger backlog, the move waits for the services.
const WAITING_MAX: usize = 4_000_000;
/// The most events about which one query asks.
const QUERY_EVENTS_MAX: usize = 2_048;
/// What an event takes in a command besides its own bytes, with the header for its stored time.
const EVENT_OVERHEAD_BYTES: usize = 88;

/// An event of a moving partition, without its content.
#[derive(Clone, Copy)]
struct Spot {
    place: LogPlace,
    position: TopicOffset,
    key_hash: u64,
    type_hash: TypeHash,
    n_bytes: u32,
}

impl Spot {
    fn new(place: LogPlace, position: TopicOffset, event: &Event) -> Self {
        let n_bytes = (event.encoded_bytes() + EVENT_OVERHEAD_BYTES) as u32;
        Self { place, position, key_hash: event.key_hash, type_hash: event.type_hash(), n_bytes }
    }
}

/// What the groups have done with an event.
enum Status {
    Open,
    Settled(Fate),
}

/// The events that wait, in the order of the log.
#[derive(Default)]
struct Waiting {
    spots: Vec<Spot>,
    /// The key hashes of those of shared topics.
    keys: BTreeSet<u64>,
}

impl Waiting {
    /// Sorts the next event, and returns its fate if it is history. Timers, ticks and answers have no history.
    fn sort(&mut self, spot: Spot, status: Status, is_shared: bool) -> Option<Fate> {
        match status {
            Status::Settled(_) if !is_shared => return None,
            Status::Settled(fate) if !self.keys.contains(&spot.key_hash) => return Some(fate),
            Status::Open | Status::Settled(_) => {}
        }
        self.keys.extend(is_shared.then_some(spot.key_hash));
        self.spots.push(spot);
        None
    }
}

pub(super) struct History {
    catalog: Arc<Catalog>,
    partitions: BTreeSet<u16>,
    /// The events that an earlier attempt has taken.
    taken: BTreeSet<TopicOffset>,
    ownership: Arc<Ownership>,
    scan: LogScan,
    has_scanned_all: bool,
    /// The events that have waited in the last round, and that this round has yet to look at.
    unsorted: VecDeque<Spot>,
    waiting: Waiting,
    reader: EventReader,
}

impl History {
    /// The events from the start of each shared topic on. With `is_open_only`, it begins at the oldest open event.
    pub(super) async fn new(
        link: &CellLink,
        catalog: Arc<Catalog>,
        partitions: BTreeSet<u16>,
        taken: BTreeSet<TopicOffset>,
        is_open_only: bool,
    ) -> Result<Self, HostError> {
        let shared = Arc::clone(&catalog);
        let starts = link.read(move |state| {
            let start_of = |&topic: &TopicId| {
                let has_history = shared.is_shared(topic) && !is_open_only;
                let floors = shared
                    .groups
                    .keys()
                    .filter_map(|&it| state.subscriptions().floors_of(it).remove(&topic));
                let start = if has_history {
                    state.retention().retained_start(topic)
                } else {
                    floors.min()
                };
                (topic, start.unwrap_or_else(|| state.topics().end(topic)))
            };
            shared.topics.keys().map(start_of).collect::<BTreeMap<_, _>>()
        });
        let scan = LogScan::new(&starts.await?);
        let version = link.read(StateMachine::version).await?;
        let departure = Departure { catalog: Arc::clone(&catalog), version };
        Ok(Self {
            catalog,
            partitions,
            taken,
            ownership: Arc::clone(&link.layout.borrow().ownership),
            scan,
            has_scanned_all: false,
            unsorted: VecDeque::new(),
            waiting: Waiting::default(),
            reader: EventReader { departure, last_reads: BTreeMap::new() },
        })
    }

    pub(super) const fn n_waiting(&self) -> usize {
        self.waiting.spots.len()
    }

    /// Whether the last round has reached the ends that the topics had at its beginning.
    pub(super) const fn has_scanned_all(&self) -> bool {
        self.has_scanned_all
    }

    /// Begins a round, which looks at the waiting events again, and then at those up to the present ends.
    pub(super) async fn begin_round(&mut self, link: &CellLink) -> Result<(), HostError> {
        let catalog = Arc::clone(&self.catalog);
        let (ends, ownership) = link
            .read(move |state| {
                let ends = catalog.topics.keys().map(|&topic| (topic, state.topics().end(topic)));
                (ends.collect::<BTreeMap<_, _>>(), state.cells().ownership().cloned())
            })
            .await?;
        self.scan.extend_to(&ends);
        self.ownership = ownership.expect("a cell stays a cell");
        self.unsorted = mem::take(&mut self.waiting).spots.into();
        self.has_scanned_all = false;
        Ok(())
    }

    /// The next history of the round, which may be empty. `None` at its end. Unless it `must_scan_all`, a round ends
    /// early if too many events wait.
    pub(super) async fn next(
        &mut self,
        link: &CellLink,
        must_scan_all: bool,
    ) -> Result<Option<Vec<MovedEvent>>, HostError> {
        let mut events = Vec::new();
        let spots: Vec<_> = if !self.unsorted.is_empty() {
            let n_spots = n_in_batch(self.unsorted.iter());
            self.unsorted.drain(..n_spots).collect()
        } else if !self.has_scanned_all && (must_scan_all || self.n_waiting() < WAITING_MAX) {
            self.scan_on(link, &mut events).await?
        } else {
            return Ok(None);
        };
        let asked = spots.clone();
        let statuses = link.read(move |state| statuses(state, &asked)).await?;
        let mut events = events.into_iter();
        let mut history = Vec::new();
        let restore_epochs = link.layout.borrow().restore_epochs.clone();
        for (spot, status) in spots.into_iter().zip(statuses) {
            let scanned = events.next();
            let position = spot.position;
            let is_shared = self.catalog.is_shared(position.topic);
            let Some(fate) = self.waiting.sort(spot, status, is_shared) else { continue };
            let event = match scanned {
                Some(event) => Some(event),
                None => self.reader.read(link, position).await?,
            };
            let Some(mut event) = event else { continue };
            let asked_ms = event.reply_address().map(|address| address.asked_ms);
            if fate.answer.is_none()
                && asked_ms.is_some_and(|it| !is_recent(it, link.host.wall_ms()))
            {
                event.check = DuplicateCheck::Off;
            }
            let epoch = self.ownership.tenure_of(&event).epoch;
            let stamp =
                Some(Stamp { epoch, serial: restore_epochs.serial(spot.place, position.offset) });
            history.push(MovedEvent { position, stamp, event, fate });
        }
        let fates = history.iter_mut().map(|moved| &mut moved.fate).collect();
        load_answers(&*link.host, fates).await?;
        Ok(Some(history))
    }

    /// Reads the next events of the partitions into `events`, and returns their spots.
    async fn scan_on(
        &mut self,
        link: &CellLink,
        events: &mut Vec<Event>,
    ) -> Result<Vec<Spot>, HostError> {
        let mut spots = Vec::new();
        let mut n_bytes = 0;
        while n_bytes < 4 * BATCH_BYTES && spots.len() < QUERY_EVENTS_MAX {
            let Some(scanned) = self.scan.next(&*link.host).await? else {
                self.has_scanned_all = true;
                break;
            };
            n_bytes += scanned.n_bytes();
            let is_shared = self.catalog.is_shared(scanned.topic);
            let wall_ms = link.host.wall_ms();
            for (offset, event) in scanned.events() {
                let position = TopicOffset::new(scanned.topic, offset);
                if self.partitions.contains(&self.ownership.partition_of(&event))
                    && (!is_shared || self.ownership.handles(&event, scanned.place))
                    && !self.taken.contains(&position)
                {
                    spots.push(Spot::new(scanned.place, position, &event));
                    events.push(self.reader.departure.prepare(
                        scanned.topic,
                        event,
                        scanned.stored_ms,
                        wall_ms,
                    ));
                }
            }
        }
        Ok(spots)
    }

    /// Removes the newest waiting events, and returns them with the newest first. `None` if none is left.
    pub(super) async fn take(
        &mut self,
        link: &CellLink,
    ) -> Result<Option<Vec<TakenEvent>>, HostError> {
        let spots = &mut self.waiting.spots;
        if spots.is_empty() {
            return Ok(None);
        }
        let n_left = spots.len() - n_in_batch(spots.iter().rev());
        let mut taken = Vec::new();
        for Spot { place, position, .. } in spots.split_off(n_left) {
            let event = self.reader.read(link, position).await?;
            taken.extend(event.map(|event| TakenEvent { place, position, event }));
        }
        taken.reverse();
        Ok(Some(taken))
    }
}

/// The number of the first events that make one batch.
fn n_in_batch<'a>(spots: impl Iterator<Item = &'a Spot>) -> usize {
    let mut n_bytes = 0;
    let fits = |spot: &&Spot| {
        n_bytes += spot.n_bytes as usize;
        n_bytes <= BATCH_BYTES
    };
    spots.take(QUERY_EVENTS_MAX).take_while(fits).count().max(1)
}

fn statuses(state: &StateMachine, spots: &[Spot]) -> Vec<Status> {
    let status = |&Spot { position, type_hash, .. }: &Spot| {
        if state.moves().is_open_anywhere(position) {
            Status::Open
        } else {
            Status::Settled(state.moves().settled_fate(position, type_hash))
        }
    };
    spots.iter().map(status).collect()
}

/// Prepares events for their new cell.
struct Departure {
    catalog: Arc<Catalog>,
    version: ClusterVersion,
}

impl Departure {
    /// An event that keeps its stored time, and whose id the other cell remembers only if this cell does. The id of a
    /// request counts while the request is kept.
    fn prepare(&self, topic: TopicId, mut event: Event, stored_ms: u64, wall_ms: u64) -> Event {
        if !is_recent(stored_ms, wall_ms) && event.reply_address().is_none() {
            event.check = DuplicateCheck::Off;
        }
        let name = || self.catalog.topics.get(&topic).cloned();
        if self.version >= ClusterVersion::SECOND
            && self.catalog.is_shared(topic)
            && StoredTime::of(&event, name) == StoredTime::InLog
        {
            return with_stored_time(event, stored_ms);
        }
        event
    }
}

fn is_recent(stored_ms: u64, wall_ms: u64) -> bool {
    wall_ms.saturating_sub(stored_ms) <= millis(DUPLICATE_WINDOW)
}

/// Reads single events. It keeps the last read of each topic, because the next event is often in it.
struct EventReader {
    departure: Departure,
    last_reads: BTreeMap<TopicId, BTreeMap<Offset, Event>>,
}

impl EventReader {
    /// `None` if retention, compaction or an erasure has removed the event since it was scanned.
    async fn read(
        &mut self,
        link: &CellLink,
        position: TopicOffset,
    ) -> Result<Option<Event>, HostError> {
        let TopicOffset { topic, offset } = position;
        let known = self.last_reads.entry(topic).or_default();
        if !known.contains_key(&offset) {
            let blocks = match link.host.read_events(topic, offset, BATCH_BYTES).await {
                Err(HostError::Trimmed) => return Ok(None),
                blocks => blocks?,
            };
            let is_sound = blocks.first().is_some_and(|it| it.offset_range.contains(offset))
                && blocks.iter().all(|it| it.is_gap() || it.records.check().is_ok());
            if !is_sound {
                return Err(HostError::Unavailable(format!(
                    "the event {offset} of {topic} cannot be read"
                )));
            }
            let wall_ms = link.host.wall_ms();
            known.clear();
            for block in blocks {
                for (at, event) in block.events() {
                    known
                        .insert(at, self.departure.prepare(topic, event, block.stored_ms, wall_ms));
                }
            }
        }
        Ok(known.get(&offset).map(Event::detached))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spot(key_hash: u64) -> Spot {
        let position = TopicOffset::new(TopicId::new(1), Offset::ZERO);
        Spot {
            place: LogPlace::default(),
            position,
            key_hash,
            type_hash: TypeHash::default(),
            n_bytes: 1,
        }
    }

    fn settled() -> Status {
        Status::Settled(Fate::default())
    }

    #[test]
    fn a_settled_event_waits_behind_an_open_event_of_its_key() {
        let mut waiting = Waiting::default();
        assert_eq!(waiting.sort(spot(1), Status::Open, true), None);
        assert_eq!(waiting.sort(spot(1), settled(), true), None);
        assert_eq!(waiting.sort(spot(2), settled(), true), Some(Fate::default()));
        assert_eq!(waiting.spots.len(), 2);
    }

    #[test]
    fn a_timer_moves_only_while_it_is_open() {
        let mut waiting = Waiting::default();
        assert_eq!(waiting.sort(spot(1), settled(), false), None);
        assert_eq!(waiting.sort(spot(1), Status::Open, false), None);
        assert_eq!(waiting.spots.len(), 1);
    }
}
