//! Keyed state: a service whose handlers get the state of their event's key, like an actor for each key.
//!
//! **The new state, the timers, the emitted events and the ack are committed together or not at all.** So each
//! stored event changes the state exactly once, whichever process is killed. Handlers and their external
//! effects still run *at least* once.

mod unknown_fields;

use std::panic::catch_unwind;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_types::layout::row::Row;
use tidings_types::limits::STATE_BYTES_MAX;
use tidings_types::timer::FiredTimer;

use crate::codec::tree::is_reordering;
use crate::codec::{
    DecodeError, EncodeError, Json, check_unchanged, to_json, to_json_with_capacity,
};
use crate::failure::Failure;
use crate::state::unknown_fields::UnknownFields;

/// A service that keeps a state for each key. Each of its handlers has this signature:
///
/// ```text
/// async fn name(&mut self, state: &mut Self::State, event: E, cx: &mut StateCx) -> Handled
/// ```
///
/// A handler that needs no timers and deletes no state may take a plain `&mut Cx`.
///
/// ```
/// # use tidings::prelude::*;
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "pages", type = "page.viewed.v1", key = page)]
/// struct PageViewed { page: String }
///
/// struct Views;
///
/// impl Service for Views {
///     const GROUP: &'static str = "views";
///
///     fn plan(plan: Plan<Self>) -> Plan<Self> {
///         plan.on(Self::viewed)
///     }
/// }
///
/// impl Stateful for Views {
///     type State = u64;
/// }
///
/// impl Views {
///     async fn viewed(&mut self, n_views: &mut u64, _: PageViewed, _: &mut Cx) -> Handled {
///         *n_views += 1;
///         Ok(())
///     }
/// }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
///
/// let node = tidings::testkit::TestNode::start(|| Views).await;
/// node.publish(PageViewed { page: "home".to_owned() }).await;
/// assert_eq!(node.ask_state::<Views>(PageViewed { page: "home".to_owned() }).await, Some(2));
/// # }
/// ```
///
/// - **Keys.** Events of all topics share a state if their keys are equal as text. An event without a key
///   becomes a dead letter.
/// - **Saving.** A new key starts from `Default`. The state is stored if the handler returns `Ok` and has changed
///   it. After an error, a skip, a panic or a timeout, all changes of that call are discarded.
/// - **Size.** A state may take 256 KiB as JSON, and 1 MiB together with the events that one call emits.
///   Otherwise the event becomes a dead letter or [pauses its key](crate::handler::HandlerExt::on_max_attempts), and the state
///   stays as it was. The same happens if the type decodes its own JSON as another value, or not at all. A field with
///   `#[serde(skip)]` is no part of the state: each call finds its default.
/// - **Timers.** See [`StateCx::set_timer`](crate::cx::StateCx::set_timer).
/// - **Reading.** See [`Publisher::state`](crate::publish::Publisher::state) and
///   [`Publisher::ask_state`](crate::publish::Publisher::ask_state).
///
/// A group is stateful from its first start or never: to add state to an existing service, give it a new
/// [`GROUP`](crate::service::Service::GROUP). A stateful service can neither take batches nor
/// [broadcast](crate::plan::Plan::broadcast), and does not start with `[broker]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has a handler that takes a state, but is not stateful",
    label = "this needs a stateful service",
    note = "add `impl Stateful for {Self} {{ type State = …; }}`"
)]
pub trait Stateful: Sized + Send + 'static {
    /// The state of one key. It is stored as JSON, under the rules of [`Json::encode`].
    type State: Default + Serialize + DeserializeOwned + Send + 'static;

    /// The version of [`Self::State`], which is stored with each state. Raise it when you rename, remove or
    /// convert a field. A new field with a default needs no new version: an older process writes it back as it was,
    /// and logs a warning, so you can roll back. A key waits if its state has an unknown field while another field
    /// gets its default, as after a rename, or if the unknown field is in a list.
    ///
    /// A process never handles an event whose key has a newer version. The event is retried, without using an
    /// attempt, until a newer process gets it.
    const VERSION: u32 = 1;

    /// Decodes the JSON of a state that has an older `version`. By default it is decoded as the current type,
    /// which is enough for new fields with `#[serde(default)]`, and fails if a field would be lost. The state is
    /// stored with the new version once a handler changes it, so a key that was only read survives a rollback.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # use tidings::codec::Json;
    /// # struct Views;
    /// # impl Service for Views {
    /// #     const GROUP: &'static str = "views";
    /// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan }
    /// # }
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Page { n_views: u64, n_likes: u64 }
    ///
    /// impl Stateful for Views {
    ///     type State = Page;
    ///     const VERSION: u32 = 2;
    ///
    ///     /// Version 1 was a number.
    ///     fn upgrade(_version: u32, json: &[u8]) -> Result<Page, Failure> {
    ///         Ok(Page { n_views: Json::decode(json)?, n_likes: 0 })
    ///     }
    /// }
    /// # assert_eq!(Views::upgrade(1, b"7").unwrap().n_views, 7);
    /// ```
    ///
    /// # Errors
    /// If the state cannot be decoded; a panic counts the same. It is then never overwritten: the events of its key are retried, without
    /// using an attempt, until a deploy or `tidings state set` has repaired it.
    fn upgrade(version: u32, json: &[u8]) -> Result<Self::State, Failure> {
        let known = Self::VERSION;
        decode_all_fields(json).map_err(|reason| {
            Failure::retryable(format!(
                "{reason}; give each new field `#[serde(default)]`, or convert a changed field in \
                 `Stateful::upgrade` from version {version} to {known}"
            ))
        })
    }
}

/// Decodes a state, and fails if one of its fields would be lost. Serde ignores unknown fields, so a renamed field
/// would silently get its default.
fn decode_all_fields<T: Serialize + DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    let state = Json::decode(json).map_err(|error| error.reason)?;
    match UnknownFields::find(json, &state)?.first() {
        Some(field) => Err(format!("the field {field} would be lost")),
        None => Ok(state),
    }
}

/// Why a stored state is not a value of its service's type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum UnreadableState {
    /// A newer version of the service has stored it.
    #[error("the state has version {stored}, and this process knows only versions up to {known}")]
    Newer {
        /// The version of the stored state.
        stored: u32,
        /// The [`Stateful::VERSION`] of this process.
        known: u32,
    },
    /// Its JSON does not fit the type, a field of it would be lost, or [`Stateful::upgrade`] has failed.
    #[error("the state has version {version} and cannot be decoded: {reason}")]
    Undecodable {
        /// The version of the stored state.
        version: u32,
        /// Error text of the codec.
        reason: String,
    },
}

/// The state of a key for one handler call.
pub(crate) struct Loaded<S: Stateful> {
    pub(crate) state: S::State,
    /// The JSON that need not be stored, because the next call would get the same value anyway.
    unchanged: Option<Vec<u8>>,
    unknown: UnknownFields,
}

impl<S: Stateful> Loaded<S> {
    /// The state in a row, or the default if the row has none.
    pub(crate) fn of_row(row: &Row) -> Result<Self, UnreadableState> {
        if !row.state.is_empty() {
            return Self::of_stored(row.version, &row.state);
        }
        let state = S::State::default();
        // A default need not be the same each time, so this very value is compared with the new state.
        let unchanged = to_json(&state).ok();
        Ok(Self { state, unchanged, unknown: UnknownFields::default() })
    }

    /// Decodes a stored state.
    pub(crate) fn of_stored(version: u32, stored: &[u8]) -> Result<Self, UnreadableState> {
        let state = decode::<S>(version, stored)?;
        let mut unchanged = to_json_with_capacity(&state, stored.len()).ok();
        let mut unknown = UnknownFields::default();
        // The two texts differ only if another version or an operator has written the state.
        if let Some(json) = unchanged.as_deref().filter(|json| !is_reordering(json, stored)) {
            if version == S::VERSION {
                unknown = UnknownFields::find_keepable(stored, &state)
                    .map_err(|reason| UnreadableState::Undecodable { version, reason })?;
            }
            // A default or an upgrade may make up a value, such as an id, which the next call must see too.
            let again = to_json(&decode::<S>(version, stored)?).unwrap_or_default();
            if !is_reordering(json, &again) {
                unchanged = None;
            }
        }
        Ok(Self { state, unchanged, unknown })
    }

    /// The names of the stored fields with a value that the handler cannot see, and that are written back.
    pub(crate) fn kept_fields(&self) -> impl Iterator<Item = &str> {
        self.unknown.names_with_values()
    }

    /// The JSON to store, or `None` if the handler has not changed the state. The error says why it cannot be stored.
    pub(crate) fn encode_change(self) -> Result<Option<Bytes>, String> {
        let refused = |EncodeError { reason }| format!("the new state cannot be encoded: {reason}");
        let mut json = Vec::with_capacity(self.unchanged.as_ref().map_or(0, Vec::len));
        Json::encode(&self.state, &mut json).map_err(refused)?;
        if self.unchanged.as_ref() == Some(&json) {
            return Ok(None);
        }
        let stored = if self.unknown.is_empty() { None } else { Some(self.unknown.add_to(&json)?) };
        let n_bytes = stored.as_ref().unwrap_or(&json).len();
        if n_bytes > STATE_BYTES_MAX {
            return Err(format!(
                "the new state has {n_bytes} bytes; the limit is {STATE_BYTES_MAX}"
            ));
        }
        let read_back: S::State = Json::decode(stored.as_ref().unwrap_or(&json))
            .map_err(|error| refused(EncodeError::undecodable(error)))?;
        let again = to_json_with_capacity(&read_back, json.len()).map_err(refused)?;
        check_unchanged(&json, &again).map_err(refused)?;
        Ok(Some(stored.unwrap_or(json).into()))
    }
}

fn decode<S: Stateful>(version: u32, json: &[u8]) -> Result<S::State, UnreadableState> {
    if version > S::VERSION {
        return Err(UnreadableState::Newer { stored: version, known: S::VERSION });
    }
    let decoded = if version < S::VERSION {
        catch_unwind(|| S::upgrade(version, json).map_err(|failure| failure.to_string()))
            .unwrap_or_else(|_| Err("`Stateful::upgrade` has panicked".to_owned()))
    } else {
        Json::decode(json).map_err(|DecodeError { reason }| reason)
    };
    decoded.map_err(|reason| UnreadableState::Undecodable { version, reason })
}

/// The event of a timer that is due. A stateful service that [sets timers](crate::cx::StateCx::set_timer) has one
/// handler for all of them:
///
/// ```text
/// async fn timer(&mut self, state: &mut Self::State, timer: Timer, cx: &mut StateCx) -> Handled
/// ```
///
/// It is an ordinary event of its key in the topic `tidings.timers.GROUP`: it follows the events that were stored
/// before it fired, and is retried and becomes a dead letter as the plan says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timer(pub(crate) FiredTimer);

impl Timer {
    /// The name under which it was set.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The key that it belongs to.
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// The time for which it was set. Its handler never starts earlier.
    pub fn due(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.due_ms)
    }
}
