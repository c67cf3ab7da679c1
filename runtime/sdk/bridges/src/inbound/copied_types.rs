//! Warns if services read the topic of a bridge, and handle none of the types that it copies.
//!
//! A wrong type fails nowhere, because typed services skip such events. A bridge often copies before its services
//! start, so the types are remembered, and compared with the services again and again.
//!
//! It also warns if the key of a message differs from the key field of its type.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidings_node::handle::NodeHandle;
use tidings_types::schema::TopicReader;
use tokio::time::sleep;

use crate::broker::Bridge;
use crate::message::Received;

/// The most types that are remembered, and the most types of handlers that a warning names.
const TYPES_MAX: usize = 8;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long the warning outlasts the last event. Another node may have copied the later events.
const SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// The types of the events that one bridge has copied on this node.
#[derive(Default)]
pub(super) struct CopiedTypes(Mutex<State>);

#[derive(Default)]
struct State {
    types: BTreeSet<String>,
    /// The readers of the topic at the last check.
    readers: Vec<TopicReader>,
    /// Whether a reader handles any copied type. Then the settings work, and the other types are skipped on purpose.
    is_any_handled: bool,
    has_copied_since_check: bool,
    /// The time of the first check after the last event.
    copied_at: Option<Instant>,
    other_key: Option<OtherKey>,
}

/// An event whose key differs from its key field.
struct OtherKey {
    event_type: String,
    position: String,
    at: Instant,
}

impl CopiedTypes {
    pub(super) fn note(&self, event_type: &str) {
        let mut state = self.0.lock();
        if state.is_any_handled {
            return;
        }
        state.has_copied_since_check = true;
        state.is_any_handled = state.is_handled(event_type);
        if state.types.len() < TYPES_MAX && !state.types.contains(event_type) {
            state.types.insert(event_type.to_owned());
        }
    }

    /// Notes that the key of a message differs from the key field of its type. The message keeps its key: a schema can
    /// be registered at any time, and would otherwise split the events and the state of one key.
    pub(super) fn note_other_key(&self, received: &Received) {
        let event_type = received.fields.kind.clone();
        let position = received.position.clone();
        self.0.lock().other_key = Some(OtherKey { event_type, position, at: Instant::now() });
    }

    /// Keeps the warnings of the bridge up to date. It never returns.
    pub(super) async fn watch(&self, bridge: &Bridge, node: &NodeHandle) {
        loop {
            sleep(CHECK_INTERVAL).await;
            // A cell has no settings for keys and types.
            if bridge.cell.is_none() {
                let warning =
                    self.0.lock().other_key.as_ref().and_then(|it| it.warning(Instant::now()));
                bridge.status.set_warning("keys", warning);
            }
            let is_needed = self.needs_readers();
            let readers = if is_needed { readers_of(bridge, node).await } else { Some(Vec::new()) };
            let Some(readers) = readers else { continue };
            let warning = self.0.lock().check(readers, &bridge.config.topic, Instant::now());
            bridge.status.set_warning("types", warning);
        }
    }

    fn needs_readers(&self) -> bool {
        let state = self.0.lock();
        !state.types.is_empty() && !state.is_any_handled
    }
}

impl State {
    fn is_handled(&self, event_type: &str) -> bool {
        self.readers.iter().any(|reader| reader.handles(event_type))
    }

    /// Takes the present readers of the topic, and returns the warning.
    fn check(&mut self, readers: Vec<TopicReader>, topic: &str, now: Instant) -> Option<String> {
        self.readers = readers;
        if self.types.iter().any(|event_type| self.is_handled(event_type)) {
            self.is_any_handled = true;
        }
        if self.has_copied_since_check {
            self.has_copied_since_check = false;
            self.copied_at = Some(now);
        }
        let is_recent = self.copied_at.is_some_and(|at| now < at + SHOWN_FOR);
        let handled: BTreeSet<&String> = self.readers.iter().flat_map(|it| &it.types).collect();
        if self.is_any_handled || !is_recent || handled.is_empty() {
            return None;
        }
        let copied = list(self.types.iter());
        let handled = list(handled.into_iter());
        Some(format!(
            "No service handles the types that the bridge copies, such as {copied}. The services of the topic \
             {topic} skip these events, and handle {handled}. Check the bridge's `type`, `type_from` and `format`."
        ))
    }
}

impl OtherKey {
    /// It quotes no key, because no erasure reaches log lines.
    fn warning(&self, now: Instant) -> Option<String> {
        let Self { event_type, position, at } = self;
        (now < *at + SHOWN_FOR).then(|| {
            format!(
                "The key of the message at {position} differs from the key field of its type {event_type}. The message \
                 key determines ordering, state and erasures. Name the field in the bridge's `key_from`, or \
                 change the type's key."
            )
        })
    }
}

/// Returns `None` if the topic is not known yet, or the node does not answer.
async fn readers_of(bridge: &Bridge, node: &NodeHandle) -> Option<Vec<TopicReader>> {
    let topic = node.publisher().known_topic(&bridge.topic())?;
    node.read_state(move |state| state.topics().types(topic).readers).await.ok()
}

fn list<'a>(types: impl Iterator<Item = &'a String>) -> String {
    types.take(TYPES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ")
}
