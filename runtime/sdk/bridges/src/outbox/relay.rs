//! The rounds of a relay on one connection: collect, read, publish or park, and at times count and clean up.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_api::time_text;
use tidings_node::handle::NodeHandle;
use tidings_types::effect::Refused;
use tidings_types::event::EventTiming;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::offset::LogIndex;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::backoff::wall_ms;
use crate::outbox::batch;
use crate::outbox::database::{Database, Table, are_all};
use crate::outbox::erased::Erased;
use crate::outbox::failure::Failure;
use crate::outbox::floor::Floor;
use crate::outbox::progress::{Progress, RowQueue};
use crate::outbox::row::{Row, position_text};
use crate::outbox::settings::Outbox;

/// The pause after the last rows. It doubles while the outbox stays empty, up to `poll_interval`.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The fewest rows of a round after which the next round follows at once. After a round with fewer rows, the relay
/// pauses, so that a commit of the relay serves many commits of the writers.
const BUSY_ROWS_MIN: usize = 200;
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The largest fraction of the time that counting a large backlog takes.
const COUNT_FRACTION: u32 = 20;
const CLEAN_INTERVAL: Duration = Duration::from_secs(2);
/// The largest fraction of the time that the clean-up takes. It passes over the deleted rows that an old snapshot
/// keeps.
const CLEAN_FRACTION: u32 = 50;
/// The batches of parked rows in each round. With more than one, they catch up with an outbox that is busy.
const PARKED_BATCHES_MAX: usize = 4;
/// The parked queues whose rows share a batch.
const PARKED_QUEUES_MAX: usize = 100;
/// The topics that the warning about parked rows names.
const NAMED_TOPICS_MAX: usize = 3;
pub(super) const PARKED_WARNING: &str = "parked";

pub(super) struct Relay<'a> {
    outbox: &'a Outbox,
    node: &'a NodeHandle,
    database: Database<'a>,
    progress: Progress,
    floor: Floor,
    /// The entry up to which erased rows are deleted, as the database has noted it before the rows of this round were
    /// read. Only later erasures can cover them.
    erased_through: Option<LogIndex>,
    /// The rows that the rate has let through, but that no batch has stored. The next batch need not count them.
    n_admitted: usize,
    /// An estimate of the rows that are not published.
    lag: u64,
    count_at: Instant,
    clean_at: Instant,
}

/// Connects to the database of an outbox in the name of this cluster.
pub(super) async fn connect<'a>(
    outbox: &'a Outbox,
    node: &NodeHandle,
) -> Result<Database<'a>, Failure> {
    let ancestor = node
        .read_state(|state| state.restore().restored_from().map(|(cluster, _)| cluster.to_owned()));
    let ancestor = ancestor.await.map_err(CommandError::from)?;
    Ok(Database::connect(outbox, &node.cluster_id(), ancestor.as_deref()).await?)
}

impl<'a> Relay<'a> {
    pub(super) async fn start(outbox: &'a Outbox, node: &'a NodeHandle) -> Result<Self, Failure> {
        let database = connect(outbox, node).await?;
        // In this order, the clean-up of another relay cannot look like a loss.
        let deleted_through = database.deleted_through().await?;
        let progress = Progress::decode(&node.source(&outbox.source).await?)?;
        info!(outbox = outbox.name, published = progress.published(), "the relay has connected");
        let floor = Floor::new();
        let now = Instant::now();
        let mut relay = Self {
            outbox,
            node,
            database,
            progress,
            floor,
            erased_through: None,
            n_admitted: 0,
            lag: 0,
            count_at: now,
            clean_at: now,
        };
        relay.warn_of_parked_rows();
        if relay.progress.complete_through() < deleted_through {
            relay.skip_deleted(deleted_through).await?;
        }
        Ok(relay)
    }

    pub(super) async fn run(&mut self) -> Result<Infallible, Failure> {
        // A connection alone ends no failure: behind a lock, each attempt connects and then waits until its deadline.
        self.round().await?;
        self.outbox.status.connected(wall_ms());
        let mut pause = PAUSE_MIN;
        loop {
            let n_flushes = self.outbox.flushes.n_requested();
            let n_rows = self.round().await?;
            self.clean_up().await?;
            pause = if n_rows == 0 { 2 * pause } else { PAUSE_MIN };
            pause = pause.min(self.outbox.config.poll_interval);
            if n_rows < BUSY_ROWS_MIN {
                // Only a flush ends the pause early, and no series of them can keep the database busy.
                let shortest = pause.min(PAUSE_MIN);
                sleep(shortest).await;
                if pause > shortest {
                    let flush = self.outbox.flushes.requested_after(n_flushes);
                    let _ = timeout(pause - shortest, flush).await;
                }
            }
        }
    }

    /// The rows that are known to wait, if there are any.
    pub(super) fn backlog(&self) -> Option<u64> {
        (self.lag > 0).then_some(self.lag)
    }

    /// Publishes or parks the first rows, and returns the number of rows that it has dealt with.
    async fn round(&mut self) -> Result<usize, Failure> {
        let n_flushes = self.outbox.flushes.n_requested();
        let look = self.database.look(self.floor.seq(), self.progress.published()).await?;
        if !look.has_rows {
            self.finish_flushes(n_flushes);
        }
        self.erased_through = look.erased_through;
        self.floor.follow_sequence(look.sequence_file);
        self.floor.maintain(&self.database).await?;
        if !look.has_rows && self.progress.parked().next().is_none() {
            self.set_lag(0);
            return Ok(0);
        }
        self.count_lag().await?;
        let mut n_rows = 0;
        for _ in 0..PARKED_BATCHES_MAX {
            n_rows += self.publish_parked().await?;
        }
        if look.has_rows {
            n_rows += self.publish_new().await?;
        }
        Ok(n_rows)
    }

    /// Publishes the first new rows, and parks those whose topic has no capacity. Returns the number of both.
    async fn publish_new(&mut self) -> Result<usize, Failure> {
        let published = self.progress.published();
        let n_flushes = self.outbox.flushes.n_requested();
        self.database.collect(self.floor.seq(), published).await?;
        let mut rows = self.database.read(Table::Log, published).await?;
        let Some(end) = rows.last().map(|row| row.position) else { return Ok(0) };
        let n_rows = rows.len();
        let has_read_all = are_all(&rows);
        let mut next = self.progress.clone();
        for queue in rows.iter().map(Row::queue).collect::<BTreeSet<_>>() {
            if let Some(topic) = self.full_topic(&queue)? {
                next.park(queue, topic);
            }
        }
        if next.parked().next().is_some() {
            rows.retain(|row| !next.is_parked(&row.queue()));
        }
        self.publish(rows, end, next, Progress::advance).await?;
        if has_read_all && self.progress.published() >= end {
            self.finish_flushes(n_flushes);
        }
        Ok(n_rows)
    }

    /// Completes the flushes that were requested before this round read its rows, which are now published or parked.
    fn finish_flushes(&self, n_flushes: u64) {
        let is_complete = self.progress.parked().next().is_none();
        self.outbox.flushes.finish(n_flushes, is_complete);
    }

    /// Publishes the first parked rows whose topics have capacity again, and returns their number.
    async fn publish_parked(&mut self) -> Result<usize, Failure> {
        let mut queues = BTreeMap::new();
        for (queue, after) in self.progress.parked() {
            if queues.len() < PARKED_QUEUES_MAX && self.full_topic(queue)?.is_none() {
                queues.insert(queue.clone(), after);
            }
        }
        let Some(&after) = queues.values().min() else { return Ok(0) };
        let search_end = self.database.search_end(after, self.progress.published()).await?;
        let topics = queues.keys().map(|queue| queue.topic.as_str()).collect();
        let mut rows = self.database.read_topics(&topics, after, search_end).await?;
        let end = rows.last().map_or(search_end, |row| row.position);
        rows.retain(|row| queues.get(&row.queue()).is_some_and(|&after| row.position > after));
        let n_rows = rows.len();
        let advance = |next: &mut Progress, through: u64| {
            queues.keys().for_each(|queue| next.advance_queue(queue, through));
        };
        self.publish(rows, end, self.progress.clone(), advance).await?;
        Ok(n_rows)
    }

    /// The topic of a queue, if its rows have to wait for capacity. Rows that are forbidden there need no capacity.
    fn full_topic(&self, queue: &RowQueue) -> Result<Option<TopicId>, Failure> {
        let publisher = self.node.publisher();
        let name = batch::allowed_topic(self.outbox, self.node, &queue.topic)?.ok();
        let topic = name.and_then(|name| publisher.known_topic(&name));
        let timing = EventTiming::of(queue.is_scheduled);
        Ok(topic.filter(|&topic| publisher.check_capacity(topic, timing).is_err()))
    }

    /// Stores as many rows as fit into a batch, together with the progress `next`. Before that, `advance` moves
    /// this progress to the last row that fits, or to the position `end` if all rows fit.
    async fn publish(
        &mut self,
        mut rows: Vec<Row>,
        end: u64,
        mut next: Progress,
        advance: impl FnOnce(&mut Progress, u64),
    ) -> Result<(), Failure> {
        let Outbox { name, source, status, .. } = self.outbox;
        self.wait_for_rate(rows.len()).await?;
        // The check fills in keys. The erasures are read as late as possible, because a rate can delay rows for long.
        let topics = batch::check(self.outbox, self.node, &mut rows).await?;
        let erased = Erased::after(self.erased_through, self.node, &self.database).await?;
        rows.retain(|row| !erased.covers(row));
        let mut batch = self.progress.next_batch();
        let cut_at = batch::fill(self.outbox, self.node, &topics, &mut batch, &mut rows).await?;
        let through = cut_at.unwrap_or(end);
        advance(&mut next, through);
        next.store_with(&mut batch, &self.progress);
        self.database.note_refusals(&rows).await?;
        let n_duplicates = match self.node.append_from_source(source, batch).await {
            // A topic has just become full. The next round parks its rows.
            Err(CommandError::Refused(
                Refused::DiskQuotaUsedUp { .. }
                | Refused::FullInCell { .. }
                | Refused::ScheduleFull,
            )) => {
                return Ok(());
            }
            appended => appended?,
        };
        if n_duplicates > 0 {
            warn!(
                outbox = name,
                n_duplicates, through, "rows repeat recent events, and are left out"
            );
        }
        status.repeated(n_duplicates);
        self.progress = next;
        self.n_admitted = self.n_admitted.saturating_sub(rows.len());
        self.warn_of_parked_rows();
        self.set_lag(self.lag.saturating_sub(rows.len() as u64));
        let mut n_events = rows.len() as u64;
        for Row { position, refusal, .. } in &rows {
            let Some(reason) = refusal else { continue };
            warn!(outbox = name, position, reason, "a row cannot become an event");
            status.refused();
            n_events -= 1;
        }
        self.note_emitters(&rows);
        status.copied(n_events, Some(position_text(through)), None, wall_ms());
        Ok(())
    }

    /// Waits until the publish rate of the outbox's credential has let this number of rows through.
    async fn wait_for_rate(&mut self, n_rows: usize) -> Result<(), Failure> {
        let config = &self.outbox.config;
        let Some(credential) = &config.publish_as else { return Ok(()) };
        while self.n_admitted < n_rows {
            match self.node.count_published(credential, n_rows - self.n_admitted).await {
                Ok(()) => self.n_admitted = n_rows,
                Err(CommandError::Refused(Refused::QuotaExceeded(_))) => {
                    sleep(config.poll_interval).await
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn warn_of_parked_rows(&self) {
        let topics: BTreeSet<_> =
            self.progress.parked().map(|(queue, _)| queue.topic.as_str()).collect();
        let warning = (!topics.is_empty()).then(|| {
            let named: Vec<_> = topics.iter().copied().take(NAMED_TOPICS_MAX).collect();
            format!(
                "Rows wait in the database until these topics have capacity: {}{}. Rows for other topics are still \
                 published.",
                named.join(", "),
                if topics.len() > named.len() { ", and others" } else { "" }
            )
        });
        self.outbox.status.set_warning(PARKED_WARNING, warning);
    }

    /// Lets the map and the search for cycles treat these events like the events that handlers emit with their acks.
    fn note_emitters(&self, rows: &[Row]) {
        let mut emitted = BTreeMap::<_, Vec<_>>::new();
        for row in rows.iter().filter(|row| row.refusal.is_none()) {
            if let Some(group) = headers::emitter(&row.headers()) {
                emitted.entry((group, &row.topic)).or_default().push(row.event());
            }
        }
        for ((group, topic), events) in emitted {
            let topic = self.outbox.topic(topic).expect("its rows are published");
            self.node.note_relayed(&group, &topic, &events);
        }
    }

    /// Skips and reports the rows that were deleted before this cluster got them. The cluster is new, or comes from an
    /// old backup. A report in the topic for refused rows outlasts the problem.
    async fn skip_deleted(&mut self, deleted_through: u64) -> Result<(), Failure> {
        let loss = format!(
            "This cluster lacks rows that the outbox has already published and deleted, up to {}. It is new, or was \
             restored from a backup that is older than the retention of [{}].",
            time_text(deleted_through / 1_000),
            self.outbox.source,
        );
        self.outbox.status.lost(loss.clone());
        let gap = Row { position: deleted_through, refusal: Some(loss), ..Row::default() };
        let queues: Vec<RowQueue> =
            self.progress.parked().map(|(queue, _)| queue.clone()).collect();
        let advance = |next: &mut Progress, through: u64| {
            next.advance(through);
            queues.iter().for_each(|queue| next.advance_queue(queue, through));
        };
        self.publish(vec![gap], deleted_through, self.progress.clone(), advance).await
    }

    async fn count_lag(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        if began >= self.count_at {
            let lag = self.database.lag(self.floor.seq(), &self.progress).await?;
            self.set_lag(lag);
            self.count_at = began + COUNT_INTERVAL.max(COUNT_FRACTION * began.elapsed());
        }
        Ok(())
    }

    fn set_lag(&mut self, n_rows: u64) {
        self.lag = n_rows;
        self.outbox.status.set_lag(Some(n_rows));
    }

    /// Takes one step after each round, until nothing is left to delete. Then it counts the refused rows that stay.
    async fn clean_up(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        if began >= self.clean_at {
            let log_has_more = self.database.clean_log(self.progress.complete_through()).await?;
            let inbox_has_more = self.database.clean_inbox().await?;
            if !log_has_more && !inbox_has_more {
                self.outbox.status.set_refused(self.database.n_refused().await?);
                self.clean_at =
                    Instant::now() + CLEAN_INTERVAL.max(CLEAN_FRACTION * began.elapsed());
            }
        }
        Ok(())
    }
}
