//! Applies later erasures and revocations while the directory of a new cluster is filled.
//!
//! Erased events never reach that directory. Erased rows do, because only the store can tell the last version of
//! each row. They are deleted, and the store is rewritten, before any node can start.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_log::{ArchiveFile, ErasureFilter};
use tidings_state_machine::{KnownUntil, Missed, Revocations, StateMachine};
use tidings_store::{Page, Store, WriteBatch};
use tidings_types::data_kind::DataKind;
use tidings_types::effect::Effect;
use tidings_types::offset::{EntryId, LogIndex, Term, TopicOffset};
use tidings_types::store::{KeyRange, Table, successor};

use crate::error::BackupError;
use crate::later::Later;

const PAGE_ROWS: usize = 8_192;
const PAGE_BYTES: usize = 16 << 20;

/// The later erasures and revocations that a restore or a recovery has applied.
#[derive(Debug)]
pub struct Retracted {
    pub n_erasures: u64,
    /// The data that these erasures have removed. A key's timers and entries count with its state.
    pub erased: BTreeMap<DataKind, u64>,
    pub credentials: Revocations,
    pub known_until: KnownUntil,
    /// The newer backups and the exports that could not be used.
    pub unusable: Vec<BackupError>,
}

/// The first state of a new cluster, while it loses what the lost cluster has retracted.
pub(crate) struct Retractor<'a> {
    state: StateMachine,
    store: &'a Store,
    missed: Missed,
    filter: ErasureFilter,
    retracted: Retracted,
}

impl<'a> Retractor<'a> {
    /// Turns the state of a lost cluster into the state of a new cluster at this wall time, and applies the
    /// retractions to it and to its rows. The store must have all rows of the state.
    pub(crate) fn begin(
        state: StateMachine,
        store: &'a Store,
        later: Later,
        wall_ms: u64,
    ) -> Result<Self, BackupError> {
        let mut effects = Vec::new();
        let missed = state.restore().missed(later.wall_ms, later.found);
        let mut state = state.for_new_cluster(&later.cluster, wall_ms, &mut effects);
        let retracted = Retracted {
            n_erasures: missed.erasures().len() as u64,
            erased: state.erase_missed(&missed, &mut effects),
            credentials: state.revoke_missed(&missed, &mut effects),
            known_until: missed.known_until(),
            unusable: later.unusable,
        };
        let filter = missed.erasures().iter().collect();
        let mut retractor = Self { state, store, missed, filter, retracted };
        retractor.write(&effects)?;
        if retractor.retracted.n_erasures > 0 {
            retractor.erase_rows()?;
        }
        Ok(retractor)
    }

    /// Returns the file with gaps in place of its erased events.
    pub(crate) fn erase_events(&mut self, file: ArchiveFile) -> Result<ArchiveFile, BackupError> {
        let topic = file.name().topic;
        if !self.filter.has_topic(topic) {
            return Ok(file);
        }
        let (file, blocks) = ArchiveFile::parse(file.bytes().clone())
            .map_err(|error| BackupError::NotErasable { why: error.to_string() })?;
        let mut kept = Vec::new();
        let mut erased = Vec::new();
        for block in blocks {
            let was_gap = block.is_gap();
            for part in self.filter.apply(block) {
                if part.is_gap() && !was_gap {
                    let range = part.offset_range;
                    erased.extend(
                        (0..range.n_events)
                            .map(|n| TopicOffset::new(topic, range.first.plus(n.into()))),
                    );
                }
                kept.push(part);
            }
        }
        if erased.is_empty() {
            return Ok(file);
        }
        self.state.skip_erased(&erased);
        let kind = self.state.topic_name(topic).and_then(DataKind::of_topic);
        self.count(kind.unwrap_or(DataKind::Events), erased.len());
        Ok(ArchiveFile::encode(&kept))
    }

    pub(crate) const fn state(&self) -> &StateMachine {
        &self.state
    }

    pub(crate) fn finish(self) -> Retracted {
        self.retracted
    }

    /// Deletes the rows of erased keys. An erasure has only the digests of its keys, so all rows have to be read.
    fn erase_rows(&mut self) -> Result<(), BackupError> {
        // The store refuses reads until it knows that its rows are not ahead of the state.
        self.store.apply(EntryId { index: self.state.applied(), term: Term::ZERO }, []);
        for table in self.state.erasures().tables_with_keys() {
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                next = self.erase_page(table, start)?;
            }
        }
        // Free pages also have the rows that were deleted while the backup was running.
        while !self.store.rewrite()? {}
        Ok(())
    }

    /// Deletes the erased rows of one page, and returns the start of the next page.
    fn erase_page(&mut self, table: Table, start: Bytes) -> Result<Option<Bytes>, BackupError> {
        let keys = KeyRange { start, end: None };
        let Page { rows, has_more } = self.store.scan(table, &keys, PAGE_ROWS, PAGE_BYTES)?.value;
        let next = rows.last().filter(|_| has_more).map(|(key, _)| successor(key));
        let mut effects = Vec::new();
        for (key, value) in rows {
            let erased = self.state.erase_row(&self.missed, table, key, value, &mut effects);
            if erased.map_err(|error| BackupError::NotErasable { why: error.to_string() })? {
                self.count(DataKind::of_table(table), 1);
            }
        }
        self.write(&effects)?;
        Ok(next)
    }

    /// Passes the writes among these effects to the store. All writes delete or replace data, so a store without a
    /// file needs none.
    fn write(&self, effects: &[Effect]) -> Result<(), BackupError> {
        let mut batch = WriteBatch::default();
        for effect in effects {
            if let Effect::Write(write) = effect {
                batch.push(write);
            }
        }
        if batch.n_bytes() > 0 && self.store.flushed() > LogIndex::ZERO {
            self.store.load(batch, self.state.applied())?;
        }
        Ok(())
    }

    fn count(&mut self, kind: DataKind, n_erased: usize) {
        *self.retracted.erased.entry(kind).or_default() += n_erased as u64;
    }
}
