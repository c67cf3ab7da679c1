//! Header of a frame in the log. Frames are local to a replica and are not replicated.
//!
//! ```text
//!    0 magic u32      4 crc32c u32    8 body length u32
//!   12 kind u8       13 flags u8     14 0 u16
//!   16 shard u32     20 0 u32        24 term u64
//!   32 index u64     40 durable mark u64
//! ```
//!
//! The crc is seeded with the salt of the segment, so that stale bytes from an earlier use of the
//! disk space never validate. It covers the rest of the header and the body. An all-zero header is
//! invalid, because preallocated space reads as zeros. Frames start at multiples of 8.

use crate::id::ShardId;
use crate::limits::FRAME_BYTES_MAX;
use crate::offset::{LogIndex, Position, Term};

/// Size of the header.
pub const FRAME_HEADER_BYTES: usize = 48;
/// Alignment of frames.
pub const FRAME_ALIGN: usize = 8;
const MAGIC: u32 = 0x4D52_4654; // "TFRM"

/// Type of a frame. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// First frame of a segment. It repeats the state that must survive the purge of earlier
    /// segments.
    Head = 1,
    /// A Raft entry.
    Entry = 2,
    /// Raft term, vote and commit index.
    HardState = 3,
    /// Entries up to the index were deleted.
    Purge = 4,
    /// A snapshot was installed: all earlier entries are deleted, even entries with a higher index.
    Reset = 5,
    /// Only records the durable mark.
    Mark = 6,
}

impl FrameKind {
    const fn of(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Head),
            2 => Some(Self::Entry),
            3 => Some(Self::HardState),
            4 => Some(Self::Purge),
            5 => Some(Self::Reset),
            6 => Some(Self::Mark),
            _ => None,
        }
    }
}

/// The decoded header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub kind: FrameKind,
    /// Depends on the kind; for an Entry the type of the Raft entry.
    pub flags: u8,
    pub shard: ShardId,
    pub term: Term,
    pub index: LogIndex,
    /// The log was known to be durable up to here when the frame was written.
    pub durable: Position,
    pub body_bytes: u32,
}

impl FrameHeader {
    /// Encodes the header, with the crc over it and `body`.
    pub fn encode(&self, salt: u32, body: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
        assert_eq!(self.body_bytes as usize, body.len());
        let mut bytes = [0; FRAME_HEADER_BYTES];
        let mut at = 0;
        let mut put = |part: &[u8]| {
            for (target, source) in bytes.iter_mut().skip(at).zip(part) {
                *target = *source;
            }
            at += part.len();
        };
        put(&MAGIC.to_le_bytes());
        put(&[0; 4]);
        put(&self.body_bytes.to_le_bytes());
        put(&[self.kind as u8, self.flags, 0, 0]);
        put(&self.shard.get().to_le_bytes());
        put(&[0; 4]);
        put(&self.term.get().to_le_bytes());
        put(&self.index.get().to_le_bytes());
        put(&self.durable.get().to_le_bytes());
        let crc = frame_crc(salt, &bytes, body).to_le_bytes();
        for (target, source) in bytes.iter_mut().skip(4).zip(crc) {
            *target = source;
        }
        bytes
    }

    /// Parses a header without checking its crc; `None` if it cannot be valid.
    pub fn peek(bytes: &[u8; FRAME_HEADER_BYTES]) -> Option<Self> {
        let u32_at = |at: usize| bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
        let u64_at = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
        let body_bytes = u32_at(8)?;
        let [.., kind, flags, zero_a, zero_b] = *bytes.first_chunk::<16>()?;
        let is_ours = u32_at(0)? == MAGIC && [zero_a, zero_b] == [0; 2] && u32_at(20)? == 0;
        if !is_ours || body_bytes as usize > FRAME_BYTES_MAX {
            return None;
        }
        Some(Self {
            kind: FrameKind::of(kind)?,
            flags,
            shard: ShardId::new(u32_at(16)?),
            term: Term::new(u64_at(24)?),
            index: LogIndex::new(u64_at(32)?),
            durable: Position::new(u64_at(40)?),
            body_bytes,
        })
    }

    /// Checks the crc of the header and `body` with this salt.
    pub fn is_intact(header: &[u8; FRAME_HEADER_BYTES], salt: u32, body: &[u8]) -> bool {
        let stored = header.get(4..8).and_then(|crc| crc.try_into().ok()).map(u32::from_le_bytes);
        stored == Some(frame_crc(salt, header, body))
    }

    /// Size of a frame in the log, including padding.
    pub const fn frame_bytes(body_bytes: usize) -> usize {
        (FRAME_HEADER_BYTES + body_bytes).next_multiple_of(FRAME_ALIGN)
    }
}

/// The crc of a frame, which covers everything except its own field.
fn frame_crc(salt: u32, header: &[u8; FRAME_HEADER_BYTES], body: &[u8]) -> u32 {
    let (magic, rest) = header.split_at(4);
    let after_crc = rest.get(4..).unwrap_or_default();
    let crc = crc32c::crc32c_append(salt, magic);
    crc32c::crc32c_append(crc32c::crc32c_append(crc, after_crc), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> FrameHeader {
        FrameHeader {
            kind: FrameKind::Entry,
            flags: 1,
            shard: ShardId::new(0),
            term: Term::new(2),
            index: LogIndex::new(3),
            durable: Position::new(0x1_0000),
            body_bytes: 5,
        }
    }

    #[test]
    fn header_has_its_golden_bytes() {
        let bytes = sample().encode(7, b"hello");
        let mut golden = b"TFRM\0\0\0\0\x05\0\0\0\x02\x01\0\0\0\0\0\0\0\0\0\0".to_vec();
        golden.extend(b"\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0");
        golden[4..8].copy_from_slice(&[235, 151, 12, 249]);
        assert_eq!(bytes.to_vec(), golden);
    }

    #[test]
    fn crc_depends_on_salt_and_body() {
        let bytes = sample().encode(7, b"hello");
        assert_eq!(FrameHeader::peek(&bytes), Some(sample()));
        assert!(FrameHeader::is_intact(&bytes, 7, b"hello"));
        assert!(!FrameHeader::is_intact(&bytes, 8, b"hello"));
        assert!(!FrameHeader::is_intact(&bytes, 7, b"hallo"));
        assert_eq!(FrameHeader::peek(&[0; FRAME_HEADER_BYTES]), None);
    }
}
