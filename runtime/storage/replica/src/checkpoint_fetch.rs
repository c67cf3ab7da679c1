//! Checkpoint fetch: a node that cannot start, because it has no intact checkpoint, gets one from a peer.
//!
//! Any checkpoint from the last purged entry on will do, because all replicas have the same state after the same
//! entry. The fetch only adds that file, so the node keeps its vote and all its entries. Usually it is the checkpoint
//! of the purge itself, and the next start is an ordinary one. After a later checkpoint, that start may find that the
//! log lacks an index or the store lacks rows, and repairs these too.

use std::time::Duration;

use bytes::Bytes;
use tidings_log::{Checkpoint, CorruptedPart, Disk, OpenError, checkpoint};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::interface::Output;
use crate::repair::CopySearch;
use crate::repair_wire::{Answer, RepairReply, Wanted};
use crate::snapshot_receiver::validate;
use crate::snapshot_wire::SNAPSHOT_BYTES_MAX;

pub(crate) struct CheckpointFetch {
    purged: LogIndex,
    search: CopySearch,
    /// The file that is being received. The files of one checkpoint differ between nodes, so one peer sends all parts.
    download: Option<Download>,
    /// The peer whose file was of no use. It is asked last.
    refused: Option<NodeId>,
    fetched: Option<Checkpoint>,
}

struct Download {
    peer: NodeId,
    index: LogIndex,
    bytes: Vec<u8>,
}

impl CheckpointFetch {
    /// `seed` must be random.
    pub(crate) const fn new(purged: LogIndex, seed: u64) -> Self {
        Self { purged, search: CopySearch::new(seed), download: None, refused: None, fetched: None }
    }

    /// Sends the next request, if one is due.
    pub(crate) fn poll(&mut self, now: Duration, peers: &[NodeId], out: &mut Vec<Output>) {
        if self.fetched.is_some() {
            return;
        }
        if let Some(Download { peer, index, bytes }) = &self.download {
            self.search.want(Some(Wanted::Checkpoint { index: *index, at: bytes.len() as u64 }));
            self.search.poll(now, &[*peer], out);
            self.download.take_if(|_| self.search.failure().is_some());
        } else {
            let mut peers = peers.to_vec();
            peers.sort_by_key(|&peer| Some(peer) == self.refused);
            self.search.want(Some(Wanted::Checkpoint { index: self.purged, at: 0 }));
            self.search.poll(now, &peers, out);
        }
    }

    pub(crate) fn replied(&mut self, now: Duration, from: NodeId, reply: &RepairReply) {
        let Some(Answer::Checkpoint { index, total, bytes }) =
            self.search.replied(now, from, reply)
        else {
            return;
        };
        if let Err(reason) = self.add_part(from, index, total, &bytes) {
            tracing::warn!(%from, %index, reason, "checkpoint refused");
            self.refused = Some(from);
        }
    }

    fn add_part(
        &mut self,
        peer: NodeId,
        index: LogIndex,
        total: u64,
        part: &Bytes,
    ) -> Result<(), String> {
        let mut bytes = self.download.take().map(|it| it.bytes).unwrap_or_default();
        if index < self.purged || total > SNAPSHOT_BYTES_MAX || part.is_empty() {
            return Err("it is too old or too large, or a part is empty".to_owned());
        }
        bytes.extend_from_slice(part);
        if (bytes.len() as u64) < total {
            self.download = Some(Download { peer, index, bytes });
            return Ok(());
        }
        let checkpoint = validate(index, &bytes)?.checkpoint;
        self.fetched = Some(checkpoint);
        Ok(())
    }

    /// The checkpoint, once it has arrived, for a caller that writes it itself.
    pub(crate) const fn take(&mut self) -> Option<Checkpoint> {
        self.fetched.take()
    }

    /// Writes the checkpoint, once it has arrived. Returns the part that was corrupted.
    pub(crate) fn finish(&self, disk: &dyn Disk) -> Result<Option<CorruptedPart>, OpenError> {
        let Some(fetched) = &self.fetched else { return Ok(None) };
        let what = "writing the checkpoint of a peer".to_owned();
        checkpoint::write_keeping(disk, fetched, &[fetched.index])
            .map_err(|source| OpenError::Io { what, source })?;
        Ok(Some(CorruptedPart::File(checkpoint::own_path(self.purged))))
    }

    /// What the repair waits for, and what an operator can do.
    pub(crate) fn problem(&self) -> String {
        let lost = format!("no intact checkpoint covers the entries up to {}", self.purged);
        match self.search.failure().as_deref() {
            None => format!("{lost}; this node asks its peers for one"),
            Some([]) => format!(
                "{lost}, and no other node has one. This node keeps asking. If no node can start, \
                 restore a backup: `tidings backup restore --help`"
            ),
            Some(silent) => {
                let names: Vec<_> = silent.iter().map(ToString::to_string).collect();
                format!(
                    "{lost}, and no node that has replied has one. Start {}",
                    names.join(" and ")
                )
            }
        }
    }
}
