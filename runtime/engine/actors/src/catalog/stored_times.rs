//! The times at which events were stored. They are read in pages, so that a backlog costs few requests.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidings_types::id::TopicId;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};

/// The most pages that a process keeps. A service needs one or two for each topic that it is reading.
const PAGES_MAX: usize = 64;
/// The most runs in a page, which then takes 24 KiB.
pub const PAGE_RUNS_MAX: usize = 1_024;

/// The stored times of consecutive events in one topic, without those that it no longer has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTimes {
    /// In the order of their offsets.
    pub runs: Vec<StoredRun>,
}

/// Events that were stored at the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRun {
    pub offsets: Range<Offset>,
    pub stored_ms: u64,
}

impl StoredTimes {
    pub fn of(&self, offset: Offset) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.offsets.end <= offset))?;
        run.offsets.contains(&offset).then_some(run.stored_ms)
    }
}

/// The pages that were read last.
#[derive(Debug, Default)]
pub(super) struct RecentPages(Mutex<VecDeque<Page>>);

#[derive(Debug)]
struct Page {
    /// The epoch of the delivery for which it was read. A restore uses offsets again, but no epochs.
    epoch: GroupEpoch,
    topic: TopicId,
    times: StoredTimes,
}

impl RecentPages {
    pub(super) fn get(&self, epoch: GroupEpoch, event: TopicOffset) -> Option<u64> {
        let pages = self.0.lock();
        let mut of_topic =
            pages.iter().filter(|page| page.epoch == epoch && page.topic == event.topic);
        of_topic.find_map(|page| page.times.of(event.offset))
    }

    pub(super) fn insert(&self, epoch: GroupEpoch, topic: TopicId, times: StoredTimes) {
        let mut pages = self.0.lock();
        pages.truncate(PAGES_MAX - 1);
        pages.push_front(Page { epoch, topic, times });
    }
}
