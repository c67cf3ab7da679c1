//! The rounds of a relay on one connection: collect, read, publish, and at times count and clean up.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tidings_api::time_text;
use tidings_node::handle::NodeHandle;
use tidings_types::layout::headers;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::backoff::wall_ms;
use crate::outbox::batch;
use crate::outbox::database::Database;
use crate::outbox::failure::Failure;
use crate::outbox::row::{Row, position_text};
use crate::outbox::settings::Outbox;

/// The pause after the last rows. It doubles while the outbox stays empty, up to `poll_interval`.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// After a round with fewer rows, the relay pauses, so that a commit of the relay serves many commits of the writers.
const BUSY_ROWS_MIN: usize = 200;
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Counting a large backlog takes at most this fraction of the time.
const COUNT_FRACTION: u32 = 20;
const CLEAN_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Relay<'a> {
    outbox: &'a Outbox,
    node: &'a NodeHandle,
    database: Database<'a>,
    /// The position in `tidings.outbox_log` up to which the cluster has all rows.
    published: u64,
    /// An estimate of the rows after that position.
    lag: u64,
    count_at: Instant,
    clean_at: Instant,
}

impl<'a> Relay<'a> {
    pub(super) async fn start(outbox: &'a Outbox, node: &'a NodeHandle) -> Result<Self, Failure> {
        let database = Database::connect(outbox).await?;
        // In this order, the clean-up of another relay cannot look like a loss.
        let deleted_through = database.deleted_through().await?;
        let published = node.source_position(&outbox.source).await?;
        info!(outbox = outbox.name, published, "the relay has connected");
        let now = Instant::now();
        let mut relay =
            Self { outbox, node, database, published, lag: 0, count_at: now, clean_at: now };
        if published < deleted_through {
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
            let n_rows = self.round().await?;
            self.clean_up().await?;
            pause = if n_rows == 0 { 2 * pause } else { PAUSE_MIN };
            pause = pause.min(self.outbox.config.poll_interval);
            if n_rows < BUSY_ROWS_MIN {
                sleep(pause).await;
            }
        }
    }

    /// The rows that are known to wait, if there are any.
    pub(super) fn backlog(&self) -> Option<u64> {
        (0 < self.lag).then_some(self.lag)
    }

    /// Publishes the first rows, and returns their number.
    async fn round(&mut self) -> Result<usize, Failure> {
        if !self.database.has_rows(self.published).await? {
            self.set_lag(0);
            return Ok(0);
        }
        self.count_lag().await?;
        self.database.collect(self.published).await?;
        let rows = self.database.read(self.published).await?;
        if rows.is_empty() { Ok(0) } else { self.publish(rows).await }
    }

    async fn publish(&mut self, mut rows: Vec<Row>) -> Result<usize, Failure> {
        let Outbox { name, source, status, .. } = self.outbox;
        let batch = batch::build((self.outbox, self.node), self.published, &mut rows).await?;
        self.database.note_refusals(&rows).await?;
        let through = batch.through();
        let n_duplicates = self.node.append_from_source(source, batch).await?;
        if 0 < n_duplicates {
            warn!(
                outbox = name,
                n_duplicates, through, "rows repeat recent events, and are left out"
            );
        }
        status.repeated(n_duplicates);
        self.published = through;
        self.set_lag(self.lag.saturating_sub(rows.len() as u64));
        let mut n_events = rows.len() as u64;
        for Row { position, refusal, .. } in &rows {
            let Some(reason) = refusal else { continue };
            warn!(outbox = name, position, reason, "a row cannot become an event");
            status.refused();
            n_events -= 1;
        }
        self.note_emitters(&rows);
        status.copied(n_events, (Some(position_text(through)), None), wall_ms());
        Ok(rows.len())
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

    /// The cluster is new, or comes from an old backup. A report in the topic for refused rows outlasts the problem.
    async fn skip_deleted(&mut self, deleted_through: u64) -> Result<(), Failure> {
        let loss = format!(
            "This cluster lacks rows that the outbox has published and deleted already, up to {}. It is new, or was \
             restored from a backup that is older than the retention of [{}].",
            time_text(deleted_through / 1_000),
            self.outbox.source,
        );
        self.outbox.status.lost(loss.clone());
        let gap = Row { position: deleted_through, refusal: Some(loss), ..Row::default() };
        self.publish(vec![gap]).await.map(drop)
    }

    async fn count_lag(&mut self) -> Result<(), Failure> {
        let began = Instant::now();
        if self.count_at <= began {
            let lag = self.database.lag(self.published).await?;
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
        if self.clean_at <= Instant::now() {
            let log_has_more = self.database.clean_log(self.published).await?;
            let inbox_has_more = self.database.clean_inbox().await?;
            if !log_has_more && !inbox_has_more {
                self.outbox.status.set_refused(self.database.n_refused().await?);
                self.clean_at = Instant::now() + CLEAN_INTERVAL;
            }
        }
        Ok(())
    }
}
