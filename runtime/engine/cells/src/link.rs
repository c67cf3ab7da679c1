//! The link of a cell: what its tasks share, and what the node can ask of it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use thiserror::Error;
use tidings_state_machine::StateMachine;
use tidings_types::cell::{Cell, Channel};
use tidings_types::effect::CommandReply;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{CellCommand, Note};
use tidings_types::layout::command::Command;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::broker::{Broker, BrokerFailure, StoredMessage};
use crate::host::{Host, HostError, read};
use crate::status::{LinkStatus, Part};
use crate::view::{Layout, Progress};
use crate::wire::{Assembler, Call, CallKind, Envelope, Message, WHOLE_BYTES_MAX, frames};

/// The pause before a task repeats what has failed.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The longest wait for a message that a channel is known to have.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The most calls that wait for their replies.
const CALLS_MAX: usize = 4_096;

/// Why a part of the link has failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LinkError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Broker(#[from] BrokerFailure),
    #[error("a message between cells exceeds the limit of {WHOLE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("{CALLS_MAX} RPCs to other cells are waiting for their answers")]
    TooManyCalls,
    #[error("{0} did not answer in time; its cell or the broker may be down")]
    NoReply(Channel),
    #[error("the broker has no record of cell {0}; start that cell first")]
    NoSuchCell(u16),
    /// The settings of this cell contradict those of another cluster.
    #[error("{0}")]
    Conflict(String),
}

/// Connects a cell to the others, for one term of one leader. It does nothing unless it [runs](crate::run).
pub struct CellLink {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) broker: Arc<dyn Broker>,
    pub(crate) cell: Cell,
    pub(crate) layout: watch::Sender<Arc<Layout>>,
    pub(crate) progress: watch::Sender<Progress>,
    /// Wakes the calls that wait for progress. A `watch` would wake them in a random order, which no seed of the
    /// simulator determines.
    pub(crate) progress_changed: Notify,
    /// For each shared topic, the offset below which the broker has confirmed all events.
    pub(crate) floors: watch::Sender<BTreeMap<TopicId, Offset>>,
    /// Whether the moves to this cell are stored that the broker had when the link began to read them.
    pub(crate) has_read_moves: watch::Sender<bool>,
    status: watch::Sender<LinkStatus>,
    known_cells: watch::Sender<Vec<u16>>,
    calls: Mutex<Calls>,
}

struct Calls {
    last_id: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

/// A call that waits for the reply with its id.
pub(crate) struct OpenCall {
    pub(crate) id: u64,
    pub(crate) reply: oneshot::Receiver<Bytes>,
}

impl CellLink {
    /// Waits until the log has recorded that the cluster is a cell. `seed` is a random number.
    pub async fn open(host: Arc<dyn Host>, broker: Arc<dyn Broker>, seed: u64) -> Self {
        let progress = loop {
            if host.catch_up().await.is_ok()
                && let Ok(Some(progress)) = read(&*host, Progress::of).await
            {
                break progress;
            }
            sleep(RETRY_PAUSE).await;
        };
        Self {
            host,
            broker,
            cell: progress.layout.ownership.cell,
            layout: watch::Sender::new(Arc::clone(&progress.layout)),
            progress: watch::Sender::new(progress),
            progress_changed: Notify::new(),
            floors: watch::Sender::default(),
            has_read_moves: watch::Sender::default(),
            status: watch::Sender::default(),
            known_cells: watch::Sender::default(),
            calls: Mutex::new(Calls { last_id: seed >> 1, waiting: BTreeMap::new() }),
        }
    }

    pub fn broker(&self) -> &dyn Broker {
        &*self.broker
    }

    pub fn status(&self) -> watch::Receiver<LinkStatus> {
        self.status.subscribe()
    }

    /// Waits until the broker has confirmed all events that this cell has applied. It has no deadline of its own.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn flush(&self) -> Result<(), HostError> {
        let ends = self.read(Progress::of).await?.map(|it| it.ends).unwrap_or_default();
        let is_flushed = |floors: &BTreeMap<TopicId, Offset>| {
            ends.iter().all(|(topic, end)| floors.get(topic).is_some_and(|floor| floor >= end))
        };
        self.floors.subscribe().wait_for(is_flushed).await.expect("the link has the sender");
        Ok(())
    }

    /// Waits until the other cells have confirmed the answers that this cell has given to their tickets. It has no
    /// deadline of its own.
    ///
    /// # Errors
    /// If the node or the broker does not answer.
    pub async fn flush_ticket_answers(&self) -> Result<(), LinkError> {
        let cells = self.cells().await?;
        let last_note = self.read(|state| state.cells().link().last_note()).await?;
        loop {
            // A forged ticket can name a cell that does not exist.
            let channels: Vec<_> = cells.iter().copied().map(Channel::Cell).collect();
            let has_answer = move |state: &StateMachine| {
                let mut notes = state
                    .cells()
                    .link()
                    .notes_after(0)
                    .take_while(|(number, _)| *number <= last_note);
                notes.any(|(_, it)| {
                    matches!(it.note, Note::TicketAnswer { .. }) && channels.contains(&it.to)
                })
            };
            if !self.read(has_answer).await? {
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// The numbers of the cells that the broker knows of and that are not retired, in ascending order.
    ///
    /// # Errors
    /// If the node or the broker does not answer.
    pub async fn cells(&self) -> Result<Vec<u16>, LinkError> {
        let mut cells = self.broker.cells().await?;
        let retired = self.read(|state| state.cells().link().retired.clone()).await?;
        cells.retain(|number| !retired.contains(number));
        Ok(cells)
    }

    /// Lets the [`Host`] of a cell, or of the owner of a partition, answer an RPC. An RPC to a partition comes
    /// after the events that this cell has applied, and waits for the end of a move.
    ///
    /// # Errors
    /// If no reply has come within this time. The RPC may have been answered nevertheless.
    pub async fn call(
        &self,
        channel: Channel,
        kind: CallKind,
        body: Bytes,
        within: Duration,
    ) -> Result<Bytes, LinkError> {
        let OpenCall { id, reply } = self.begin_call()?;
        let deadline_ms = self.host.wall_ms() + millis(within);
        let call = Message::Call(Call { id, caller: self.cell.number, deadline_ms, kind, body });
        let calling = async {
            if matches!(channel, Channel::Partition(_)) {
                self.flush().await?;
            }
            self.send(channel, &call).await?;
            reply.await.map_err(|_| LinkError::NoReply(channel))
        };
        timeout(within, calling).await.unwrap_or(Err(LinkError::NoReply(channel)))
    }

    pub(crate) fn begin_call(&self) -> Result<OpenCall, LinkError> {
        let mut calls = self.calls.lock();
        if calls.waiting.len() >= CALLS_MAX {
            calls.waiting.retain(|_, caller| !caller.is_closed());
        }
        if calls.waiting.len() >= CALLS_MAX {
            return Err(LinkError::TooManyCalls);
        }
        let (sender, reply) = oneshot::channel();
        calls.last_id += 1;
        let id = calls.last_id;
        calls.waiting.insert(id, sender);
        Ok(OpenCall { id, reply })
    }

    pub(crate) fn end_call(&self, id: u64, reply: Bytes) {
        if let Some(caller) = self.calls.lock().waiting.remove(&id) {
            _ = caller.send(reply);
        }
    }

    /// Appends a message, and returns the offset of its first frame when the broker has confirmed it.
    pub(crate) async fn send(&self, channel: Channel, message: &Message) -> Result<u64, LinkError> {
        self.check_exists(channel).await?;
        let mut first = None;
        for frame in frames(self.cell, message).ok_or(LinkError::TooLarge)? {
            let offset = self.broker.append(channel, frame).await?;
            first.get_or_insert(offset);
        }
        Ok(first.expect("a message has a frame"))
    }

    /// Only a cell itself may create its channel. Otherwise a wrong number would make a cell that never answers.
    async fn check_exists(&self, channel: Channel) -> Result<(), LinkError> {
        let (Channel::Cell(number) | Channel::Moves(number)) = channel else { return Ok(()) };
        if number == self.cell.number || self.known_cells.borrow().contains(&number) {
            return Ok(());
        }
        self.known_cells.send_replace(self.broker.cells().await?);
        let exists = self.known_cells.borrow().contains(&number);
        if exists { Ok(()) } else { Err(LinkError::NoSuchCell(number)) }
    }

    /// Shows the messages at some offsets of a channel to `visit`, until that returns a value.
    pub(crate) async fn search<T>(
        &self,
        channel: Channel,
        offsets: Range<u64>,
        mut visit: impl FnMut(Envelope) -> Option<T>,
    ) -> Result<Option<T>, LinkError> {
        self.search_with_times(channel, offsets, |envelope, _| visit(envelope)).await
    }

    /// As [`Self::search`], with the wall time at which the broker has stored each message.
    pub(crate) async fn search_with_times<T>(
        &self,
        channel: Channel,
        offsets: Range<u64>,
        mut visit: impl FnMut(Envelope, u64) -> Option<T>,
    ) -> Result<Option<T>, LinkError> {
        let mut assembler = Assembler::new(self.cell);
        let visit_frame = |stored: StoredMessage| {
            let envelope = assembler.push(stored.bytes).ok().flatten()?;
            visit(envelope, stored.stored_ms)
        };
        Ok(self.search_frames(channel, offsets, visit_frame).await?)
    }

    /// As [`Self::search`], with the frames as the broker has stored them. If the broker has lost the last of these
    /// offsets, `visit` also gets the first frame after them.
    pub(crate) async fn search_frames<T>(
        &self,
        channel: Channel,
        offsets: Range<u64>,
        mut visit: impl FnMut(StoredMessage) -> Option<T>,
    ) -> Result<Option<T>, BrokerFailure> {
        if offsets.is_empty() {
            return Ok(None);
        }
        let mut reader = self.broker.open(channel, offsets.start).await?;
        loop {
            let silent = || BrokerFailure(format!("the channel of {channel} delivers no messages"));
            let stored = timeout(READ_TIMEOUT, reader.next()).await.map_err(|_| silent())??;
            let is_last = stored.offset + 1 >= offsets.end;
            let found = visit(stored);
            if found.is_some() || is_last {
                return Ok(found);
            }
        }
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&StateMachine) -> T + Send + 'static,
    ) -> Result<T, HostError> {
        read(&*self.host, query).await
    }

    pub(crate) async fn run(&self, command: CellCommand) -> Result<CommandReply, HostError> {
        self.host.run(Command::Cell(command)).await
    }

    /// Repeats an attempt until it succeeds. Its failures show in the status meanwhile.
    pub(crate) async fn persist<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        part: Part,
        mut attempt: impl FnMut() -> F,
    ) -> T {
        let mut pause = RETRY_PAUSE;
        loop {
            match attempt().await.map_err(|error| error.to_string()) {
                Ok(value) => {
                    self.set_failure(part, None);
                    return value;
                }
                Err(reason) => self.set_failure(part, Some(reason)),
            }
            sleep(pause).await;
            pause = (pause * 2).min(10 * RETRY_PAUSE);
        }
    }

    pub(crate) fn set_failure(&self, part: Part, reason: Option<String>) {
        self.status.send_if_modified(|status| match reason {
            Some(reason) => status.failures.insert(part, reason.clone()) != Some(reason),
            None => status.failures.remove(&part).is_some(),
        });
    }

    pub(crate) fn report(&self, change: impl FnOnce(&mut LinkStatus)) {
        self.status.send_modify(change);
    }

    /// Tells operators of events that may be lost or doubled.
    pub(crate) fn report_loss(&self, sentence: String) {
        self.report(|status| status.loss = Some(sentence));
    }

    /// Waits for a layout that meets a condition, and returns it.
    pub(crate) async fn until(&self, is_met: impl Fn(&Layout) -> bool + Send) -> Arc<Layout> {
        let mut layouts = self.layout.subscribe();
        let layout = layouts.wait_for(move |layout| is_met(layout)).await;
        Arc::clone(&layout.expect("the link has the sender"))
    }

    /// Waits until the cell is admitted, and sure of its partitions.
    pub async fn until_running(&self) {
        self.until(|layout| layout.is_running).await;
    }
}
