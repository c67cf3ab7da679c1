//! Per-key collections: sorted maps from which a handler reads only the entries that it needs.
//!
//! A handler opens a [`Map`] with [`StateCx::map`](crate::cx::StateCx::map), and a route with
//! [`Publisher::key`](crate::publish::Publisher::key). `docs/concepts/collections.md` has the rules.

pub(crate) mod call;
mod handle;
mod name;
mod range;
pub(crate) mod raw;
pub(crate) mod reading;

use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_types::layout::entries::MapEntry;
use tidings_types::limits::MAP_NAME_BYTES_MAX;

use crate::failure::Failure;
use crate::stored::{Format, Kind, Loaded, Storable, decode_all_fields};

pub use handle::MapHandle;
pub use name::{AsName, Name, NamePrefix};
pub use range::{MapRange, NameBounds};

/// Declares a map that a stateful service keeps for each key, alongside its state. Entries are sorted by a [`Name`] of
/// type `K`, and hold a value of type `V`, which is stored as JSON.
///
/// ```
/// # use tidings::prelude::*;
/// /// The cents of each open order of a seller.
/// const OPEN: Map<u64, u32> = Map::new("open");
///
/// async fn ship_oldest(cx: &mut StateCx) -> Handled {
///     let mut open = cx.map(OPEN);
///     for (order, _cents) in open.range(..).limit(10).await? {
///         open.remove(order);
///     }
///     Ok(())
/// }
/// ```
pub struct Map<K, V> {
    pub(crate) name: &'static str,
    format: Format<V>,
    names: PhantomData<fn() -> K>,
}

/// Why a stored entry does not match its map's types.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the entry {name:?} of the map {map} cannot be read: {reason}")]
#[non_exhaustive]
pub struct UnreadableEntry {
    /// The name of the map.
    pub map: &'static str,
    /// The name of the entry, as it is stored.
    pub name: String,
    /// It has a newer version, or its name or its value cannot be decoded.
    pub reason: String,
}

impl<K: Name, V: Serialize + DeserializeOwned + Send + 'static> Map<K, V> {
    /// A map with this name, whose values have version 1. The name is stored, so renaming a map gives you an empty one.
    ///
    /// # Panics
    /// If the name is not 1 to 64 bytes long, or starts with the reserved `tidings.`. In a `const`, that is a compile
    /// error.
    pub const fn new(name: &'static str) -> Self {
        assert!(
            !name.is_empty() && name.len() <= MAP_NAME_BYTES_MAX,
            "the name of a map must have 1 to 64 bytes"
        );
        assert!(
            !matches!(name.as_bytes().first_chunk::<8>(), Some(b"tidings.")),
            "map names that start with `tidings.` are reserved for workflows"
        );
        let format = Format { kind: Kind::Entry, version: 1, upgrade: decode_unchanged };
        Self { name, format, names: PhantomData }
    }

    /// Sets the version of `V`, which is stored with each entry. Increment it when you rename, remove or convert a
    /// field.
    ///
    /// `upgrade` receives an older entry's version and JSON whenever that entry is read. The entry keeps its version
    /// until a handler inserts it again. If `upgrade` fails, or an entry has a newer version, the event waits as it
    /// does for [a state that cannot be read](crate::state::Stateful::upgrade).
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # use tidings::codec::Json;
    /// #[derive(Serialize, Deserialize)]
    /// struct OpenOrder { cents: u32, is_express: bool }
    ///
    /// // Version 1 was a number.
    /// const OPEN: Map<u64, OpenOrder> = Map::new("open")
    ///     .version(2, |_version, json| Ok(OpenOrder { cents: Json::decode(json)?, is_express: false }));
    /// ```
    #[must_use]
    pub const fn version(
        mut self,
        version: u32,
        upgrade: fn(u32, &[u8]) -> Result<V, Failure>,
    ) -> Self {
        self.format = Format { kind: Kind::Entry, version, upgrade };
        self
    }

    pub(crate) fn load(self, name: &str, entry: &MapEntry) -> Result<Loaded, UnreadableEntry> {
        Loaded::decode(&self.format, entry.version, &entry.json).map_err(|error| UnreadableEntry {
            map: self.name,
            name: name.to_owned(),
            reason: error.into_reason(),
        })
    }

    pub(crate) fn parse_name(self, name: &str) -> Result<K, UnreadableEntry> {
        K::from_name(name).ok_or_else(|| UnreadableEntry {
            map: self.name,
            name: name.to_owned(),
            reason: "its name has another type; give a map with new names a new name".to_owned(),
        })
    }
}

fn decode_unchanged<V: Storable + DeserializeOwned>(_: u32, json: &[u8]) -> Result<V, Failure> {
    Ok(decode_all_fields(json)?)
}

impl<K, V> Clone for Map<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Map<K, V> {}

impl<K, V> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = self.format.version;
        f.debug_struct("Map").field("name", &self.name).field("version", &version).finish()
    }
}
