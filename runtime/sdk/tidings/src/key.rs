//! Keys that consist of several fields.

use std::fmt::{self, Display};

use tidings_types::key::{KEY_SEPARATOR, push_key_field};

/// The key that `#[event(key = (seller, order))]` gives an event, for callers that have only its fields.
///
/// The fields are formatted as strings and joined with `/`. In each field, `%` becomes `%25` and `/` becomes `%2F`, so
/// different fields never produce the same key. A single-field key is just that field as a string, and does not need
/// this type.
///
/// ```
/// # use tidings::prelude::*;
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "parcels", type = "parcel.packed.v1", key = (seller, order))]
/// struct ParcelPacked { seller: String, order: u64 }
///
/// let packed = ParcelPacked { seller: "AC/DC".to_owned(), order: 7 };
/// assert_eq!(packed.key().to_string(), "AC%2FDC/7");
/// assert_eq!(CompositeKey::new("AC/DC").and(7).to_string(), "AC%2FDC/7");
/// assert_eq!(CompositeKey::new("AC/DC").prefix(), "AC%2FDC/");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CompositeKey(String);

impl CompositeKey {
    /// Begins a key with its first field.
    pub fn new(first: impl Display) -> Self {
        let mut key = String::new();
        push_key_field(&mut key, first);
        Self(key)
    }

    /// Adds the next field.
    #[must_use]
    pub fn and(self, field: impl Display) -> Self {
        let mut key = self.prefix();
        push_key_field(&mut key, field);
        Self(key)
    }

    /// The prefix shared by all longer keys that start with these fields, for
    /// [`Publisher::states`](crate::publish::Publisher::states).
    pub fn prefix(mut self) -> String {
        self.0.push(KEY_SEPARATOR);
        self.0
    }
}

impl Display for CompositeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
