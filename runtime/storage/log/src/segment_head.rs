//! Layout of all frames except entries, and the state that each segment's Head frame repeats.
//!
//! ```text
//!   Head       header: term and index of the last entry before this segment
//!              version u8 · 0 ×3 · vote u32 · term u64 · commit u64 · purge index u64
//!              purge term u64 · reset at u64 · closed at u64 · incarnation u64
//!   HardState  header: term and commit;  body: vote u32 · 0 u32
//!   Purge      header: term and index;   no body
//!   Reset      header: term and index;   body: digest of the checkpoint u64
//! ```

use bytes::Bytes;
use tidings_types::id::{Incarnation, NodeId};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Position, Term};

use crate::entry::HardState;

const VERSION: u8 = 1;

/// The state that must survive the purge of earlier segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentHead {
    pub(crate) hard_state: HardState,
    /// Index and term of the last purged entry.
    pub(crate) purged: EntryId,
    /// Index and term of the last entry, even if it is purged.
    pub(crate) last: EntryId,
    /// Position of the newest Reset; 0 if there is none.
    pub(crate) reset_at: Position,
    /// End of the frames in the previous segment.
    pub(crate) closed_at: Position,
    pub(crate) incarnation: Incarnation,
}

fn vote_number(vote: Option<NodeId>) -> u32 {
    vote.map_or(0, NodeId::get)
}

fn vote_of(number: u32) -> Option<NodeId> {
    (number != 0).then(|| NodeId::new(number))
}

/// Size of an encoded vote.
pub(crate) const VOTE_BYTES: usize = size_of::<u64>();

/// Encodes the body of a HardState frame.
pub(crate) fn encode_vote(vote: Option<NodeId>) -> Bytes {
    Bytes::copy_from_slice(&u64::from(vote_number(vote)).to_le_bytes())
}

/// Parses the body of a HardState frame.
pub(crate) fn parse_vote(body: Bytes) -> Result<Option<NodeId>, Malformed> {
    let mut reader = ByteReader::new("hard state frame", body);
    let vote = reader.u32()?;
    reader.u32()?;
    reader.end()?;
    Ok(vote_of(vote))
}

impl SegmentHead {
    /// Encodes the body of a Head frame.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend([VERSION, 0, 0, 0]);
        bytes.extend(vote_number(self.hard_state.vote).to_le_bytes());
        let numbers = [
            self.hard_state.term.get(),
            self.hard_state.commit.get(),
            self.purged.index.get(),
            self.purged.term.get(),
            self.reset_at.get(),
            self.closed_at.get(),
            self.incarnation.get(),
        ];
        numbers.iter().for_each(|number| bytes.extend(number.to_le_bytes()));
        bytes.into()
    }

    /// Parses the body of a Head frame; `last` comes from the frame header.
    pub(crate) fn parse(last: EntryId, body: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("head frame", body);
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        reader.u8()?;
        reader.u16()?;
        let vote = vote_of(reader.u32()?);
        let term = Term::new(reader.u64()?);
        let commit = LogIndex::new(reader.u64()?);
        let purged =
            EntryId { index: LogIndex::new(reader.u64()?), term: Term::new(reader.u64()?) };
        let reset_at = Position::new(reader.u64()?);
        let closed_at = Position::new(reader.u64()?);
        let incarnation = Incarnation::new(reader.u64()?);
        reader.end()?;
        let hard_state = HardState { term, vote, commit };
        Ok(Self { hard_state, purged, last, reset_at, closed_at, incarnation })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn head_has_its_golden_bytes() {
        let number = |n| EntryId { index: LogIndex::new(n), term: Term::new(n + 1) };
        let vote = Some(NodeId::new(2));
        let head = SegmentHead {
            hard_state: HardState { term: Term::new(3), vote, commit: LogIndex::new(4) },
            purged: number(5),
            last: number(9),
            reset_at: Position::new(7),
            closed_at: Position::new(8),
            incarnation: Incarnation::new(1),
        };
        let mut golden = b"\x01\0\0\0\x02\0\0\0".to_vec();
        [3_u64, 4, 5, 6, 7, 8, 1].iter().for_each(|n| golden.extend(n.to_le_bytes()));
        assert_eq!(head.encode(), golden);
        assert_eq!(SegmentHead::parse(number(9), golden.into()), Ok(head));
        assert_eq!(encode_vote(vote), &b"\x02\0\0\0\0\0\0\0"[..]);
        assert_eq!(parse_vote(encode_vote(vote)), Ok(vote));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            let _ = SegmentHead::parse(Default::default(), bytes.into());
        }
    }
}
