//! A pack: the events that one cell sends to one partition at a time. No I/O.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::cell::{LogPlace, Serial};
use tidings_types::codec;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::records::{
    Event, FLAG_DEAD_LETTER, FLAG_REQUESTS, Records, RecordsBuilder, has_flag,
};
use tidings_types::layout::{headers, leb128};
use tidings_types::name::TopicName;
use tidings_types::offset::LogIndex;
use tidings_types::runs::Runs;

/// The uncompressed size from which on a pack takes no further event. A larger event travels alone.
const PACK_BYTES: usize = 384 << 10;
/// The most runs of a pack. A log entry has capacity for a limited number of sections.
pub(crate) const RUNS_MAX: usize = 256;

/// All events of a partition that a cell has stored after one serial and through another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    pub after: Serial,
    pub through: Serial,
    /// Changes when the sender goes back, so that it does so only once for each gap.
    pub round: u64,
    /// The events of each key are in their order, also across topics.
    pub runs: Vec<Run>,
}

/// Events of one topic and one restore epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    pub topic: TopicName,
    /// Whether the sender has handled them itself. They then count only if a restore has lost them there.
    pub is_direct: bool,
    /// The serial of its last event.
    pub last: Serial,
    /// For each event in LEB128: its entry and its offset after those of the previous event, and between them its `at`.
    serials: Bytes,
    /// A records section. Its events have the mark of the broker, and its topic is set by the receiver.
    #[serde(deserialize_with = "codec::shared_bytes")]
    pub section: Bytes,
}

impl Run {
    /// Whether the headers of its events have today's layout. Release `c044f262` wrote requests and flags differently,
    /// and its packs can still be at the broker after a migration. Their sender has converted copies to send instead.
    pub(crate) fn has_known_layout(&self) -> bool {
        if !has_flag(&self.section, FLAG_REQUESTS | FLAG_DEAD_LETTER) {
            return true;
        }
        let Ok(records) = Records::parse(self.section.clone()) else { return false };
        // The mark of the broker follows the reply address, so it is found only if that address was read correctly.
        records.events().all(|event| event.is_ok_and(|event| event.is_from_broker()))
    }

    /// Its events with their serials. `None` if it is malformed.
    pub(crate) fn events(&self) -> Option<Vec<(Serial, Event)>> {
        let records = Records::parse(self.section.clone()).ok()?;
        records.check().ok()?;
        let mut numbers = &self.serials[..];
        let mut serial = Serial { restore_epoch: self.last.restore_epoch, ..Serial::default() };
        let with_serial = |event| {
            let index = serial.place.index.get().checked_add(leb128::take(&mut numbers)?)?;
            let at = leb128::take(&mut numbers)?.try_into().ok()?;
            serial.place = LogPlace { index: LogIndex::new(index), at };
            serial.offset = serial.offset.checked_plus(leb128::take(&mut numbers)?)?;
            Some((serial, event))
        };
        records.events().flatten().map(with_serial).collect()
    }
}

/// An event on its way into a pack.
pub(crate) struct Outgoing<'a> {
    pub(crate) topic: &'a TopicName,
    pub(crate) serial: Serial,
    pub(crate) is_direct: bool,
    pub(crate) event: &'a Event,
}

/// Collects the events of a pack.
pub(crate) struct PackBuilder {
    runs: Runs<RunBuilder>,
    n_bytes: usize,
    headers: Vec<u8>,
    pub(crate) first: Serial,
    pub(crate) last: Serial,
    pub(crate) n_events: u64,
}

struct RunBuilder {
    topic: TopicName,
    is_direct: bool,
    last: Serial,
    serials: Vec<u8>,
    records: RecordsBuilder,
}

impl PackBuilder {
    pub(crate) fn new(first: Serial) -> Self {
        Self {
            runs: Runs::default(),
            n_bytes: 0,
            headers: Vec::new(),
            first,
            last: first,
            n_events: 0,
        }
    }

    /// The uncompressed size of its events.
    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    pub(crate) fn has_capacity_for(&self, event: &Event) -> bool {
        self.n_bytes + event.encoded_bytes() <= PACK_BYTES && self.runs.n_runs() < RUNS_MAX
    }

    /// Adds an event that has a higher serial than the others.
    pub(crate) fn push(&mut self, Outgoing { topic, serial, is_direct, event }: Outgoing<'_>) {
        let fits = |run: &RunBuilder| {
            run.is_direct == is_direct
                && run.last.restore_epoch == serial.restore_epoch
                && run.topic == *topic
        };
        let run = self.runs.run_for(event.key_hash, fits, || RunBuilder {
            topic: topic.clone(),
            is_direct,
            last: Serial { restore_epoch: serial.restore_epoch, ..Serial::default() },
            serials: Vec::new(),
            records: RecordsBuilder::with_capacity(0),
        });
        leb128::put(serial.place.index.get() - run.last.place.index.get(), &mut run.serials);
        leb128::put(serial.place.at.into(), &mut run.serials);
        leb128::put(serial.offset.since(run.last.offset), &mut run.serials);
        run.last = serial;

        self.headers.clear();
        headers::put_from_broker(event.headers(), &mut self.headers);
        run.records.push_with(&NewEvent { headers: &self.headers, ..event.as_new() }, event.check);
        self.n_bytes += event.encoded_bytes();
        self.n_events += 1;
        self.last = serial;
    }

    /// Compresses the runs.
    pub(crate) fn finish(self) -> Vec<Run> {
        let finish = |RunBuilder { topic, is_direct, last, serials, records }| Run {
            topic,
            is_direct,
            last,
            serials: Vec::into(serials),
            section: RecordsBuilder::finish_compressed(records, TopicId::default()),
        };
        self.runs.finish().into_iter().map(finish).collect()
    }
}
