//! Scrubbing: reads every file in small steps, so that corruption is known before anybody needs the data.
//!
//! Corruption is remembered like the corruption that any other read finds. The file SCRUBBED has the time at which the
//! last pass ended, and the last step of the current pass. So restarts neither repeat nor prevent a pass.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::Offset;

use crate::checkpoint;
use crate::corruption::Read;
use crate::reader::Reader;
use crate::small_file;

/// The file with the progress of scrubbing, next to IDENTITY.
const FILE: &str = "SCRUBBED";
/// The bytes after which the progress of a pass is saved.
const SAVE_EVERY_BYTES: u64 = 256 << 20;
/// The cost of a step whose size is unknown or small.
const STEP_BYTES_MIN: u64 = 1 << 20;

/// The passes over the files of one log. All methods that return an [`io::Result`] block on the disk.
pub struct Scrubber {
    reader: Reader,
    finished_ms: Option<u64>,
    /// The remaining steps of the current pass.
    steps: VecDeque<Read>,
    unsaved_bytes: u64,
}

impl Scrubber {
    /// Continues the pass that an earlier process has begun, if there is one.
    pub fn open(reader: Reader) -> io::Result<Self> {
        let bytes = small_file::read_checked(reader.disk(), FILE)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let (finished_ms, last_step) = text.split_once('\n').unwrap_or_default();
        let mut scrubber = Self {
            reader,
            finished_ms: finished_ms.parse().ok(),
            steps: VecDeque::new(),
            unsaved_bytes: 0,
        };
        if let Some(last) = Read::parse(last_step) {
            scrubber.begin()?;
            // The interrupted segment is checked again.
            let n_done = scrubber.steps.partition_point(|step| *step <= last).saturating_sub(1);
            scrubber.steps.drain(..n_done);
        }
        Ok(scrubber)
    }

    /// When the last complete pass ended, in milliseconds of wall time since 1970.
    pub const fn finished_ms(&self) -> Option<u64> {
        self.finished_ms
    }

    /// Whether a pass has begun and has steps left.
    pub fn is_running(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Begins a pass over the files that exist now.
    pub fn begin(&mut self) -> io::Result<()> {
        let checkpoints = checkpoint::list(&*self.reader.shared.disk)?;
        let mut steps: Vec<_> =
            checkpoints.into_iter().map(|(index, _)| Read::Checkpoint { index }).collect();
        let events = self.reader.shared.events();
        steps.extend(events.archive.files.iter().map(|name| Read::ArchiveFile { name }));
        steps.extend(events.index.segments().map(|it| Read::Frames { from: it.first_frame() }));
        drop(events);
        steps.sort();
        self.steps = steps.into();
        Ok(())
    }

    /// Checks the next file, or a part of it, at this wall time. Returns about how many bytes it has read.
    ///
    /// # Errors
    /// If the progress cannot be saved. Corruption is no error: [`Reader::corruption`] has it.
    pub fn step(&mut self, wall_ms: u64) -> io::Result<u64> {
        let Some(step) = self.steps.pop_front() else { return Ok(0) };
        let n_bytes = match step {
            Read::Frames { from } => {
                let next =
                    self.reader.checked(step, || self.reader.verify_frames(from)).ok().flatten();
                next.into_iter().for_each(|from| self.steps.push_front(Read::Frames { from }));
                next.map_or(0, |next| next.since(from))
            }
            _ => {
                let _ = self.reader.checked(step, || self.reader.repeat(step));
                if let Read::ArchiveFile { name } = step { name.n_bytes } else { 0 }
            }
        };
        self.unsaved_bytes += n_bytes;
        if self.steps.is_empty() {
            self.finished_ms = Some(wall_ms);
            self.save("")?;
        } else if self.unsaved_bytes >= SAVE_EVERY_BYTES {
            self.save(&step.to_string())?;
        }
        Ok(n_bytes.max(STEP_BYTES_MIN))
    }

    fn save(&mut self, last_step: &str) -> io::Result<()> {
        self.unsaved_bytes = 0;
        let finished = self.finished_ms.map(|ms| ms.to_string()).unwrap_or_default();
        let text = format!("{finished}\n{last_step}");
        small_file::replace_checked(self.reader.disk(), FILE, text.as_bytes())
    }
}

impl Reader {
    /// Whether this node has the retained events of a topic at these offsets, as far as it knows which events are
    /// retained. Does not block.
    pub fn has_retained(&self, topic: TopicId, offsets: Range<Offset>) -> bool {
        self.verify_retained(topic, offsets).is_ok()
    }

    /// Notes as corruption that retained events at these offsets are missing, if they are. The node must lead, or have
    /// applied all committed entries: otherwise an entry may yet trim these events.
    pub fn check_retained(&self, topic: TopicId, offsets: Range<Offset>) {
        let read = Read::Retained { topic, end: offsets.end };
        let _ = self.checked(read, || self.verify_retained(topic, offsets.clone()));
    }
}
