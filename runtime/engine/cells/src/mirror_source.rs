//! Answers a cell that [mirrors](tidings_types::cell::mirror) some topics with the next events of the owned partitions.
//!
//! The request has all cursors, so this cell keeps nothing for the other one, and any message may be lost. The events of
//! a key keep their order, also across topics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::cell::Serial;
use tidings_types::cell::mirror::{MirrorCursor, MirrorCursors, Stamp};
use tidings_types::codec;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::{Event, RecordsBuilder};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::ownership::Role;
use tidings_types::runs::Runs;
use tokio::time::{Instant, timeout_at};

use crate::host::HostError;
use crate::link::CellLink;
use crate::pack::RUNS_MAX;
use crate::scan::{LogScan, find_start};
use crate::view::Progress;

/// The longest time for which a request waits for an event.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(8);
/// The uncompressed size of the events that one pass over the log takes. A larger event travels alone.
const PASS_BYTES: usize = 240 << 10;
/// The size of the events that one pass looks at.
const SCANNED_BYTES_MAX: usize = 16 << 20;

/// Asks a cell for the events after some cursors, of those partitions that it owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MirrorRequest {
    pub(crate) cursors: BTreeMap<TopicName, MirrorCursors>,
    /// The partitions of the last answer, if the request has only their cursors.
    pub(crate) owned: Option<BTreeSet<u16>>,
    /// How long the answer may wait for an event.
    pub(crate) hold: Duration,
}

/// The answer to a [`MirrorRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MirrorBatch {
    /// The cursors that have changed, with their next revisions.
    pub(crate) cursors: BTreeMap<TopicName, MirrorCursors>,
    pub(crate) sections: Vec<MirrorSection>,
    /// The partitions that the answering cell owns.
    pub(crate) owned: BTreeSet<u16>,
    /// Whether some cursor has not reached the end of its topic, or the request may have lacked one.
    pub(crate) has_more: bool,
    /// Whether retention has deleted events after a cursor that had caught up.
    pub(crate) has_gap: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MirrorSection {
    pub(crate) topic: TopicName,
    /// A records section, whose topic is set by the receiver.
    pub(crate) records: Bytes,
}

/// Answers the call of another cell. An error is sent as its text.
pub(crate) async fn answer_call(link: &CellLink, body: &[u8]) -> Bytes {
    let answer = match codec::decode(body) {
        Ok(request) => answer(link, request).await.map_err(|error| error.to_string()),
        Err(_) => Err("it cannot decode the request; run the same release in all cells".to_owned()),
    };
    codec::encode(&answer).into()
}

/// Answers as soon as there is something new, or at the end of the hold. It leaves out the topics that this cell does not share.
///
/// # Errors
/// If the log cannot be read.
pub(crate) async fn answer(
    link: &CellLink,
    request: MirrorRequest,
) -> Result<MirrorBatch, HostError> {
    // The answer must not have the events of an erasure that has ended before the request.
    link.host.catch_up().await?;
    let deadline = Instant::now() + request.hold.min(HOLD_MAX);
    let mut changed = link.progress_changed.notified();
    let mut progress = link.progress.borrow().clone();
    let mut selection = Selection::new(link, &progress, request.cursors);
    loop {
        let has_more = selection.read(&progress).await?;
        let owned: BTreeSet<_> = progress.layout.ownership.with_role(Role::Owned).collect();
        let has_more = has_more || request.owned.as_ref().is_some_and(|it| !owned.is_subset(it));
        let is_due = request.hold.is_zero() || has_more || selection.has_news();
        if is_due || timeout_at(deadline, changed).await.is_err() {
            return Ok(MirrorBatch { owned, ..selection.finish(&progress, has_more) });
        }
        changed = link.progress_changed.notified();
        progress = link.progress.borrow().clone();
    }
}

/// The events of one partition in one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Strand {
    topic: TopicId,
    partition: u16,
}

/// The cursor of a strand in the request, and after the events of the answer.
struct Advance {
    asked: MirrorCursor,
    cursor: MirrorCursor,
}

/// The events of one answer, and the cursors after them.
struct Selection<'a> {
    link: &'a CellLink,
    strands: BTreeMap<Strand, Advance>,
    runs: Runs<MirroredRun>,
    n_bytes: usize,
    /// The partition of the last event.
    last_partition: u16,
    headers: Vec<u8>,
    has_gap: bool,
}

struct MirroredRun {
    topic: TopicId,
    records: RecordsBuilder,
}

/// One pass over the log.
struct Pass<'a> {
    progress: &'a Progress,
    /// The strands that it reads, each with the present epoch of its partition.
    epochs: BTreeMap<Strand, u32>,
    /// The size up to which the answer takes events.
    bytes_max: usize,
}

impl<'a> Selection<'a> {
    fn new(
        link: &'a CellLink,
        progress: &Progress,
        asked: BTreeMap<TopicName, MirrorCursors>,
    ) -> Self {
        let mut strands = BTreeMap::new();
        for (name, cursors) in asked {
            let Some(topic) = progress.layout.topic_id(&name) else { continue };
            for (partition, cursor) in cursors {
                strands
                    .insert(Strand { topic, partition }, Advance { asked: cursor.clone(), cursor });
            }
        }
        Self {
            link,
            strands,
            runs: Runs::default(),
            n_bytes: 0,
            last_partition: 0,
            headers: Vec::new(),
            has_gap: false,
        }
    }

    /// Takes the next events. Returns whether there are more.
    async fn read(&mut self, progress: &Progress) -> Result<bool, HostError> {
        let epochs = self.place_cursors(progress).await?;
        let mut pass = Pass { progress, epochs, bytes_max: PASS_BYTES };
        if !self.scan(&pass).await? {
            return Ok(false);
        }
        // A new topic or a partition that has just arrived has a long history, for which the others must not wait.
        pass.epochs.retain(|strand, epoch| {
            let cursor = self.strands.get(strand).map(|it| &it.cursor);
            cursor.is_some_and(|it| it.has_caught_up && it.first_open_epoch == *epoch)
        });
        pass.bytes_max = 2 * PASS_BYTES;
        self.scan(&pass).await?;
        Ok(true)
    }

    /// Finds the offsets of the cursors that come from another owner, or from before a restore. Returns the strands that
    /// this cell answers for, with their epochs.
    async fn place_cursors(
        &mut self,
        progress: &Progress,
    ) -> Result<BTreeMap<Strand, u32>, HostError> {
        let Progress { layout, ends, .. } = progress;
        let mut found = BTreeMap::<(TopicId, Serial), Offset>::new();
        let mut epochs = BTreeMap::new();
        for (&strand, Advance { cursor, .. }) in &mut self.strands {
            let Strand { topic, partition } = strand;
            let last = cursor.last();
            let tenure = layout.ownership.tenure(partition).filter(|it| it.role == Role::Owned);
            let tenure = tenure.filter(|it| last.is_none_or(|last| last.epoch <= it.epoch));
            let Some(tenure) = tenure else { continue };
            epochs.insert(strand, tenure.epoch);
            let serial = match last.filter(|last| last.epoch == tenure.epoch) {
                Some(last) if layout.restore_epochs.has(last.serial) => continue,
                Some(last) => last.serial,
                None => layout.restore_epochs.serial(tenure.since, Offset::ZERO),
            };
            cursor.next = match found.get(&(topic, serial)) {
                Some(&offset) => offset,
                None => {
                    let end =
                        BTreeMap::from([(topic, ends.get(&topic).copied().unwrap_or_default())]);
                    let start =
                        find_start(&*self.link.host, &layout.restore_epochs, serial, &end).await?;
                    start.offsets.into_values().next().expect("it has searched one topic")
                }
            };
            found.insert((topic, serial), cursor.next);
            cursor.pass(Stamp { epoch: tenure.epoch, serial });
        }
        Ok(epochs)
    }

    /// Takes the events of a pass. Returns whether it has stopped before the ends of the topics.
    async fn scan(&mut self, pass: &Pass<'_>) -> Result<bool, HostError> {
        let Progress { layout, applied, ends, .. } = pass.progress;
        let mut next = BTreeMap::<TopicId, Offset>::new();
        let mut had_caught_up = true;
        for (strand, Advance { cursor, .. }) in &self.strands {
            if pass.epochs.contains_key(strand) {
                let offset = next.entry(strand.topic).or_insert(cursor.next);
                *offset = cursor.next.min(*offset);
                had_caught_up &= cursor.has_caught_up;
            }
        }
        let mut ends = ends.clone();
        ends.retain(|topic, _| next.contains_key(topic));
        let mut scan = LogScan::new(&next);
        scan.extend_to(&ends);
        let mut through = Serial::default();
        let mut n_bytes = 0;
        let mut has_stopped = false;
        'scan: while let Some(scanned) = scan.next(&*self.link.host).await? {
            for (offset, event) in scanned.events() {
                let serial = layout.restore_epochs.serial(scanned.place, offset);
                if n_bytes >= SCANNED_BYTES_MAX || !self.take(pass, scanned.topic, &event, serial) {
                    has_stopped = true;
                    break 'scan;
                }
                n_bytes += event.encoded_bytes();
                through = serial;
                next.insert(scanned.topic, offset.next());
            }
        }
        self.has_gap |= scan.take_n_trimmed() > 0 && had_caught_up;
        if has_stopped {
            self.advance(pass, &next, |cursor, epoch| {
                cursor.pass(Stamp { epoch, serial: through })
            });
        } else {
            let serial = layout.restore_epochs.end_of(*applied);
            self.advance(pass, &ends, |cursor, epoch| cursor.reach_end(Stamp { epoch, serial }));
        }
        Ok(has_stopped)
    }

    /// Adds an event if the mirror lacks it. Returns `false` if there is no capacity for it.
    fn take(&mut self, pass: &Pass<'_>, topic: TopicId, event: &Event, serial: Serial) -> bool {
        let ownership = &pass.progress.layout.ownership;
        let strand = Strand { topic, partition: ownership.partition_of(event) };
        let Some((&epoch, advance)) = pass.epochs.get(&strand).zip(self.strands.get(&strand))
        else {
            return true;
        };
        let stamps = event.stamps().chain([Stamp { epoch, serial }]);
        if !ownership.handles(event, serial.place) || advance.cursor.has(stamps) {
            return true;
        }
        let n_bytes = self.n_bytes + event.encoded_bytes();
        if self.n_bytes > 0 && n_bytes > pass.bytes_max || self.runs.n_runs() == RUNS_MAX {
            return false;
        }
        self.headers.clear();
        headers::put_mirrored(event.headers(), &mut self.headers);
        let begin = || MirroredRun { topic, records: RecordsBuilder::with_capacity(0) };
        let run = self.runs.run_for(event.key_hash, |run| run.topic == topic, begin);
        run.records.push(&NewEvent { headers: &self.headers, ..event.as_new() });
        self.n_bytes = n_bytes;
        self.last_partition = strand.partition;
        true
    }

    /// Moves the cursors of a pass to these offsets, unless they are further. `change` gets each with its epoch.
    fn advance(
        &mut self,
        pass: &Pass<'_>,
        offsets: &BTreeMap<TopicId, Offset>,
        change: impl Fn(&mut MirrorCursor, u32),
    ) {
        for (strand, Advance { cursor, .. }) in &mut self.strands {
            if let Some((&epoch, &next)) = pass.epochs.get(strand).zip(offsets.get(&strand.topic))
                && cursor.next <= next
            {
                cursor.next = next;
                change(cursor, epoch);
            }
        }
    }

    fn has_news(&self) -> bool {
        self.n_bytes > 0 || self.strands.values().any(Advance::has_new_stage)
    }

    fn finish(mut self, progress: &Progress, has_more: bool) -> MirrorBatch {
        let name_of = |topic| progress.layout.topics.get(&topic).cloned().expect("it stays shared");
        let mut batch = MirrorBatch { has_more, has_gap: self.has_gap, ..MirrorBatch::default() };
        // The largest event leaves no capacity for the cursors of other partitions.
        if self.n_bytes > 2 * PASS_BYTES {
            self.strands.retain(|strand, _| strand.partition == self.last_partition);
            batch.has_more = true;
        }
        for (Strand { topic, partition }, advance) in self.strands {
            // The serial of the end grows with each entry, which alone is no reason for a command.
            if advance.cursor.next != advance.asked.next || advance.has_new_stage() {
                let cursor =
                    MirrorCursor { revision: advance.asked.revision + 1, ..advance.cursor };
                batch.cursors.entry(name_of(topic)).or_default().insert(partition, cursor);
            }
        }
        for MirroredRun { topic, records } in self.runs.finish() {
            let records = records.finish_compressed(TopicId::default());
            batch.sections.push(MirrorSection { topic: name_of(topic), records });
        }
        batch
    }
}

impl Advance {
    /// Whether the cursor has caught up, or has come to another owner or to the time after a restore.
    fn has_new_stage(&self) -> bool {
        let Self { asked, cursor } = self;
        let log_of =
            |cursor: &MirrorCursor| cursor.last().map(|it| (it.epoch, it.serial.restore_epoch));
        log_of(cursor) != log_of(asked)
            || cursor.first_open_epoch != asked.first_open_epoch
            || cursor.has_caught_up != asked.has_caught_up
    }
}
