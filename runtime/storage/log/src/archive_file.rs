//! Archive files: consecutive events of one topic, outside the log.
//!
//! ```text
//!    0 magic u32      4 crc32c u32 over the rest of the head     8 format u32
//!   12 topic u32     16 number of chunks u32
//!   20 for each chunk: first offset u64 · newest stored time so far u64 · length u32 · crc32c u32
//!      then the chunks, each a sequence of blocks
//!
//!   block   log index u64 · stored time u64 · at u32 · length u32 · records section
//! ```
//!
//! A file never changes, and holds only committed events. So it is valid on every node of its cluster, at any
//! time. The same bytes travel to new replicas and into backups.

use std::io;

use bytes::{BufMut, Bytes};
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{LogIndex, Offset};
use xxhash_rust::xxh3::xxh3_64;

use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::disk::File;
use crate::identity::FORMAT;

const MAGIC: u32 = 0x4352_4154; // "TARC"
const FIXED_BYTES: usize = 20;
const CHUNK_HEAD_BYTES: usize = 24;
const BLOCK_HEAD_BYTES: usize = 24;
/// A chunk ends with the block that reaches this size. A read checks whole chunks.
const CHUNK_BYTES: usize = if cfg!(test) { 512 } else { 64 << 10 };
const WHAT: &str = "archive file";

/// A whole archive file, whose content is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveFile {
    name: ArchiveName,
    bytes: Bytes,
}

impl ArchiveFile {
    /// Encodes blocks of one topic.
    ///
    /// # Panics
    /// If there are none, or they are not consecutive.
    pub fn encode(blocks: &[Block]) -> Self {
        assert!(
            blocks.is_sorted_by(|a, b| a.end() == b.offset_range.first),
            "blocks are consecutive"
        );
        let mut n_bytes = 0;
        let is_last = |block: &Block| {
            n_bytes += BLOCK_HEAD_BYTES + block.records.n_bytes();
            let is_full = CHUNK_BYTES <= n_bytes;
            n_bytes = if is_full { 0 } else { n_bytes };
            is_full
        };
        let chunks: Vec<_> = blocks.split_inclusive(is_last).collect();
        let head_bytes = FIXED_BYTES + chunks.len() * CHUNK_HEAD_BYTES;
        let body_bytes: usize =
            blocks.iter().map(|it| BLOCK_HEAD_BYTES + it.records.n_bytes()).sum();
        let mut bytes = Vec::with_capacity(head_bytes + body_bytes);
        bytes.resize(head_bytes, 0);
        let topic = blocks.first().expect("a file has events").offset_range.topic;
        let mut head = [FORMAT, topic.get(), chunks.len() as u32].map(u32::to_le_bytes).concat();
        let mut newest_ms = 0;
        for chunk in chunks {
            let at = bytes.len();
            for block in chunk {
                newest_ms = block.stored_ms.max(newest_ms);
                bytes.put_u64_le(block.index.get());
                bytes.put_u64_le(block.stored_ms);
                bytes.put_u32_le(block.at);
                bytes.put_u32_le(block.records.n_bytes() as u32);
                block.records.encode(&mut bytes);
            }
            head.put_u64_le(chunk.first().expect("a chunk has a block").offset_range.first.get());
            head.put_u64_le(newest_ms);
            head.put_u32_le((bytes.len() - at) as u32);
            head.put_u32_le(crc32c::crc32c(bytes.split_at(at).1));
        }
        let mut start = bytes.as_mut_slice();
        start.put_u32_le(MAGIC);
        start.put_u32_le(crc32c::crc32c(&head));
        start.put_slice(&head);
        Self::named(blocks, bytes.into()).expect("a file has events")
    }

    /// Checks every byte of a file, and returns the file with its blocks.
    pub fn parse(bytes: Bytes) -> Result<(Self, Vec<Block>), Malformed> {
        let head = Head::parse(bytes.clone())?;
        let mut body = ByteReader::new(WHAT, bytes.slice(head.n_bytes()..));
        let mut blocks = Vec::new();
        for chunk in &head.chunks {
            chunk.parse(head.topic, body.bytes(chunk.n_bytes)?, &mut blocks)?;
        }
        body.end()?;
        let file = Self::named(&blocks, bytes).ok_or(body.malformed("it has no events"))?;
        Ok((file, blocks))
    }

    fn named(blocks: &[Block], bytes: Bytes) -> Option<Self> {
        let OffsetRange { topic, first, .. } = blocks.first()?.offset_range;
        let (end, newest_stored_ms) =
            (blocks.last()?.end(), blocks.iter().map(|it| it.stored_ms).max()?);
        let (n_bytes, hash) = (bytes.len() as u64, xxh3_64(&bytes));
        Some(Self {
            name: ArchiveName { topic, first, end, newest_stored_ms, n_bytes, hash },
            bytes,
        })
    }

    /// The file with this name; an error if the bytes are not its bytes.
    pub fn verify(name: ArchiveName, bytes: Bytes) -> Result<Self, Malformed> {
        let why = match () {
            () if bytes.len() as u64 != name.n_bytes => "its size does not match its name",
            () if xxh3_64(&bytes) != name.hash => "its checksum does not match its name",
            () => return Ok(Self { name, bytes }),
        };
        Err(Malformed { what: WHAT, why })
    }

    pub const fn name(&self) -> ArchiveName {
        self.name
    }

    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// The index at the start of a file.
struct Head {
    topic: TopicId,
    chunks: Vec<Chunk>,
}

struct Chunk {
    first: Offset,
    /// The latest stored time of this chunk and all earlier chunks.
    newest_stored_ms: u64,
    /// Its start, after the head.
    at: u64,
    n_bytes: usize,
    crc: u32,
}

impl Head {
    fn parse(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new(WHAT, bytes.clone());
        let (magic, crc, format) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let mut head = Self { topic: TopicId::new(reader.u32()?), chunks: Vec::new() };
        let mut at = 0;
        for _ in 0..reader.u32()? {
            let (first, newest_stored_ms) = (Offset::new(reader.u64()?), reader.u64()?);
            let (n_bytes, crc) = (reader.u32()? as usize, reader.u32()?);
            head.chunks.push(Chunk { first, newest_stored_ms, at, n_bytes, crc });
            at += n_bytes as u64;
        }
        if magic != MAGIC || crc != crc32c::crc32c(&bytes.slice(8..head.n_bytes())) {
            return Err(reader.malformed("the crc of its head does not match"));
        }
        if format == FORMAT {
            Ok(head)
        } else {
            Err(reader.malformed("it has another format version"))
        }
    }

    fn n_bytes(&self) -> usize {
        FIXED_BYTES + self.chunks.len() * CHUNK_HEAD_BYTES
    }
}

impl Chunk {
    /// Appends its blocks, which must continue the blocks before.
    fn parse(
        &self,
        topic: TopicId,
        bytes: Bytes,
        blocks: &mut Vec<Block>,
    ) -> Result<(), Malformed> {
        let is_intact = crc32c::crc32c(&bytes) == self.crc;
        let mut reader = ByteReader::new(WHAT, bytes);
        if !is_intact {
            return Err(reader.malformed("the crc of a chunk does not match"));
        }
        if blocks.last().is_some_and(|last| last.end() != self.first) {
            return Err(reader.malformed("its offsets have a gap"));
        }
        let mut first = self.first;
        while 0 < reader.n_left() {
            let (index, stored_ms, at) =
                (LogIndex::new(reader.u64()?), reader.u64()?, reader.u32()?);
            let records = Records::parse(reader.length_prefixed()?)?;
            records.check()?;
            let offset_range = OffsetRange { topic, first, n_events: records.n_events };
            let end = first.checked_plus(records.n_events.into());
            let end = end.filter(|&end| first < end && records.topic == topic);
            first = end.ok_or(reader.malformed("a block does not belong to it"))?;
            blocks.push(Block { offset_range, index, at, stored_ms, records });
        }
        Ok(())
    }
}

/// Where a read of a file begins.
#[derive(Clone, Copy)]
pub(crate) enum ReadFrom {
    Offset(Offset),
    /// The first block that was stored at this time or later.
    StoredSince(u64),
}

/// Reads the first wanted block, and later blocks up to `max_bytes`. Damage is [`io::ErrorKind::InvalidData`].
pub(crate) fn read(
    file: &dyn File,
    name: &ArchiveName,
    from: ReadFrom,
    max_bytes: usize,
) -> io::Result<Vec<Block>> {
    let invalid = |malformed: Malformed| io::Error::new(io::ErrorKind::InvalidData, malformed.why);
    let read_at = |at: u64, n_bytes: usize| {
        let mut bytes = vec![0; n_bytes.min(name.n_bytes as usize)];
        let n_read = file.read_at(&mut bytes, at)?;
        io::Result::Ok(Bytes::from(bytes).slice(..n_read))
    };
    let n_chunks_max = name.n_bytes as usize / CHUNK_BYTES + 1;
    let head =
        Head::parse(read_at(0, FIXED_BYTES + n_chunks_max * CHUNK_HEAD_BYTES)?).map_err(invalid)?;
    let n_skipped = match from {
        ReadFrom::Offset(from) => {
            head.chunks.partition_point(|it| it.first <= from).saturating_sub(1)
        }
        ReadFrom::StoredSince(since_ms) => {
            head.chunks.partition_point(|it| it.newest_stored_ms < since_ms)
        }
    };
    let is_before = |block: &Block| match from {
        ReadFrom::Offset(from) => block.end() <= from,
        ReadFrom::StoredSince(since_ms) => block.stored_ms < since_ms,
    };
    let (mut found, mut n_bytes) = (Vec::new(), 0);
    for chunk in head.chunks.iter().skip(n_skipped) {
        let mut blocks = Vec::new();
        let bytes = read_at(head.n_bytes() as u64 + chunk.at, chunk.n_bytes)?;
        chunk.parse(name.topic, bytes, &mut blocks).map_err(invalid)?;
        for block in blocks {
            if found.is_empty() && is_before(&block) {
                continue;
            }
            n_bytes += block.records.n_bytes();
            if !found.is_empty() && max_bytes < n_bytes {
                return Ok(found);
            }
            // A slice would keep its whole chunk in memory.
            found.push(Block { records: block.records.detached(), ..block });
        }
        if max_bytes <= n_bytes {
            break;
        }
    }
    if found.is_empty() {
        return Err(invalid(Malformed { what: WHAT, why: "it lacks the events of its name" }));
    }
    Ok(found)
}
