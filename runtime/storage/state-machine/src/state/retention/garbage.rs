//! Garbage in the log, and the purge that removes it.
//!
//! Garbage is everything but retained events: trimmed events, acks and commands. The settled events of compacted
//! topics count too. A purge has to copy the other bytes, so it is due only if it costs little, if the garbage takes much
//! space, or if the events are old enough for the archive.

use std::time::Duration;

use tidings_types::limits::CHECKPOINT_EVERY_BYTES;
use tidings_types::offset::LogIndex;
use tidings_types::retention::Retention;
use tidings_types::seam::millis;

use crate::state::retention::purge_points::{PurgePoint, TopicEnd};
use crate::state::retention::queries::RetentionQueries;

/// The time for which the newest entries stay for followers that are behind. They are purged only after this time, or
/// once [`FOLLOWER_BYTES`] have followed.
const FOLLOWER_MS: u64 = 5_000;
const FOLLOWER_BYTES: u64 = CHECKPOINT_EVERY_BYTES / 2;

/// The size of consecutive entries.
#[derive(Clone, Copy)]
struct Size {
    all_bytes: u64,
    garbage_bytes: u64,
}

impl RetentionQueries<'_> {
    /// The last entry of the purge that is due at this cluster time.
    pub fn due_purge(
        self,
        retention: &Retention,
        now_ms: u64,
        is_disk_low: bool,
    ) -> Option<LogIndex> {
        let (garbage_min, tolerated_share) = match retention.bytes {
            _ if is_disk_low => (0, 16),
            0 => (CHECKPOINT_EVERY_BYTES, 4),
            limit => (CHECKPOINT_EVERY_BYTES.min(limit / 2), 4),
        };
        let is_older =
            |point: &PurgePoint, age_ms: u64| point.ts_ms.saturating_add(age_ms) <= now_ms;
        let horizons = self.compaction_horizons();
        let is_kept =
            |end: &&TopicEnd| horizons.get(&end.topic).is_none_or(|it| end.offset > it.end);
        let whole = self.size_up_to(&self.purge_point(), is_kept);
        let is_wasteful = |purged: Size| {
            let garbage_bytes = whole.garbage_bytes.saturating_sub(purged.garbage_bytes);
            garbage_bytes > garbage_min
                && garbage_bytes > (whole.all_bytes - purged.all_bytes) / tolerated_share
        };
        let mut due = None;
        let mut purged = Size { all_bytes: 0, garbage_bytes: 0 };
        for point in self.state.purge_points.iter().filter(|point| point.index > self.state.purged)
        {
            if !is_older(point, FOLLOWER_MS)
                && self.state.log_bytes - point.log_bytes < FOLLOWER_BYTES
            {
                break;
            }
            let size = self.size_up_to(point, is_kept);
            let is_cheap = size.garbage_bytes > garbage_min / 16
                && size.all_bytes - size.garbage_bytes <= size.all_bytes / 16;
            // This bounds the time for which expired events stay on the disk of a quiet cluster.
            let is_stale = is_older(point, millis(retention.age).saturating_mul(2));
            if is_cheap || is_stale || is_wasteful(purged) {
                due = Some(point.index);
                purged = size;
            }
        }
        due
    }

    /// The last entry of the purge that moves events of this age to the archive. Replicas purge from point to point, and
    /// the copies of each such step must fit into `spare_bytes`.
    pub fn due_archiving(self, age: Duration, now_ms: u64, spare_bytes: u64) -> Option<LogIndex> {
        let age_ms = millis(age).max(FOLLOWER_MS);
        let points = self.state.purge_points.iter().filter(|point| point.index > self.state.purged);
        let mut due = None;
        let mut copied_bytes = 0;
        for point in points.take_while(|point| point.ts_ms.saturating_add(age_ms) <= now_ms) {
            let size = self.size_up_to(point, |_| true);
            let n_bytes = (size.all_bytes - size.garbage_bytes).saturating_sub(copied_bytes);
            if n_bytes > spare_bytes {
                break;
            }
            copied_bytes += n_bytes;
            due = Some(point.index).filter(|_| copied_bytes > 0);
        }
        due
    }

    /// Whether events follow the newest Checkpoint entry although it has this age. No purge can reach them.
    pub fn lacks_purge_point(self, age: Duration, now_ms: u64) -> bool {
        let newest = self.state.purge_points.iter().last();
        let end_of = |topic| newest.and_then(|it| it.end_of(topic)).map(|end| end.offset);
        newest.is_none_or(|point| point.ts_ms.saturating_add(millis(age)) <= now_ms)
            && self
                .state
                .topics
                .iter()
                .any(|(id, topic)| topic.end > end_of(id).unwrap_or_default())
    }

    /// The most bytes of entries that a replica must purge at once, because no Checkpoint entry lies between them. The
    /// entries after the newest one count too.
    pub fn largest_purge_step_bytes(self) -> u64 {
        let mut start =
            self.state.purge_points.get(self.state.purged).map_or(0, |base| base.log_bytes);
        let mut largest = 0;
        for end in self
            .state
            .purge_points
            .iter()
            .map(|point| point.log_bytes)
            .chain([self.state.log_bytes])
        {
            largest = end.saturating_sub(start).max(largest);
            start = end;
        }
        largest
    }

    /// The size of the entries between the last purge and a later point.
    fn size_up_to(self, point: &PurgePoint, is_kept: impl Fn(&&TopicEnd) -> bool) -> Size {
        let base = self.state.purge_points.get(self.state.purged);
        let retained_bytes = |end: &TopicEnd| match self.state.topics.get(end.topic) {
            Some(topic) => {
                let archived =
                    base.and_then(|base| base.end_of(end.topic)).map_or(0, |it| it.n_bytes);
                end.n_bytes.saturating_sub(archived.max(topic.spans.bytes_before(0)))
            }
            None => 0,
        };
        let kept_bytes: u64 = point.ends.iter().filter(is_kept).map(retained_bytes).sum();
        let all_bytes = point.log_bytes - base.map_or(0, |base| base.log_bytes);
        Size { all_bytes, garbage_bytes: all_bytes.saturating_sub(kept_bytes) }
    }
}
