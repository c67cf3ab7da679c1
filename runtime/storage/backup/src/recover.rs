//! Makes a new cluster from the data directory of one surviving node, which is only read.

use std::sync::Arc;

use bytes::Bytes;
use tidings_log::{Disk, Identity, ReadError, ReadOnlyLog, Reader};
use tidings_replica::{RecoveredLog, apply_whole_log};
use tidings_state_machine::{StateMachine, TopicView};
use tidings_store::Store;
use tidings_types::limits::ARCHIVE_FILE_BYTES;
use tidings_types::offset::{LogIndex, Term};

use crate::directory::BackupDirectory;
use crate::error::BackupError;
use crate::later::Later;
use crate::restore::NewNode;
use crate::retract::Retracted;
use crate::summary::{Progress, Summary, topic_text};

/// The data of a stopped node. Of several survivors, the survivor with the highest term, and then the highest
/// index, has lost the least.
pub struct Survivor {
    pub identity: Identity,
    /// The term of the last entry.
    pub term: Term,
    /// The last entry.
    pub index: LogIndex,
    /// The last entries, of which the node does not know whether they were committed. They are kept.
    pub n_uncommitted: u64,
    /// When the newest event was stored, in milliseconds of wall time since 1970.
    pub newest_stored_ms: Option<u64>,
    /// Whether an unfinished write or a corrupted last batch follows the last entry. It is left out.
    pub is_torn: bool,
    /// Why the node must not start again, if it has halted or was removed.
    pub halt_reason: Option<String>,
    state: StateMachine,
    store: Store,
    reader: Reader,
}

impl Survivor {
    /// Applies the whole log of a data directory.
    ///
    /// # Errors
    /// If the directory has no log, if its state or its newest entries are corrupted, or if the node has
    /// not caught up since a snapshot.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, BackupError> {
        let ReadOnlyLog { identity, log, checkpoint, hard_state, replay, is_torn, halt_reason } =
            tidings_log::open_read_only(disk)?;
        let index = log.last_index();
        let purged = log.purged();
        let reader = log.reader();
        let term =
            log.term(index).filter(|_| index > LogIndex::ZERO).ok_or(BackupError::EmptyLog)?;
        let committed =
            checkpoint.as_ref().map_or(purged.index, |it| it.index).max(hard_state.commit);
        let (state, store) = apply_whole_log(
            identity.node,
            RecoveredLog { log, checkpoint, hard_state, purged, replay },
        )?;
        let n_uncommitted = index.since(committed);
        let newest_stored_ms = reader.newest_stored_ms();
        Ok(Self {
            identity,
            term,
            index,
            n_uncommitted,
            newest_stored_ms,
            is_torn,
            halt_reason,
            state,
            store,
            reader,
        })
    }

    pub fn summary(&self) -> Summary {
        Summary::of(&self.state)
    }

    /// All topics. Events from the end of a topic on are lost, if the cluster had any.
    pub fn topics(&self) -> impl Iterator<Item = TopicView> {
        self.state.topics().all()
    }

    /// Copies the state, its rows and its events into the directory of a new node. It applies the erasures and
    /// revocations that the survivor has missed, as far as the backups and exports in `directories` have them.
    ///
    /// # Errors
    /// If rows or events are missing or corrupted, or the new directory cannot be written. No node starts from that directory
    /// then.
    pub fn recover(
        &self,
        directories: &[BackupDirectory],
        new: NewNode,
        progress: Progress<'_>,
    ) -> Result<Retracted, BackupError> {
        // Each erasure and revocation leaves an audit record, which is an event.
        let wall_ms = self.newest_stored_ms.unwrap_or_default();
        let mut later =
            Later::new(self.identity.cluster.to_string(), self.state.applied(), wall_ms);
        directories.iter().try_for_each(|directory| later.search(directory))?;
        let files = self.state.retention().retained().flat_map(|(topic, mut events)| {
            std::iter::from_fn(move || {
                let first = Some(events.start).filter(|_| !events.is_empty())?;
                let file =
                    self.reader.export_preferring_log(topic, events.clone(), ARCHIVE_FILE_BYTES);
                Some(match file {
                    Ok(file) => {
                        events.start = file.name().end;
                        Ok(file)
                    }
                    Err(ReadError::Purged { .. }) => Err(BackupError::MissingEvents {
                        topic: topic_text(&self.state, topic),
                        first,
                    }),
                    Err(error) => Err(error.into()),
                })
            })
        });
        let mut next = Some(Bytes::new()).filter(|_| self.store.newest().index > LogIndex::ZERO);
        let rows = std::iter::from_fn(|| {
            let page = self.store.export(next.take()?, ARCHIVE_FILE_BYTES);
            Some(page.inspect(|page| next = page.next()).map(|page| page.rows).map_err(Into::into))
        });
        new.fill(self.state.clone(), later, rows, files, self.summary().bytes, progress)
    }
}
