//! Reads the state of one key from the store, for the routes of this node and of instances.

use bytes::Bytes;
use tidings_actors::cluster::{KeyQuery, KeyReading, ReadStateError};
use tidings_state_machine::StateMachine;
use tidings_store::{Read, Store};
use tidings_types::id::GroupId;
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::row::Row;
use tidings_types::offset::LogIndex;
use tidings_types::store::Table;

use crate::storage::Storage;

/// The part of a [`KeyQuery`] that is left for the store.
#[derive(Debug)]
pub(crate) struct KeyLookup {
    group: GroupId,
    key: Bytes,
    dead_letter: Option<DeadLetterKey>,
}

impl KeyLookup {
    /// Finds the ids in the replicated state.
    pub(crate) fn resolve(
        query: KeyQuery,
        state: &StateMachine,
    ) -> Result<KeyLookup, ReadStateError> {
        let group = state.group(&query.group).filter(|group| group.state.is_some());
        let group = group.ok_or(ReadStateError::NotStateful)?.id;
        state.check_key(group, query.key.as_bytes())?;
        let event = query.event.and_then(|(topic, offset)| Some((state.topic_id(&topic)?, offset)));
        let dead_letter =
            event.map(|(topic, offset)| DeadLetterKey { topic, position: offset.into(), offset });
        Ok(Self { group, key: query.key.into(), dead_letter })
    }

    /// Reads the store of this node. Also returns the last entry that the result includes.
    pub(crate) async fn read(
        self,
        storage: &Storage,
    ) -> Result<(LogIndex, KeyReading), ReadStateError> {
        let store = storage.store.clone();
        storage
            .run_blocking(move || self.read_from(&store))
            .await
            .map_err(ReadStateError::unavailable)?
    }

    fn read_from(self, store: &Store) -> Result<(LogIndex, KeyReading), ReadStateError> {
        let get = |table, key: Bytes| {
            let Read { applied, value } =
                store.get(table, &[key]).map_err(ReadStateError::unavailable)?;
            Ok::<_, ReadStateError>((applied, value.into_iter().flatten().next()))
        };
        let (applied, row) = get(Table::State(self.group), self.key)?;
        let Row { version, state, .. } =
            Row::parse(row.unwrap_or_default()).map_err(ReadStateError::unavailable)?;
        let json = String::from_utf8_lossy(&state).into_owned();
        let state = (!json.is_empty()).then_some((version, json));
        let mut reading = KeyReading { state, dead_letter: None };
        if let Some(key) = self.dead_letter
            && let (_, Some(row)) = get(Table::DeadLetters(self.group), key.encode())?
        {
            reading.dead_letter =
                Some(DeadLetterRow::parse(&row).map_err(ReadStateError::unavailable)?.message);
        }
        Ok((applied, reading))
    }
}
