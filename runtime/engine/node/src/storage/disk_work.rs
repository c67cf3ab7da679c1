//! The work that the PubSub actor gives to the disk: writes for the log thread, and tasks for the blocking pool.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tidings_actors::actors::abort_on_panic::AbortOnPanic;
use tidings_actors::telemetry::metrics::Metrics;
use tidings_log::{Persisted, WriteJob};
use tidings_node_core::{NodeInput, Task};
use tidings_replica::DiskTask;
use tracing::error;

use crate::metrics::NodeMetrics;
use crate::replica::ReplicaClient;
use crate::storage::Storage;
use crate::storage::log_writer::LogWriter;

/// A write job that the log writer has taken, and has not synced yet.
struct PendingWrite {
    job: u64,
    n_bytes: i64,
    submitted_at: Duration,
}

/// Starts the disk work of the core, and measures it. Each result comes back as an input.
pub(crate) struct DiskWork {
    writer: LogWriter,
    /// Write jobs that are not synced yet, oldest first.
    submitted: VecDeque<PendingWrite>,
    storage: Arc<Storage>,
    replica: Arc<ReplicaClient>,
    metrics: Arc<NodeMetrics>,
    /// The bytes of `submitted`.
    write_bytes: Gauge,
}

impl DiskWork {
    pub(crate) const fn new(
        writer: LogWriter,
        storage: Arc<Storage>,
        replica: Arc<ReplicaClient>,
        metrics: Arc<NodeMetrics>,
        write_bytes: Gauge,
    ) -> Self {
        Self { writer, submitted: VecDeque::new(), storage, replica, metrics, write_bytes }
    }

    pub(crate) fn write(&mut self, job: WriteJob) {
        let n_bytes = i64::try_from(job.n_bytes()).unwrap_or(i64::MAX);
        self.write_bytes.inc_by(n_bytes);
        self.metrics
            .log_bytes
            .set(i64::try_from(self.storage.reader.log_bytes()).unwrap_or(i64::MAX));
        let submitted_at = self.replica.clock.now();
        self.submitted.push_back(PendingWrite { job: job.id, n_bytes, submitted_at });
        self.writer.submit(job, &self.replica);
    }

    pub(crate) fn count_written(&mut self, written: &Persisted) {
        Metrics::observe(&self.metrics.fsync_seconds, written.duration);
        let now = self.replica.clock.now();
        while let Some(&PendingWrite { job, n_bytes, submitted_at }) = self.submitted.front()
            && job <= written.job
        {
            Metrics::observe(&self.metrics.commit_seconds, now.saturating_sub(submitted_at));
            self.write_bytes.dec_by(n_bytes);
            self.submitted.pop_front();
        }
    }

    pub(crate) fn run(&self, task: Task) {
        // The result still takes the way through the mailbox, so the keys that come meanwhile share the next read.
        if let Some(result) = task.run_in_memory(&self.storage.store) {
            self.replica.tell(NodeInput::TaskDone(result));
            return;
        }
        let is_flush = matches!(task, Task::Replica(DiskTask::FlushStore));
        // A test that crashes its disk during such a task would end the process.
        let writes_rows = is_flush
            || matches!(
                task,
                Task::Replica(
                    DiskTask::ImportRows { .. } | DiskTask::RepairStore(_) | DiskTask::Wipe(_)
                )
            );
        let is_read = matches!(
            task,
            Task::ReadEvents(_)
                | Task::ReadStore(_)
                | Task::ReadScheduled(_)
                | Task::ReadAsks(_)
                | Task::ReadSteps(_)
                | Task::SweepJournals(_)
                | Task::ReadAskPages(_)
                | Task::ReadPassedOver(_)
        );
        let storage = Arc::clone(&self.storage);
        let replica = Arc::clone(&self.replica);
        let flush_seconds = is_flush.then(|| self.metrics.store_flush_seconds.clone());
        let work = move || {
            // Without a result, the core would never start another task of this kind.
            let _guard = AbortOnPanic { actor: "disk task" };
            let began = replica.clock.now();
            let result = task.run(&*storage.disk, &storage.reader, &storage.store);
            if let Some(error) = result.fatal_error() {
                error!(%error, "aborting; the next start recovers the store from the log");
                std::process::abort();
            }
            if let Some(histogram) = flush_seconds {
                Metrics::observe(&histogram, replica.clock.now().saturating_sub(began));
            }
            result.written().inspect(|written| storage.note_written(written));
            replica.tell(NodeInput::TaskDone(result));
        };
        if self.storage.reads_inline && (is_read || writes_rows) {
            work();
        } else {
            drop(self.storage.core.spawn_blocking(work));
        }
    }
}
