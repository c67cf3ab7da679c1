//! The interface between a node and its connections to other nodes.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::id::NodeId;
use tidings_types::version::ClusterVersion;

use crate::body::Body;
use crate::event::LinkEvent;

/// Sends messages to other nodes. No method blocks.
pub trait Carrier: Send + Sync + 'static {
    /// Queues a message of at most [`FRAME_BYTES_MAX`](tidings_types::limits::FRAME_BYTES_MAX)
    /// bytes. Messages of one link keep their order. Without a link the message is dropped: the
    /// sender learns of it by [`LinkEvent::Down`].
    fn send(&self, to: NodeId, body: Body);

    /// Ends the link to this peer, for example because it sent something invalid. The nodes then
    /// connect again.
    fn close(&self, peer: NodeId, reason: &str);

    /// Forgets a peer that was removed from the cluster: it is not connected again, and refused if it tries.
    fn forget(&self, peer: NodeId);

    /// Takes a frame that another node sent to the PubSub actor. Returns `None` if there is nothing
    /// to do: the frame concerned the link itself, or came from a link that has ended.
    fn receive(&self, frame: Bytes) -> Option<LinkEvent>;

    /// Where this node listens for the other nodes.
    fn address(&self) -> String;

    /// The state of the links to all known peers, for status pages.
    fn links(&self) -> Vec<LinkInfo>;

    /// A cluster version whose messages a linked peer understands.
    fn version_of(&self, peer: NodeId) -> ClusterVersion {
        let link = self.links().into_iter().find(|link| link.peer == peer);
        link.and_then(|link| link.version).unwrap_or(ClusterVersion::FIRST)
    }

    /// The certificates with which this node makes new links. `None` if it needs no certificates.
    fn certificates(&self) -> Option<CertificateStatus>;
}

/// The certificates that a node uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateStatus {
    /// Where the certificates are read from.
    pub dir: PathBuf,
    /// When `tls.crt` expires, in milliseconds since 1970. If it has intermediate certificates, the
    /// earliest time of all.
    pub own_expires_ms: u64,
    /// When the authority in `ca.crt` that has issued `tls.crt` expires.
    pub authority_expires_ms: u64,
    /// Why the node could not start with the files as they are now.
    pub error: Option<String>,
}

/// The state of the link to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkInfo {
    pub peer: NodeId,
    /// Where the peer is dialled or came from: `10.0.0.2:7271`.
    pub address: String,
    /// The highest cluster version to which the peer agrees, once it has said so.
    pub version: Option<ClusterVersion>,
    pub is_up: bool,
    /// How long there has been no link.
    pub down_for: Option<Duration>,
    /// The round-trip time of the newest ping that was answered.
    pub round_trip: Option<Duration>,
    /// The bytes that were sent, and that the peer has not confirmed yet.
    pub bytes_in_flight: u64,
    /// Why there is no link now, or why the last link ended.
    pub last_error: Option<String>,
}
