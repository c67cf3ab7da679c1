//! Queries a stateful service's state, map entries and histories, from a route or from another service.

mod entries;
mod history;
mod keys;
mod watch;

use std::fmt::Display;

use thiserror::Error;
use tidings_actors::cluster::{KeyQuery, OldReader};
use tidings_types::layout::entries::MapEntry;
use tidings_types::name::GroupName;

use crate::map::UnreadableEntry;
use crate::publish::Publisher;
use crate::service::Service;
use crate::state::{Stateful, UnreadableState, format_of};
use crate::stored::Loaded;

pub use entries::{KeyReader, MapReader};
pub use history::{ChangeRange, HistoryReader};
pub use keys::StateList;
pub use tidings_actors::cluster::ReadStateError;
pub use watch::{NoChange, Update, Watch};

/// Why a [`Publisher`] query failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StateError {
    /// No leader has answered for 5 s, the service is not stateful, or this instance's credential does not name it.
    #[error("the state of {service} cannot be read: {source}")]
    Read {
        /// The service's name.
        service: &'static str,
        /// Why the read failed.
        source: ReadStateError,
    },
    /// The stored state does not fit the type of this process.
    #[error("key {key:?} of {service}: {source}")]
    Unreadable {
        /// The service's name.
        service: &'static str,
        /// The key that was read.
        key: String,
        /// Why it does not fit.
        source: UnreadableState,
    },
    /// A stored entry does not fit the types of its map in this process.
    #[error("key {key:?} of {service}: {source}")]
    UnreadableEntry {
        /// The service's name.
        service: &'static str,
        /// The key that was read.
        key: String,
        /// The entry, and why it does not fit.
        source: UnreadableEntry,
    },
    /// A stored change does not fit the type of its history in this process.
    #[error("key {key:?} of {service}: change {number} cannot be read: {reason}")]
    UnreadableChange {
        /// The service's name.
        service: &'static str,
        /// The key that was read.
        key: String,
        /// The number of the change.
        number: u64,
        /// It has a newer version, or cannot be decoded.
        reason: String,
    },
    /// A range [with the state](crate::map::MapRange::with_state) needs several reads, and the entries of the key kept
    /// changing between them.
    #[error(
        "the entries of key {key:?} of {service} keep changing while they are read; ask for at most 1,000 \
         entries and 256 KiB together with the state"
    )]
    Changing {
        /// The service's name.
        service: &'static str,
        /// The key that was read.
        key: String,
    },
}

impl Publisher {
    /// The state of a key in a stateful service, or `None` if the key has none. It includes every change that
    /// was committed before the call, whichever node or instance is asked. A handler may call it too.
    ///
    /// A published event may not have been handled yet. To read your own writes, first [wait for](Self::wait_for) the
    /// event, or let its handler reply to [`ask`](Self::ask).
    ///
    /// # Errors
    /// - [`StateError::Read`] if no leader answers for 5 s, if the service is not stateful, or if this instance's
    ///   credential does not name the service.
    /// - [`StateError::Unreadable`] if the state has a newer version or cannot be decoded.
    pub async fn state<S: Service + Stateful>(
        &self,
        key: impl Display,
    ) -> Result<Option<S::State>, StateError> {
        let key = key.to_string();
        let query = KeyQuery { group: group_of::<S>()?, key: key.clone() };
        let reading = self.handle.read_key(query).await.map_err(read_failed::<S>)?;
        self.decode_state::<S>(&key, reading.state)
    }

    /// Decodes the version and the JSON that a read has found.
    fn decode_state<S: Service + Stateful>(
        &self,
        key: &str,
        stored: Option<(u32, String)>,
    ) -> Result<Option<S::State>, StateError> {
        self.decode_stored::<S>(
            key,
            stored.map(|(version, json)| MapEntry { version, json: json.into() }),
        )
    }

    fn decode_stored<S: Service + Stateful>(
        &self,
        key: &str,
        stored: Option<MapEntry>,
    ) -> Result<Option<S::State>, StateError> {
        let Some(MapEntry { version, json }) = stored else { return Ok(None) };
        if version > S::VERSION {
            let reader =
                OldReader { group: group_of::<S>()?, version, supported: S::VERSION, name: None };
            self.handle.cluster().note_old_reader(reader);
        }
        match Loaded::decode(&format_of::<S>(), version, &json) {
            Ok(loaded) => Ok(Some(loaded.into_value())),
            Err(source) => {
                Err(StateError::Unreadable { service: S::NAME, key: key.to_owned(), source })
            }
        }
    }
}

fn group_of<S: Service>() -> Result<GroupName, StateError> {
    GroupName::new(S::NAME).map_err(|_| read_failed::<S>(ReadStateError::NotStateful))
}

const fn read_failed<S: Service>(source: ReadStateError) -> StateError {
    StateError::Read { service: S::NAME, source }
}
