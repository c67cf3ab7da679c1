//! The instances that this node serves. It trusts nothing that they send.
//!
//! ```text
//!   socket ─ port ──┐
//!                   ├─▶ gate ─▶ the core, which authorizes each message
//!   host ─── relay ─┘     └───▶ answers
//! ```

mod answers;
pub(crate) mod gate;
pub mod links;
pub(crate) mod port;
pub(crate) mod relay;
pub(crate) mod thread_share;

use std::net::SocketAddr;
use std::sync::Arc;

use tidings_actors::messages::address::Address;
use tidings_actors::messages::peer_message::{RelayedEvent, RelayedLink};
use tidings_types::name::CredentialName;
use tokio::sync::OwnedSemaphorePermit;

use crate::credentials::keyed_semaphore::KeyedSemaphore;
use crate::instances::links::{InstanceEvent, InstanceLink, InstanceLinks};
use crate::instances::relay::Relay;
use crate::instances::thread_share::ThreadShare;

/// A message to the PubSub actor of a node that comes from an instance.
pub(crate) enum FromInstance {
    /// From the link of an instance to this node.
    Linked {
        link: Arc<InstanceLink>,
        event: InstanceEvent,
        /// The permits of a message count the bytes that wait in the actor's mailbox: for the link, and for its
        /// credential.
        permits: Option<[OwnedSemaphorePermit; 2]>,
    },
    /// From an instance that this node hosts, while this node leads.
    Hosted(RelayedLink, RelayedEvent),
}

/// The links between this node and instances.
pub(crate) struct Instances {
    pub(crate) address: Address<FromInstance>,
    /// Where this node listens for instances; `None` if it admits none.
    pub(crate) listens_on: Option<SocketAddr>,
    pub(crate) links: InstanceLinks,
    /// The links of the instances that nodes host for clients over HTTP.
    pub(crate) relay: Arc<Relay>,
    /// The bytes that the instances of each credential may still put into the mailbox of the PubSub actor.
    pub(crate) inbound_capacity: KeyedSemaphore<CredentialName>,
    pub(crate) thread_share: ThreadShare,
}

impl Instances {
    pub(crate) fn new(
        address: Address<FromInstance>,
        listens_on: Option<SocketAddr>,
        relay: Relay,
        thread_share: ThreadShare,
    ) -> Self {
        Self {
            address,
            listens_on,
            links: InstanceLinks::default(),
            relay: Arc::new(relay),
            inbound_capacity: KeyedSemaphore::new(),
            thread_share,
        }
    }
}
