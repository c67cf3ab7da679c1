//! Reads the maps of a key from outside its handlers.

use std::fmt::Display;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::{BoxFuture, EntryQuery, EntryReading, EntrySelection};
use tidings_core::worker_batches::entry_view::{NameRange, Scan};
use tidings_types::layout::entries::MapEntry;
use tidings_types::limits::ENTRY_NAME_BYTES_MAX;

use crate::map::reading::{selection_of, take_page};
use crate::map::{AsName, Map, MapRange, Name, NameBounds, NamePrefix, UnreadableEntry};
use crate::publish::Publisher;
use crate::query::{StateError, group_of, read_failed};
use crate::service::Service;
use crate::state::Stateful;

/// How often a range with its state is begun before it fails with [`StateError::Changing`].
const SNAPSHOT_ATTEMPTS_MAX: usize = 5;

/// One key of the stateful service `S`, from [`Publisher::key`].
#[derive(Debug)]
pub struct KeyReader<S> {
    pub(super) publisher: Publisher,
    pub(super) key: String,
    service: PhantomData<fn() -> S>,
}

/// One map of a key of the service `S`. Each read includes every change that was committed before it.
///
/// A range is read in pages of 1,000 entries or 256 KiB. A longer range is not a consistent snapshot, unless it is read
/// [with the state](MapRange::with_state).
///
/// # Errors
/// - [`StateError::Read`] as for [`Publisher::state`].
/// - [`StateError::UnreadableEntry`] if an entry has a newer version or cannot be decoded.
#[derive(Debug)]
pub struct MapReader<S, K, V> {
    key: KeyReader<S>,
    map: Map<K, V>,
}

impl Publisher {
    /// Selects a key of a stateful service, so that you can read its [maps](Map) and its [history](KeyReader::history), or
    /// [watch](KeyReader::watch) it.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # async fn example<Sellers: Service + Stateful>(publisher: Publisher) -> Result<(), StateError> {
    /// const OPEN: Map<u64, u32> = Map::new("open");
    ///
    /// let open = publisher.key::<Sellers>("seller-7").map(OPEN);
    /// let cents: Option<u32> = open.get(4711).await?;
    /// let (seller, newest) = open.range(..).rev().limit(20).with_state().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn key<S: Service + Stateful>(&self, key: impl Display) -> KeyReader<S> {
        KeyReader { publisher: self.clone(), key: key.to_string(), service: PhantomData }
    }
}

impl<S> KeyReader<S> {
    /// One map of this key. It is empty if the key has no such entries.
    pub fn map<K, V>(&self, map: Map<K, V>) -> MapReader<S, K, V> {
        MapReader { key: self.clone(), map }
    }
}

impl<S> Clone for KeyReader<S> {
    fn clone(&self) -> Self {
        Self { publisher: self.publisher.clone(), key: self.key.clone(), service: PhantomData }
    }
}

impl<S, K, V> MapReader<S, K, V>
where
    S: Service + Stateful,
    K: Name,
    V: Serialize + DeserializeOwned + Send + 'static,
{
    /// Returns an entry's value.
    ///
    /// # Errors
    /// See [`MapReader`].
    pub async fn get(&self, name: impl AsName<K>) -> Result<Option<V>, StateError> {
        let name = name.to_name();
        if name.len() > ENTRY_NAME_BYTES_MAX {
            return Ok(None);
        }
        let reading = self.read(EntrySelection::Names(vec![name]), false).await?;
        Ok(self.decode(&reading.entries)?.pop().map(|(_, value)| value))
    }

    /// The number of entries. It reads none of them.
    ///
    /// # Errors
    /// See [`MapReader`].
    pub async fn len(&self) -> Result<u64, StateError> {
        Ok(self.read(EntrySelection::Names(Vec::new()), false).await?.n_entries)
    }

    /// Whether it has no entries.
    ///
    /// # Errors
    /// See [`MapReader`].
    pub async fn is_empty(&self) -> Result<bool, StateError> {
        Ok(self.len().await? == 0)
    }

    /// The entries whose names are in a range: `open.range(..).limit(10).await?`.
    pub fn range(&self, names: impl NameBounds<K>) -> MapRange<Self, K> {
        MapRange::between(self.key.map(self.map), &names)
    }

    /// The entries whose names begin with a string, or with the first parts of a tuple.
    pub fn prefix(&self, prefix: impl NamePrefix<K>) -> MapRange<Self, K> {
        MapRange::with_prefix(self.key.map(self.map), &prefix)
    }

    async fn scan(self, range: NameRange) -> Result<Vec<(K, V)>, StateError> {
        let mut scan = Scan::new(range);
        while let Some(wanted) = scan.next_page() {
            let mut reading = self.read(selection_of(wanted), false).await?;
            scan.add_page(take_page(&mut reading));
        }
        self.decode(&scan.into_entries())
    }

    /// Reads all pages of a range, and the state with the first page. `None` if the entries have changed meanwhile.
    async fn snapshot(&self, range: NameRange) -> Result<Option<EntryReading>, StateError> {
        let mut scan = Scan::new(range);
        let Some(wanted) = scan.next_page() else {
            return self.read(EntrySelection::Names(Vec::new()), true).await.map(Some);
        };
        let mut first = self.read(selection_of(wanted), true).await?;
        scan.add_page(take_page(&mut first));
        while let Some(wanted) = scan.next_page() {
            let mut later = self.read(selection_of(wanted), false).await?;
            if later.revision != first.revision {
                return Ok(None);
            }
            scan.add_page(take_page(&mut later));
        }
        first.entries = scan.into_entries();
        Ok(Some(first))
    }

    async fn read(
        &self,
        selection: EntrySelection,
        with_state: bool,
    ) -> Result<EntryReading, StateError> {
        let query = EntryQuery {
            group: group_of::<S>()?,
            key: self.key.key.clone().into(),
            map: self.map.name.to_owned(),
            selection,
            expected: None,
            with_state,
        };
        self.key.publisher.handle.read_entries(query).await.map_err(read_failed::<S>)
    }

    fn decode(&self, entries: &[(String, MapEntry)]) -> Result<Vec<(K, V)>, StateError> {
        let decoded = entries.iter().map(|(name, entry)| -> Result<_, UnreadableEntry> {
            Ok((self.map.parse_name(name)?, self.map.load(name, entry)?.into_value()))
        });
        decoded.collect::<Result<_, _>>().map_err(|source| StateError::UnreadableEntry {
            service: S::NAME,
            key: self.key.key.clone(),
            source,
        })
    }
}

impl<S, K, V> MapRange<MapReader<S, K, V>, K>
where
    S: Service + Stateful,
    K: Name,
    V: Serialize + DeserializeOwned + Send + 'static,
{
    /// Reads the key's state and these entries as one consistent snapshot, so a total in the state matches the entries.
    ///
    /// # Errors
    /// The same errors as [`MapReader`] and of [`Publisher::state`], and [`StateError::Changing`] if the range has
    /// several pages and the key keeps changing between them.
    pub async fn with_state(self) -> Result<(Option<S::State>, Vec<(K, V)>), StateError> {
        let reader = self.map;
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            if let Some(reading) = reader.snapshot(self.range.clone()).await? {
                let state =
                    reader.key.publisher.decode_state::<S>(&reader.key.key, reading.state)?;
                return Ok((state, reader.decode(&reading.entries)?));
            }
        }
        Err(StateError::Changing { service: S::NAME, key: reader.key.key })
    }
}

impl<S, K, V> IntoFuture for MapRange<MapReader<S, K, V>, K>
where
    S: Service + Stateful,
    K: Name,
    V: Serialize + DeserializeOwned + Send + 'static,
{
    type Output = Result<Vec<(K, V)>, StateError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.map.scan(self.range))
    }
}
