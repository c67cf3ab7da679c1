//! Drives the [receiver](crate::receiver): reads channels, commits their content, and passes the rest on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, AbortHandle, Abortable, BoxStream, SelectAll};
use futures_util::{FutureExt, StreamExt};
use tidings_state_machine::ErasedKeys;
use tidings_types::cell::{CellSettings, Channel, ChannelCursor};
use tidings_types::effect::Refused;
use tidings_types::layout::cell_command::{CellCommand, Received};
use tidings_types::name::TopicName;
use tidings_types::ownership::Role;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::broker::{BrokerFailure, ChannelReader, StoredMessage};
use crate::full_topics::FullTopics;
use crate::host::HostError;
use crate::link::{CellLink, RETRY_PAUSE};
use crate::receiver::{Action, Arrival, COMMAND_BYTES, Obstacle, Plan, Receiver};
use crate::sending::RECORD_INTERVAL;
use crate::status::Part;
use crate::view::{Layout, Progress};
use crate::wire::{Assembler, Call, CallKind, Frame, Message, Resend};

/// The size of the messages that are read before they are committed.
const ARRIVED_BYTES_MAX: usize = 4 << 20;
/// The time after which a sender is asked again to fill the same gap.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// The pause before a reader is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(200);
/// How long a reader waits for the rest of a backlog before it asks whether the broker still has it.
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many frames a reader goes back at most to find the beginning of a message.
const LOOKBACK_MAX: u64 = 16_384;
/// The beginning is usually close, so the shorter distances are tried first.
const LOOKBACK_DISTANCES: [u64; 3] = [16, 512, LOOKBACK_MAX];
/// The most confirmations of notes that wait for the next record.
const CONFIRMATIONS_MAX: usize = 2_048;

/// Work that must not hold up a channel. If it is dropped, its sender repeats it or reaches its deadline.
pub(crate) enum Errand {
    Send { channel: Channel, message: Message },
    Answer { channel: Channel, call: Call },
}

/// Where a receiver passes on what is not for the log.
#[derive(Clone)]
pub(crate) struct Outputs {
    pub(crate) resends: mpsc::Sender<Resend>,
    pub(crate) errands: mpsc::Sender<Errand>,
    /// These calls wait for events, so they must not take the place of others.
    pub(crate) mirror_calls: mpsc::Sender<Errand>,
    pub(crate) full_topics: mpsc::Sender<FullTopics>,
}

/// What the reader of a channel reports.
pub(crate) enum Reading {
    /// `backlog_end` is the end of the messages that were waiting, if there were any.
    Opened {
        channel: Channel,
        backlog_end: Option<u64>,
    },
    Arrived {
        arrival: Arrival,
        n_pending: u64,
    },
    Failed {
        channel: Channel,
        failure: BrokerFailure,
    },
}

/// A channel that is read.
struct Tap {
    /// A partition that has moved away and back has another cursor.
    epoch: u32,
    abort: AbortHandle,
    /// The end of the backlog, until that is stored. It is not known before the reader is open.
    backlog_end: Option<u64>,
    failure: Option<BrokerFailure>,
    n_pending: u64,
    last_stored_ms: u64,
}

/// Where packs are missing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Gap {
    sender: u16,
    partition: u16,
}

/// The last request to fill a gap.
struct LastRequest {
    round: u64,
    at: Instant,
}

struct Receiving<'a> {
    link: &'a CellLink,
    part: Part,
    outputs: Outputs,
    layout: Arc<Layout>,
    erased: ErasedKeys,
    taps: BTreeMap<Channel, Tap>,
    readings: SelectAll<Abortable<BoxStream<'a, Reading>>>,
    arrivals: VecDeque<Arrival>,
    /// The cursors after the last plan, with their stored revisions.
    cursors: BTreeMap<Channel, ChannelCursor>,
    /// The progress that waits for the next command, and when that is due.
    unrecorded: BTreeSet<Channel>,
    delivered_notes: Vec<u64>,
    confirmations: BTreeMap<u16, Vec<u64>>,
    record_at: Option<Instant>,
    asked: BTreeMap<Gap, LastRequest>,
    /// Why the first arrival is not stored.
    failure: Option<String>,
}

/// Reads the channels of the owned partitions, or with [`Part::Inbox`] that of the cell. It never returns.
pub(crate) async fn run(link: &CellLink, part: Part, outputs: Outputs) {
    let mut layouts = link.layout.subscribe();
    layouts.mark_changed();
    let mut this = Receiving {
        link,
        part,
        outputs,
        layout: Arc::clone(&link.layout.borrow()),
        erased: ErasedKeys::default(),
        taps: BTreeMap::new(),
        readings: SelectAll::new(),
        arrivals: VecDeque::new(),
        cursors: BTreeMap::new(),
        unrecorded: BTreeSet::new(),
        delivered_notes: Vec::new(),
        confirmations: BTreeMap::new(),
        record_at: None,
        asked: BTreeMap::new(),
        failure: None,
    };
    loop {
        let retry_at = (!this.arrivals.is_empty()).then(Instant::now);
        let wake_at = retry_at.or(this.record_at);
        tokio::select! {
            biased;
            _ = layouts.changed() => this.reload().await,
            Some(reading) = this.readings.next(), if this.has_capacity() => this.take_readings(reading),
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
        this.report();
        while this.step().await {}
        this.report();
        if this.failure.is_some() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Shares the keyed topic of a service that is deployed in another cell first, so that its copies hold up no other
/// events. They wait in that topic for the service.
async fn share(link: &CellLink, topic: &TopicName) -> Result<(), HostError> {
    let settings = CellSettings { cell: link.cell, topics: [topic.clone()].into() };
    link.run(CellCommand::Join { settings, seed: 0 }).await.map(drop)
}

/// Reads a channel from an offset on, and opens it again after each failure.
pub(crate) fn follow(link: &CellLink, channel: Channel, from: u64) -> BoxStream<'_, Reading> {
    let followed = FollowedChannel {
        link,
        channel,
        next: from,
        backlog_end: 0,
        reader: None,
        assembler: Assembler::new(link.cell),
        has_failed: false,
    };
    Box::pin(stream::unfold(followed, move |mut followed| async move {
        let reading = followed.read().await.unwrap_or_else(|failure| {
            followed.reader = None;
            followed.has_failed = true;
            Reading::Failed { channel, failure }
        });
        Some((reading, followed))
    }))
}

/// A position in a channel, and the reader that is open there.
struct FollowedChannel<'a> {
    link: &'a CellLink,
    channel: Channel,
    /// The offset of the next message.
    next: u64,
    /// The end of the channel when it was last opened.
    backlog_end: u64,
    reader: Option<Box<dyn ChannelReader>>,
    assembler: Assembler,
    has_failed: bool,
}

impl FollowedChannel<'_> {
    async fn read(&mut self) -> Result<Reading, BrokerFailure> {
        let Some(stored) = self.next_message().await? else { return self.open().await };
        let n_bytes = stored.bytes.len();
        let frame = Frame::parse(stored.bytes);
        if let Ok(frame) = &frame
            && self.assembler.has_missed_beginning(frame)
        {
            // The frame is read again after a failure, and must then start another search.
            let fetched = self.fetch_earlier_parts(frame.hash, stored.offset).await;
            fetched.inspect_err(|_| self.assembler.forget(frame.hash))?;
        }
        self.next = stored.offset + 1;
        let envelope = match frame.and_then(|frame| self.assembler.push_parsed(frame)) {
            Ok(envelope) => envelope,
            Err(bad) => {
                self.report_skipped(bad);
                None
            }
        };
        let arrival = Arrival {
            channel: self.channel,
            offset: stored.offset,
            stored_ms: stored.stored_ms,
            n_bytes,
            envelope,
        };
        Ok(Reading::Arrived { arrival, n_pending: stored.n_pending })
    }

    /// Returns `None` if the channel must be opened: it has no reader, or the broker has lost the end of the backlog.
    /// Waiting for those lost messages would keep the channel behind until somebody sends a new one.
    async fn next_message(&mut self) -> Result<Option<StoredMessage>, BrokerFailure> {
        let Some(reader) = &mut self.reader else { return Ok(None) };
        if self.next >= self.backlog_end {
            return reader.next().await.map(Some);
        }
        loop {
            if let Ok(stored) = timeout(BACKLOG_CHECK_INTERVAL, reader.next()).await {
                return stored.map(Some);
            }
            if self.link.broker.extent(self.channel).await?.end < self.backlog_end {
                return Ok(None);
            }
        }
    }

    /// Gives the assembler the parts of a message that are stored before the offset `end`. A cursor can lie between two
    /// parts, and a restored sender could not send that message again.
    async fn fetch_earlier_parts(&mut self, hash: u64, end: u64) -> Result<(), BrokerFailure> {
        let Self { link, channel, .. } = *self;
        let oldest = link.broker.extent(channel).await?.oldest;
        for distance in LOOKBACK_DISTANCES {
            // The assembler must get the parts in their order, so each search starts afresh.
            self.assembler.forget(hash);
            let mut has_beginning = false;
            let visit = |stored: StoredMessage| {
                let frame = Frame::parse(stored.bytes).ok()?;
                if frame.hash == hash && stored.offset < end {
                    has_beginning |= frame.part == 0;
                    // A message that ends before `end` has arrived already.
                    _ = self.assembler.push_parsed(frame);
                }
                None::<()>
            };
            let start = end.saturating_sub(distance).max(oldest);
            link.search_frames(channel, start..end, visit).await?;
            if has_beginning || start == oldest {
                return Ok(());
            }
        }
        self.report_skipped(format_args!(
            "its first part is not among the {LOOKBACK_MAX} messages before offset {end}"
        ));
        Ok(())
    }

    fn report_skipped(&self, reason: impl Display) {
        let channel = self.channel;
        let sentence =
            format!("The channel of {channel} contains a message that was skipped: {reason}.");
        self.link.report(|status| status.bad_message = Some(sentence));
    }

    async fn open(&mut self) -> Result<Reading, BrokerFailure> {
        let Self { link, channel, .. } = *self;
        self.reader = None;
        if self.has_failed {
            sleep(REOPEN_PAUSE).await;
        }
        let extent = link.broker.extent(channel).await?;
        self.next = self.next.max(extent.oldest).min(extent.end);
        self.backlog_end = extent.end;
        self.reader = Some(link.broker.open(channel, self.next).await?);
        let backlog_end = (self.next < extent.end).then_some(extent.end);
        Ok(Reading::Opened { channel, backlog_end })
    }
}

impl Receiving<'_> {
    fn has_capacity(&self) -> bool {
        self.arrivals.iter().map(|it| it.n_bytes).sum::<usize>() < ARRIVED_BYTES_MAX
    }

    /// Takes a reading, and all others that are ready.
    fn take_readings(&mut self, first: Reading) {
        let mut n_bytes: usize = self.arrivals.iter().map(|it| it.n_bytes).sum();
        let mut next = Some(first);
        while let Some(reading) = next {
            let (Reading::Opened { channel, .. }
            | Reading::Failed { channel, .. }
            | Reading::Arrived { arrival: Arrival { channel, .. }, .. }) = reading;
            let tap =
                self.taps.get_mut(&channel).expect("the readings of other channels are aborted");
            match reading {
                Reading::Opened { backlog_end, .. } => {
                    tap.backlog_end = backlog_end;
                    tap.failure = None;
                    tap.n_pending = 0;
                }
                Reading::Failed { failure, .. } => {
                    tap.backlog_end = Some(u64::MAX);
                    tap.failure = Some(failure);
                }
                Reading::Arrived { arrival, n_pending } => {
                    tap.n_pending = n_pending;
                    tap.last_stored_ms = arrival.stored_ms;
                    n_bytes += arrival.n_bytes;
                    self.arrivals.push_back(arrival);
                }
            }
            let has_capacity = n_bytes < ARRIVED_BYTES_MAX;
            next = has_capacity.then(|| self.readings.next().now_or_never()).flatten().flatten();
        }
    }

    /// Opens and closes channels as the ownership demands, and takes the cursors that another command has changed.
    async fn reload(&mut self) {
        let link = self.link;
        let is_inbox = self.part == Part::Inbox;
        let read = || async move {
            link.host.catch_up().await?;
            link.read(move |state| {
                let layout = Progress::of(state).expect("a cell stays a cell").layout;
                let ownership = Arc::clone(&layout.ownership);
                let owned = ownership.tenures().filter(|(_, it)| it.role == Role::Owned);
                let channels: Vec<_> = if is_inbox {
                    vec![(Channel::Cell(layout.ownership.cell.number), 0)]
                } else {
                    owned.map(|(partition, it)| (Channel::Partition(partition), it.epoch)).collect()
                };
                let with_cursor =
                    |(channel, epoch)| (channel, (epoch, state.cells().link().cursor(channel)));
                let channels: BTreeMap<_, _> = channels.into_iter().map(with_cursor).collect();
                (layout, state.erasures().erased_keys(), channels)
            })
            .await
        };
        let (layout, erased, channels) = link.persist(self.part, read).await;
        self.layout = layout;
        self.erased = erased;
        self.taps.retain(|channel, tap| {
            let stays = channels.get(channel).is_some_and(|(epoch, _)| *epoch == tap.epoch);
            if !stays {
                tap.abort.abort();
            }
            stays
        });
        self.arrivals.retain(|it| self.taps.contains_key(&it.channel));
        self.cursors.retain(|channel, _| self.taps.contains_key(channel));
        self.unrecorded.retain(|channel| self.taps.contains_key(channel));
        for (channel, (epoch, stored)) in channels {
            self.taps.entry(channel).or_insert_with(|| {
                let (readings, abort) = stream::abortable(follow(link, channel, stored.next));
                self.readings.push(readings);
                let backlog_end = Some(u64::MAX);
                Tap { epoch, abort, backlog_end, failure: None, n_pending: 0, last_stored_ms: 0 }
            });
            // The reader does not go back, so the progress that has waited must stay. Otherwise it would see a gap.
            let cursor = self.cursors.entry(channel).or_insert_with(|| stored.clone());
            cursor.revision = stored.revision;
            for (cell, stored_mark) in stored.marks {
                let mark = cursor.marks.entry(cell).or_default();
                *mark = stored_mark.max(*mark);
            }
        }
    }

    /// Stores the first arrivals. Returns whether further ones can follow at once.
    async fn step(&mut self) -> bool {
        let receiver =
            Receiver { layout: &self.layout, erased: &self.erased, cursors: &self.cursors };
        let Plan { n_arrivals, mut received, is_urgent, n_events, actions, obstacle } =
            receiver.plan(&self.arrivals);
        if let Some(Obstacle::NotShared { topic, .. }) = &obstacle
            && topic.is_keyed_topic()
            && share(self.link, topic).await.is_ok()
        {
            self.reload().await;
            return true;
        }
        self.failure = obstacle.map(|it| it.to_string());
        let is_due = self.record_at.is_some_and(|at| at <= Instant::now());
        if is_urgent || is_due || self.delivered_notes.len() >= CONFIRMATIONS_MAX {
            if let Err(error) = self.commit(received).await {
                let is_stale = error == HostError::Refused(Refused::CellChanged);
                self.failure = (!is_stale).then(|| error.to_string());
                self.reload().await;
                return false;
            }
            self.link.report(|status| status.n_received += n_events);
        } else if n_arrivals > 0 {
            self.unrecorded.extend(received.cursors.keys());
            self.cursors.append(&mut received.cursors);
            self.delivered_notes.append(&mut received.delivered_notes);
            self.record_at.get_or_insert_with(|| Instant::now() + RECORD_INTERVAL);
        }
        for arrival in self.arrivals.drain(..n_arrivals) {
            let tap = self.taps.get_mut(&arrival.channel).expect("its channel is read");
            tap.backlog_end.take_if(|end| arrival.offset + 1 >= *end);
        }
        actions.into_iter().for_each(|action| self.act(action));
        if is_due || self.confirmations.values().any(|it| it.len() >= CONFIRMATIONS_MAX) {
            self.record_at = self.record_at.filter(|_| !is_due);
            for (cell, numbers) in mem::take(&mut self.confirmations) {
                self.send(cell, Message::NotesDelivered(numbers));
            }
        }
        self.failure.is_none() && !self.arrivals.is_empty()
    }

    /// Commits a plan together with the progress that has waited.
    async fn commit(&mut self, mut received: Received) -> Result<(), HostError> {
        // The largest event leaves no capacity for further cursors.
        let n_bytes: usize = received.sections.iter().map(|it| it.body.len()).sum();
        for channel in self.unrecorded.iter().filter(|_| n_bytes <= COMMAND_BYTES) {
            let cursor = || self.cursors.get(channel).cloned().unwrap_or_default();
            received.cursors.entry(*channel).or_insert_with(cursor);
        }
        received.cursors.values_mut().for_each(|cursor| cursor.revision += 1);
        received.delivered_notes.extend(&self.delivered_notes);
        let mut cursors = received.cursors.clone();
        if received != Received::default() {
            self.link.run(CellCommand::Receive(received)).await?;
        }
        self.unrecorded.retain(|channel| !cursors.contains_key(channel));
        self.cursors.append(&mut cursors);
        self.delivered_notes.clear();
        Ok(())
    }

    fn act(&mut self, action: Action) {
        let now = Instant::now();
        match action {
            Action::AskAgain { cell, resend } => {
                let gap = Gap { sender: cell, partition: resend.partition };
                let is_outdated = |last: &LastRequest| {
                    last.round != resend.round || last.at + ASK_AGAIN_AFTER <= now
                };
                if self.asked.get(&gap).is_none_or(is_outdated) {
                    self.asked.insert(gap, LastRequest { round: resend.round, at: now });
                    self.send(cell, Message::Resend(resend));
                }
            }
            Action::SendAgain(resend) => _ = self.outputs.resends.try_send(resend),
            Action::ConfirmNotes { cell, mut numbers } => {
                self.confirmations.entry(cell).or_default().append(&mut numbers);
                self.record_at.get_or_insert(now + RECORD_INTERVAL);
            }
            Action::Answer { channel, call } if call.kind == CallKind::Mirror => {
                _ = self.outputs.mirror_calls.try_send(Errand::Answer { channel, call });
            }
            Action::Answer { channel, call } => {
                _ = self.outputs.errands.try_send(Errand::Answer { channel, call });
            }
            Action::Replied { id, body } => self.link.end_call(id, body),
            Action::FullTopics { cell, topics } => {
                _ = self.outputs.full_topics.try_send(FullTopics { cell, topics });
            }
        }
    }

    fn send(&self, cell: u16, message: Message) {
        _ = self.outputs.errands.try_send(Errand::Send { channel: Channel::Cell(cell), message });
    }

    fn report(&self) {
        let of_broker = self.taps.values().find_map(|tap| tap.failure.as_ref());
        let failure = self.failure.clone().or_else(|| of_broker.map(ToString::to_string));
        self.link.set_failure(self.part, failure);
        if self.part == Part::Inbox {
            return;
        }
        let behind = self.taps.values().filter(|tap| tap.n_pending > 0);
        let times = self.arrivals.iter().map(|it| it.stored_ms);
        self.link.report(|status| {
            status.n_unread =
                behind.clone().map(|tap| tap.n_pending).sum::<u64>() + times.len() as u64;
            status.unread_since_ms = times.chain(behind.map(|tap| tap.last_stored_ms)).min();
            // If the log has no capacity, only the services that wait for a read model could make some.
            status.has_caught_up =
                self.failure.is_some() || self.taps.values().all(|tap| tap.backlog_end.is_none());
        });
    }
}
