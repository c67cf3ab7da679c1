//! Keyed state: each handler receives the state of its event's key, like one actor per key.
//!
//! **The new state, the timers, the emitted events and the ack are committed together or not at all.** So each stored
//! event changes the state exactly once, even if a process is killed. Handlers and their external effects still run *at
//! least* once.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_types::timer::FiredTimer;

use crate::failure::Failure;
use crate::stored::{Format, Kind, decode_all_fields};

pub use crate::stored::UnreadableState;

/// A service that keeps state for each key. Each of its handlers has this signature:
///
/// ```text
/// async fn name(&mut self, state: &mut Self::State, event: E, cx: &mut StateCx) -> Handled
/// ```
///
/// A handler that does not set timers or delete the state may take a plain `&mut Cx`.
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
///     const NAME: &'static str = "views";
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
/// node.wait_until_settled("views").await;
/// assert_eq!(node.state::<Views>("home").await, Some(1));
/// # }
/// ```
///
/// - **Keys.** Events of all topics share a state if their keys are equal as text. An event without a key
///   becomes a dead letter.
/// - **Saving.** A new key starts from `Default`. The state is stored if the handler returns `Ok` and has changed
///   it. After an error, a skip, a panic or a timeout, all changes of that call are discarded.
/// - **Size.** A state may take 256 KiB as JSON, and 1 MiB together with the events that one call emits.
///   Otherwise the event [pauses its key](crate::handler::HandlerExt::on_max_attempts), and the state
///   stays as it was. The same happens if the type decodes its own JSON as another value, or not at all. A field with
///   `#[serde(skip)]` is no part of the state: each call finds its default.
/// - **Collections.** Keep whatever grows in a [`Map`](crate::map::Map), whose entries are read when they are needed.
/// - **Timers.** See [`StateCx::set_timer`](crate::cx::StateCx::set_timer).
/// - **Reading.** See [`Publisher::state`](crate::publish::Publisher::state) and
///   [`Publisher::states`](crate::publish::Publisher::states).
///
/// A group is stateful from its first start or never: to add state to an existing service, give it a new
/// [`NAME`](crate::service::Service::NAME). A stateful service can neither take batches nor
/// [broadcast](crate::plan::Plan::broadcast), and does not start with `[broker]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has a handler that takes a state, but is not stateful",
    label = "this needs a stateful service",
    note = "add `impl Stateful for {Self} {{ type State = …; }}`"
)]
pub trait Stateful: Sized + Send + 'static {
    /// The state of one key. It is stored as JSON, under the rules of [`Json::encode`](crate::codec::Json::encode).
    type State: Default + Serialize + DeserializeOwned + Send + 'static;

    /// The version of [`Self::State`], which is stored with each state. Increment it when you rename, remove or convert
    /// a field. A new field with a default does not need a new version: an older process writes it back as it was, and
    /// logs a warning, so you can roll back. A key waits if its state has an unknown field while another field gets its
    /// default, as after a rename, or if the unknown field is in a list.
    ///
    /// A process never handles an event whose key has a newer version. The event is retried, without using up an
    /// attempt, until a newer process gets it.
    const VERSION: u32 = 1;

    /// Decodes a state that was stored as JSON with an older `version`. By default it is decoded as the current type,
    /// which is enough for new fields with `#[serde(default)]`, and fails if a field would be lost. The state is stored
    /// with the new version once a handler changes it, so a key that was only read survives a rollback.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # use tidings::codec::Json;
    /// # struct Views;
    /// # impl Service for Views {
    /// #     const NAME: &'static str = "views";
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
    /// If the state cannot be decoded; a panic counts the same. The state is then never overwritten: the key's events
    /// are retried, without using up an attempt, until a deploy or `tidings state set` repairs it.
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

/// How the states of a service are stored.
pub(crate) fn format_of<S: Stateful>() -> Format<S::State> {
    Format { kind: Kind::State, version: S::VERSION, upgrade: S::upgrade }
}

/// The event delivered when a timer fires. A stateful service that [sets timers](crate::cx::StateCx::set_timer) has one
/// handler for all of them:
///
/// ```text
/// async fn timer(&mut self, state: &mut Self::State, timer: Timer, cx: &mut StateCx) -> Handled
/// ```
///
/// It is an ordinary event for its key in the topic `tidings.timers.SERVICE`: it follows the events that were stored
/// before it fired. By default it is retried for a day, and then pauses its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timer(pub(crate) FiredTimer);

impl Timer {
    /// The timer's name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The key that it belongs to.
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// When the timer was due. Its handler never starts earlier.
    pub fn due(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.due_ms)
    }
}
