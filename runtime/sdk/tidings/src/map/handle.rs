//! A map as a handler reads and changes it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::MapEntry;

use crate::active_steps::forbid_in_step;
use crate::failure::Failure;
use crate::map::Map;
use crate::map::name::{AsName, Name, NamePrefix};
use crate::map::range::{MapRange, NameBounds};
use crate::map::raw::RawMap;
use crate::stored::Encoded;

/// One of the current key's maps, from [`StateCx::map`](crate::cx::StateCx::map).
///
/// Writes don't require a read, and are committed with the state if, and only if, the handler call succeeds. Reads see
/// these writes, and those of all earlier events of the key.
///
/// # Errors
/// A read fails in two cases. Both end the call without using up an attempt, even if the handler ignores the error:
/// - The entries cannot be read now, or an operator has removed them meanwhile. The event is retried.
/// - An entry has a newer version or cannot be decoded. The key waits for a deploy that can read it.
///
/// # Panics
/// Each method panics once the handler call that opened the map has ended.
#[derive(Debug)]
pub struct MapHandle<K, V> {
    pub(crate) map: Map<K, V>,
    pub(crate) raw: RawMap,
}

impl<K: Name, V: Serialize + DeserializeOwned + Send + 'static> MapHandle<K, V> {
    /// Inserts or replaces an entry. If this call has read the entry, the fields that `V` does not know are kept.
    ///
    /// The handled event becomes a dead letter, or [pauses its key](crate::handler::HandlerExt::on_max_attempts), in
    /// these cases:
    /// - The value exceeds 256 KiB as JSON, or its type decodes that JSON as another value or not at all.
    /// - The name exceeds 1 KiB, or the key would have more than 16 maps.
    /// - The state, the written entries and the emitted events of the call exceed 1 MiB in total.
    pub fn insert(&mut self, name: impl AsName<K>, value: &V) {
        forbid_in_step("a map");
        let map = self.map.name;
        let name = name.to_name();
        let unknown = self.raw.entries.with(|work| work.unknown.get(map)?.get(&name).cloned());
        let encoded = Encoded::of(
            value,
            unknown.unwrap_or_default(),
            &format_args!("the entry {name:?} of the map {map}"),
        );
        self.raw.entries.with(|work| match encoded {
            Ok(Encoded { json, .. }) => {
                let entry = MapEntry { version: self.map.format.version, json };
                work.view.set(map, name, Some(entry));
            }
            Err(reason) => {
                work.problems.unstorable.get_or_insert(reason);
            }
        });
    }

    /// Removes the entry with this name, if there is one.
    pub fn remove(&mut self, name: impl AsName<K>) {
        forbid_in_step("a map");
        let name = name.to_name();
        self.raw.entries.with(|work| {
            if let Some(unknown) = work.unknown.get_mut(self.map.name) {
                unknown.remove(&name);
            }
            work.view.set(self.map.name, name, None);
        });
    }

    /// Removes all entries, however many there are.
    pub fn clear(&mut self) {
        forbid_in_step("a map");
        self.raw.entries.with(|work| {
            work.unknown.remove(self.map.name);
            work.view.clear(self.map.name);
        });
    }

    /// Returns an entry's value. To change it, [`insert`](Self::insert) it again.
    ///
    /// # Errors
    /// See [`MapHandle`].
    pub async fn get(&self, name: impl AsName<K>) -> Result<Option<V>, Failure> {
        let name = name.to_name();
        let entry = self.raw.get(&name).await?;
        entry.map(|entry| self.load(name, &entry)).transpose()
    }

    /// The number of entries. It reads at most the entries that the running batch has written.
    ///
    /// # Errors
    /// See [`MapHandle`].
    pub async fn len(&self) -> Result<u64, Failure> {
        self.raw.len().await
    }

    /// Whether it has no entries.
    ///
    /// # Errors
    /// See [`MapHandle`].
    pub async fn is_empty(&self) -> Result<bool, Failure> {
        Ok(self.len().await? == 0)
    }

    /// The entries whose names are in a range: `open.range(..).limit(10).await?`.
    pub fn range(&self, names: impl NameBounds<K>) -> MapRange<Self, K> {
        MapRange::between(self.clone(), &names)
    }

    /// The entries whose names begin with a string, or with the first parts of a tuple.
    pub fn prefix(&self, prefix: impl NamePrefix<K>) -> MapRange<Self, K> {
        MapRange::with_prefix(self.clone(), &prefix)
    }

    async fn scan(self, range: NameRange) -> Result<Vec<(K, V)>, Failure> {
        let entries = self.raw.scan(range).await?;
        let decode = |(name, entry): (String, MapEntry)| {
            let parsed = self.map.parse_name(&name).map_err(|error| self.raw.unreadable(error))?;
            Ok((parsed, self.load(name, &entry)?))
        };
        entries.into_iter().map(decode).collect()
    }

    /// Decodes an entry, and notes its unknown fields for [`insert`](Self::insert).
    fn load(&self, name: String, entry: &MapEntry) -> Result<V, Failure> {
        let mut loaded = self.map.load(&name, entry).map_err(|error| self.raw.unreadable(error))?;
        let unknown = std::mem::take(&mut loaded.unknown);
        if !unknown.is_empty() {
            self.raw.entries.with(|work| {
                work.kept_fields.extend(unknown.names_with_values().map(str::to_owned));
                work.unknown.entry(self.map.name).or_default().insert(name, unknown);
            });
        }
        Ok(loaded.into_value())
    }
}

impl<K, V> Clone for MapHandle<K, V> {
    fn clone(&self) -> Self {
        Self { map: self.map, raw: self.raw.clone() }
    }
}

impl<K: Name, V: Serialize + DeserializeOwned + Send + 'static> IntoFuture
    for MapRange<MapHandle<K, V>, K>
{
    type Output = Result<Vec<(K, V)>, Failure>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.map.scan(self.range))
    }
}
