//! Running file: which events each worker has started, to be found after the process has crashed.
//!
//! Before a batch starts, its events are written to the slot of the worker. The file is never
//! synced: the page cache survives the crash of the process. After a power failure it may be empty,
//! and then no event counts as a possible poison event.
//!
//! ```text
//!   header   magic u64; 0 once the process is stopping
//!   slot     (group u32 · topic u32 · offset u64 · crashes u32) × capacity      group 0: no event
//! ```
//!
//! A worker gets its slot with its first batch, and a larger slot when a batch does not fit. So the
//! file stays small with thousands of workers, although a batch can have a thousand events.

use std::cmp::Reverse;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{DELIVERY_EVENTS_MAX, POISON_EVENTS_MAX, SECTION_BYTES_MAX};
use tidings_types::offset::Offset;
use tracing::warn;

/// Name of the file in the data directory.
const NAME: &str = "running";
const MAGIC: [u8; 8] = *b"tidingsR";
const EVENT_BYTES: usize = 20;
static ZEROS: [u8; EVENT_BYTES * DELIVERY_EVENTS_MAX] = [0; _];

const _: () = assert!(
    2 * EVENT_BYTES * POISON_EVENTS_MAX <= SECTION_BYTES_MAX,
    "the report of a crash must fit into the log, or the node would never join its groups"
);

/// The running events of all workers of this process.
#[derive(Debug, Default)]
pub struct RunningFile {
    /// The open file; `None` if the events are not written, as in tests in memory.
    file: Option<File>,
    /// Size of all slots.
    n_bytes: AtomicU64,
    has_failed: AtomicBool,
}

impl RunningFile {
    /// Opens the file. Returns the events that the last process was handling when it crashed.
    pub fn open(data: &Path) -> io::Result<(Self, Vec<PoisonEvent>)> {
        let options = File::options().create(true).truncate(false).read(true).write(true).clone();
        let file = options.open(data.join(NAME))?;
        let mut bytes = Vec::new();
        if let Err(error) = io::Read::read_to_end(&mut &file, &mut bytes) {
            warn!(%error, "cannot read all running events of the last process; going on without them");
        }
        Ok((Self { file: Some(file), ..Self::default() }, parse(&bytes)))
    }

    /// Forgets the events of the last process. The events of this process follow.
    pub(crate) fn reset(&self) {
        let Some(file) = &self.file else { return };
        let written = file.set_len(0).and_then(|()| file.write_all_at(&MAGIC, 0));
        if let Err(error) = written {
            self.failed(&error);
        }
    }

    /// Invalidates the file, because the process is stopping. If it is killed now, as at the end of a grace period, no
    /// event is the cause.
    pub(crate) fn blame_no_event(&self) {
        // Before the first batch, the file may still have the events of the last process.
        if let Some(file) = self.file.as_ref().filter(|_| self.n_bytes.load(Ordering::Relaxed) > 0)
            && let Err(error) = file.write_all_at(&[0; MAGIC.len()], 0)
        {
            self.failed(&error);
        }
    }

    /// Logs the first failure. Workers write for every batch.
    fn failed(&self, error: &io::Error) {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            warn!(%error, "cannot record running events; after a crash, its cause cannot be identified");
        }
    }

    /// The slot of a worker.
    pub fn slot(self: &Arc<Self>, group: GroupId) -> RunningSlot {
        RunningSlot { file: Arc::clone(self), group, extent: Mutex::default() }
    }

    fn put(&self, bytes: &[u8], at: u64) {
        if let Some(file) = &self.file
            && let Err(error) = file.write_all_at(bytes, MAGIC.len() as u64 + at)
        {
            self.failed(&error);
        }
    }

    /// Overwrites the events of a slot from this byte on.
    fn clear(&self, extent: &mut Extent, from: usize) {
        if from < extent.n_written {
            let zeros = ZEROS.get(from..extent.n_written).expect("a batch is bounded");
            self.put(zeros, extent.at + from as u64);
        }
        extent.n_written = from;
    }
}

/// The part of the file that belongs to one worker.
#[derive(Debug)]
pub struct RunningSlot {
    file: Arc<RunningFile>,
    pub group: GroupId,
    extent: Mutex<Extent>,
}

/// Where a slot is, in bytes after the header.
#[derive(Debug, Default)]
struct Extent {
    at: u64,
    capacity: usize,
    n_written: usize,
}

impl RunningSlot {
    /// Writes the [encoded](encode) events of a batch that starts.
    pub fn write(&self, note: &[u8]) {
        let mut extent = self.extent.lock();
        if note.len() > extent.capacity {
            self.file.clear(&mut extent, 0);
            extent.capacity = (note.len() / EVENT_BYTES).next_power_of_two() * EVENT_BYTES;
            extent.at = self.file.n_bytes.fetch_add(extent.capacity as u64, Ordering::Relaxed);
        }
        self.file.put(note, extent.at);
        self.file.clear(&mut extent, note.len());
    }

    /// Empties the slot, because none of its events can crash the process any more.
    pub fn clear(&self) {
        self.file.clear(&mut self.extent.lock(), 0);
    }

    /// Clears the slot when the returned value is dropped: the handler has returned, has panicked
    /// or was cancelled, so none of its events has crashed the process.
    pub(crate) const fn clear_on_drop(&self) -> ClearOnDrop<'_> {
        ClearOnDrop(self)
    }
}

#[must_use]
pub(crate) struct ClearOnDrop<'a>(&'a RunningSlot);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.clear();
    }
}

/// Encodes the events of one batch.
pub fn encode(events: impl Iterator<Item = PoisonEvent>, note: &mut Vec<u8>) {
    note.clear();
    for PoisonEvent { group, topic, offset, n_crashes } in events {
        note.put_u32_le(group.get());
        note.put_u32_le(topic.get());
        note.put_u64_le(offset.get());
        note.put_u32_le(n_crashes);
    }
}

/// The events in all slots; none if the bytes are not such a file.
///
/// If there are more possible poison events than the log accepts, it keeps the events with the most
/// crashes. If the real poison event is left out, a later crash finds it among fewer events.
fn parse(bytes: &[u8]) -> Vec<PoisonEvent> {
    let slots = bytes.strip_prefix(&MAGIC).unwrap_or_default();
    let events = slots.chunks_exact(EVENT_BYTES).map(parse_event);
    let mut poison_events: Vec<_> = events.filter(|event| event.group.get() != 0).collect();
    poison_events.sort_by_key(|poison_event| Reverse(poison_event.n_crashes));
    poison_events.truncate(POISON_EVENTS_MAX);
    poison_events
}

fn parse_event(mut bytes: &[u8]) -> PoisonEvent {
    PoisonEvent {
        group: GroupId::new(bytes.get_u32_le()),
        topic: TopicId::new(bytes.get_u32_le()),
        offset: Offset::new(bytes.get_u64_le()),
        n_crashes: bytes.get_u32_le(),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn process_that_is_killed_while_it_stops_blames_no_event() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RunningFile::open(folder.path()).unwrap();
        let file = Arc::new(open().0);
        file.reset();
        file.slot(GroupId::new(1)).write(&[1; EVENT_BYTES]);
        open().0.blame_no_event();
        assert_eq!(open().1.len(), 1, "the crash of an earlier process still counts");
        file.blame_no_event();
        assert_eq!(open().1, []);
    }

    /// The events that were running when a process crashed must be found, and nothing else:
    /// finished batches, cleared slots and corrupted files yield no possible poison events.
    #[test]
    fn running_events_are_found_after_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RunningFile::open(folder.path()).unwrap();
        let event = |offset| PoisonEvent {
            group: GroupId::new(5),
            topic: TopicId::new(7),
            offset: Offset::new(offset),
            n_crashes: 1,
        };
        let (file, poison_events) = open();
        assert_eq!(poison_events, []);
        let file = Arc::new(file);
        file.reset();
        let [first, second, third] = [(); 3].map(|()| file.slot(GroupId::new(5)));
        let note = |offsets: Range<u64>| {
            let mut note = Vec::new();
            encode(offsets.map(event), &mut note);
            note
        };
        first.write(&note(7..8));
        first.write(&note(0..DELIVERY_EVENTS_MAX as u64));
        assert_eq!(open().1.len(), DELIVERY_EVENTS_MAX);
        first.write(&note(64..66));
        second.write(&note(1..2));
        drop(second.clear_on_drop());
        third.write(&note(9..10));

        assert_eq!(open().1, [event(64), event(65), event(9)]);
        file.reset();
        assert_eq!(open().1, []);
        for garbage in [&b""[..], b"tidings", &[9; 9_000], &[&MAGIC[..], &[9; 9_000]].concat()] {
            std::fs::write(folder.path().join(NAME), garbage).unwrap();
            assert!(open().1.len() <= garbage.len() / 20);
        }
    }

    /// Thousands of workers must neither make the file large, nor the report of a crash too large
    /// for the log. An event that was running in an earlier crash must stay in the report.
    #[test]
    fn many_workers_make_a_small_file_and_a_bounded_report() {
        let folder = tempfile::tempdir().unwrap();
        let file = Arc::new(RunningFile::open(folder.path()).unwrap().0);
        file.reset();
        let group = GroupId::new(5);
        let topic = TopicId::new(7);
        let mut note = Vec::new();
        let event = |offset, n_crashes| PoisonEvent {
            group,
            topic,
            offset: Offset::new(offset),
            n_crashes,
        };
        for worker in 0..4_096 {
            encode((0..4).map(|idx| event(4 * worker + idx, 0)), &mut note);
            file.slot(group).write(&note);
        }
        encode([event(99_999, 2)].into_iter(), &mut note);
        file.slot(group).write(&note);

        assert!(folder.path().join(NAME).metadata().unwrap().len() < 400_000);
        let poison_events = RunningFile::open(folder.path()).unwrap().1;
        assert_eq!(
            (poison_events.len(), poison_events.first()),
            (POISON_EVENTS_MAX, Some(&event(99_999, 2)))
        );
    }
}
