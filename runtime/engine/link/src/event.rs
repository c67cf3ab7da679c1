//! What a process learns from its links.

use bytes::Bytes;
use tidings_types::id::NodeId;

/// A notification to a process about its link to a node. For each link, `Up` comes before its
/// first message and `Down` after its last. There is one link per peer at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// The link to this peer is up, so messages can be sent.
    Up(NodeId),
    Message {
        from: NodeId,
        body: Bytes,
    },
    /// The link to this peer has ended. Messages that were sent lately may be lost.
    Down(NodeId),
}
