//! The [cell](tidings_types::cell) to which a process belongs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_actors::status::failure::ServiceFailure;
use tidings_cells::broker::Broker;
use tidings_cells::host::{Host, HostError, Query};
use tidings_cells::link::CellLink;
use tidings_cells::status::{LinkStatus, Part};
use tidings_log::Block;
use tidings_store::{Page, Read};
use tidings_types::cell::CellSettings;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::Command;
use tidings_types::layout::records::Records;
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::ReadError;
use crate::handle::NodeHandle;

/// The shortest and the longest time between two updates of the status of the link.
const REPORT_PAUSE: Duration = Duration::from_millis(50);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long the events of a mirror wait for the erasures that hold keys. Then they are refused, and asked for again.
const KEY_HOLD_WAIT_MAX: Duration = Duration::from_secs(2);

impl NodeHandle {
    /// Exchanges events with the other cells through a broker, and shows how that goes in `status`. It never returns;
    /// drop it when this node no longer leads.
    pub async fn run_cell_link(&self, broker: Arc<dyn Broker>, status: Arc<BridgeStatus>) {
        let seed = xxh3_64_with_seed(&self.wall_ms().to_le_bytes(), self.id().get().into());
        let link = Arc::new(CellLink::open(Arc::new(Leader(self.clone())), broker, seed).await);
        self.parts.cell.link.send_replace(Arc::downgrade(&link));
        tokio::join!(
            tidings_cells::run(&link),
            self.report_link(&link, &status),
            self.learn_retirements(&link)
        );
    }

    /// The link of this cell. `None` unless this node leads and runs it.
    pub fn cell_link(&self) -> Option<Arc<CellLink>> {
        self.parts.cell_link()
    }

    /// Is notified after each entry that has changed the partitions of this cell, or has events of a shared topic.
    pub fn cell_changes(&self) -> watch::Receiver<()> {
        self.parts.cell.changes.subscribe()
    }

    async fn report_link(&self, link: &CellLink, status: &BridgeStatus) {
        let mut changes = link.status();
        let mut before = LinkStatus::default();
        loop {
            let now = changes.borrow_and_update().clone();
            let wall_ms = self.wall_ms();
            let n_copied = now.n_sent + now.n_received - before.n_sent - before.n_received;
            if n_copied > 0 {
                status.copied(n_copied, None, None, wall_ms);
            }
            // A move that waits is a problem of its own, and the events flow meanwhile.
            let is_of_move =
                |part: &Part| matches!(part, Part::Export | Part::Import | Part::Unpacking);
            if let Some((_, reason)) = now.failures.iter().find(|(part, _)| !is_of_move(part)) {
                status.failed(reason, wall_ms);
            } else {
                status.connected(wall_ms);
            }
            status.set_lag(Some(now.n_unread));
            now.unread_since_ms.into_iter().for_each(|since_ms| status.set_oldest_unread(since_ms));
            if now.has_caught_up && now.n_mirrors_behind == 0 {
                status.set_caught_up();
            }
            if let Some(loss) = now.loss.as_ref().filter(|_| now.loss != before.loss) {
                status.lost(loss.clone());
            }
            let warnings = link.broker().warnings();
            status.set_warning("replicas", (!warnings.is_empty()).then(|| warnings.join(" ")));
            status.set_warning("bad_message", now.bad_message.clone());
            let of_mirror = now.mirror_failures.first_key_value().map(|(cell, reason)| {
                format!("The read models get no events from cell {cell}: {reason}.")
            });
            status.set_warning("mirrors", of_mirror);
            status.set_warning("mirror_limit", now.mirror_limit.clone());
            before = now;
            sleep(REPORT_PAUSE).await;
            _ = timeout(REPORT_INTERVAL, changes.changed()).await;
        }
    }

    /// Records the cell of this node in the log. The process ends if the log has another cell, which a node that is
    /// new or behind cannot know when it starts.
    pub(crate) async fn join_cells(self, settings: Option<CellSettings>, seed: u64) {
        loop {
            match self.try_to_join(settings.clone(), seed).await {
                Ok(()) | Err(CommandError::Call(CallError::Stopped)) => return,
                Err(CommandError::Refused(refused)) => {
                    return self
                        .condition()
                        .fail(ServiceFailure::WrongCell { reason: refused.to_string() });
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn try_to_join(
        &self,
        settings: Option<CellSettings>,
        seed: u64,
    ) -> Result<(), CommandError> {
        if let Some(settings) = settings {
            self.run(Command::Cell(CellCommand::Join { settings, seed })).await?;
            // The log may share more topics than these settings name.
            self.catalog()
                .cell
                .send_replace(self.read_state(|state| state.cells().settings()).await?);
            return Ok(());
        }
        self.catch_up().await?;
        let checked = self.read_state(|state| state.cells().check_cell(None)).await?;
        checked.map_err(|conflict| Refused::Cell(Box::new(conflict)).into())
    }
}

/// This node, as the host of the link.
struct Leader(NodeHandle);

impl Host for Leader {
    fn inspect(&self, query: Query) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async { self.0.read_state(query).await.map_err(unavailable) })
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async { self.0.catch_up().await.map_err(unavailable) })
    }

    fn run(&self, mut command: Command) -> BoxFuture<'_, Result<CommandReply, HostError>> {
        Box::pin(async move {
            // An erasure does not cover the events that are stored after its cut, so no old event may be copied there.
            if matches!(command, Command::Cell(CellCommand::Mirror(_))) {
                let released = timeout(KEY_HOLD_WAIT_MAX, self.0.parts.cell.key_holds.closed());
                released.await.map_err(|_| HostError::Refused(Refused::CellChanged))?;
            }
            // The state machine would refuse them too, but only after they have taken space in the log.
            for section in command.attachments_mut() {
                let records =
                    Records::parse(section.body.clone()).map_err(|_| Refused::Malformed)?;
                self.0.publisher().check_arrival(records.topic)?;
            }
            self.0.run(command).await.map_err(|error| match error {
                CommandError::Refused(refused) => HostError::Refused(refused),
                error => unavailable(error),
            })
        })
    }

    fn read_events(
        &self,
        topic: TopicId,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Block>, HostError>> {
        Box::pin(async move {
            self.0.reader().blocks(topic, from, bytes_max).await.map_err(|error| match error {
                ReadError::BelowStart { .. } => HostError::Trimmed,
                error => unavailable(error),
            })
        })
    }

    fn read_rows(
        &self,
        table: Table,
        keys: KeyRange,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Read<Page>, HostError>> {
        Box::pin(async move {
            let store = self.0.store();
            let scan = move || store.scan(table, &keys, n_rows_max, bytes_max);
            self.0.parts.storage.run_blocking(scan).await.map_err(unavailable)?.map_err(unavailable)
        })
    }

    fn get_rows(
        &self,
        table: Table,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Vec<Option<Bytes>>, HostError>> {
        Box::pin(async move {
            let store = self.0.store();
            let get = move || store.get(table, &keys);
            let read = self.0.parts.storage.run_blocking(get).await.map_err(unavailable)?;
            Ok(read.map_err(unavailable)?.value)
        })
    }

    fn spare_bytes(&self) -> u64 {
        self.0.parts.storage.reader.spare_bytes()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.0.cell_changes()
    }

    fn answer(&self, call: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        // A call can search the log, which must not hold up the task of the link.
        let node = self.0.clone();
        let answering = self.0.core().spawn(async move { node.answer_cell(&call).await });
        Box::pin(async { answering.await.ok()? })
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }
}

fn unavailable(error: impl ToString) -> HostError {
    HostError::Unavailable(error.to_string())
}
