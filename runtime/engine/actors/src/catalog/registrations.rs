//! The schemas that this process has asked the cluster to register, and the refusals that it has got.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tidings_types::id::TopicId;
use tidings_types::schema::SchemaOwner;

/// The most refusals that are remembered.
const REFUSALS_MAX: usize = 32;

/// The registrations of schemas by this process.
#[derive(Debug, Default)]
pub struct SchemaRegistrations {
    inner: Mutex<Inner>,
    /// Held while a publisher's schema is checked, so that concurrent first events cause one check and keep their order.
    pub(crate) checking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The schemas of publishers that this process has begun to register.
    offered: BTreeSet<Offer>,
    refusals: BTreeSet<String>,
}

/// Identifies the schema of a publisher.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Offer {
    pub(crate) topic: TopicId,
    pub(crate) event_type: &'static str,
    pub(crate) owner: SchemaOwner,
}

impl SchemaRegistrations {
    pub(crate) fn is_offered(&self, offer: &Offer) -> bool {
        self.inner.lock().offered.contains(offer)
    }

    pub(crate) fn note_offer(&self, offer: Offer) {
        self.inner.lock().offered.insert(offer);
    }

    pub(crate) fn note_refusal(&self, message: String) {
        let refusals = &mut self.inner.lock().refusals;
        if refusals.len() < REFUSALS_MAX {
            refusals.insert(message);
        }
    }

    /// Says for each refused schema why it was not registered.
    pub fn refusals(&self) -> BTreeSet<String> {
        self.inner.lock().refusals.clone()
    }
}
