//! Reads of keyed state, for the routes and the handlers of a process.

use std::time::Duration;

use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::layout::entries::MapEntry;
use tidings_types::name::GroupName;
use tidings_types::watch::Update;

use crate::cluster::{
    ChangesQuery, ChangesReading, EntryQuery, EntryReading, KeyQuery, KeyReading, KeysQuery,
    KeysReading, ReadStateError, StoreQuery, StoreReading, WatchQuery,
};
use crate::process::ProcessHandle;

impl ProcessHandle {
    /// Reads the state of a key. The result includes everything that the cluster had committed when this was called.
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn read_key(&self, query: KeyQuery) -> Result<KeyReading, ReadStateError> {
        match self.cluster().read_store(StoreQuery::Key(query)).await? {
            StoreReading::Key(reading) => Ok(reading),
            _ => Err(ReadStateError::other_reading()),
        }
    }

    /// Reads a page of the entries of a key, all from one moment: one of the expected revisions, or else a moment after
    /// the start of this call.
    ///
    /// # Errors
    /// [`ReadStateError::StaleRevision`] if the entries have another revision than expected, and the errors of any read.
    pub async fn read_entries(&self, query: EntryQuery) -> Result<EntryReading, ReadStateError> {
        query.check()?;
        match self.cluster().read_store(StoreQuery::Entries(query)).await? {
            StoreReading::Entries(reading) => Ok(reading),
            _ => Err(ReadStateError::other_reading()),
        }
    }

    /// Reads a page of the keys of a group, with their states. A cell lists only its own keys.
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn read_keys(&self, query: KeysQuery) -> Result<KeysReading, ReadStateError> {
        match self.cluster().read_store(StoreQuery::Keys(query)).await? {
            StoreReading::Keys(reading) => Ok(reading),
            _ => Err(ReadStateError::other_reading()),
        }
    }

    /// Reads a page of the changes in a key's history.
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn read_changes(
        &self,
        query: ChangesQuery,
    ) -> Result<ChangesReading, ReadStateError> {
        match self.cluster().read_store(StoreQuery::Changes(query)).await? {
            StoreReading::Changes(reading) => Ok(reading),
            _ => Err(ReadStateError::other_reading()),
        }
    }

    /// Reads the state that was committed together with a change. `None` if the key had none.
    ///
    /// # Errors
    /// [`ReadStateError::NoSuchChange`], and the errors of any read.
    pub async fn read_past_state(
        &self,
        query: KeyQuery,
        number: u64,
    ) -> Result<Option<MapEntry>, ReadStateError> {
        match self.cluster().read_store(StoreQuery::PastState(query, number)).await? {
            StoreReading::PastState(state) => Ok(state),
            _ => Err(ReadStateError::other_reading()),
        }
    }

    /// See [`Cluster::watch`](crate::cluster::Cluster::watch).
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn watch(
        &self,
        query: WatchQuery,
        wait: Duration,
    ) -> Result<Vec<Update>, ReadStateError> {
        self.cluster().watch(query, wait).await
    }

    /// Reads a page of the answers for which an event of this group stands.
    ///
    /// # Errors
    /// [`ReadStateError::AskGone`] if the cluster no longer has them, and the errors of any read.
    pub async fn read_answers(
        &self,
        group: GroupName,
        query: AnswersQuery,
    ) -> Result<AnswersPage, ReadStateError> {
        match self.cluster().read_store(StoreQuery::Answers(group, query)).await? {
            StoreReading::Answers(page) => Ok(page),
            _ => Err(ReadStateError::other_reading()),
        }
    }
}
