//! Writes batches of jobs to the segment files, with one write and one fdatasync per batch.
//!
//! ```text
//!   jobs → frames (new headers, shared bodies) → pwritev → fdatasync → durable → Persisted
//! ```
//!
//! A segment gets no frame before its predecessor is completely durable. After an error the writer
//! must not be used again, because the contents of the disk are unknown.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_resources::descriptors::is_exhausted;
use tidings_types::layout::frame::{FrameHeader, FrameKind};
use tidings_types::limits::{SEGMENTS_PREPARED, WRITE_BYTES_MAX};
use tidings_types::offset::{EntryId, LogIndex, Position};

use crate::block::DiskSpace;
use crate::checkpoint;
use crate::disk::File;
use crate::entry::LogEntry;
use crate::error::WriteError;
use crate::fill_throttle::FillThrottle;
use crate::identity::{IdentityFile, KnownEnd};
use crate::maintenance::{MaintenanceResult, MaintenanceTask, check_free_space, is_no_space};
use crate::options::LogOptions;
use crate::queue::pop_front_if;
use crate::section_index::SectionIndex;
use crate::segment::Segment;
use crate::segment_entries::{ClosedSegment, EntryLocation, SegmentEntries};
use crate::segment_head::{SegmentHead, encode_vote};
use crate::segment_writer::{NewFrame, SegmentWriter};
use crate::shared::Shared;
use crate::write_job::{Persisted, Rolled, WriteJob};

/// The bytes of log after which the free space of the disk is read again.
const MEASURE_EVERY_BYTES: u64 = 1 << 20;

/// Initial state of a [`Writer`].
pub(crate) struct WriterStart {
    pub(crate) shared: Arc<Shared>,
    /// The contents of IDENTITY, which are written again when the known end of the log moves.
    pub(crate) identity: IdentityFile,
    pub(crate) options: LogOptions,
    pub(crate) writer: SegmentWriter,
    pub(crate) head: SegmentHead,
    pub(crate) entries: SegmentEntries,
    pub(crate) prepared: VecDeque<(Segment, Arc<dyn File>)>,
    /// Earlier segments, oldest first.
    pub(crate) retained: VecDeque<RetainedSegment>,
}

/// An earlier segment that still has unpurged entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetainedSegment {
    pub(crate) number: u64,
    pub(crate) size: u64,
    pub(crate) max_index: LogIndex,
}

/// Owns the segment files and makes jobs durable.
pub struct Writer {
    shared: Arc<Shared>,
    identity: IdentityFile,
    /// The segment that IDENTITY records as the end of the log; `None` if it must be written again.
    known_segment: Option<u64>,
    options: LogOptions,
    writer: SegmentWriter,
    /// The state that the next segment's Head repeats.
    head: SegmentHead,
    /// Entries of the open segment.
    segment_entries: SegmentEntries,
    /// The written entries, collected for the next [`Persisted`].
    entries: Vec<EntryLocation>,
    closed: Vec<ClosedSegment>,
    prepared: VecDeque<(Segment, Arc<dyn File>)>,
    is_preparing: bool,
    /// Whether the next job does not fit into the prepared segments.
    needs_segment: bool,
    /// Whether no disk space or file descriptor was left for a segment, and not all wanted segments were prepared
    /// since.
    is_full: bool,
    /// Whether a maintenance task failed and waits for [`Writer::try_again`].
    has_to_wait: bool,
    retained: VecDeque<RetainedSegment>,
    to_remove: VecDeque<u64>,
    is_removing: bool,
    /// The end of the log when the free space was read.
    measured_at: Position,
}

impl Writer {
    pub(crate) fn new(start: WriterStart) -> Self {
        let mut writer = Self {
            shared: start.shared,
            identity: start.identity,
            known_segment: Some(start.writer.segment().number),
            options: start.options,
            writer: start.writer,
            head: start.head,
            segment_entries: start.entries,
            entries: Vec::new(),
            closed: Vec::new(),
            prepared: start.prepared,
            is_preparing: false,
            needs_segment: false,
            is_full: false,
            has_to_wait: false,
            retained: start.retained,
            to_remove: VecDeque::new(),
            is_removing: false,
            measured_at: Position::ZERO,
        };
        writer.drop_purged();
        // Otherwise a node would accept entries until its first attempt to prepare a segment.
        let options = &writer.options;
        let log_bytes = writer.log_bytes();
        let needed = options.next_segment_bytes(log_bytes) + options.reserved_bytes(log_bytes);
        writer.is_full =
            writer.prepared.is_empty() && check_free_space(&*writer.shared.disk, needed).is_err();
        writer.measure_space();
        writer
    }

    /// Writes the Head of a new segment.
    pub(crate) fn write_head(&mut self) -> Result<(), WriteError> {
        let EntryId { index, term } = self.head.last;
        let head = NewFrame::new(FrameKind::Head, index, term, self.head.encode());
        self.writer.put(head)?;
        Ok(())
    }

    /// Makes all pending frames durable.
    pub(crate) fn flush(&mut self) -> Result<(), WriteError> {
        self.writer.flush()?;
        self.update_shared();
        Ok(())
    }

    /// Writes the jobs and makes them durable. Only headers are copied.
    ///
    /// # Errors
    /// If a write or fdatasync failed. The caller must end the process.
    ///
    /// # Panics
    /// If `jobs` is empty.
    pub fn write(&mut self, jobs: Vec<WriteJob>) -> Result<Persisted, WriteError> {
        let &WriteJob { id: last, version, .. } =
            jobs.last().expect("a batch has at least one job");
        debug_assert!(jobs.is_sorted_by(|a, b| a.id < b.id), "jobs are written in order");
        if self.identity.version < version {
            self.identity.version = version;
            self.known_segment = None;
        }
        let is_tail_recovered = jobs.iter().any(|job| job.is_tail_recovered);
        let is_roll = jobs.iter().any(|job| job.is_roll);
        for job in jobs {
            self.push_job(job)?;
        }
        let rolled = if is_roll { self.roll()? } else { None };
        self.writer.flush()?;
        if is_tail_recovered && let Some(cut) = &mut self.identity.tail_cut {
            cut.is_pending = false;
            // A failure does not stop the log, because a wipe or a later checkpoint removes these files too.
            if let Err(error) = checkpoint::remove_kept(&*self.shared.disk) {
                tracing::warn!(%error, "cannot remove the checkpoints that were kept for peers");
            }
        }
        // Without the number of a new segment, its loss would not be detected.
        if is_tail_recovered || self.known_segment != Some(self.writer.segment().number) {
            self.record_end()?;
        }
        self.drop_purged();
        self.update_shared();
        if self.writer.durable() >= self.measured_at.plus(MEASURE_EVERY_BYTES) {
            self.measure_space();
        }
        Ok(Persisted {
            job: last,
            durable: self.writer.durable(),
            duration: Duration::ZERO,
            rolled,
            entries: std::mem::take(&mut self.entries),
            closed: std::mem::take(&mut self.closed),
            first_kept: self.first_kept(),
        })
    }

    fn push_job(&mut self, job: WriteJob) -> Result<(), WriteError> {
        if let Some(reset) = job.reset {
            let digest = Bytes::copy_from_slice(&reset.digest.to_le_bytes());
            let last = reset.last;
            let at = self.push(NewFrame::new(FrameKind::Reset, last.index, last.term, digest))?;
            self.head.purged = last;
            self.head.last = last;
            self.head.reset_at = at;
            self.segment_entries.add_reset(last);
            self.retained.iter_mut().for_each(|retained| retained.max_index = LogIndex::ZERO);
        }
        for LogEntry { index, term, kind: flags, data } in job.entries {
            assert!(index <= self.head.last.index.next(), "no written entry skips an index");
            let body = data.clone();
            let at = self.push(NewFrame { kind: FrameKind::Entry, flags, term, index, body })?;
            let id = EntryId { index, term };
            self.segment_entries.add_entry(id, at, flags == 0, &data);
            self.head.last = id;
            self.entries.push(EntryLocation { id, position: at });
        }
        if let Some(hard_state) = job.hard_state {
            let vote = encode_vote(hard_state.vote);
            self.push(NewFrame::new(
                FrameKind::HardState,
                hard_state.commit,
                hard_state.term,
                vote,
            ))?;
            self.head.hard_state = hard_state;
        }
        if let Some(purged) = job.purge {
            self.push(NewFrame::new(FrameKind::Purge, purged.index, purged.term, Bytes::new()))?;
            self.head.purged = purged;
        }
        Ok(())
    }

    fn push(&mut self, frame: NewFrame) -> Result<Position, WriteError> {
        if !self.writer.fits(&frame) {
            self.switch()?;
        }
        self.writer.put(frame)
    }

    /// Closes the open segment before it is full. It never takes the last prepared segment, which a full disk needs
    /// for the acks that free space.
    fn roll(&mut self) -> Result<Option<Rolled>, WriteError> {
        if self.prepared.len() < SEGMENTS_PREPARED {
            return Ok(None);
        }
        self.switch()?;
        let max_index = self.retained.iter().map(|it| it.max_index).max().unwrap_or_default();
        Ok(Some(Rolled { segment: self.writer.segment().number, max_index }))
    }

    /// Closes the open segment and continues in the next segment.
    fn switch(&mut self) -> Result<(), WriteError> {
        self.writer.flush()?;
        if self.prepared.is_empty() {
            self.prepare()?;
        }
        let (next, file) = self.prepared.pop_front().ok_or(WriteError::StorageFull)?;
        let segment = *self.writer.segment();
        let entries = std::mem::take(&mut self.segment_entries);
        let number = segment.number;
        let size = segment.size;
        let max_index = entries.max_index;
        self.retained.push_back(RetainedSegment { number, size, max_index });
        self.closed.push(ClosedSegment { segment, entries });
        self.shared.events().index.add_segment(next, SectionIndex::default());
        self.head.closed_at = self.writer.end();
        self.writer.continue_in(next, file);
        // The durable mark of this Head covers the whole previous segment.
        self.write_head()?;
        self.update_shared();
        Ok(())
    }

    /// Adds a Mark frame without a sync if no mark covers the durable end of the log. With it,
    /// recovery can distinguish a corrupted last batch from an unfinished write.
    pub fn idle_mark(&mut self) -> Result<(), WriteError> {
        self.writer.mark()
    }

    /// Whether [`Writer::idle_mark`] would write a frame.
    pub fn wants_mark(&self) -> bool {
        !self.writer.is_marked()
    }

    /// Prepares a clean stop: marks the end of the log durably and records it in IDENTITY.
    pub fn close(&mut self) -> Result<(), WriteError> {
        self.writer.mark()?;
        self.flush()?;
        self.record_end()
    }

    /// Records the durable end of the log in IDENTITY.
    fn record_end(&mut self) -> Result<(), WriteError> {
        let segment = self.writer.segment().number;
        let durable = self.writer.durable();
        self.identity.known = KnownEnd { segment, durable };
        self.known_segment = Some(segment);
        match self.identity.write(&*self.shared.disk) {
            // A full disk must not stop a log that still has prepared segments. The old watermark
            // stays valid.
            Err(error) if is_no_space(&error) => {
                tracing::warn!(%error, "disk full; cannot record the end of the log")
            }
            // Nothing was written, so the old file is valid too. The node reports the shortage.
            Err(error) if is_exhausted(&error) => self.known_segment = None,
            Err(source) => {
                let what = "writing the identity".to_owned();
                return Err(WriteError::Io { what, source });
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Runs all maintenance tasks now: prepares segments, writes index files and removes purged
    /// segments. A [`WriterThread`](crate::thread::WriterThread) does this in the background.
    ///
    /// # Errors
    /// As [`Writer::write`]. A full disk is not an error, see [`Writer::space`].
    pub fn prepare(&mut self) -> Result<(), WriteError> {
        self.has_to_wait = false;
        self.measure_space();
        let mut has_progress = true;
        while has_progress {
            has_progress = false;
            for task in self.tasks() {
                let done = task.run(&self.shared, &FillThrottle::Off)?;
                // A task that has to wait must not be repeated at once.
                has_progress = matches!(
                    done,
                    MaintenanceResult::Prepared(..)
                        | MaintenanceResult::Removed
                        | MaintenanceResult::Done
                );
                self.done(done);
            }
        }
        Ok(())
    }

    /// The pending maintenance tasks. Each one is returned once.
    pub(crate) fn tasks(&mut self) -> Vec<MaintenanceTask> {
        let mut tasks = Vec::new();
        // A failed index file must not delay the next segment.
        let may_prepare = !(self.is_full && self.has_to_wait);
        let needs_segment = self.needs_segment || self.prepared.len() < SEGMENTS_PREPARED;
        if needs_segment && !self.is_preparing && may_prepare {
            self.is_preparing = true;
            self.needs_segment = false;
            let before = self.prepared.back().map_or(self.writer.segment(), |(segment, _)| segment);
            let stamp = self.shared.disk.stamp();
            let segment = Segment {
                number: before.number + 1,
                first: before.end(),
                size: self.options.next_segment_bytes(self.log_bytes()),
                salt: stamp.salt,
                created_ms: stamp.created_ms,
                cluster: before.cluster,
                node: before.node,
            };
            let free_bytes_kept = self.options.reserved_bytes(self.log_bytes())
                + self.shared.spare.reserved_beside_log();
            tasks.push(MaintenanceTask::Prepare { segment, free_bytes_kept });
            self.reserve_space();
        }
        if !self.has_to_wait {
            tasks.extend(
                self.shared.take_index_queue().into_iter().map(MaintenanceTask::WriteIndexFile),
            );
        }
        // One at a time: a purge can free hundreds of segments, and the next segment must not wait for that.
        if !self.is_removing
            && let Some(number) = self.to_remove.pop_front()
        {
            self.is_removing = true;
            tasks.push(MaintenanceTask::Remove(number));
        }
        tasks
    }

    /// Processes the result of a maintenance task.
    pub(crate) fn done(&mut self, done: MaintenanceResult) {
        match done {
            MaintenanceResult::Prepared(segment, file) => {
                assert!(self.is_preparing, "only the one requested segment is prepared");
                self.is_preparing = false;
                self.prepared.push_back((segment, file));
                self.shared.set_lacks_descriptor(false);
                // A single segment is not enough: it is reserved for writes that are allowed on a
                // full disk.
                self.is_full &= self.prepared.len() < SEGMENTS_PREPARED;
            }
            MaintenanceResult::NoSpace | MaintenanceResult::NoDescriptor => {
                self.shared.set_lacks_descriptor(matches!(done, MaintenanceResult::NoDescriptor));
                self.is_preparing = false;
                self.is_full = true;
                self.has_to_wait = true;
            }
            MaintenanceResult::Later => self.has_to_wait = true,
            // There may be space for a segment now.
            MaintenanceResult::Removed => {
                self.is_removing = false;
                self.has_to_wait = false;
            }
            MaintenanceResult::Done => {}
        }
        self.measure_space();
    }

    fn measure_space(&mut self) {
        self.measured_at = self.writer.durable();
        self.update_shared();
        self.shared.spare.measure(&*self.shared.disk);
    }

    /// Reserves the space that the open and the prepared segments lack, so that the spare space shrinks with each
    /// write, and not with each segment. A segment that is being prepared has taken its space already.
    fn reserve_space(&self) {
        let log_bytes = self.log_bytes();
        let n_segments = (1 + SEGMENTS_PREPARED - usize::from(self.is_preparing)) as u64;
        let wanted = n_segments * self.options.next_segment_bytes(log_bytes);
        let lacking = wanted.saturating_sub(self.shared.gauge.space_left());
        self.shared.spare.reserve_for_log(lacking + self.options.reserved_bytes(log_bytes));
    }

    /// Lets [`Writer::tasks`] return tasks again that failed for lack of disk space. Only a
    /// prepared segment proves that there is enough space again.
    pub(crate) fn try_again(&mut self) {
        self.has_to_wait = false;
    }

    /// Whether a task waits for [`Writer::try_again`].
    pub(crate) fn has_to_wait(&self) -> bool {
        self.has_to_wait
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Removes segments whose entries are all purged, oldest first. The Purge must be durable.
    fn drop_purged(&mut self) {
        assert_eq!(
            self.writer.durable(),
            self.writer.end(),
            "a purge is durable before its segments are removed"
        );
        let purged = self.head.purged.index;
        let mut is_changed = false;
        while let Some(retained) = pop_front_if(&mut self.retained, |it| it.max_index <= purged) {
            self.to_remove.push_back(retained.number);
            is_changed = true;
        }
        if is_changed {
            self.shared.events().index.drop_before(self.first_kept());
        }
    }

    fn first_kept(&self) -> u64 {
        self.retained.front().map_or(self.writer.segment().number, |retained| retained.number)
    }

    fn log_bytes(&self) -> u64 {
        let retained: u64 = self.retained.iter().map(|retained| retained.size).sum();
        retained + self.writer.segment().at(self.writer.end())
    }

    fn update_shared(&self) {
        self.shared.set_durable(self.writer.durable());
        if self.writer.durable() == self.writer.end() {
            *self.shared.last_durable() = self.head.last;
        }
        self.shared.set_log_bytes(self.log_bytes());
        let prepared: u64 = self.prepared.iter().map(|(segment, _)| segment.size).sum();
        self.shared.gauge.set_space_left(self.writer.space_left() + prepared);
        self.reserve_space();
        let space = match self.prepared.len() {
            _ if !self.is_full => DiskSpace::Available,
            0 => DiskSpace::DeliveryPaused,
            _ => DiskSpace::PublishPaused,
        };
        self.shared.set_space(space);
        self.shared.gauge.set_urgent(space != DiskSpace::Available);
    }

    /// Whether the disk has space for more segments.
    pub fn space(&self) -> DiskSpace {
        self.shared.space()
    }

    /// The position up to which the log is durable.
    pub fn durable(&self) -> Position {
        self.writer.durable()
    }

    /// Takes the jobs for one call of [`Writer::write`]. `None` if there are none, or if they have to
    /// wait for a segment, on a full disk until there is space again.
    pub fn next_batch(&mut self, jobs: &mut VecDeque<WriteJob>) -> Option<Vec<WriteJob>> {
        // At most half a segment, so that a batch rarely needs two more segments.
        let n_bytes_max = WRITE_BYTES_MAX.min(self.writer.segment().size as usize / 2);
        let mut n_bytes = 0;
        let mut n_jobs = 0;
        for job in &*jobs {
            let is_first = n_bytes == 0;
            n_bytes += job.n_bytes();
            if !is_first && n_bytes > n_bytes_max {
                break;
            }
            n_jobs += 1;
        }
        if !self.writer.has_space_for(n_bytes as u64) {
            n_jobs = n_jobs.min(self.n_jobs_with_space(jobs));
        }
        self.needs_segment = n_jobs == 0 && !jobs.is_empty();
        if self.needs_segment {
            self.shared.gauge.set_urgent(true);
        }
        if n_jobs == 0 { None } else { Some(jobs.drain(..n_jobs).collect()) }
    }

    /// How many jobs fit into the open and the prepared segments.
    fn n_jobs_with_space(&self, jobs: &VecDeque<WriteJob>) -> usize {
        let head = FrameHeader::frame_bytes(self.head.encode().len()) as u64;
        let prepared = self.prepared.iter().map(|(segment, _)| segment);
        let mut later = prepared.map(|next| next.end().since(next.first_frame()) - head);
        let mut n_left = self.writer.space_left();
        for (n_jobs, job) in jobs.iter().enumerate() {
            for n_bytes in job.frames() {
                // A frame is not split: the rest of a segment stays unused.
                while n_left < n_bytes as u64 {
                    let Some(next) = later.next() else { return n_jobs };
                    n_left = next;
                }
                n_left -= n_bytes as u64;
            }
        }
        jobs.len()
    }
}
