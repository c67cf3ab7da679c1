//! Drives the move of partitions away from this cell.
//!
//! Only the phase is in the log. What was copied is known to one attempt alone, so a new leader begins a new attempt.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tidings_state_machine::{Outgoing, OutgoingPhase, StateMachine};
use tidings_types::cell::Channel;
use tidings_types::cell::moves::{MoveLoad, MoveRefused, Offer, Release};
use tidings_types::codec;
use tidings_types::effect::Refused;
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::layout::transfer::{ExportStep, MoveCommand, Rank, Record, Selection, batches};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::store::{KeyRange, MoveTable, StoreWrite, Table};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::answer_rows::load_answers;
use crate::host::HostError;
use crate::link::{CellLink, RETRY_PAUSE};
use crate::moves::arrivals::Erased;
use crate::moves::asks::NamedAsks;
use crate::moves::common::{MoveError, Pages, call, commit, make_offer, run as run_command};
use crate::moves::history::History;
use crate::moves::stream::Stream;
use crate::status::Part;
use crate::wire::{Message, MoveMessage, MovePart, MoveReply};

/// How often the journal is sent during a long copy, and the progress is committed.
const TEND_INTERVAL: Duration = Duration::from_millis(500);
/// The duration of a round up to which the next one fits into the pause of the keys.
const QUICK_ROUND: Duration = Duration::from_millis(200);
/// The slower rounds after which the partitions are frozen nevertheless, because the load does not allow a quick one.
const SLOW_ROUNDS_MAX: u32 = 16;
/// The open events that can be taken well within the pause of the keys.
const SMALL_BACKLOG_EVENTS: usize = 10_000;
/// The time in which a larger backlog has to shrink by a tenth, or the move no longer waits for it.
const BACKLOG_INTERVAL: Duration = Duration::from_secs(1);
/// How long the handlers may go on with the events of frozen partitions.
const GRACE: Duration = Duration::from_millis(200);
const GRACE_POLL: Duration = Duration::from_millis(10);

/// Drives one move after the other. It never returns.
pub(crate) async fn run(link: &CellLink) {
    loop {
        let known = link.until(|layout| layout.outgoing.is_some()).await.outgoing;
        let driving = async {
            link.persist(Part::Export, || drive(link)).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            _ = link.until(|layout| layout.outgoing != known) => {}
            () = driving => {}
        }
        link.set_failure(Part::Export, None);
    }
}

/// Brings the outgoing move to its end.
async fn drive(link: &CellLink) -> Result<(), MoveError> {
    link.host.catch_up().await?;
    let Some(outgoing) = link.read(|state| state.moves().table().outgoing.clone()).await? else {
        return Ok(());
    };
    if outgoing.phase == OutgoingPhase::Released && hand_over(link, outgoing.to).await? {
        return Ok(());
    }
    let mut export = Export::begin(link, outgoing.phase).await?;
    export.copy().await?;
    // This keeps the second flush, during which the keys pause, short.
    link.flush().await?;
    export.freeze().await?;
    export.send_rest().await?;
    // After a restore, this cell could not emit again what the handlers of released keys have emitted.
    link.flush().await?;
    export.step(ExportStep::Release).await?;
    if hand_over(link, outgoing.to).await? { Ok(()) } else { Err(MoveError::Lost(outgoing.to)) }
}

/// Tells the receiver that the released partitions are its own, and ends the move. `false`: it lacks their data.
async fn hand_over(link: &CellLink, to: u16) -> Result<bool, MoveError> {
    link.host.catch_up().await?;
    let release = link.read(move |state| state.moves().table().releases.get(&to).cloned()).await?;
    let release = release.ok_or(HostError::Refused(Refused::CellChanged))?;
    // The marks come first, or a restore of this cell could lead to two owners.
    let mark = Message::Released(release.clone());
    let channels = release.epochs.keys().map(|&partition| Channel::Partition(partition));
    try_join_all(channels.map(|channel| link.send(channel, &mark))).await?;
    let attempt = release.attempt;
    let n_partitions = release.epochs.len();
    if call(link, to, MoveMessage::End(release)).await? != MoveReply::Done {
        return Ok(false);
    }
    info!(to, n_partitions, "partitions have moved to another cell");
    run_command(link, MoveCommand::Export { attempt, step: ExportStep::Finish }).await?;
    Ok(true)
}

/// What a new attempt begins with.
struct Prospect {
    to: u16,
    offer: Offer,
    began_ms: u64,
    last_attempt: u64,
    last_release: Option<Release>,
}

impl Prospect {
    fn of(state: &StateMachine, from: u16) -> Result<Self, MoveRefused> {
        let moves = state.moves().table();
        let outgoing = moves.outgoing.as_ref().ok_or(MoveRefused::NoMove { cell: from })?;
        // Only this cell can leave out the events that its handlers emit again.
        if state.cells().link().recovery.is_some() && outgoing.phase < OutgoingPhase::Released {
            return Err(MoveRefused::NotReady { cell: from });
        }
        let is_frozen = outgoing.phase > OutgoingPhase::Copying;
        let catalog = if is_frozen { (*outgoing.catalog).clone() } else { state.moves().catalog() };
        Ok(Self {
            to: outgoing.to,
            offer: Offer {
                from,
                version: state.version(),
                epochs: outgoing.epochs.clone(),
                catalog,
                is_frozen,
            },
            began_ms: outgoing.began_ms,
            last_attempt: moves.last_attempt,
            last_release: moves.releases.get(&outgoing.to).cloned(),
        })
    }
}

/// One attempt.
struct Export<'a> {
    link: &'a CellLink,
    attempt: u64,
    /// The move at the beginning of the attempt.
    outgoing: Arc<Outgoing>,
    stream: Stream<'a>,
    history: History,
    /// The position of the first row of the journal that was not sent.
    journal_next: u64,
    tend_at: Instant,
}

impl<'a> Export<'a> {
    /// Fails if an earlier leader has taken the move beyond `phase` meanwhile. If it has released the partitions, a
    /// new attempt would make the receiver drop the copy that now counts.
    async fn begin(link: &'a CellLink, phase: OutgoingPhase) -> Result<Self, MoveError> {
        let from = link.cell.number;
        let Prospect { to, offer, began_ms, last_attempt, last_release } =
            link.read(move |state| Prospect::of(state, from)).await??;
        make_offer(link, to, offer.clone(), MoveLoad::default()).await?;
        let attempt = link.host.wall_ms().max(last_attempt + 1);
        run_command(link, MoveCommand::BeginExport { attempt, catalog: offer.catalog.clone() })
            .await?;
        link.host.catch_up().await?;
        let outgoing = link.read(|state| state.moves().table().outgoing.clone()).await?;
        let outgoing = outgoing.filter(|it| {
            it.attempt == Some(attempt) && it.epochs == offer.epochs && it.phase == phase
        });
        let outgoing = outgoing.ok_or(HostError::Refused(Refused::CellChanged))?;

        let begin = MoveMessage::Begin { offer, attempt, began_ms, last_release };
        loop {
            match call(link, to, begin.clone()).await {
                Ok(MoveReply::Stored { next: 0 }) => break,
                Ok(_) => return Err(MoveError::Lost(to)),
                // The receiver may need a while to delete the rows of an earlier attempt.
                Err(error @ MoveError::Link(_)) => {
                    link.set_failure(Part::Export, Some(error.to_string()))
                }
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
        link.set_failure(Part::Export, None);
        let partitions = outgoing.epochs.keys().copied().collect();
        let taken = read_taken(link).await?;
        Ok(Self {
            link,
            attempt,
            stream: Stream::new(link, to, attempt),
            history: History::new(link, Arc::clone(&outgoing.catalog), partitions, taken, false)
                .await?,
            outgoing,
            journal_next: 0,
            tend_at: Instant::now() + TEND_INTERVAL,
        })
    }

    async fn step(&mut self, step: ExportStep) -> Result<(), MoveError> {
        commit(self.link, Part::Export, MoveCommand::Export { attempt: self.attempt, step }).await
    }

    /// Copies the rows and the history, until the rest is small.
    async fn copy(&mut self) -> Result<(), MoveError> {
        let outgoing = Arc::clone(&self.outgoing);
        for &group in outgoing.catalog.groups.keys() {
            for table in
                [Table::State, Table::Entries, Table::Timers, Table::Steps, Table::DeadLetters]
            {
                self.copy_table(table(group)).await?;
            }
        }
        if outgoing.phase > OutgoingPhase::Copying {
            return Ok(());
        }
        let mut n_slow_rounds = 0;
        let mut last_backlog = usize::MAX;
        loop {
            let began = Instant::now();
            self.round(false).await?;
            self.stream.flush().await?;
            let backlog = self.history.n_waiting();
            let is_shrinking = backlog > SMALL_BACKLOG_EVENTS && backlog < last_backlog / 10 * 9;
            if is_shrinking || !self.history.has_scanned_all() {
                let reason =
                    format!("the move waits for the services to handle {backlog} or more events");
                self.link.set_failure(Part::Export, Some(reason));
                last_backlog = backlog;
                sleep(BACKLOG_INTERVAL).await;
            } else if began.elapsed() > QUICK_ROUND && n_slow_rounds < SLOW_ROUNDS_MAX {
                n_slow_rounds += 1;
            } else {
                break;
            }
        }
        self.stream.send(MovePart::Prepare).await?;
        self.stream.flush().await
    }

    /// Sends the rows of the moving keys. They change meanwhile, but the journal has each write since the first page.
    async fn copy_table(&mut self, table: Table) -> Result<(), MoveError> {
        let outgoing = Arc::clone(&self.outgoing);
        let selection = selection(self.link, &outgoing);
        let mut pages = Pages::new(table, KeyRange::ALL);
        while let Some(rows) = pages.next(self.link).await? {
            for (key, value) in rows {
                if let Some(write) = selection.for_receiver(&StoreWrite::Put { table, key, value })
                {
                    self.stream.write(write).await?;
                }
            }
            self.tend().await?;
        }
        Ok(())
    }

    /// Sends the history and the journal as far as they go now.
    async fn round(&mut self, is_frozen: bool) -> Result<(), MoveError> {
        self.history.begin_round(self.link).await?;
        while let Some(events) = self.history.next(self.link, is_frozen).await? {
            for batch in batches(events, codec::encoded_bytes) {
                self.stream.send(MovePart::History(batch)).await?;
            }
            self.tend().await?;
        }
        self.tend().await?;
        self.send_journal().await
    }

    /// Keeps the journal short and the progress current.
    async fn tend(&mut self) -> Result<(), MoveError> {
        if Instant::now() < self.tend_at {
            return Ok(());
        }
        self.send_journal().await?;
        let n_copied_bytes = self.stream.n_confirmed_bytes;
        self.step(ExportStep::Progress { journal_start: self.journal_next, n_copied_bytes })
            .await?;
        self.tend_at = Instant::now() + TEND_INTERVAL;
        Ok(())
    }

    async fn send_journal(&mut self) -> Result<(), MoveError> {
        let stale = || MoveError::from(HostError::Refused(Refused::CellChanged));
        let end = self.current().await?.journal.end;
        if end <= self.journal_next {
            return Ok(());
        }
        let key = |position: u64| Bytes::copy_from_slice(&position.to_be_bytes());
        let keys = KeyRange { start: key(self.journal_next), end: Some(key(end)) };
        let mut pages = Pages::new(Table::Move(MoveTable::Journal), keys);
        while let Some(rows) = pages.next(self.link).await? {
            for (_, value) in rows {
                self.journal_next += value.len() as u64;
                for write in codec::decode::<Vec<StoreWrite>>(&value)? {
                    self.stream.write(write).await?;
                }
            }
        }
        if self.journal_next == end { Ok(()) } else { Err(stale()) }
    }

    /// The move, if this is still its attempt.
    async fn current(&mut self) -> Result<Arc<Outgoing>, HostError> {
        let outgoing = self.link.read(|state| state.moves().table().outgoing.clone()).await?;
        outgoing.filter(|it| it.attempt == Some(self.attempt)).ok_or(Refused::CellChanged.into())
    }

    /// Stops the partitions, and takes all that is left of them out of the replicated state.
    async fn freeze(&mut self) -> Result<(), MoveError> {
        self.step(ExportStep::Freeze).await?;
        // The next round must see each event from before the freeze, also if this node no longer leads.
        self.link.host.catch_up().await?;
        let deadline = Instant::now() + GRACE;
        self.round(true).await?;
        while self.history.n_waiting() > 0 && Instant::now() < deadline {
            sleep(GRACE_POLL).await;
            self.round(true).await?;
        }
        // The newest come first, so no handler gets an event whose predecessor is taken.
        while let Some(events) = self.history.take(self.link).await? {
            self.step(ExportStep::Take(events)).await?;
        }
        loop {
            self.step(ExportStep::Seal).await?;
            if self.current().await?.phase >= OutgoingPhase::Sealed {
                return Ok(());
            }
            let reason = "the move waits for the queued requests of asks".to_owned();
            let has_queue =
                self.link.read(|state| state.asks().with_queue().next().is_some()).await?;
            if has_queue {
                self.link.set_failure(Part::Export, Some(reason));
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Sends what the freeze has left, and waits until the receiver has it all.
    async fn send_rest(&mut self) -> Result<(), MoveError> {
        let link = self.link;
        self.send_journal().await?;
        let outgoing = Arc::clone(&self.outgoing);
        let erased = Erased {
            keys: link.read(|state| state.erasures().erased_keys()).await?,
            began_ms: outgoing.began_ms,
            catalog: Arc::clone(&outgoing.catalog),
        };
        let mut asks = NamedAsks::new(&outgoing.catalog);
        let mut pages = Pages::new(Table::Move(MoveTable::Taken), KeyRange::ALL);
        while let Some(rows) = pages.next(link).await? {
            for (key, mut value) in rows {
                let mut record = codec::decode(&value)?;
                if let Record::Event(moved) = &mut record
                    && moved.fate.answer.is_some()
                {
                    load_answers(&*link.host, vec![&mut moved.fate]).await?;
                    value = codec::encode(&record).into();
                }
                if !erased.has(&record) {
                    asks.note(&record);
                    let table = Table::Move(MoveTable::Staged);
                    self.stream.write(StoreWrite::Put { table, key, value }).await?;
                }
            }
        }
        for (topic, group) in asks.groups.clone() {
            let table = Table::DeadLetters(group);
            let mut pages = Pages::new(table, DeadLetterKey::range_from(topic, Offset::ZERO));
            while let Some(rows) = pages.next(link).await? {
                for (key, value) in rows {
                    let staged = selection(link, &outgoing).for_receiver(&StoreWrite::Put {
                        table,
                        key,
                        value,
                    });
                    if let Some(StoreWrite::Put { value, .. }) = staged {
                        asks.note(&codec::decode(&value)?);
                    }
                }
            }
        }
        asks.send(link, &mut self.stream).await?;
        self.stream.send(MovePart::Complete).await?;
        self.stream.flush().await
    }
}

fn selection<'a>(link: &CellLink, outgoing: &'a Outgoing) -> Selection<'a> {
    Selection { cell: link.cell, epochs: &outgoing.epochs, catalog: &outgoing.catalog }
}

/// The events that earlier attempts have taken. They are settled, but they are no history.
async fn read_taken(link: &CellLink) -> Result<BTreeSet<TopicOffset>, MoveError> {
    let mut taken = BTreeSet::new();
    let keys = KeyRange::with_prefix(Rank::Event.key(&[]));
    let mut pages = Pages::new(Table::Move(MoveTable::Taken), keys);
    while let Some(rows) = pages.next(link).await? {
        for (_, value) in rows {
            if let Record::Event(moved) = codec::decode(&value)? {
                taken.insert(moved.position);
            }
        }
    }
    Ok(taken)
}

/// Settles the open events of the partitions that a restored cell has released since its backup, before its groups run.
pub(crate) async fn disown(link: &CellLink, releases: Vec<Release>) -> Result<(), HostError> {
    let (catalog, partitions) = link
        .read(move |state| {
            let is_in_doubt =
                state.cells().link().recovery.as_ref().is_some_and(|it| it.ends.is_none());
            let releases = releases.iter().filter(|_| is_in_doubt);
            let partitions =
                releases.flat_map(|it| state.moves().coming_epochs(&it.epochs).into_keys());
            (state.moves().catalog(), partitions.collect::<BTreeSet<_>>())
        })
        .await?;
    if partitions.is_empty() {
        return Ok(());
    }
    let mut history =
        History::new(link, Arc::new(catalog), partitions, BTreeSet::new(), true).await?;
    history.begin_round(link).await?;
    while history.next(link, true).await?.is_some() {
        while let Some(events) = history.take(link).await? {
            link.run(MoveCommand::Disown { events }.into()).await?;
        }
    }
    Ok(())
}
