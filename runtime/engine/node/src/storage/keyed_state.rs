//! Reads the state of one key, for routes: from the store of this node, or from the leader of an instance.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_state_machine::StateMachine;
use tidings_store::{Read, Store};
use tidings_types::cell::ForeignKey;
use tidings_types::id::GroupId;
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::row::Row;
use tidings_types::offset::LogIndex;
use tidings_types::store::Table;

use crate::messages::instance_question::KeyQuery;
use crate::shared::Shared;

/// The result of [`NodeHandle::read_key`](crate::handle::NodeHandle::read_key).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeyReading {
    /// The version of the state's type, and the state as JSON. `None` if the key has no state.
    pub state: Option<(u32, String)>,
    /// The last error of the event, if it is a dead letter of the group.
    pub dead_letter: Option<String>,
}

/// Why the state of a key cannot be read. Nothing was changed, so the read can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadStateError {
    /// The service has never started in this cluster, or is not stateful.
    #[error("the cluster has no stateful group with this name")]
    NotStateful,
    /// An instance can read only the groups that its credential names.
    #[error("the credential of this instance does not name the group")]
    Forbidden,
    /// Another cell has the state of the key.
    #[error(transparent)]
    ForeignKey(#[from] ForeignKey),
    /// No leader answers, or the store cannot be read.
    #[error("{reason}")]
    Unavailable {
        /// The text of the error.
        reason: String,
    },
}

pub(crate) fn unavailable(error: impl ToString) -> ReadStateError {
    ReadStateError::Unavailable { reason: error.to_string() }
}

/// The part of a [`KeyQuery`] that is left for the store.
#[derive(Debug)]
pub(crate) struct KeyLookup {
    group: GroupId,
    key: Bytes,
    dead_letter: Option<DeadLetterKey>,
}

impl KeyQuery {
    /// Finds the ids in the replicated state.
    pub(crate) fn resolve(self, state: &StateMachine) -> Result<KeyLookup, ReadStateError> {
        let group = state.group(&self.group).filter(|group| group.state.is_some());
        let group = group.ok_or(ReadStateError::NotStateful)?.id;
        state.check_key(group, self.key.as_bytes())?;
        let event = self.event.and_then(|(topic, offset)| Some((state.topic_id(&topic)?, offset)));
        let dead_letter =
            event.map(|(topic, offset)| DeadLetterKey { topic, position: offset.into(), offset });
        Ok(KeyLookup { group, key: self.key.into(), dead_letter })
    }
}

impl KeyLookup {
    /// Reads the store of this node. Also returns the last entry that the result includes.
    pub(crate) async fn read(
        self,
        shared: &Arc<Shared>,
    ) -> Result<(LogIndex, KeyReading), ReadStateError> {
        let store = shared.storage().store.clone();
        shared.run_blocking(move || self.read_from(&store)).await.map_err(unavailable)?
    }

    fn read_from(self, store: &Store) -> Result<(LogIndex, KeyReading), ReadStateError> {
        let get = |table, key: Bytes| {
            let Read { applied, value } = store.get(table, &[key]).map_err(unavailable)?;
            Ok::<_, ReadStateError>((applied, value.into_iter().flatten().next()))
        };
        let (applied, row) = get(Table::State(self.group), self.key)?;
        let Row { version, state, .. } =
            Row::parse(row.unwrap_or_default()).map_err(unavailable)?;
        let json = String::from_utf8_lossy(&state).into_owned();
        let state = (!json.is_empty()).then_some((version, json));
        let mut reading = KeyReading { state, dead_letter: None };
        if let Some(key) = self.dead_letter
            && let (_, Some(row)) = get(Table::DeadLetters(self.group), key.encode())?
        {
            reading.dead_letter = Some(DeadLetterRow::parse(&row).map_err(unavailable)?.message);
        }
        Ok((applied, reading))
    }
}
