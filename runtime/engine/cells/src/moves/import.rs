//! Stores the partitions that move to this cell, and answers the other messages of its channel of moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tidings_state_machine::{Incoming, IncomingPhase, StateMachine};
use tidings_types::cell::Channel;
use tidings_types::cell::moves::{MoveLoad, MoveRefused, Offer, Release};
use tidings_types::codec;
use tidings_types::layout::journal::{EndedJournalRef, RowKind};
use tidings_types::layout::transfer::{
    ImportStep, MoveCommand, MovedEvents, Record, RowChanges, batches,
};
use tidings_types::store::{KeyRange, MoveTable, StoreWrite, Table, successor};
use tokio::time::sleep;
use tracing::info;

use crate::link::{CellLink, LinkError, RETRY_PAUSE};
use crate::moves::arrivals::{Arrivals, SplitRecords};
use crate::moves::common::{MoveError, Pages, call, post, run as run_command};
use crate::receiving::{Reading, follow};
use crate::status::Part;
use crate::wire::{Envelope, Message, MoveMessage, MovePart, MoveReply};

/// The time without a new part after which the sender is asked whether it still runs the move.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same after an inquiry without an answer. The broker keeps each of them for a cell that is down.
const INQUIRY_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// How a move to this cell has ended without its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportEnd {
    /// This cell deletes its copy. If the sender returns with its log, it begins a new attempt.
    Dropped,
    /// The sender had released the partitions, so they belong to this cell.
    TakenOver,
}

/// Ends the move to this cell without its sender `from`, which may be gone for good. No partition gets a second owner
/// if the sender returns. If this cell has all parts, it reads the channels of the partitions, which can take long.
///
/// # Errors
/// If there is no such move, this cell has yet to read its channel of moves, or the broker does not answer.
pub async fn end_import(link: &CellLink, from: u16) -> Result<ImportEnd, MoveError> {
    let cell = link.cell.number;
    if !*link.has_read_moves.borrow() {
        return Err(MoveRefused::NotReady { cell }.into());
    }
    link.host.catch_up().await?;
    let incoming = link.read(|state| state.moves().table().incoming.clone()).await?;
    let incoming =
        incoming.filter(|it| it.from == from).ok_or(MoveRefused::NoMove { cell: from })?;
    let release = match incoming.phase {
        IncomingPhase::Copying | IncomingPhase::Prepared => None,
        IncomingPhase::Complete => find_release(link, &incoming).await?,
        IncomingPhase::Unpacking => return Ok(ImportEnd::TakenOver),
    };
    // It goes through the channel, where a restore finds it again.
    let message =
        release.map_or(MoveMessage::GiveUp { attempt: incoming.attempt }, MoveMessage::End);
    call(link, cell, message).await?;
    let coming = link.read(move |state| state.moves().coming_epochs(&incoming.epochs)).await?;
    Ok(if coming.is_empty() { ImportEnd::TakenOver } else { ImportEnd::Dropped })
}

/// The mark with which the sender has released the partitions. One is enough, as it is for a restore of the sender.
async fn find_release(link: &CellLink, incoming: &Incoming) -> Result<Option<Release>, LinkError> {
    let search = |partition| async move {
        let channel = Channel::Partition(partition);
        let extent = link.broker.extent(channel).await?;
        let mark = |Envelope { from, message }| match message {
            Message::Released(release)
                if release.to == link.cell.number && incoming.is_ended_by(from, &release) =>
            {
                Some(release)
            }
            _ => None,
        };
        link.search(channel, extent.oldest..extent.end, mark).await
    };
    let searches: Vec<_> = incoming.epochs.keys().copied().map(search).collect();
    Ok(try_join_all(searches).await?.into_iter().flatten().next())
}

/// Reads the channel, unpacks released partitions, and gives up the attempts that have ended. It never returns.
pub(crate) async fn run(link: &CellLink) {
    tokio::join!(read_channel(link), unpack_all(link), watch_sender(link));
}

async fn read_channel(link: &CellLink) {
    let channel = Channel::Moves(link.cell.number);
    let stored = || link.read(move |state| state.cells().link().cursor(channel).next);
    let mut readings = follow(link, channel, link.persist(Part::Import, stored).await);
    let mut backlog_end = None;
    while let Some(reading) = readings.next().await {
        match reading {
            Reading::Opened { backlog_end: end, .. } => {
                link.set_failure(Part::Import, None);
                backlog_end = end;
            }
            Reading::Failed { failure, .. } => {
                link.set_failure(Part::Import, Some(failure.to_string()));
                continue;
            }
            Reading::Arrived { arrival, .. } => {
                let next_offset = arrival.offset + 1;
                if let Some(Envelope { from, message: Message::Move { id, body } }) =
                    arrival.envelope
                {
                    let reply = Reception { link, from, next_offset }.answer(&body).await;
                    let reply = Message::Reply { id, body: codec::encode(&reply).into() };
                    // Without the reply, the other cell asks again.
                    _ = link.send(Channel::Cell(from), &reply).await;
                }
                backlog_end.take_if(|end| next_offset >= *end);
            }
        }
        if backlog_end.is_none() {
            link.has_read_moves.send_replace(true);
        }
    }
}

/// The handling of one message of the cell `from`.
#[derive(Clone, Copy)]
struct Reception<'a> {
    link: &'a CellLink,
    from: u16,
    next_offset: u64,
}

impl Reception<'_> {
    async fn answer(self, message: &MoveMessage) -> MoveReply {
        let link = self.link;
        loop {
            let error = match self.handle(message).await {
                Ok(reply) => {
                    link.set_failure(Part::Import, None);
                    return reply;
                }
                Err(error) => error,
            };
            // A restored cell reads moves again that have long ended, so nobody would repeat their messages.
            let is_needed = link.layout.borrow().is_recovering
                && matches!(message, MoveMessage::Begin { .. } | MoveMessage::Part { .. });
            if !is_needed && !error.is_unavailable() && !error.is_stale() {
                return match error {
                    MoveError::Refused(refused) => MoveReply::Refused(refused),
                    error => MoveReply::Blocked(error.to_string()),
                };
            }
            link.set_failure(Part::Import, Some(error.to_string()));
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn handle(self, message: &MoveMessage) -> Result<MoveReply, MoveError> {
        match message {
            MoveMessage::Offer { offer, load } => self.check(offer.clone(), load.clone()).await,
            MoveMessage::Begin { offer, attempt, began_ms, last_release } => {
                // A restored sender may not have told this cell yet.
                if let Some(release) = last_release {
                    self.end(release).await?;
                }
                self.begin(offer.clone(), *attempt, *began_ms).await
            }
            MoveMessage::Part { attempt, number, part } => {
                self.store(*attempt, *number, part).await
            }
            &MoveMessage::Probe { attempt } => {
                let incoming = self.incoming().await?.filter(|it| it.attempt == attempt);
                Ok(incoming.map_or(MoveReply::Lost, |it| MoveReply::Stored { next: it.next_part }))
            }
            MoveMessage::End(release) => self.end(release).await,
            MoveMessage::Inquiry { epochs } => self.tell(epochs.clone()).await,
            &MoveMessage::GiveUp { attempt } => {
                let incoming =
                    self.link.read(|state| state.moves().table().incoming.clone()).await?;
                if incoming
                    .is_some_and(|it| it.attempt == attempt && it.phase < IncomingPhase::Unpacking)
                {
                    run_command(self.link, MoveCommand::DropImport { attempt }).await?;
                }
                Ok(MoveReply::Lost)
            }
        }
    }

    /// The present attempt, if it is one of the sender.
    async fn incoming(self) -> Result<Option<Arc<Incoming>>, MoveError> {
        let incoming = self.link.read(|state| state.moves().table().incoming.clone()).await?;
        Ok(incoming.filter(|it| it.from == self.from))
    }

    async fn check(self, offer: Offer, load: MoveLoad) -> Result<MoveReply, MoveError> {
        let cell = self.link.cell.number;
        let spare_bytes = self.link.host.spare_bytes();
        let checked = self.link.read(move |state| {
            let is_busy =
                |it: &Arc<Incoming>| it.from != offer.from || it.phase == IncomingPhase::Unpacking;
            if state.cells().link().recovery.is_some() {
                return Err(MoveRefused::NotReady { cell });
            } else if state.moves().table().incoming.as_ref().is_some_and(is_busy) {
                return Err(MoveRefused::Busy { cell });
            }
            let coming = state.moves().coming_epochs(&offer.epochs);
            if let Some(&partition) = offer.epochs.keys().find(|it| !coming.contains_key(*it)) {
                return Err(MoveRefused::NotOwned { cell: offer.from, partition });
            }
            state.moves().translate_offer(&offer)?;
            state.moves().check_handlers(&load)?;
            state.moves().check_renames(&offer, &load)?;
            state.moves().check_retention(&load)?;
            state.moves().check_capacity(&load, spare_bytes)
        });
        checked.await??;
        Ok(MoveReply::Accepted)
    }

    async fn begin(
        self,
        mut offer: Offer,
        attempt: u64,
        began_ms: u64,
    ) -> Result<MoveReply, MoveError> {
        let Self { link, from, next_offset } = self;
        let epochs = offer.epochs.clone();
        let (coming, incoming, is_recovering) = link
            .read(move |state| {
                let is_recovering = state.cells().link().recovery.is_some();
                (
                    state.moves().coming_epochs(&epochs),
                    state.moves().table().incoming.clone(),
                    is_recovering,
                )
            })
            .await?;
        if coming.is_empty() {
            return Ok(MoveReply::Done);
        }
        if let Some(known) = incoming {
            if known.from == from && known.attempt == attempt {
                return Ok(MoveReply::Stored { next: known.next_part });
            } else if known.from == from && known.attempt > attempt {
                return Ok(MoveReply::Lost);
            } else if known.phase == IncomingPhase::Unpacking {
                return Err(MoveRefused::Busy { cell: link.cell.number }.into());
            } else if known.from != from && known.phase == IncomingPhase::Complete {
                // Its sender may have released it, and would have no other copy after a restore.
                return Ok(MoveReply::Refused(MoveRefused::Busy { cell: link.cell.number }));
            }
            // Otherwise the last beginning in the channel wins, so that a restored cell decides the same again.
            run_command(link, MoveCommand::DropImport { attempt: known.attempt }).await?;
        }
        loop {
            let coming = coming.clone();
            let are_clean = move |state: &StateMachine| {
                state
                    .moves()
                    .vacated_partitions()
                    .iter()
                    .all(|partition| !coming.contains_key(partition))
            };
            if link.read(are_clean).await? {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        offer.is_frozen |= is_recovering;
        run_command(link, MoveCommand::BeginImport { offer, attempt, began_ms, next_offset })
            .await?;
        Ok(MoveReply::Stored { next: 0 })
    }

    async fn store(
        self,
        attempt: u64,
        number: u64,
        part: &MovePart,
    ) -> Result<MoveReply, MoveError> {
        let Self { link, from, next_offset } = self;
        let current = current(link).await?;
        let current =
            current.filter(|it| it.incoming.from == from && it.incoming.attempt == attempt);
        let Some(CurrentImport { incoming, arrivals }) = current else {
            return Ok(MoveReply::Lost);
        };
        if number != incoming.next_part || incoming.phase >= IncomingPhase::Complete {
            return Ok(MoveReply::Stored { next: incoming.next_part });
        }
        drop(incoming);
        let step = match part.clone() {
            MovePart::Rows(writes) => {
                let writes = writes.into_iter().filter_map(|it| arrivals.write(it)).collect();
                ImportStep::Rows(measure(link, writes).await?)
            }
            MovePart::History(events) => {
                ImportStep::History(arrivals.split(events.into_iter().map(Record::Event)).events)
            }
            MovePart::Prepare => ImportStep::Prepare,
            MovePart::Complete => ImportStep::Complete,
        };
        run_command(link, MoveCommand::Import { attempt, number, step, next_offset }).await?;
        Ok(MoveReply::Stored { next: number + 1 })
    }

    async fn end(self, release: &Release) -> Result<MoveReply, MoveError> {
        let Self { link, from, .. } = self;
        let incoming = link.read(|state| state.moves().table().incoming.clone()).await?;
        // This cell passes on the mark of a sender that is gone.
        let from =
            incoming.as_ref().filter(|_| from == link.cell.number).map_or(from, |it| it.from);
        if incoming.is_some_and(|it| it.is_ended_by(from, release)) {
            run_command(link, MoveCommand::EndImport { from, release: release.clone() }).await?;
            info!(from, n_partitions = release.epochs.len(), "partitions have moved to this cell");
            return Ok(MoveReply::Done);
        }
        let epochs = release.epochs.clone();
        let coming = link.read(move |state| state.moves().coming_epochs(&epochs)).await?;
        Ok(if coming.is_empty() { MoveReply::Done } else { MoveReply::Lost })
    }

    /// Tells the cell that has an attempt for these partitions what has become of the move.
    async fn tell(self, epochs: BTreeMap<u16, u32>) -> Result<MoveReply, MoveError> {
        let Self { link, from: to, .. } = self;
        link.host.catch_up().await?;
        let moves = link.read(|state| state.moves().table().clone()).await?;
        let has_all = |all: &BTreeMap<u16, u32>| {
            epochs.iter().all(|(partition, epoch)| all.get(partition) == Some(epoch))
        };
        if moves.outgoing.as_ref().is_some_and(|it| it.to == to && has_all(&it.epochs)) {
            return Ok(MoveReply::Accepted);
        }
        let release = moves.releases.get(&to).filter(|it| has_all(&it.epochs));
        let Some(release) = release else { return Ok(MoveReply::Lost) };
        // It goes through the channel, where a restore of that cell finds it again.
        post(link, to, MoveMessage::End(release.clone())).await?;
        Ok(MoveReply::Done)
    }
}

/// The move to this cell, and the translation of its records, as of the same moment.
struct CurrentImport {
    incoming: Arc<Incoming>,
    arrivals: Arrivals,
}

async fn current(link: &CellLink) -> Result<Option<CurrentImport>, MoveError> {
    let cell = link.cell;
    let query = move |state: &StateMachine| {
        let incoming = state.moves().table().incoming.clone()?;
        let arrivals = Arrivals::new(state, cell, &incoming);
        Some(CurrentImport { incoming, arrivals })
    };
    Ok(link.read(query).await?)
}

/// Adds up the keyed state and the ended journals that writes replace, which the state machine cannot read.
async fn measure(link: &CellLink, writes: Vec<StoreWrite>) -> Result<RowChanges, MoveError> {
    let mut keys = BTreeMap::<Table, BTreeSet<Bytes>>::new();
    let mut changes = RowChanges::default();
    let ended_journals = RowKind::all_ended();
    // Only the last write of a row matters.
    for write in writes.into_iter().rev() {
        let is_counted = match write.table() {
            Table::State(_) => true,
            Table::Steps(_) => ended_journals.contains(write.first_key()),
            _ => false,
        };
        if !is_counted || keys.entry(write.table()).or_default().insert(write.first_key().clone()) {
            changes.writes.push(write);
        }
    }
    changes.writes.reverse();
    for (table, keys) in keys {
        let keys: Vec<_> = keys.into_iter().collect();
        let rows = link.host.get_rows(table, keys.clone()).await?;
        for (key, row) in keys.iter().zip(rows) {
            let Some(row) = row else { continue };
            if let Table::State(group) = table {
                changes.replaced.entry(group).or_default().add_row(key, &row);
            } else if let Table::Steps(group) = table
                && let Ok(Some(ended)) = EndedJournalRef::of_row(key, &row)
            {
                changes.replaced_journals.push((group, ended));
            }
        }
    }
    Ok(changes)
}

async fn unpack_all(link: &CellLink) {
    loop {
        let is_released = |phase| phase == IncomingPhase::Unpacking;
        let known =
            link.until(|it| it.incoming.is_some_and(|it| is_released(it.phase))).await.incoming;
        link.persist(Part::Unpacking, || unpack(link)).await;
        link.until(|it| it.incoming != known).await;
    }
}

/// Applies the staged records of released partitions.
async fn unpack(link: &CellLink) -> Result<(), MoveError> {
    let current = current(link).await?.filter(|it| it.incoming.phase == IncomingPhase::Unpacking);
    let Some(CurrentImport { incoming, arrivals }) = current else { return Ok(()) };
    let attempt = incoming.attempt;
    let mut after = incoming.unpacked.clone();
    drop(incoming);
    let keys = KeyRange { start: successor(&after), end: None };
    let mut pages = Pages::new(Table::Move(MoveTable::Staged), keys);
    while let Some(rows) = pages.next(link).await? {
        for batch in batches(rows, |(_, value)| value.len()) {
            let through = batch.last().map(|(key, _)| key.clone()).expect("no batch is empty");
            let records = batch.iter().map(|(_, value)| codec::decode::<Record>(value));
            let SplitRecords { events, others: records } =
                arrivals.split(records.collect::<Result<Vec<_>, _>>()?);
            let command =
                MoveCommand::Unpack { attempt, after, through: through.clone(), records, events };
            run_command(link, command).await?;
            link.set_failure(Part::Unpacking, None);
            after = through;
        }
    }
    let events = MovedEvents::default();
    let end =
        MoveCommand::Unpack { attempt, after, through: Bytes::new(), records: Vec::new(), events };
    run_command(link, end).await
}

/// Asks the sender of an attempt that has stalled. So an abort or a restore there needs no message of its own.
async fn watch_sender(link: &CellLink) {
    let mut interval = INQUIRY_INTERVAL;
    let mut before = None;
    _ = link.has_read_moves.subscribe().wait_for(|has_read| *has_read).await.is_ok();
    loop {
        link.until(|it| it.incoming.is_some_and(|it| it.phase < IncomingPhase::Unpacking)).await;
        sleep(interval).await;
        let Ok(Some(incoming)) = link.read(|state| state.moves().table().incoming.clone()).await
        else {
            continue;
        };
        let now = Some((incoming.attempt, incoming.next_part));
        if before != now || incoming.phase == IncomingPhase::Unpacking {
            before = now;
            continue;
        }
        let inquiry = MoveMessage::Inquiry { epochs: incoming.epochs.clone() };
        let reply = call(link, incoming.from, inquiry).await;
        interval =
            if reply.is_ok() { INQUIRY_INTERVAL } else { INQUIRY_INTERVAL_MAX.min(interval * 2) };
        match reply {
            // It goes through the channel, where a restore finds it again. If it is lost, the next inquiry repeats it.
            Ok(MoveReply::Lost) => {
                _ = post(link, link.cell.number, MoveMessage::GiveUp { attempt: incoming.attempt })
                    .await;
            }
            Ok(MoveReply::Done) => report_if_incomplete(link, incoming.attempt).await,
            _ => {}
        }
    }
}

/// Tells operators if an attempt lacks parts, although its sender has ended the move.
async fn report_if_incomplete(link: &CellLink, attempt: u64) {
    let incoming = link.read(|state| state.moves().table().incoming.clone()).await.ok().flatten();
    let incomplete =
        incoming.filter(|it| it.attempt == attempt && it.phase < IncomingPhase::Complete);
    if let Some(Incoming { from, .. }) = incomplete.as_deref() {
        link.report_loss(format!(
            "This cell was restored, and the broker no longer has all the data for the \
             partitions that cell {from} has since moved here. No cell handles them. Restore a \
             later backup of this cell."
        ));
    }
}
