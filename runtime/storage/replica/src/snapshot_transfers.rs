//! Snapshot transfers: at most one snapshot is sent, and at most one is received.
//!
//! raft-rs knows only their index and term. [`Consensus`] says when a follower needs a snapshot,
//! and learns how the transfer has ended. A received snapshot is given to raft-rs like any other
//! message.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use tidings_log::{ArchiveFile, Block};
use tidings_state_machine::StateMachine;
use tidings_store::ExportedPage;
use tidings_types::effect::OffsetRange;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::offset::{LogIndex, Offset};

use crate::event_fetch::FetchStep;
use crate::interface::{Corruption, DiskTask, Output};
use crate::ready::Consensus;
use crate::row_fetch::RowStep;
use crate::snapshot_receiver::{Fetch, SnapshotContents, SnapshotReceiver};
use crate::snapshot_sender::{SenderTick, SnapshotSender};
use crate::snapshot_wire::{
    self, EVENTS_BYTES_MAX, PART_BYTES_MAX, ROW_PAGE_BYTES_MAX, SnapshotMessage, SnapshotPayload,
    Wanted,
};
use crate::wire::{self, Leadership};

/// The snapshots that are being sent and received.
#[derive(Default)]
pub(crate) struct SnapshotTransfers {
    sender: Option<SnapshotSender>,
    /// Whether a part, events or rows are being read. They may belong to a transfer that was given up.
    is_reading: bool,
    receiver: Option<SnapshotReceiver>,
    /// Whether received events or rows are being stored. They may belong to a transfer that was given up.
    is_storing: bool,
    /// The peer and the snapshot of each failure that was logged. A transfer that fails is repeated
    /// ten times a second.
    logged: BTreeSet<(NodeId, LogIndex)>,
}

impl SnapshotTransfers {
    /// Whether a follower still needs the entries after the snapshot that it is getting.
    pub(crate) const fn is_sending(&self) -> bool {
        self.sender.is_some()
    }

    /// The state of the snapshot that is being received, once it is complete.
    pub(crate) fn incoming(&self) -> Option<&StateMachine> {
        Some(&self.receiver.as_ref()?.contents()?.state)
    }

    /// Gives up a snapshot that this applied entry has overtaken. Returns whether no more data from before that
    /// entry can reach the disk.
    pub(crate) fn drop_older(&mut self, applied: LogIndex) -> bool {
        self.receiver.take_if(|it| it.position.index <= applied && !it.is_being_written());
        !self.is_storing && self.receiver.as_ref().is_none_or(|it| applied < it.position.index)
    }

    pub(crate) fn tick(&mut self, consensus: &mut Consensus, out: &mut Vec<Output>) {
        let Some(sender) = &mut self.sender else { return };
        match sender.tick() {
            SenderTick::Nothing => {}
            SenderTick::Ask => {
                let total = sender.total().unwrap_or_default();
                out.push(part_message(consensus, sender, total, Bytes::new()));
            }
            SenderTick::Failed(reason) => self.fail(consensus, reason),
        }
    }

    /// Starts a transfer that raft-rs needs, drops a transfer that it no longer needs, and requests
    /// the next part, events or rows. `state` is the applied state of this replica.
    pub(crate) fn settle(
        &mut self,
        state: &StateMachine,
        consensus: &mut Consensus,
        out: &mut Vec<Output>,
    ) {
        if let Some((to, position)) = consensus.take_wanted_snapshot() {
            self.sender = Some(SnapshotSender::new(to, position));
        }
        let Some(sender) = &mut self.sender else { return };
        if !consensus.awaits_snapshot(sender.to) {
            self.sender = None;
            consensus.snapshot_ended(None);
            return;
        }
        if self.is_reading {
            return;
        }
        let task = match (sender.take_request(), sender.next_read()) {
            (Some(Wanted::Events { topic, events }), _) => {
                let start =
                    state.retention().retained_start(topic).unwrap_or(Offset::new(u64::MAX));
                let trimmed = events.start..start.min(events.end);
                if !trimmed.is_empty() {
                    return out.push(to_follower(consensus, sender, 0, gap(topic, &trimmed)));
                }
                DiskTask::ReadEvents { topic, events, max_bytes: EVENTS_BYTES_MAX }
            }
            (Some(Wanted::Rows { start }), _) => {
                DiskTask::ExportRows { start, max_bytes: ROW_PAGE_BYTES_MAX }
            }
            (None, Some(at)) => DiskTask::ReadCheckpoint {
                index: sender.position.index,
                at,
                max_bytes: PART_BYTES_MAX,
            },
            (None, None) => return,
        };
        self.is_reading = true;
        out.push(Output::Run(task));
    }

    /// Sends the requested events or rows, or ends the transfer if they cannot be read.
    pub(crate) fn answer_read(
        &mut self,
        answer: Option<SnapshotPayload>,
        consensus: &mut Consensus,
        out: &mut Vec<Output>,
    ) {
        self.is_reading = false;
        let Some(sender) = &self.sender else { return };
        match answer {
            Some(answer) => out.push(to_follower(consensus, sender, 0, answer)),
            None => self.fail(consensus, "its events or rows cannot be read"),
        }
    }

    /// Sends a part that was read, or ends the transfer if it cannot be read.
    pub(crate) fn part_read(
        &mut self,
        index: LogIndex,
        at: u64,
        bytes: Option<Bytes>,
        total: u64,
        consensus: &mut Consensus,
        out: &mut Vec<Output>,
    ) {
        self.is_reading = false;
        let Some(sender) = self.sender.as_mut().filter(|it| it.position.index == index) else {
            return;
        };
        match sender.part_read(at, bytes.as_ref(), total) {
            Ok(true) => out.push(part_message(consensus, sender, at, bytes.unwrap_or_default())),
            Ok(false) => {}
            Err(reason) => self.fail(consensus, reason),
        }
    }

    fn fail(&mut self, consensus: &mut Consensus, reason: &'static str) {
        let Some(sender) = self.sender.take() else { return };
        let to = wire::node(sender.to);
        let index = sender.position.index;
        if self.is_first_failure(to, index) {
            tracing::warn!(%to, %index, reason, "snapshot transfer failed; it will be repeated");
        }
        consensus.snapshot_ended(Some(sender.to));
    }

    fn is_first_failure(&mut self, peer: NodeId, index: LogIndex) -> bool {
        self.logged.retain(|(_, logged)| index == *logged);
        self.logged.insert((peer, index))
    }

    pub(crate) fn message(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        consensus: &mut Consensus,
        out: &mut Vec<Output>,
    ) -> Result<(), Corruption> {
        let message = match snapshot_wire::decode(bytes) {
            Ok(message) => message,
            Err(malformed) => {
                tracing::warn!(%from, %malformed, "invalid message dropped");
                return Ok(());
            }
        };
        if message.from != from || message.to != consensus.node() || from == consensus.node() {
            return Ok(());
        }
        let is_it = |sender: &&mut SnapshotSender| {
            sender.to == u64::from(from.get()) && sender.position == message.position
        };
        match (&message.payload, self.sender.as_mut().filter(is_it)) {
            (&SnapshotPayload::Part { total, acked, ref bytes, is_voter }, _) => {
                consensus.check_snapshot_from(from, message.term, is_voter, acked)?;
                return self.receive_part(&message, total, bytes, consensus, out);
            }
            (SnapshotPayload::Events(file), _) => match ArchiveFile::parse(file.clone()) {
                Ok((_, blocks)) => self.receive_answer(
                    &message,
                    |fetch| fetch.events.received(blocks),
                    consensus,
                    out,
                ),
                Err(malformed) => tracing::warn!(%from, %malformed, "invalid message dropped"),
            },
            (SnapshotPayload::Rows(page), _) => match ExportedPage::decode(page.clone()) {
                Ok(page) => {
                    self.receive_answer(&message, |fetch| fetch.rows.received(page), consensus, out)
                }
                Err(malformed) => tracing::warn!(%from, %malformed, "invalid message dropped"),
            },
            (SnapshotPayload::Refused, Some(_)) => {
                self.fail(consensus, "the follower refused the snapshot")
            }
            (SnapshotPayload::Received, Some(sender)) => {
                sender.received(message.at);
                consensus.snapshot_received(sender.to, message.at);
            }
            (SnapshotPayload::Request(wanted), Some(sender)) => {
                sender.requested(wanted.clone());
                consensus.snapshot_received(sender.to, message.at);
            }
            (_, None) => {}
        }
        Ok(())
    }

    /// Passes an answer of the leader to the fetch, and goes on if `take` accepts it.
    fn receive_answer(
        &mut self,
        message: &SnapshotMessage,
        take: impl FnOnce(&mut Fetch) -> bool,
        consensus: &Consensus,
        out: &mut Vec<Output>,
    ) {
        let leader = Leadership { node: message.from.get().into(), term: message.term };
        let receiver = self
            .receiver
            .as_mut()
            .filter(|it| it.leader == leader && it.position == message.position);
        if receiver.and_then(SnapshotReceiver::fetch).is_some_and(take) {
            self.fetch(consensus, out);
        }
    }

    /// Continues the fetch if the received events or rows are durable. Otherwise the leader sends the snapshot again.
    pub(crate) fn stored(&mut self, is_ok: bool, consensus: &Consensus, out: &mut Vec<Output>) {
        self.is_storing = false;
        self.receiver.take_if(|receiver| !is_ok && receiver.fetch().is_some());
        self.fetch(consensus, out);
    }

    /// Continues the fetch: the store has taken a page, and needs the page at `next`.
    pub(crate) fn rows_imported(
        &mut self,
        needed: LogIndex,
        next: Option<Bytes>,
        consensus: &Consensus,
        out: &mut Vec<Output>,
    ) {
        if let Some(fetch) = self.receiver.as_mut().and_then(SnapshotReceiver::fetch) {
            fetch.rows.imported(needed, next);
        }
        self.stored(true, consensus, out);
    }

    /// Requests or stores the next events of the snapshot, then the next rows, and finally writes the snapshot.
    fn fetch(&mut self, consensus: &Consensus, out: &mut Vec<Output>) {
        let Some(receiver) = self.receiver.as_mut().filter(|_| !self.is_storing) else { return };
        let Leadership { node: leader, term } = receiver.leader;
        let position = receiver.position;
        let total = receiver.total();
        let Some(Fetch { events, rows }) = receiver.fetch() else { return };
        let at = total + events.n_received_bytes() + rows.n_received_bytes();
        let request = |wanted| {
            let from = consensus.node();
            let to = wire::node(leader);
            let payload = SnapshotPayload::Request(wanted);
            let request = SnapshotMessage { from, to, term, position, at, payload };
            Output::Send { to, bytes: snapshot_wire::encode(&request) }
        };
        let task = match events.next_step(&consensus.log().reader().archive()) {
            Some(FetchStep::Request(topic, events)) => {
                return out.push(request(Wanted::Events { topic, events }));
            }
            Some(FetchStep::Store(blocks)) => DiskTask::StoreEvents { blocks },
            None => match rows.next_step() {
                Some(RowStep::Request(start)) => return out.push(request(Wanted::Rows { start })),
                Some(RowStep::Store(task)) => task,
                None => {
                    let write = |checkpoint| Output::Run(DiskTask::WriteSnapshot { checkpoint });
                    return out.extend(receiver.fetched().map(write));
                }
            },
        };
        self.is_storing = true;
        out.push(Output::Run(task));
    }

    fn receive_part(
        &mut self,
        message: &SnapshotMessage,
        total: u64,
        bytes: &Bytes,
        consensus: &mut Consensus,
        out: &mut Vec<Output>,
    ) -> Result<(), Corruption> {
        let leader = Leadership { node: message.from.get().into(), term: message.term };
        let position = message.position;
        if message.term < consensus.term().get() {
            return Ok(());
        }
        if consensus.has_entry(position) {
            // The replica only needs to learn that this entry is committed.
            self.receiver = self.receiver.take().filter(SnapshotReceiver::is_being_written);
            consensus.commit_known_snapshot(leader, position);
            return Ok(());
        }
        let known = self.receiver.as_ref();
        if !known.is_some_and(|known| known.continues_with(leader.node, position, total)) {
            if known.is_some_and(SnapshotReceiver::is_being_written) {
                return Ok(());
            }
            self.receiver = Some(SnapshotReceiver::new(leader, position, total));
        }
        let Some(receiver) = &mut self.receiver else { return Ok(()) };
        receiver.leader = leader;
        let added = receiver.add_part(message.at, bytes);
        let at = receiver.n_received().unwrap_or(total);
        let payload = match added {
            Ok(()) => {
                if let Some(contents) = receiver.contents() {
                    consensus.check_history_of(message.from, &contents.consensus)?;
                }
                SnapshotPayload::Received
            }
            Err(reason) => {
                let index = position.index;
                if self.is_first_failure(message.from, index) {
                    tracing::warn!(from = %message.from, %index, reason, "snapshot refused");
                }
                SnapshotPayload::Refused
            }
        };
        if payload == SnapshotPayload::Refused {
            self.receiver = None;
        }
        let me = consensus.node();
        let term = message.term;
        let reply = SnapshotMessage { from: me, to: message.from, term, position, at, payload };
        out.push(Output::Send { to: message.from, bytes: snapshot_wire::encode(&reply) });
        self.fetch(consensus, out);
        self.restore(consensus);
        Ok(())
    }

    /// Gives the received snapshot to raft-rs, now that it is durable.
    pub(crate) fn written(&mut self, index: LogIndex, digest: u64, consensus: &mut Consensus) {
        let is_it = |it: &mut SnapshotReceiver| it.position.index == index && it.is_being_written();
        if let Some(receiver) = self.receiver.take_if(is_it) {
            self.receiver = Some(receiver.installed(digest));
            self.restore(consensus);
        }
    }

    /// Drops the received snapshot, which could not be written. The leader sends it again.
    pub(crate) fn write_failed(&mut self, index: LogIndex) {
        self.receiver.take_if(|it| it.position.index == index && it.is_being_written());
    }

    /// Gives a durable snapshot to raft-rs, as a message of the current leader. If the term is
    /// outdated, the first part from the next leader leads here again.
    fn restore(&mut self, consensus: &mut Consensus) {
        let Some(receiver) = &self.receiver else { return };
        let (Some(digest), Some(contents)) = (receiver.digest(), receiver.contents()) else {
            return;
        };
        if receiver.leader.term < consensus.term().get() {
            return;
        }
        if !consensus.restore(receiver.leader, receiver.position, &contents.consensus, digest) {
            self.receiver = None;
        }
    }

    /// Takes the state of the snapshot that raft-rs has accepted.
    pub(crate) fn take_restored(&mut self) -> Option<SnapshotContents> {
        self.receiver.take()?.into_contents()
    }
}

/// The answer for trimmed events: a gap at the first of these offsets, and at as many more as a gap can have.
fn gap(topic: TopicId, trimmed: &Range<Offset>) -> SnapshotPayload {
    let n_events = u32::try_from(trimmed.end.since(trimmed.start)).unwrap_or(u32::MAX);
    let offset_range = OffsetRange { topic, first: trimmed.start, n_events };
    let file = ArchiveFile::encode(&[Block::gap(offset_range, LogIndex::ZERO, 0, 0)]);
    SnapshotPayload::Events(file.bytes().clone())
}

fn part_message(consensus: &Consensus, sender: &SnapshotSender, at: u64, bytes: Bytes) -> Output {
    let total = sender.total().unwrap_or_default();
    let acked = consensus.acked(sender.to);
    let is_voter = consensus.is_voter(sender.to);
    to_follower(consensus, sender, at, SnapshotPayload::Part { total, acked, bytes, is_voter })
}

fn to_follower(
    consensus: &Consensus,
    sender: &SnapshotSender,
    at: u64,
    payload: SnapshotPayload,
) -> Output {
    let from = consensus.node();
    let to = wire::node(sender.to);
    let term = consensus.term().get();
    let message = SnapshotMessage { from, to, term, position: sender.position, at, payload };
    Output::Send { to, bytes: snapshot_wire::encode(&message) }
}
