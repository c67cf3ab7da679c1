//! The notice that a replica sends while it waits for a commit, and that its peers answer.
//!
//! ```text
//!   version u8 · kind u8 · is waiting u8 · cause u8 (0 for none) · leader u32 (0 for none)
//!   n nodes u32 · node u32 (n times)
//! ```

use bytes::{BufMut, Bytes};
use tidings_types::id::NodeId;
use tidings_types::layout::{ByteReader, Malformed};

use crate::stall::{Stall, StallCause};
use crate::wire::{self, VERSION, take_node};

const KIND: u8 = 31;

/// What a replica knows at first hand about a wait for a commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notice {
    /// Whether the sender repeats its notices by itself, and wants answers.
    pub(crate) is_waiting: bool,
    /// The leader of the sender, which can be the sender.
    pub(crate) leader: Option<NodeId>,
    /// What keeps the sender from a commit, or from an election.
    pub(crate) finding: Option<Stall>,
}

impl Notice {
    /// Whether this is a notice, valid or not.
    pub(crate) fn is_notice(bytes: &[u8]) -> bool {
        bytes.get(1) == Some(&KIND)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let cause = self.finding.as_ref().map_or(0, |finding| finding.cause as u8);
        let nodes = self.finding.as_ref().map_or(&[][..], |finding| &finding.nodes);
        let mut bytes = vec![VERSION, KIND, self.is_waiting.into(), cause];
        bytes.put_u32_le(self.leader.map_or(0, NodeId::get));
        bytes.put_u32_le(u32::try_from(nodes.len()).expect("node ids have 32 bits"));
        nodes.iter().for_each(|node| bytes.put_u32_le(node.get()));
        bytes.into()
    }

    /// A cause that only a newer program knows is left out.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("notice of a stall", bytes);
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        reader.u8()?;
        let is_waiting = reader.u8()? != 0;
        let number = reader.u8()?;
        let leader = Some(reader.u32()?).filter(|&node| node > 0).map(NodeId::new);
        let nodes = (0..reader.u32()?).map(|_| take_node(&mut reader).map(wire::node));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        reader.end()?;
        let cause = StallCause::ALL.into_iter().find(|&cause| cause as u8 == number);
        Ok(Self { is_waiting, leader, finding: cause.map(|cause| Stall::new(cause, nodes)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_has_its_golden_bytes() {
        for (cause, number) in StallCause::ALL.into_iter().zip(1..) {
            let finding = Some(Stall::new(cause, [NodeId::new(3)]));
            let notice = Notice { is_waiting: true, leader: Some(NodeId::new(2)), finding };
            let bytes = notice.encode();
            assert_eq!(*bytes, [1, 31, 1, number, 2, 0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0]);
            assert!(Notice::is_notice(&bytes));
            assert!((0..bytes.len()).all(|len| Notice::decode(bytes.slice(..len)).is_err()));
            assert_eq!(Notice::decode(bytes), Ok(notice));
        }
        assert_eq!(Notice::decode(Notice::default().encode()), Ok(Notice::default()));
    }
}
