//! The IDENTITY file: the owner of a data directory, and the facts that its log cannot hold.
//!
//! ```text
//!    0 magic u32      4 crc32c u32 over the rest     8 version u32   12 node u32
//!   16 cluster 16 B  32 incarnation u64             40 segment u64   48 durable position u64
//!   56 tail cut: incarnation u64 (0 if there was none) · last kept index u64 · is pending u16 · needs a peer u16
//!   76 first voters: n u32 · node u32 (n times)
//! ```
//!
//! It is the first file in a new directory, with incarnation 0, and is rewritten at each start
//! after the log was checked. So a directory without frames is new if the incarnation is 0;
//! otherwise its log was lost.
//!
//! The version is the highest cluster version that the node has applied. It is read before all other files, so a
//! program that does not know it leaves the directory unchanged.
//!
//! Segment and position are a low watermark of the durable end of the log. It is updated at each
//! start, at each clean stop, and at the first acknowledgement in a new segment. A log that ends
//! earlier has lost data.
//!
//! No peer has this file, so `IDENTITY.copy` has the same bytes. The copy is durable before the file is replaced. So it
//! is never older than the file, and a node that starts from it forgets no start, no cut and no watermark.

use std::io;

use bytes::{BufMut, Bytes};
use tidings_types::id::{ClusterId, Incarnation, NodeId};
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{LogIndex, Position};
use tidings_types::version::{ClusterVersion, MAGIC, MIGRATABLE_MAGIC, UnknownVersion};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::small_file;

pub(crate) const FILE: &str = "IDENTITY";
pub(crate) const COPY: &str = "IDENTITY.copy";
/// The layout of segments, index files, archive files and checkpoints. Other layouts are refused.
pub(crate) const FORMAT: u32 = 1;
/// The magic numbers of development builds before tidings 0.1. Each must differ from [`MAGIC`] in at least two bits,
/// or it would be corrected as bit rot.
const UNRELEASED_MAGICS: [[u8; 4]; 6] =
    [*b"TIDN", *b"TDG1", *b"TDG2", *b"TDG3", *b"TDG4", *b"TDG7"];

/// Owner of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Number of starts on this directory, including the current one.
    pub incarnation: Incarnation,
}

impl Identity {
    /// Reads the owner of a data directory; `None` if it is new.
    ///
    /// # Errors
    /// If the file is corrupted or cannot be read, and its copy does not help.
    pub fn read(disk: &dyn Disk) -> Result<Option<Self>, OpenError> {
        Ok(IdentityFile::read(disk)?.map(|file| file.identity))
    }
}

/// A position up to which the log was certainly durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownEnd {
    /// The segment that contains this position.
    pub(crate) segment: u64,
    pub(crate) durable: Position,
}

/// The last time that a start found invalid bytes at the end of the log, and cut them off.
///
/// They are an unfinished write or a corrupted last batch, and the log cannot tell which. In the
/// second case the node has forgotten entries or a vote that it had acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailCut {
    /// The start that made the cut.
    pub incarnation: Incarnation,
    /// The last entry that was kept.
    pub last: LogIndex,
    /// Whether the replica has yet to recover from the cut; see
    /// [`Log::tail_recovered`](crate::log::Log::tail_recovered).
    pub is_pending: bool,
    /// Whether more than the last batch is gone. The rest of the log may then be from before the cluster grew, so the
    /// replica must hear from a peer even if it seems to be the only voter.
    pub needs_peer: bool,
}

/// Contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IdentityFile {
    pub(crate) version: ClusterVersion,
    pub(crate) identity: Identity,
    pub(crate) known: KnownEnd,
    pub(crate) tail_cut: Option<TailCut>,
    /// The voters with which the cluster began. The list never changes once the log exists.
    pub(crate) first_voters: Vec<NodeId>,
}

impl IdentityFile {
    /// Whether the log has lost its end, and has yet to recover it.
    pub(crate) fn has_pending_cut(&self) -> bool {
        self.tail_cut.is_some_and(|cut| cut.is_pending)
    }

    /// Whether a pending cut [needs a peer](TailCut::needs_peer).
    pub(crate) fn needs_peer(&self) -> bool {
        self.tail_cut.is_some_and(|cut| cut.is_pending && cut.needs_peer)
    }

    fn encode(&self) -> Vec<u8> {
        let Self { version, identity, known, tail_cut, first_voters } = self;
        let mut bytes = Vec::new();
        bytes.put_u32_le(version.get().into());
        bytes.put_u32_le(identity.node.get());
        bytes.put_slice(&identity.cluster.get());
        bytes.put_u64_le(identity.incarnation.get());
        bytes.put_u64_le(known.segment);
        bytes.put_u64_le(known.durable.get());
        bytes.put_u64_le(tail_cut.map_or(0, |cut| cut.incarnation.get()));
        bytes.put_u64_le(tail_cut.map_or(0, |cut| cut.last.get()));
        bytes.put_u16_le(self.has_pending_cut().into());
        bytes.put_u16_le(tail_cut.is_some_and(|cut| cut.needs_peer).into());
        bytes.put_u32_le(u32::try_from(first_voters.len()).expect("node ids have 32 bits"));
        first_voters.iter().for_each(|voter| bytes.put_u32_le(voter.get()));
        [&MAGIC[..], &crc32c::crc32c(&bytes).to_le_bytes(), &bytes].concat()
    }

    fn decode(name: &str, bytes: &[u8]) -> Result<Self, OpenError> {
        let corrupted = |why| OpenError::IrreparableFile { file: name.to_owned(), why };
        let (magic, rest) = bytes.split_first_chunk().ok_or(corrupted("too short"))?;
        let (crc, rest) = rest.split_first_chunk().ok_or(corrupted("too short"))?;
        if *magic == MIGRATABLE_MAGIC {
            return Err(UnknownVersion::MigratableDirectory.into());
        }
        if UNRELEASED_MAGICS.contains(magic) {
            return Err(UnknownVersion::Unreleased.into());
        }
        if *magic != MAGIC {
            return Err(corrupted("wrong magic number"));
        }
        if crc32c::crc32c(rest) != u32::from_le_bytes(*crc) {
            return Err(corrupted("crc does not match"));
        }
        let (found, rest) = rest.split_first_chunk().ok_or(corrupted("too short"))?;
        let version = ClusterVersion::known(u32::from_le_bytes(*found))?;
        Self::decode_fields(version, Bytes::copy_from_slice(rest))
            .map_err(|_| corrupted("wrong length"))
    }

    fn decode_fields(version: ClusterVersion, bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("identity", bytes);
        let identity = Identity {
            node: NodeId::new(reader.u32()?),
            cluster: ClusterId::new(reader.array()?),
            incarnation: Incarnation::new(reader.u64()?),
        };
        let known = KnownEnd { segment: reader.u64()?, durable: Position::new(reader.u64()?) };
        let cut = TailCut {
            incarnation: Incarnation::new(reader.u64()?),
            last: LogIndex::new(reader.u64()?),
            is_pending: reader.u16()? != 0,
            needs_peer: reader.u16()? != 0,
        };
        let tail_cut = (cut.incarnation.get() != 0).then_some(cut);
        let voters = (0..reader.u32()?).map(|_| reader.u32().map(NodeId::new));
        let first_voters = voters.collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(Self { version, identity, known, tail_cut, first_voters })
    }

    /// Reads the file, or its copy if the file is lost, corrupted or unreadable; `None` if neither exists.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, OpenError> {
        let original = Self::read_one(disk, FILE);
        // A file of an unknown version is intact, and must be refused.
        if matches!(original, Ok(Some(_)) | Err(OpenError::Version(_))) {
            return original;
        }
        let copy = Self::read_one(disk, COPY);
        if matches!(copy, Ok(Some(_))) {
            tracing::warn!(file = FILE, "cannot use a file; reading its copy. Check the disk");
            return copy;
        }
        original.and(copy)
    }

    /// Reads one of the two files, and corrects one flipped bit.
    fn read_one(disk: &dyn Disk, name: &str) -> Result<Option<Self>, OpenError> {
        let failed = |source| OpenError::Io { what: format!("reading {name}"), source };
        let Some(bytes) = small_file::read(disk, name).map_err(failed)? else { return Ok(None) };
        let corrected =
            || small_file::correct_one_bit(name, &bytes, |it| Self::decode(name, it).ok());
        Self::decode(name, &bytes).or_else(|error| corrected().ok_or(error)).map(Some)
    }

    /// Writes the copy and then the file, each atomically.
    pub(crate) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        let bytes = self.encode();
        small_file::replace(disk, "", COPY, &[&bytes])?;
        small_file::replace(disk, "", FILE, &[&bytes])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    /// The file must keep its layout. Any other byte, length or format must be rejected.
    #[test]
    fn identity_has_its_golden_bytes_and_others_are_rejected() {
        let cluster = ClusterId::new([7; 16]);
        let node = NodeId::new(3);
        let identity = Identity { cluster, node, incarnation: Incarnation::new(5) };
        let known = KnownEnd { segment: 2, durable: Position::new(999) };
        let cut = TailCut {
            incarnation: Incarnation::new(4),
            last: LogIndex::new(8),
            is_pending: true,
            needs_peer: false,
        };
        let first_voters = vec![NodeId::new(1), node];
        let disk = MemoryDisk::new();
        assert_eq!(IdentityFile::read(&disk).unwrap(), None);
        let identity_file = IdentityFile {
            version: ClusterVersion::FIRST,
            identity,
            known,
            tail_cut: Some(cut),
            first_voters,
        };
        identity_file.write(&disk).unwrap();
        assert_eq!(IdentityFile::read(&disk).unwrap(), Some(identity_file));
        let bytes = disk.bytes(FILE).unwrap();
        let mut golden = b"\x01\0\0\0\x03\0\0\0".to_vec();
        golden.extend([7; 16]);
        [5_u64, 2, 999, 4, 8].iter().for_each(|n| golden.extend(n.to_le_bytes()));
        [1_u32, 2, 1, 3].iter().for_each(|n| golden.extend(n.to_le_bytes()));
        assert_eq!(bytes[..4], *b"TDG8");
        assert_eq!(bytes[8..], golden);

        let with_format = |format: u8, len: usize| {
            let mut rest = bytes[8..len].to_vec();
            rest[0] = format;
            [&MAGIC[..], &crc32c::crc32c(&rest).to_le_bytes(), &rest].concat()
        };
        for len in [9, 12, 20, 56, 84] {
            let refused = IdentityFile::decode(FILE, &with_format(1, len)).unwrap_err();
            assert!(matches!(refused, OpenError::IrreparableFile { .. }), "{len}: {refused}");
        }
        for (format, len) in [(0, 88), (200, 88), (200, 12)] {
            let refused = IdentityFile::decode(FILE, &with_format(format, len)).unwrap_err();
            assert!(matches!(refused, OpenError::Version(_)), "{refused}");
        }
        for at in 0..bytes.len() {
            let mut other = bytes.clone();
            other[at] ^= 0x10;
            assert!(IdentityFile::decode(FILE, &other).is_err(), "byte {at}");
            assert!(IdentityFile::decode(FILE, &bytes[..at]).is_err(), "{at} bytes");
        }
        assert_eq!(disk.bytes(COPY).unwrap(), bytes);
        disk.lose(COPY);
        for bit in 0..8 * bytes.len() as u64 {
            disk.flip(FILE, bit);
            assert_eq!(IdentityFile::read(&disk).unwrap().unwrap().encode(), bytes, "bit {bit}");
            disk.flip(FILE, bit);
        }
    }
}
