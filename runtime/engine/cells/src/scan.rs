//! Reads several topics in the order of the log.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use tidings_log::Block;
use tidings_state_machine::RestoreEpochs;
use tidings_types::cell::{LogPlace, Serial};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::offset::Offset;

use crate::host::{Host, HostError, read};

/// The size of one read of one topic.
const READ_BYTES: usize = 256 << 10;

/// Consecutive events of one section. It has none if they were compacted or erased.
pub(crate) struct Scanned {
    pub(crate) topic: TopicId,
    pub(crate) place: LogPlace,
    /// The wall time at which the log has stored them.
    pub(crate) stored_ms: u64,
    pub(crate) block: Block,
    pub(crate) from: Offset,
}

impl Scanned {
    pub(crate) fn events(&self) -> impl Iterator<Item = (Offset, Event)> {
        let first = self.block.offset_range.first;
        let events =
            (0..).map(move |idx| first.plus(idx)).zip(self.block.records.events().flatten());
        events.skip(self.from.since(first) as usize)
    }

    /// The uncompressed size of the section.
    pub(crate) fn n_bytes(&self) -> usize {
        self.block.records.n_bytes()
    }
}

pub(crate) struct LogScan {
    topics: BTreeMap<TopicId, TopicScan>,
    /// The events that retention has deleted before they were read.
    n_trimmed: u64,
}

#[derive(Default)]
struct TopicScan {
    next: Offset,
    end: Offset,
    blocks: VecDeque<Block>,
}

impl LogScan {
    /// A scan from these offsets on. A topic that it meets later is read from its start.
    pub(crate) fn new(from: &BTreeMap<TopicId, Offset>) -> Self {
        let at = |next| TopicScan { next, end: next, blocks: VecDeque::new() };
        Self {
            topics: from.iter().map(|(&topic, &next)| (topic, at(next))).collect(),
            n_trimmed: 0,
        }
    }

    /// Lets the scan go on to these ends, which must be those of one moment.
    pub(crate) fn extend_to(&mut self, ends: &BTreeMap<TopicId, Offset>) {
        for (&topic, &end) in ends {
            let scan = self.topics.entry(topic).or_default();
            scan.end = scan.end.max(end);
        }
    }

    /// The next offset of each topic.
    pub(crate) fn positions(&self) -> BTreeMap<TopicId, Offset> {
        self.topics.iter().map(|(&topic, scan)| (topic, scan.next)).collect()
    }

    /// The number of events that were skipped since the last call, because retention had deleted them.
    pub(crate) fn take_n_trimmed(&mut self) -> u64 {
        mem::take(&mut self.n_trimmed)
    }

    /// The next section, or `None` at the ends. After an error, it can be called again.
    pub(crate) async fn next(&mut self, host: &dyn Host) -> Result<Option<Scanned>, HostError> {
        for (&topic, scan) in &mut self.topics {
            while scan.blocks.is_empty() && scan.next < scan.end {
                self.n_trimmed += scan.fetch(host, topic).await?;
            }
        }
        let fronts = self.topics.iter_mut();
        let fronts =
            fronts.filter_map(|(&topic, it)| Some((place_of(it.blocks.front()?), topic, it)));
        let Some((place, topic, scan)) = fronts.min_by_key(|(place, ..)| *place) else {
            return Ok(None);
        };
        let block = scan.blocks.pop_front().expect("it has a front");
        // A gap can reach beyond the end.
        let from = mem::replace(&mut scan.next, block.offsets().end.min(scan.end));
        Ok(Some(Scanned { topic, place, stored_ms: block.stored_ms, block, from }))
    }
}

impl TopicScan {
    /// Reads further blocks, or skips deleted events and returns their number.
    async fn fetch(&mut self, host: &dyn Host, topic: TopicId) -> Result<u64, HostError> {
        let blocks = match host.read_events(topic, self.next, READ_BYTES).await {
            Err(HostError::Trimmed) => {
                let start = retained_start(host, topic).await?.min(self.end);
                if start <= self.next {
                    return Err(HostError::Trimmed);
                }
                return Ok(start.since(mem::replace(&mut self.next, start)));
            }
            read => read?,
        };
        let wanted =
            |block: &Block| self.next < block.offsets().end && block.offsets().start < self.end;
        self.blocks = blocks.into_iter().filter(wanted).collect();
        let unreadable = |why: &str| {
            HostError::Unavailable(format!("the event {} of topic {topic} {why}", self.next))
        };
        if self.blocks.front().is_none_or(|block| block.offsets().start > self.next) {
            self.blocks.clear();
            return Err(unreadable("cannot be read yet"));
        }
        // Otherwise the events after a malformed one would be skipped in silence.
        if self.blocks.iter().any(|it| !it.is_gap() && it.records.check().is_err()) {
            self.blocks.clear();
            return Err(unreadable("or a later one is corrupted"));
        }
        Ok(0)
    }
}

/// Where a scan has to begin to get all events after a serial.
pub(crate) struct ScanStart {
    pub(crate) offsets: BTreeMap<TopicId, Offset>,
    /// The topics in which retention may have deleted such events.
    pub(crate) trimmed: Vec<TopicId>,
}

/// Searches the events below these ends for those after a serial.
pub(crate) async fn find_start(
    host: &dyn Host,
    restore_epochs: &RestoreEpochs,
    after: Serial,
    ends: &BTreeMap<TopicId, Offset>,
) -> Result<ScanStart, HostError> {
    let mut found = ScanStart { offsets: BTreeMap::new(), trimmed: Vec::new() };
    for (&topic, &end) in ends {
        let start = retained_start(host, topic).await?;
        let mut low = start.min(end);
        let mut high = end;
        while low < high {
            let middle = low.plus(high.since(low) / 2);
            let block = host.read_events(topic, middle, 1).await?.into_iter().next();
            // A gap has the place of its last event, so it can only make the start earlier.
            if block.is_some_and(|block| restore_epochs.serial(place_of(&block), middle) <= after) {
                low = middle.next();
            } else {
                high = middle;
            }
        }
        found.offsets.insert(topic, low);
        found.trimmed.extend((low <= start && start > Offset::ZERO).then_some(topic));
    }
    Ok(found)
}

async fn retained_start(host: &dyn Host, topic: TopicId) -> Result<Offset, HostError> {
    read(host, move |state| state.retention().retained_start(topic).unwrap_or_default()).await
}

const fn place_of(block: &Block) -> LogPlace {
    LogPlace { index: block.index, at: block.at }
}
