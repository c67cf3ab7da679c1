//! Which jobs are written next, and which jobs wait for disk space.

use std::collections::VecDeque;

use tidings_types::layout::frame::FrameHeader;
use tidings_types::limits::WRITE_BYTES_MAX;

use crate::write_job::WriteJob;
use crate::writer::Writer;

impl Writer {
    /// Takes the jobs for one call of [`Writer::write`]. `None` if there are none, or if they have to
    /// wait for a segment, on a full disk until there is space again.
    pub fn next_batch(&mut self, jobs: &mut VecDeque<WriteJob>) -> Option<Vec<WriteJob>> {
        // At most half a segment, so that a batch rarely needs two more segments.
        let n_bytes_max = WRITE_BYTES_MAX.min(self.segment_bytes as usize / 2);
        let mut n_bytes = 0;
        let is_within_limit = |job: &&WriteJob| {
            let is_first = n_bytes == 0;
            n_bytes += job.n_bytes();
            is_first || n_bytes <= n_bytes_max
        };
        let mut n_jobs = jobs.iter().take_while(is_within_limit).count();
        if !self.writer.has_space_for(n_bytes as u64) {
            n_jobs = n_jobs.min(self.n_jobs_with_space(jobs));
        }
        self.needs_segment = n_jobs == 0 && !jobs.is_empty();
        (n_jobs > 0).then(|| jobs.drain(..n_jobs).collect())
    }

    /// How many jobs fit into the open and the prepared segments.
    fn n_jobs_with_space(&self, jobs: &VecDeque<WriteJob>) -> usize {
        let head = FrameHeader::frame_bytes(self.head.encode().len()) as u64;
        let prepared = self.prepared.iter().map(|(segment, _)| segment);
        let mut later = prepared.map(|next| next.end().since(next.first_frame()) - head);
        let mut n_left = self.writer.space_left();
        let has_space = |job: &&WriteJob| {
            job.frames().all(|n_bytes| {
                // A frame is not split: the rest of a segment stays unused.
                while n_left < n_bytes as u64 {
                    let Some(next) = later.next() else { return false };
                    n_left = next;
                }
                n_left -= n_bytes as u64;
                true
            })
        };
        jobs.iter().take_while(has_space).count()
    }
}
