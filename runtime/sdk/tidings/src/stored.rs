//! The values that a key stores, which are its state and its entries: their versions, and their way to and from JSON.
//!
//! | step | passes over the value |
//! |---|---|
//! | loading | one decoding; one encoding to find unknown fields, unless this process knows the text |
//! | after a call | one encoding, which tells whether the value has changed |
//! | storing a change | one decoding and one encoding, to refuse a value that JSON would change |
//!
//! The value that the last step decodes is what loading would give, so the next call of the key can start with it.

mod exact_texts;
mod storable;
mod unknown_fields;

use std::any::Any;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_types::limits::STATE_BYTES_MAX;

use crate::codec::tree::is_reordering;
use crate::codec::{DecodeError, EncodeError, Json, check_unchanged};
use crate::failure::Failure;
use crate::stored::exact_texts::TextHash;
pub(crate) use crate::stored::storable::Storable;
pub(crate) use crate::stored::unknown_fields::UnknownFields;

/// The bytes by which a value can grow in one call before its buffer has to be moved.
const GROWTH_BYTES: usize = 128;

/// Why a stored state is not a value of its service's type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum UnreadableState {
    /// A newer version of the service has stored it.
    #[error(
        "the state has version {stored}, but this process only supports versions up to {known}"
    )]
    Newer {
        /// The version of the stored state.
        stored: u32,
        /// The [`VERSION`](crate::state::Stateful::VERSION) of this process.
        known: u32,
    },
    /// Its JSON does not fit the type, a field of it would be lost, or
    /// [`upgrade`](crate::state::Stateful::upgrade) has failed.
    #[error("the state has version {version} and cannot be decoded: {reason}")]
    Undecodable {
        /// The version of the stored state.
        version: u32,
        /// Error text of the codec.
        reason: String,
    },
}

/// Whether a value is a state, an entry of a map, or a change in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    State,
    Entry,
    Change,
}

/// How the values of one service or of one map are stored.
#[derive(Debug)]
pub(crate) struct Format<T> {
    pub(crate) kind: Kind,
    pub(crate) version: u32,
    pub(crate) upgrade: fn(u32, &[u8]) -> Result<T, Failure>,
}

/// A stored value for one handler call.
pub(crate) struct Loaded {
    pub(crate) value: Box<dyn Storable>,
    /// The JSON that need not be stored, because the next call would get the same value anyway.
    unchanged: Option<Bytes>,
    pub(crate) unknown: UnknownFields,
}

/// A value that may be stored.
pub(crate) struct Encoded {
    pub(crate) json: Bytes,
    /// What loading that JSON gives, if it has no unknown fields.
    pub(crate) loaded: Option<Loaded>,
}

impl UnreadableState {
    /// The reason, for a sentence about an entry or a change.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Self::Newer { stored, known } => format!(
                "it has version {stored}, but this process only supports versions up to {known}"
            ),
            Self::Undecodable { version, reason } => {
                format!("it has version {version} and cannot be decoded: {reason}")
            }
        }
    }
}

impl Kind {
    /// Where an author converts the values of earlier versions.
    const fn upgrade_name(self) -> &'static str {
        match self {
            Self::State => "`Stateful::upgrade`",
            Self::Entry => "the upgrade of `Map::version`",
            Self::Change => "the upgrade of `History::version`",
        }
    }

    fn rename_advice(self) -> String {
        let version = match self {
            Self::State => "`Stateful::VERSION`",
            Self::Entry => "the version of the map",
            Self::Change => "the version of the history",
        };
        format!("raise {version} and convert it in {}", self.upgrade_name())
    }
}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Format<T> {}

/// A [`Format`] without its type.
pub(crate) trait AnyFormat: Send + Sync {
    fn kind(&self) -> Kind;

    fn version(&self) -> u32;

    /// Decodes a value of the current version.
    fn decode(&self, json: &[u8]) -> Result<Box<dyn Storable>, DecodeError>;

    /// Converts a value of an earlier version.
    fn upgrade(&self, version: u32, json: &[u8]) -> Result<Box<dyn Storable>, Failure>;
}

impl<T: Storable + DeserializeOwned> AnyFormat for Format<T> {
    fn kind(&self) -> Kind {
        self.kind
    }

    fn version(&self) -> u32 {
        self.version
    }

    fn decode(&self, json: &[u8]) -> Result<Box<dyn Storable>, DecodeError> {
        Ok(Box::new(Json::decode::<T>(json)?))
    }

    fn upgrade(&self, version: u32, json: &[u8]) -> Result<Box<dyn Storable>, Failure> {
        Ok(Box::new((self.upgrade)(version, json)?))
    }
}

impl Loaded {
    /// The state of a key that has stored none.
    pub(crate) fn from_default(value: Box<dyn Storable>) -> Self {
        // A default may differ each time, so the new state is compared with this very value.
        let unchanged = value.to_json(GROWTH_BYTES).ok().map(Bytes::from);
        Self { value, unchanged, unknown: UnknownFields::default() }
    }

    /// Decodes a stored value.
    pub(crate) fn decode(
        format: &dyn AnyFormat,
        version: u32,
        stored: &Bytes,
    ) -> Result<Self, UnreadableState> {
        let value = decode_version(format, version, stored)?;
        let mut unknown = UnknownFields::default();
        let is_current = version == format.version();
        let hash = TextHash::of(&*value, stored);
        if is_current && hash.is_exact() {
            return Ok(Self { value, unchanged: Some(stored.clone()), unknown });
        }
        let mut unchanged = value.to_json(stored.len()).ok().map(Bytes::from);
        if is_current && unchanged.as_ref() == Some(stored) {
            hash.mark_exact();
        }
        // The two texts differ only if another version or an operator has written the value.
        if let Some(json) = &unchanged
            && !is_reordering(json, stored)
        {
            if is_current {
                unknown =
                    UnknownFields::find_keepable(stored, &*value, &format.kind().rename_advice())
                        .map_err(|reason| UnreadableState::Undecodable { version, reason })?;
            }
            // A default or an upgrade may make up a value, such as an id, which the next call must see too.
            if format.kind() == Kind::State {
                let again = decode_version(format, version, stored)?.to_json(json.len());
                if !is_reordering(json, &again.unwrap_or_default()) {
                    unchanged = None;
                }
            }
        }
        Ok(Self { value, unchanged, unknown })
    }

    /// The value that a `Format<T>` decoded.
    pub(crate) fn into_value<T: 'static>(self) -> T {
        let value: Box<dyn Any> = self.value;
        *value.downcast().expect("the caller names the type of its format")
    }

    /// The state to store, or `None` if the handler has not changed it. The error says why it cannot be stored.
    pub(crate) fn encode_change(self) -> Result<Option<Encoded>, String> {
        let subject = &"the new state";
        let n_bytes = self.unchanged.as_ref().map_or(0, Bytes::len);
        let json = write(&*self.value, n_bytes, subject)?;
        if self.unchanged.is_some_and(|unchanged| unchanged == json) {
            return Ok(None);
        }
        Encoded::check(&*self.value, json, self.unknown, subject).map(Some)
    }
}

impl Encoded {
    /// Encodes a value with the unknown fields of the value that it replaces. The error begins with `subject`, and says
    /// why it cannot be stored.
    pub(crate) fn of(
        value: &dyn Storable,
        unknown: UnknownFields,
        subject: &dyn Display,
    ) -> Result<Self, String> {
        Self::check(value, write(value, 0, subject)?, unknown, subject)
    }

    fn check(
        original: &dyn Storable,
        json: Vec<u8>,
        unknown: UnknownFields,
        subject: &dyn Display,
    ) -> Result<Self, String> {
        let refused = |error| refusal(subject, &error);
        let with_unknown = if unknown.is_empty() { None } else { Some(unknown.add_to(&json)?) };
        let stored = with_unknown.as_ref().unwrap_or(&json);
        let n_bytes = stored.len();
        if n_bytes > STATE_BYTES_MAX {
            return Err(format!("{subject} has {n_bytes} bytes; the limit is {STATE_BYTES_MAX}"));
        }
        let value = original
            .decode_same_type(stored)
            .map_err(|error| refused(EncodeError::undecodable(error)))?;
        let again = value.to_json(json.len()).map_err(refused)?;
        check_unchanged(&json, &again).map_err(refused)?;
        if let Some(stored) = with_unknown {
            return Ok(Self { json: stored.into(), loaded: None });
        }
        let json = Bytes::from(json);
        let unchanged = if again == json {
            TextHash::of(original, &json).mark_exact();
            json.clone()
        } else {
            again.into()
        };
        let loaded =
            Loaded { value, unchanged: Some(unchanged), unknown: UnknownFields::default() };
        Ok(Self { json, loaded: Some(loaded) })
    }
}

fn decode_version(
    format: &dyn AnyFormat,
    version: u32,
    json: &[u8],
) -> Result<Box<dyn Storable>, UnreadableState> {
    let known = format.version();
    if version > known {
        return Err(UnreadableState::Newer { stored: version, known });
    }
    let decoded = if version == known {
        format.decode(json).map_err(|error| error.reason)
    } else {
        match catch_unwind(AssertUnwindSafe(|| format.upgrade(version, json))) {
            Ok(upgraded) => upgraded.map_err(|failure| failure.to_string()),
            Err(_) => Err(format!("{} has panicked", format.kind().upgrade_name())),
        }
    };
    decoded.map_err(|reason| UnreadableState::Undecodable { version, reason })
}

/// Encodes a value whose last JSON had `n_bytes`.
fn write(value: &dyn Storable, n_bytes: usize, subject: &dyn Display) -> Result<Vec<u8>, String> {
    let mut json = Vec::with_capacity(n_bytes + GROWTH_BYTES);
    value.encode(&mut json).map_err(|error| refusal(subject, &error))?;
    Ok(json)
}

fn refusal(subject: &dyn Display, error: &EncodeError) -> String {
    format!("{subject} cannot be encoded: {}", error.reason)
}

/// Decodes a value, and fails if one of its fields would be lost. Serde ignores unknown fields, so a renamed field
/// would silently get its default.
pub(crate) fn decode_all_fields<T: Storable + DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    let value: T = Json::decode(json).map_err(|error| error.reason)?;
    match UnknownFields::find(json, &value)?.first() {
        Some(field) => Err(format!("the field {field} would be lost")),
        None => Ok(value),
    }
}
