//! The processes that are connected to this process as their leader.

use std::collections::BTreeMap;

use tidings_core::session::SessionId;
use tidings_types::id::{NodeId, ProducerId};

#[derive(Debug, Default)]
pub(crate) struct ConnectedPeers(BTreeMap<NodeId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    /// The producer id of its last proposal. Results of this producer go to it.
    producer: Option<ProducerId>,
    /// The newest session of its group member.
    session: Option<SessionId>,
}

impl ConnectedPeers {
    pub(crate) fn connect(&mut self, peer: NodeId) {
        self.0.entry(peer).or_default();
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.0.contains_key(&peer)
    }

    /// Returns the session of its group member, if it had one.
    pub(crate) fn disconnect(&mut self, peer: NodeId) -> Option<SessionId> {
        self.0.remove(&peer)?.session
    }

    pub(crate) fn disconnect_all(&mut self) -> impl Iterator<Item = NodeId> + use<> {
        std::mem::take(&mut self.0).into_keys()
    }

    pub(crate) fn set_producer(&mut self, peer: NodeId, producer: ProducerId) {
        if let Some(peer) = self.0.get_mut(&peer) {
            peer.producer = Some(producer);
        }
    }

    pub(crate) fn set_session(&mut self, peer: NodeId, session: SessionId) {
        if let Some(peer) = self.0.get_mut(&peer) {
            peer.session = peer.session.max(Some(session));
        }
    }

    /// The process that gets the results of a producer.
    pub(crate) fn with_producer(&self, producer: ProducerId) -> Option<NodeId> {
        let mut peers = self.0.iter();
        peers.find(|(_, peer)| peer.producer == Some(producer)).map(|(&id, _)| id)
    }
}
