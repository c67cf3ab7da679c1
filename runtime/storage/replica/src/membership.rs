//! Membership: the voters and learners as bytes in checkpoints, and changes to them in the log.
//!
//! ```text
//!   membership   version u8 · auto leave u8 · 0 u16 · 5 × { n u32 · node u32 (n times) }
//!                in the order: voters, learners, outgoing voters, learners to be, removed nodes
//!   change       version u8 · n u8 · n members u8 · 0 u8 · steps (n) · members (n)
//!                each: kind u8 · 0 u8 · 0 u16 · node u32
//! ```
//!
//! A change has the members before it, because a new node does not know them: it starts with an empty
//! log, which it receives from the beginning.
//!
//! raft-rs needs protobuf when a change is proposed, and decodes it only then. The layout above is
//! the form that is replicated. An empty change is the entry with which raft-rs leaves a joint
//! configuration.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use raft::storage::MemStorage;
use raft::{Config, RawNode};
use tidings_types::id::NodeId;
use tidings_types::layout::{ByteReader, Malformed};

const VERSION: u8 = 1;
/// Maximum number of steps in one change.
const STEPS_MAX: usize = 16;
/// Maximum number of nodes of one kind.
const NODES_MAX: u32 = 1_000;

/// A change of the membership. Several steps go through a joint configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    pub steps: Vec<(MembershipStep, NodeId)>,
    /// The members before the change. Set when it is proposed.
    members: Vec<(MembershipStep, NodeId)>,
}

/// The new role of a node. The numbers are on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MembershipStep {
    /// The node votes.
    Voter = 1,
    /// The node receives the log and does not vote.
    Learner = 2,
    /// The node is removed for good.
    Gone = 3,
}

impl MembershipChange {
    pub const fn new(steps: Vec<(MembershipStep, NodeId)>) -> Self {
        Self { steps, members: Vec::new() }
    }

    /// Adds the present members, for nodes that do not know them.
    pub(crate) fn with_members(&self, conf: &ConfState) -> Self {
        let all = |kind, nodes: &[u64]| {
            let nodes = nodes.iter().map(|&id| u32::try_from(id).expect("node ids have 32 bits"));
            nodes.map(move |node| (kind, NodeId::new(node))).collect::<Vec<_>>()
        };
        let voters = all(MembershipStep::Voter, &conf.voters);
        let members = [voters, all(MembershipStep::Learner, &conf.learners)].concat();
        Self { steps: self.steps.clone(), members }
    }

    /// The membership before the change, for a node that does not know it.
    pub(crate) fn members(&self) -> ConfState {
        let all = |kind| {
            let members = self.members.iter().filter(move |(step, _)| *step == kind);
            members.map(|(_, node)| u64::from(node.get())).collect()
        };
        let voters = all(MembershipStep::Voter);
        let learners = all(MembershipStep::Learner);
        ConfState { voters, learners, ..ConfState::default() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let count = |steps: &[_]| u8::try_from(steps.len()).expect("a cluster has few nodes");
        let mut bytes = vec![VERSION, count(&self.steps), count(&self.members), 0];
        for &(step, node) in self.steps.iter().chain(&self.members) {
            bytes.put_u8(step as u8);
            bytes.put_bytes(0, 3);
            bytes.put_u32_le(node.get());
        }
        bytes
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("membership change", bytes);
        if reader.n_left() == 0 {
            return Ok(Self::default());
        }
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        let n_steps = reader.u8()?;
        let n_members = reader.u8()?;
        reader.u8()?;
        if !(1..=STEPS_MAX).contains(&usize::from(n_steps)) {
            return Err(reader.malformed("too many steps"));
        }
        let steps = take_steps(&mut reader, n_steps)?;
        let members = take_steps(&mut reader, n_members)?;
        reader.end()?;
        Ok(Self { steps, members })
    }

    /// Whether this leader can propose the change.
    pub(crate) fn is_valid(&self, leader: NodeId) -> bool {
        let is_sound = |&(step, node): &(MembershipStep, NodeId)| {
            // raft-rs panics if its leader is not a member. Leadership must be transferred first.
            node.get() != 0 && (node != leader || step == MembershipStep::Voter)
        };
        (1..=STEPS_MAX).contains(&self.steps.len()) && self.steps.iter().all(is_sound)
    }

    pub(crate) fn new_voters(&self) -> impl Iterator<Item = NodeId> {
        self.with_step(MembershipStep::Voter)
    }

    /// The nodes that it removes.
    pub(crate) fn removed(&self) -> impl Iterator<Item = u64> {
        self.with_step(MembershipStep::Gone).map(|node| u64::from(node.get()))
    }

    fn with_step(&self, wanted: MembershipStep) -> impl Iterator<Item = NodeId> {
        self.steps.iter().filter(move |(step, _)| *step == wanted).map(|&(_, node)| node)
    }

    pub(crate) fn to_raft(&self) -> ConfChangeV2 {
        let mut change = ConfChangeV2::default();
        for &(step, node) in &self.steps {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(match step {
                MembershipStep::Voter => ConfChangeType::AddNode,
                MembershipStep::Learner => ConfChangeType::AddLearnerNode,
                MembershipStep::Gone => ConfChangeType::RemoveNode,
            });
            single.node_id = u64::from(node.get());
            change.mut_changes().push(single);
        }
        change
    }
}

/// The membership while the log is empty.
pub(crate) fn of_voters(voters: &[NodeId]) -> ConfState {
    let voters = voters.iter().map(|node| u64::from(node.get())).collect();
    ConfState { voters, ..ConfState::default() }
}

/// Whether the node is the only voter.
pub(crate) fn is_lone_voter(conf: &ConfState, node: NodeId) -> bool {
    conf.voters == [u64::from(node.get())] && conf.voters_outgoing.is_empty()
}

/// Whether raft-rs accepts the membership in a snapshot: each node at most once, and at least one
/// voter.
pub(crate) fn is_valid(conf: &ConfState) -> bool {
    let is_set = |nodes: &[u64]| {
        let mut sorted = nodes.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        sorted.len() == nodes.len()
    };
    let voters = &conf.voters;
    let outgoing = &conf.voters_outgoing;
    let is_voter = |node: &u64| voters.contains(node) || outgoing.contains(node);
    let is_joint = !outgoing.is_empty();
    !voters.is_empty()
        && [voters, outgoing, &conf.learners, &conf.learners_next].into_iter().all(|it| is_set(it))
        && !conf.learners.iter().any(is_voter)
        && conf.learners_next.iter().all(|it| outgoing.contains(it) && !voters.contains(it))
        && (is_joint || !conf.auto_leave)
}

/// Whether the node is a voter or a learner, or is becoming one.
pub(crate) fn is_member(conf: &ConfState, node: NodeId) -> bool {
    let lists = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
    lists.into_iter().any(|nodes| nodes.contains(&node.get().into()))
}

/// Whether this holds for a majority of the voters. During a change, a majority of the old voters is
/// needed too.
pub(crate) fn is_majority(conf: &ConfState, holds: impl Fn(u64) -> bool) -> bool {
    [&conf.voters, &conf.voters_outgoing].into_iter().all(|voters| {
        voters.is_empty() || voters.len() / 2 < voters.iter().filter(|it| holds(**it)).count()
    })
}

/// The membership with this node as a learner, unless it is a member already.
pub(crate) fn with_learner(conf: &ConfState, node: NodeId) -> ConfState {
    let mut conf = conf.clone();
    if !is_member(&conf, node) {
        conf.learners.push(node.get().into());
    }
    conf
}

/// Encodes the membership and the removed nodes for a checkpoint.
pub(crate) fn encode(conf: &ConfState, removed: &BTreeSet<u64>) -> Vec<u8> {
    let mut bytes = vec![VERSION, u8::from(conf.auto_leave), 0, 0];
    let removed: Vec<u64> = removed.iter().copied().collect();
    let all = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next, &removed];
    for nodes in all {
        let mut nodes = nodes.clone();
        nodes.sort_unstable();
        bytes.put_u32_le(u32::try_from(nodes.len()).expect("node ids have 32 bits"));
        for node in nodes {
            bytes.put_u32_le(u32::try_from(node).expect("node ids have 32 bits"));
        }
    }
    bytes
}

/// Decodes the membership and the removed nodes.
pub(crate) fn decode(reader: &mut ByteReader) -> Result<(ConfState, BTreeSet<u64>), Malformed> {
    if reader.u8()? != VERSION {
        return Err(reader.malformed("unknown version"));
    }
    let auto_leave = reader.u8()? == 1;
    reader.u16()?;
    let conf = ConfState {
        voters: take_nodes(reader)?,
        learners: take_nodes(reader)?,
        voters_outgoing: take_nodes(reader)?,
        learners_next: take_nodes(reader)?,
        auto_leave,
        ..ConfState::default()
    };
    Ok((conf, take_nodes(reader)?.into_iter().collect()))
}

/// The membership after a change that is replayed from the disk, when there is no [`RawNode`] yet.
/// `None` if the change is invalid; then it changes nothing on any replica.
pub(crate) fn after(conf: &ConfState, change: &MembershipChange) -> Option<ConfState> {
    let is_unknown = conf.voters.is_empty();
    let conf = if is_unknown { change.members() } else { conf.clone() };
    let store = MemStorage::new_with_conf_state(conf);
    let config = Config { id: 1, ..Config::default() };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut node = RawNode::new(&config, store, &logger).ok()?;
    node.apply_conf_change(&change.to_raft()).ok()
}

fn take_nodes(reader: &mut ByteReader) -> Result<Vec<u64>, Malformed> {
    let n_nodes = reader.u32()?;
    if n_nodes > NODES_MAX {
        return Err(reader.malformed("too many nodes"));
    }
    (0..n_nodes).map(|_| take_node(reader).map(|node| u64::from(node.get()))).collect()
}

fn take_steps(reader: &mut ByteReader, n: u8) -> Result<Vec<(MembershipStep, NodeId)>, Malformed> {
    let mut steps = Vec::with_capacity(n.into());
    for _ in 0..n {
        let step = match reader.u8()? {
            1 => MembershipStep::Voter,
            2 => MembershipStep::Learner,
            3 => MembershipStep::Gone,
            _ => return Err(reader.malformed("unknown step")),
        };
        reader.bytes(3)?;
        steps.push((step, take_node(reader)?));
    }
    Ok(steps)
}

fn take_node(reader: &mut ByteReader) -> Result<NodeId, Malformed> {
    match reader.u32()? {
        0 => Err(reader.malformed("there is no node 0")),
        node => Ok(NodeId::new(node)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(bytes: &[u8]) -> Result<(ConfState, BTreeSet<u64>), Malformed> {
        super::decode(&mut ByteReader::new("membership", Bytes::copy_from_slice(bytes)))
    }

    fn change(steps: &[(MembershipStep, u32)]) -> MembershipChange {
        let steps = steps.iter().map(|&(step, node)| (step, NodeId::new(node)));
        MembershipChange::new(steps.collect())
    }

    #[test]
    fn layouts_have_their_golden_bytes() {
        let add = change(&[(MembershipStep::Learner, 4), (MembershipStep::Gone, 3)]);
        assert_eq!(add.encode(), b"\x01\x02\0\0\x02\0\0\0\x04\0\0\0\x03\0\0\0\x03\0\0\0");
        assert_eq!(MembershipChange::decode(add.encode().into()), Ok(add));
        assert_eq!(MembershipChange::decode(Bytes::new()), Ok(MembershipChange::default()));

        let mut conf = of_voters(&[NodeId::new(2), NodeId::new(1)]);
        conf.learners = vec![3];
        let golden =
            b"\x01\0\0\0\x02\0\0\0\x01\0\0\0\x02\0\0\0\x01\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(encode(&conf, &BTreeSet::new()), golden);
        let (again, removed) = decode(golden).unwrap();
        assert_eq!((again.voters, again.learners), (vec![1, 2], vec![3]));
        assert!(removed.is_empty());

        let add = change(&[(MembershipStep::Learner, 4)]).with_members(&conf);
        let golden = b"\x01\x01\x03\0\x02\0\0\0\x04\0\0\0\x01\0\0\0\x02\0\0\0\x01\0\0\0\x01\0\0\0\x02\0\0\0\x03\0\0\0";
        assert_eq!(add.encode(), golden);
        assert_eq!(MembershipChange::decode(add.encode().into()), Ok(add));
        let removed = BTreeSet::from([7, 9]);
        let bytes = encode(&conf, &removed);
        assert_eq!(bytes[bytes.len() - 12..], *b"\x02\0\0\0\x07\0\0\0\x09\0\0\0");
        assert_eq!(decode(&bytes).unwrap().1, removed);
    }

    /// A replay must lead to the same memberships as in a running replica: a learner, then a joint
    /// change and its end. It must refuse the changes that raft-rs refuses.
    #[test]
    fn changes_are_replayed() {
        let conf = of_voters(&[1, 2, 3].map(NodeId::new));
        let conf = after(&conf, &change(&[(MembershipStep::Learner, 4)])).unwrap();
        assert_eq!(conf.learners, [4]);
        let joint = after(&conf, &change(&[(MembershipStep::Voter, 4), (MembershipStep::Gone, 3)]))
            .unwrap();
        assert_eq!(joint.voters_outgoing.len(), 3);
        assert!(joint.auto_leave);
        assert_eq!(after(&joint, &change(&[(MembershipStep::Voter, 5)])), None);
        let mut conf = after(&joint, &MembershipChange::default()).unwrap();
        conf.voters.sort_unstable();
        assert_eq!((&*conf.voters, conf.voters_outgoing.len()), (&[1, 2, 4][..], 0));
        // A new node learns the members from the change.
        let add = change(&[(MembershipStep::Learner, 5)]);
        let mut known = after(&conf, &add).unwrap();
        let mut learnt = after(&ConfState::default(), &add.with_members(&conf)).unwrap();
        known.voters.sort_unstable();
        learnt.voters.sort_unstable();
        assert_eq!(learnt, known);
        let lone = of_voters(&[NodeId::new(1)]);
        assert!(is_lone_voter(&lone, NodeId::new(1)));
        assert_eq!(after(&lone, &change(&[(MembershipStep::Gone, 1)])), None);
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = MembershipChange::decode(bytes.clone().into());
            let _ = decode(&bytes);
        }
    }
}
