//! The node's part in a backup: it exports its state, and notes when a backup is complete.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::error::CallError;
use tidings_replica::{Replica, StateExport};
use tidings_types::layout::entry::CommitMark;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::handle::NodeHandle;

const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS_MAX: usize = 4;
/// How long a client may stop reading. Meanwhile its export occupies a thread, and keeps an old state in memory.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// An encoded [`StateExport`]. It is encoded while it is read, because a copy could double the node's memory.
#[derive(Debug)]
pub struct StateStream {
    /// The size of all chunks. They end early if the reader stalls, or the node stops.
    pub n_bytes: usize,
    pub chunks: mpsc::Receiver<Bytes>,
}

/// Writes chunks into a channel from a blocking thread.
struct ChunkWriter {
    runtime: Handle,
    sender: mpsc::Sender<Bytes>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sending = self.sender.send_timeout(Bytes::copy_from_slice(bytes), CHUNK_TIMEOUT);
        self.runtime.block_on(sending).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl NodeHandle {
    /// The applied state for a backup. `since` is the mark of an earlier export.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn export_state(&self, since: Option<CommitMark>) -> Result<StateStream, CallError> {
        let cluster = self.profile().cluster;
        let wall_ms = self.wall_ms();
        let query = move |replica: &Replica| {
            let head = StateExport {
                cluster,
                mark: replica.commit_mark(),
                continues: since.is_some_and(|mark| replica.contains(mark)),
                last_write: replica.store().newest().index,
                wall_ms,
                state: Bytes::new(),
            };
            (head.encode(), replica.state().applied(), replica.state().for_checkpoint())
        };
        let (head, applied, state) = self.parts.replica.inspect_replica(query).await?;
        self.parts.storage.backups.begin(applied, self.now());
        let measured = self.core().spawn_blocking(move || (state.encoded_bytes(), state));
        let (state_bytes, state) = measured.await.map_err(|_| CallError::Stopped)?;
        let n_bytes = head.len() + state_bytes;

        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let writer = ChunkWriter { runtime: self.core().clone(), sender };
        // The reader notices a failure by the missing bytes.
        self.core().spawn_blocking(move || {
            let mut writer = BufWriter::with_capacity(CHUNK_BYTES, writer);
            writer.write_all(&head)?;
            state.write_to(&mut writer)?;
            writer.flush()
        });
        Ok(StateStream { n_bytes, chunks })
    }

    /// The erasures and revocations of the applied state, as encoded
    /// [`Retractions`](tidings_state_machine::Retractions).
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn export_retractions(&self) -> Result<Vec<u8>, CallError> {
        let cluster = self.cluster_id();
        let wall_ms = self.wall_ms();
        let state = self.read_state(|state| Box::new(state.clone())).await?;
        let encode = move || state.restore().retractions(cluster, wall_ms).encode();
        self.core().spawn_blocking(encode).await.map_err(|_| CallError::Stopped)
    }

    /// Sets this node's metric `tidings_backup_timestamp_seconds` to the current time.
    pub fn record_backup(&self) {
        let now_secs = i64::try_from(self.wall_ms() / 1_000).unwrap_or(i64::MAX);
        self.parts.metrics.backed_up_at.set(now_secs);
    }
}
