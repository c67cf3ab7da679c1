//! The hello that two nodes exchange before they are linked, and which peers they refuse.
//!
//! The node that dials says hello first. The other node answers with its own hello if it accepts
//! the connection, else with the reason. Numbers are little-endian:
//!
//! ```text
//! message: length u16 | kind u8 | hello or text
//! hello:   oldest version u16 | newest version u16 | cluster [16] | node u32 | incarnation u64 |
//!          process u64 | relaxed u8 | token u64 | actor u64 | addresses | magic [4] | fields of later versions
//! addresses: n u8 | n times: node u32 | length u8 | host:port
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;
use tidings_types::id::{ClusterId, Incarnation, NodeId};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::version::MAGIC;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MESSAGE_BYTES_MAX: usize = 1_024;
/// The most bytes of addresses in a hello. Further addresses are left out, so that every version can read the message.
const ADDRESSES_BYTES_MAX: usize = 900;
const KIND_HELLO: u8 = 0;
const KIND_REFUSED: u8 = 1;
/// Stands for the versions in a hello without the magic number, which a development build before tidings 0.1 has sent.
const UNRELEASED: RangeInclusive<u16> = 0..=0;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) identity: Identity,
    /// The peer ends its frames with this number.
    pub(crate) token: u64,
    /// Number of the PubSub actor within its process.
    pub(crate) actor: u64,
    /// The addresses of all nodes that the sender knows.
    pub(crate) addresses: BTreeMap<NodeId, String>,
}

/// The identity of a process. It is the same for all links of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster versions that the process supports.
    pub(crate) versions: RangeInclusive<u16>,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// A random number that distinguishes two processes which run on copies of one data directory.
    pub(crate) process: u64,
    pub(crate) is_relaxed: bool,
}

/// Why two nodes cannot be linked. Both log it, so it takes neither side.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0} and {1} belong to different clusters")]
    OtherCluster(NodeId, NodeId),
    #[error("{0} and {1} have no version in common; update the older one")]
    NoCommonVersion(NodeId, NodeId),
    #[error(
        "{0} runs release c044f262 or a development build, which cannot share a cluster with this release; see \
         `tidings migrate --help`"
    )]
    Unreleased(NodeId),
    #[error("{0} and {1} have different replica.timeouts; all nodes need the same")]
    OtherTimeouts(NodeId, NodeId),
    #[error("two processes run as {0}; only the one that started last is accepted")]
    Superseded(NodeId),
    #[error("{0} is unknown and did not advertise an address; add it to cluster.nodes")]
    Unknown(NodeId),
    #[error("{0} was removed from the cluster; start a new node with an ID that was never used")]
    Removed(NodeId),
    #[error("{0} must wait for {1} to connect, because its ID is smaller")]
    WrongWay(NodeId, NodeId),
    #[error("the certificate does not belong to {0}")]
    OtherCertificate(NodeId),
}

impl Identity {
    /// Whether this node can be linked to `peer`.
    pub(crate) fn check(&self, peer: &Self) -> Result<(), Refusal> {
        let lower = self.node.min(peer.node);
        let higher = self.node.max(peer.node);
        if self.cluster != peer.cluster {
            return Err(Refusal::OtherCluster(lower, higher));
        }
        if peer.versions == UNRELEASED {
            return Err(Refusal::Unreleased(peer.node));
        }
        if self.versions.end() < peer.versions.start()
            || peer.versions.end() < self.versions.start()
        {
            return Err(Refusal::NoCommonVersion(lower, higher));
        }
        if self.is_relaxed != peer.is_relaxed {
            return Err(Refusal::OtherTimeouts(lower, higher));
        }
        Ok(())
    }

    /// How much longer everything may take than with normal timeouts.
    pub(crate) const fn timeout_factor(&self) -> u32 {
        if self.is_relaxed { 3 } else { 1 }
    }

    /// Whether this process may replace the newest process that was seen of its node. Each start
    /// has a higher incarnation, so an equal incarnation in another process comes from a copied
    /// directory.
    pub(crate) fn supersedes(&self, newest: &Self) -> bool {
        self.incarnation > newest.incarnation
            || newest.incarnation == self.incarnation && newest.process == self.process
    }
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let Identity { versions, cluster, node, incarnation, process, is_relaxed } = &self.identity;
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&versions.start().to_le_bytes());
        bytes.extend_from_slice(&versions.end().to_le_bytes());
        bytes.extend_from_slice(&cluster.get());
        bytes.extend_from_slice(&node.get().to_le_bytes());
        bytes.extend_from_slice(&incarnation.get().to_le_bytes());
        bytes.extend_from_slice(&process.to_le_bytes());
        bytes.push(u8::from(*is_relaxed));
        bytes.extend_from_slice(&self.token.to_le_bytes());
        bytes.extend_from_slice(&self.actor.to_le_bytes());
        let mut addresses = vec![0];
        // The sender's own address comes first, because no other node announces it.
        let own = self.addresses.get_key_value(node);
        let others = self.addresses.iter().filter(|(other, _)| *other != node);
        for (node, address) in own.into_iter().chain(others) {
            let Ok(n_bytes) = u8::try_from(address.len()) else { continue };
            if addresses.len() + address.len() > ADDRESSES_BYTES_MAX {
                break;
            }
            addresses.extend_from_slice(&node.get().to_le_bytes());
            addresses.push(n_bytes);
            addresses.extend_from_slice(address.as_bytes());
            addresses.iter_mut().take(1).for_each(|n| *n += 1);
        }
        bytes.append(&mut addresses);
        bytes.extend_from_slice(&MAGIC);
        bytes
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("hello", bytes);
        let mut identity = Identity {
            versions: reader.u16()?..=reader.u16()?,
            cluster: ClusterId::new(reader.array()?),
            node: NodeId::new(reader.u32()?),
            incarnation: Incarnation::new(reader.u64()?),
            process: reader.u64()?,
            is_relaxed: reader.u8()? != 0,
        };
        let token = reader.u64()?;
        let actor = reader.u64()?;
        let mut addresses = BTreeMap::new();
        for _ in 0..reader.u8()? {
            let node = reader.u32()?;
            let n_bytes = reader.u8()?;
            let address = reader.bytes(n_bytes.into())?;
            let address = String::from_utf8(address.to_vec());
            let is_text = |address: &String| !address.contains(char::is_control);
            let address = address.ok().filter(is_text);
            let address = address.ok_or(reader.malformed("an address is not text"))?;
            addresses.insert(NodeId::new(node), address);
        }
        if !reader.rest().starts_with(&MAGIC) {
            identity.versions = UNRELEASED;
        }
        Ok(Self { identity, token, actor, addresses })
    }
}

pub(crate) async fn write_hello(
    stream: &mut (impl AsyncWrite + Unpin),
    hello: &Hello,
) -> io::Result<()> {
    write_message(stream, KIND_HELLO, &hello.encode()).await
}

/// Tells the peer why it is refused, and closes the stream.
pub(crate) async fn write_refusal(
    stream: &mut (impl AsyncWrite + Unpin),
    refusal: &Refusal,
) -> io::Result<()> {
    write_message(stream, KIND_REFUSED, refusal.to_string().as_bytes()).await?;
    stream.shutdown().await
}

/// The peer's hello, or the reason why it refuses this node.
pub(crate) async fn read_hello(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Result<Hello, String>> {
    let n_bytes = usize::from(stream.read_u16_le().await?);
    if n_bytes > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "hello is too long"));
    }
    let mut bytes = vec![0; n_bytes];
    stream.read_exact(&mut bytes).await?;
    let mut bytes = Bytes::from(bytes);
    match bytes.first() {
        Some(&KIND_HELLO) => {
            let hello = Hello::decode(bytes.split_off(1));
            hello.map(Ok).map_err(|malformed| io::Error::new(io::ErrorKind::InvalidData, malformed))
        }
        Some(&KIND_REFUSED) => {
            let text = String::from_utf8_lossy(&bytes.split_off(1)).replace(char::is_control, " ");
            Ok(Err(text))
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent no hello")),
    }
}

async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    body: &[u8],
) -> io::Result<()> {
    let n_bytes = u16::try_from(body.len() + 1).expect("hellos and reasons are short");
    let mut message = n_bytes.to_le_bytes().to_vec();
    message.push(kind);
    message.extend_from_slice(body);
    stream.write_all(&message).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        let identity = Identity {
            versions: 1..=2,
            cluster: ClusterId::new([3; 16]),
            node: NodeId::new(4),
            incarnation: Incarnation::new(5),
            process: 6,
            is_relaxed: true,
        };
        Hello { identity, token: 7, actor: 8, addresses: BTreeMap::new() }
    }

    /// Every later version must be able to read this much, to find out that it is another version.
    #[test]
    fn layout_is_pinned() {
        let mut expected = vec![1, 0, 2, 0];
        expected.extend_from_slice(&[3; 16]);
        expected.extend_from_slice(&[4, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend_from_slice(&[1, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0]);
        let nodes = [(2, "b:2"), (4, "d:4")].map(|(id, at)| (NodeId::new(id), at.to_owned()));
        let hello = Hello { addresses: BTreeMap::from(nodes), ..hello() };
        expected.extend_from_slice(b"\x02\x04\0\0\0\x03d:4\x02\0\0\0\x03b:2TDG8");
        assert_eq!(hello.encode(), expected);
        expected.extend_from_slice(b"added later");
        assert_eq!(Hello::decode(expected.into()), Ok(hello.clone()));

        let many = (1..200).map(|id| (NodeId::new(id), "x".repeat(50))).collect();
        let hello = Hello { addresses: many, ..hello };
        let bytes = hello.encode();
        assert!(bytes.len() < MESSAGE_BYTES_MAX, "{}", bytes.len());
        assert!(Hello::decode(bytes.into()).unwrap().addresses.contains_key(&NodeId::new(4)));
    }

    /// Its numbers overlap with those of releases.
    #[test]
    fn a_development_build_is_refused_whatever_versions_it_names() {
        let own = hello().identity;
        let mut bytes = hello().encode();
        bytes.truncate(bytes.len() - MAGIC.len());
        let peer = Hello::decode(bytes.into()).unwrap().identity;
        assert_eq!(own.check(&peer), Err(Refusal::Unreleased(peer.node)));
    }

    #[test]
    fn nodes_that_do_not_match_refuse_each_other() {
        let own = hello().identity;
        assert_eq!(own.check(&own), Ok(()));
        let node = NodeId::new(4);
        let peer = NodeId::new(9);
        let other = Identity { node: peer, ..hello().identity };
        let cases = [
            (Identity { is_relaxed: false, ..other.clone() }, Refusal::OtherTimeouts(node, peer)),
            (Identity { versions: 3..=4, ..other.clone() }, Refusal::NoCommonVersion(node, peer)),
            (
                Identity { cluster: ClusterId::new([0; 16]), ..other },
                Refusal::OtherCluster(node, peer),
            ),
        ];
        for (other, refusal) in cases {
            assert_eq!(own.check(&other), Err(refusal.clone()));
            assert_eq!(other.check(&own), Err(refusal));
        }
    }

    /// A process may reconnect; an older process, or a process on a copy of the directory, must not
    /// evict it.
    #[test]
    fn only_the_newest_process_of_a_node_is_accepted() {
        let newest = hello().identity;
        assert!(newest.supersedes(&newest));
        assert!(
            Identity { incarnation: Incarnation::new(6), ..newest.clone() }.supersedes(&newest)
        );
        assert!(
            !Identity { incarnation: Incarnation::new(4), ..newest.clone() }.supersedes(&newest)
        );
        assert!(!Identity { process: 7, ..newest.clone() }.supersedes(&newest));
    }
}
