//! The schemas that this process has asked the cluster to register, and the refusals that it has got.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tidings_types::id::TopicId;
use tidings_types::schema::SchemaOwner;

/// The most refusals that are remembered.
const REFUSALS_MAX: usize = 32;

/// The registrations of schemas by this process.
#[derive(Debug, Default)]
pub struct SchemaRegistrations(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The schemas of publishers that this process has begun to register.
    offered: BTreeSet<(TopicId, &'static str, SchemaOwner)>,
    refusals: BTreeSet<String>,
}

impl SchemaRegistrations {
    /// Whether this is the first call for this schema.
    pub(crate) fn offer(
        &self,
        topic: TopicId,
        event_type: &'static str,
        owner: SchemaOwner,
    ) -> bool {
        self.0.lock().offered.insert((topic, event_type, owner))
    }

    pub(crate) fn note_refusal(&self, message: String) {
        let refusals = &mut self.0.lock().refusals;
        if refusals.len() < REFUSALS_MAX {
            refusals.insert(message);
        }
    }

    /// Says for each refused schema why it was not registered.
    pub fn refusals(&self) -> BTreeSet<String> {
        self.0.lock().refusals.clone()
    }
}
