//! Drives the [sender](crate::sender): reads the log, appends packs, and records the progress now and then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tidings_types::cell::Channel;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{CellCommand, Sent};
use tidings_types::offset::{LogIndex, Offset};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::host::HostError;
use crate::link::{CellLink, LinkError, RETRY_PAUSE};
use crate::lost::LostEvents;
use crate::scan::{LogScan, find_start};
use crate::sender::{DuePack, Sender};
use crate::status::Part;
use crate::view::Progress;
use crate::wire::{Message, Resend};

/// How often the progress is committed. The next leader sends the events of this time again.
pub(crate) const RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle sender looks for incidents at the broker.
const INCIDENT_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the events that are read before the next packs are sent.
const STEP_BYTES: usize = 4 << 20;

/// What the other tasks tell the sender.
pub(crate) struct Inputs {
    pub(crate) resends: mpsc::Receiver<Resend>,
    /// Present while a restored cell recovers.
    pub(crate) lost: watch::Receiver<Option<Arc<LostEvents>>>,
}

/// The result of the append of a pack.
struct Appended {
    partition: u16,
    offset: Result<u64, LinkError>,
}

struct Sending<'a> {
    link: &'a CellLink,
    inputs: Inputs,
    sender: Sender,
    scan: LogScan,
    appends: FuturesUnordered<BoxFuture<'a, Appended>>,
    last_erasure: LogIndex,
    n_incidents: u64,
}

/// Sends the events of the shared topics. It never returns.
pub(crate) async fn run(link: &CellLink, inputs: Inputs) {
    let stored = || {
        link.read(|state| Sent {
            floors: state.cells().sent_floors(),
            partitions: (*state.cells().link().sent).clone(),
        })
    };
    let sent = link.persist(Part::Scan, stored).await;
    let recordable = watch::Sender::new(sent.clone());
    let sending = Sending {
        link,
        inputs,
        scan: LogScan::new(&sent.floors),
        // A round counts up by one for each gap, so no earlier leader has come this far.
        sender: Sender::new(
            sent,
            link.cell.n_partitions,
            link.host.wall_ms() << 16,
            Instant::now(),
        ),
        appends: FuturesUnordered::new(),
        last_erasure: link.layout.borrow().last_erasure,
        n_incidents: link.broker.n_incidents(),
    };
    tokio::join!(record(link, recordable.subscribe()), sending.run(&recordable));
}

/// Commits the progress whenever it has changed. It never returns.
async fn record(link: &CellLink, mut recordable: watch::Receiver<Sent>) {
    while recordable.changed().await.is_ok() {
        sleep(RECORD_INTERVAL).await;
        let sent = recordable.borrow_and_update().clone();
        if link.run(CellCommand::Sent(sent)).await.is_err() {
            recordable.mark_changed();
        }
    }
}

impl Sending<'_> {
    async fn run(mut self, recordable: &watch::Sender<Sent>) {
        let link = self.link;
        let mut progress = link.progress.subscribe();
        loop {
            let current = progress.borrow_and_update().clone();
            if current.layout.last_erasure != self.last_erasure {
                // The packs in memory may have erased events, which the log no longer returns.
                self.last_erasure = current.layout.last_erasure;
                self.restart(&[], self.sender.floors().clone());
            }
            let has_more = self.read_log(&current).await;
            link.set_failure(Part::Scan, has_more.as_ref().err().map(ToString::to_string));
            self.start_appends();
            self.publish(recordable);

            let pause = match has_more {
                Ok(true) => Duration::ZERO,
                Ok(false) => INCIDENT_INTERVAL,
                Err(_) => RETRY_PAUSE,
            };
            let wake_at =
                self.sender.next_due().into_iter().fold(Instant::now() + pause, Instant::min);
            tokio::select! {
                biased;
                Some(resend) = self.inputs.resends.recv() => self.go_back(resend).await,
                Some(appended) = self.appends.next() => self.end_appends(appended),
                _ = progress.changed() => {}
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Reads the next events of the log. Returns whether there are more for which the sender has capacity.
    async fn read_log(&mut self, progress: &Progress) -> Result<bool, HostError> {
        self.scan.extend_to(&progress.ends);
        let lost = self.inputs.lost.borrow().clone();
        let mut n_bytes = 0;
        let mut first_ms = None;
        let has_more = loop {
            if n_bytes >= STEP_BYTES || !self.sender.has_capacity() {
                break Ok(self.sender.has_capacity());
            }
            match self.scan.next(&*self.link.host).await {
                Ok(Some(scanned)) => {
                    self.sender.take(&scanned, &progress.layout, lost.as_ref());
                    first_ms.get_or_insert(scanned.stored_ms);
                    n_bytes += scanned.n_bytes();
                }
                Ok(None) => {
                    self.sender.reach(progress, Instant::now());
                    break Ok(false);
                }
                Err(error) => break Err(error),
            }
        };
        let n_trimmed = self.scan.take_n_trimmed();
        let has_new_topic = self.sender.floors().len() < progress.ends.len();
        if first_ms.is_some() || n_trimmed > 0 || has_new_topic {
            let stored_ms = first_ms.unwrap_or_else(|| self.link.host.wall_ms());
            self.sender.stop_at(self.scan.positions(), stored_ms);
        }
        has_more
    }

    fn start_appends(&mut self) {
        let link = self.link;
        let now = Instant::now();
        let n_incidents = link.broker.n_incidents();
        if n_incidents != self.n_incidents {
            self.n_incidents = n_incidents;
            self.sender.probe_all(now);
        }
        for DuePack { partition, pack } in self.sender.due_packs(now) {
            self.appends.push(Box::pin(async move {
                let offset = link.send(Channel::Partition(partition), &Message::Pack(pack)).await;
                Appended { partition, offset }
            }));
        }
    }

    /// Takes the result of an append, and all others that are ready.
    fn end_appends(&mut self, first: Appended) {
        let mut next = Some(first);
        while let Some(Appended { partition, offset }) = next {
            match offset {
                Ok(offset) => {
                    let n_events = self.sender.confirmed(partition, offset, Instant::now());
                    self.link.report(|status| status.n_sent += n_events);
                }
                Err(error) => {
                    self.sender.failed(partition, Instant::now());
                    self.link.set_failure(Part::Sender, Some(error.to_string()));
                }
            }
            next = self.appends.next().now_or_never().flatten();
        }
        if !self.sender.is_retrying() {
            self.link.set_failure(Part::Sender, None);
        }
    }

    fn publish(&self, recordable: &watch::Sender<Sent>) {
        let floors = self.sender.floors();
        if *self.link.floors.borrow() != *floors {
            self.link.floors.send_replace(floors.clone());
            recordable.send_replace(self.sender.sent());
        }
        let since_ms = self.sender.unsent_since_ms();
        if self.link.status().borrow().unsent_since_ms != since_ms {
            self.link.report(|status| status.unsent_since_ms = since_ms);
        }
    }

    /// Sends the events again that receivers lack. If that fails, they ask again.
    async fn go_back(&mut self, first: Resend) {
        let mut by_partition = BTreeMap::new();
        let mut next = Some(first);
        while let Some(resend) = next {
            by_partition.extend(self.sender.is_new(&resend).then_some((resend.partition, resend)));
            next = self.inputs.resends.try_recv().ok();
        }
        let resends: Vec<_> = by_partition.into_values().collect();
        let Some(after) = resends.iter().map(|it| it.after).min() else { return };
        let layout = Arc::clone(&self.link.layout.borrow());
        let after = after.max(layout.restore_epochs.start());
        let start =
            find_start(&*self.link.host, &layout.restore_epochs, after, self.sender.floors()).await;
        let Ok(start) = start else { return };
        warn!(
            n_partitions = resends.len(),
            "the broker has lost packs; sending their events again"
        );
        self.link.report(|status| status.n_resends += 1);
        for topic in start.trimmed.iter().filter_map(|topic| layout.topics.get(topic)) {
            self.link.report_loss(format!(
                "The broker lost events from this cell, which resent the ones it still has. \
                 Retention may already have deleted some from the topic {topic}. Increase its \
                 retention."
            ));
        }
        let is_before_restore = after.restore_epoch
            < layout.restore_epochs.end_of(LogIndex::new(u64::MAX)).restore_epoch;
        if is_before_restore && self.inputs.lost.borrow().is_none() {
            self.link.report_loss(
                "The broker lost events from the time when this cell was restored. The cell \
                 resent them, but no longer knows which of them it had sent before the restore. \
                 Other cells may receive those twice."
                    .to_owned(),
            );
        }
        self.restart(&resends, start.offsets);
    }

    fn restart(&mut self, resends: &[Resend], floors: BTreeMap<TopicId, Offset>) {
        self.appends.clear();
        self.scan = LogScan::new(&floors);
        self.sender.restart(resends, floors, Instant::now());
    }
}
