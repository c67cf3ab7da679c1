//! The keys of events: the hash by which delivery keeps their order, and the text of a key with several fields.
//!
//! The hash is xxh3 with seed 0, because it is stable across versions and machines. Hashers of maps are not.

use std::fmt::{Display, Write};

use xxhash_rust::xxh3::xxh3_64;

/// The character between the fields of a key, and between the parts of an entry's name.
pub const KEY_SEPARATOR: char = '/';
/// Fields of one key.
pub const KEY_FIELDS_MAX: usize = 8;

/// The origin of a key that a bridge has taken from a message, without a setting or a schema that confirms it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UncheckedKey {
    /// A subject or a routing key. Unrelated events often share it.
    Address,
    /// The producer has set it as a key: a Kafka key, or the attribute `partitionkey`.
    Producer,
}

impl UncheckedKey {
    /// Whether a stateful handler may run on an event with this key. `declared` is the key that the event's type takes
    /// from its payload, if any.
    pub fn fits(self, key: &[u8], declared: Option<&str>) -> bool {
        match declared {
            Some(declared) if !declared.is_empty() => declared.as_bytes() == key,
            _ => self == Self::Producer,
        }
    }
}

/// Hash of an event's key, or of its id if it has no key.
pub fn key_hash(key: &[u8], id: &str) -> u64 {
    if key.is_empty() { xxh3_64(id.as_bytes()) } else { xxh3_64(key) }
}

/// The key that consists of these fields. Different fields never give the same key.
pub fn join_key(fields: impl IntoIterator<Item = impl Display>) -> String {
    let mut key = String::new();
    for (idx, field) in fields.into_iter().enumerate() {
        if idx > 0 {
            key.push(KEY_SEPARATOR);
        }
        push_key_field(&mut key, field);
    }
    key
}

/// Appends the text of one field, in which `%` becomes `%25` and `/` becomes `%2F`.
pub fn push_key_field(key: &mut String, field: impl Display) {
    let start = key.len();
    write!(key, "{field}").expect("writing to a String cannot fail");
    if key.get(start..).is_some_and(|text| text.contains(['%', KEY_SEPARATOR])) {
        let text = key.split_off(start);
        key.push_str(&text.replace('%', "%25").replace(KEY_SEPARATOR, "%2F"));
    }
}

/// The reverse of [`join_key`].
pub fn split_key(key: &str) -> impl Iterator<Item = String> {
    key.split(KEY_SEPARATOR).map(|field| field.replace("%2F", "/").replace("%25", "%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every stored event contains this hash and it decides the order per key, so it must never
    /// change.
    #[test]
    fn hash_never_changes() {
        assert_eq!(key_hash(b"user-1", "x"), xxh3_64(b"user-1"));
        assert_eq!(key_hash(b"", "user-1"), xxh3_64(b"user-1"));
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2);
    }

    #[test]
    fn fields_are_joined_without_ambiguity() {
        let fields = ["a/b", "", "%2F", "7"];
        let key = join_key(fields);
        assert_eq!(key, "a%2Fb//%252F/7");
        assert!(split_key(&key).eq(fields));
    }
}
