//! Running file: which events each worker has started, to be found after the process has died.
//!
//! Before a batch starts, its events are written to the slot of the worker. The file is never
//! synced: the page cache survives the death of the process. After a power failure it may be empty,
//! and then no event is suspected.
//!
//! ```text
//!   header   magic u64                                                      (2 KiB)
//!   slot     (group u32 · topic u32 · offset u64 · deaths u32) × n · 0 u32  (2 KiB for each worker)
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf, BufMut, TryGetError};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Suspect;
use tidings_types::limits::DELIVERY_EVENTS_MAX;
use tidings_types::offset::Offset;
use tracing::warn;

/// Name of the file in the data directory.
const NAME: &str = "running";
const MAGIC: [u8; 8] = *b"tidingsR";
const SLOT_BYTES: usize = 2_048;
const _: () = assert!(4 + 20 * DELIVERY_EVENTS_MAX <= SLOT_BYTES, "a batch fits into its slot");

/// The running events of all workers of this process.
#[derive(Debug, Default)]
pub(crate) struct RunningFile {
    /// `None` if the events are not written, as in tests in memory.
    file: Option<File>,
    n_slots: AtomicU64,
    has_failed: AtomicBool,
}

impl RunningFile {
    /// Opens the file. Returns the events that the last process handled when it died.
    pub(crate) fn open(data: &Path) -> io::Result<(Self, Vec<Suspect>)> {
        let options = File::options().create(true).truncate(false).read(true).write(true).clone();
        let file = options.open(data.join(NAME))?;
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut &file, &mut bytes)?;
        Ok((Self { file: Some(file), ..Self::default() }, parse(&bytes)))
    }

    /// Forgets the events of the last process. Those of this one follow.
    pub(crate) fn reset(&self) {
        let Some(file) = &self.file else { return };
        let written = file.set_len(0).and_then(|()| file.write_all_at(&MAGIC, 0));
        if let Err(error) = written {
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
    pub(crate) fn slot(self: &Arc<Self>, group: GroupId) -> RunningSlot {
        let number = 1 + self.n_slots.fetch_add(1, Ordering::Relaxed);
        let at = number * SLOT_BYTES as u64;
        RunningSlot { file: Arc::clone(self), group, at, is_written: AtomicBool::new(false) }
    }
}

/// The part of the file that belongs to one worker.
#[derive(Debug)]
pub(crate) struct RunningSlot {
    file: Arc<RunningFile>,
    pub(crate) group: GroupId,
    at: u64,
    is_written: AtomicBool,
}

impl RunningSlot {
    /// Writes the [encoded](encode) events of a batch that starts.
    pub(crate) fn write(&self, note: &[u8]) {
        self.is_written.store(true, Ordering::Relaxed);
        self.put(note);
    }

    /// Clears the slot when the returned value is dropped: the handler has returned, has panicked or
    /// was cancelled, so none of its events has killed the process.
    pub(crate) const fn clear_on_drop(&self) -> ClearOnDrop<'_> {
        ClearOnDrop(self)
    }

    fn put(&self, slot: &[u8]) {
        if let Some(file) = &self.file.file
            && let Err(error) = file.write_all_at(slot, self.at)
        {
            self.file.failed(&error);
        }
    }
}

#[must_use]
pub(crate) struct ClearOnDrop<'a>(&'a RunningSlot);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        if self.0.is_written.swap(false, Ordering::Relaxed) {
            self.0.put(&[0; 4]);
        }
    }
}

/// Encodes the events of one batch.
pub(crate) fn encode(events: impl Iterator<Item = Suspect>, note: &mut Vec<u8>) {
    note.clear();
    for Suspect { group, topic, offset, n_deaths } in events {
        note.put_u32_le(group.get());
        note.put_u32_le(topic.get());
        note.put_u64_le(offset.get());
        note.put_u32_le(n_deaths);
    }
    note.put_u32_le(0);
}

/// The events in all slots; none if the bytes are not such a file.
fn parse(bytes: &[u8]) -> Vec<Suspect> {
    let slots = if bytes.starts_with(&MAGIC) { bytes } else { &[] };
    slots.chunks(SLOT_BYTES).skip(1).flat_map(parse_slot).collect()
}

fn parse_slot(mut slot: &[u8]) -> Vec<Suspect> {
    std::iter::from_fn(|| parse_event(&mut slot).ok().filter(|it| it.group.get() != 0)).collect()
}

fn parse_event(slot: &mut &[u8]) -> Result<Suspect, TryGetError> {
    Ok(Suspect {
        group: GroupId::new(slot.try_get_u32_le()?),
        topic: TopicId::new(slot.try_get_u32_le()?),
        offset: Offset::new(slot.try_get_u64_le()?),
        n_deaths: slot.try_get_u32_le()?,
    })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// What ran at the death of a process must be found, and nothing else: finished batches, cleared
    /// slots and damaged files are not suspected.
    #[test]
    fn running_events_are_found_after_a_death() {
        let folder = tempfile::tempdir().unwrap();
        let open = || RunningFile::open(folder.path()).unwrap();
        let event = |offset| Suspect {
            group: GroupId::new(5),
            topic: TopicId::new(7),
            offset: Offset::new(offset),
            n_deaths: 1,
        };
        let (file, suspects) = open();
        assert_eq!(suspects, []);
        let file = Arc::new(file);
        file.reset();
        let [first, second, third] = [(); 3].map(|()| file.slot(GroupId::new(5)));
        let note = |offsets: Range<u64>| {
            let mut note = Vec::new();
            encode(offsets.map(event), &mut note);
            note
        };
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
}
