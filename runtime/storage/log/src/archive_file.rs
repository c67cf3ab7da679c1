//! Archive files: consecutive events of one topic, outside the log.
//!
//! ```text
//!    0 magic u32      4 crc32c u32 over the rest of the head     8 format u32
//!   12 topic u32     16 number of chunks u32
//!   20 for each chunk: first offset u64 · newest stored time so far u64 · length u32 · crc32c u32
//!                      uncompressed length u32
//!      then the chunks, each a zstd frame with a sequence of blocks and gaps
//!      then the list of keys
//!
//!   block   log index u64 · stored time u64 · at u32 · length u32 · records section
//!   gap     log index u64 · stored time u64 · at u32 · 0 u32 · number of offsets u32
//! ```
//!
//! A file never changes, and holds only committed events. So it is valid on every node of its cluster, at any
//! time. The same bytes travel to new replicas and into backups.

use std::io;

use bytes::{BufMut, Bytes};
use tidings_types::buffer;
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::limits::{ARCHIVE_FILE_BYTES, ENTRY_BYTES_MAX};
use tidings_types::offset::{LogIndex, Offset};
use xxhash_rust::xxh3::xxh3_64;
use zstd::bulk::{Compressor, decompress};

use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::chunk_cache::{ChunkCache, ChunkId};
use crate::disk::File;
use crate::identity::FORMAT;
use crate::key_list::KeyList;

const MAGIC: u32 = 0x4352_4154; // "TARC"
const FIXED_BYTES: usize = 20;
const CHUNK_HEAD_BYTES: usize = 28;
const BLOCK_HEAD_BYTES: usize = 24;
/// The uncompressed size of a chunk, which ends with the block that reaches it. A read checks and decompresses whole
/// chunks.
const CHUNK_BYTES: usize = if cfg!(test) { 512 } else { 128 << 10 };
/// The maximum size of a chunk before compression.
const CHUNK_BYTES_MAX: usize = CHUNK_BYTES + BLOCK_HEAD_BYTES + ENTRY_BYTES_MAX;
/// The maximum size of a file before compression, even if tiny events alternate with gaps.
const FILE_BYTES_MAX: usize = 4 * ARCHIVE_FILE_BYTES;
/// The level of compression. Higher levels cost more time, and save little on events.
const ZSTD_LEVEL: i32 = 1;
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
        let mut compressor = Compressor::new(ZSTD_LEVEL).expect("the level is valid");
        let mut table = Vec::new();
        let mut body: Vec<Box<[u8]>> = Vec::new();
        let mut chunk = Vec::new();
        let mut merged = merge_gaps(blocks).peekable();
        let mut newest_ms = 0;
        while let Some(first) = merged.peek().map(|block| block.offset_range.first) {
            chunk.clear();
            while let Some(block) = merged.next_if(|_| chunk.len() < CHUNK_BYTES) {
                newest_ms = block.stored_ms.max(newest_ms);
                encode_block(&block, &mut chunk);
            }
            let compressed = compressor.compress(&chunk).expect("zstd compresses any bytes");
            table.put_u64_le(first.get());
            table.put_u64_le(newest_ms);
            table.put_u32_le(compressed.len() as u32);
            table.put_u32_le(crc32c::crc32c(&compressed));
            table.put_u32_le(chunk.len() as u32);
            body.push(compressed.into());
        }
        body.push(KeyList::of(blocks).encode().into());
        let topic = blocks.first().expect("a file has blocks").offset_range.topic;
        let n_chunks = (table.len() / CHUNK_HEAD_BYTES) as u32;
        let head = [[FORMAT, topic.get(), n_chunks].map(u32::to_le_bytes).concat(), table].concat();
        let start = [MAGIC, crc32c::crc32c(&head)].map(u32::to_le_bytes).concat();
        let parts = [&*start, &*head].into_iter().chain(body.iter().map(Box::as_ref));
        let mut bytes = buffer::transient(parts.clone().map(<[u8]>::len).sum());
        parts.for_each(|part| bytes.put_slice(part));
        Self::named(blocks, bytes.into()).expect("a file has blocks")
    }

    /// Checks every byte of a file, and returns the file with its blocks.
    pub fn parse(bytes: Bytes) -> Result<(Self, Vec<Block>), Malformed> {
        let head = Head::parse(bytes.clone())?;
        let mut body = ByteReader::new(WHAT, bytes.slice(head.n_bytes()..));
        let mut blocks = Vec::new();
        for chunk in &head.chunks {
            chunk.parse(head.topic, body.bytes(chunk.n_bytes)?, &mut blocks)?;
        }
        let keys = KeyList::of(&blocks).encode();
        if body.bytes(keys.len())? != keys {
            return Err(body.malformed("its list of keys does not match its events"));
        }
        body.end()?;
        let file = Self::named(&blocks, bytes).ok_or(body.malformed("it has no events"))?;
        Ok((file, blocks))
    }

    fn named(blocks: &[Block], bytes: Bytes) -> Option<Self> {
        let OffsetRange { topic, first, .. } = blocks.first()?.offset_range;
        let end = blocks.last()?.end();
        let newest_stored_ms = blocks.iter().map(|it| it.stored_ms).max()?;
        let n_bytes = bytes.len() as u64;
        let hash = xxh3_64(&bytes);
        let sections = blocks.iter().filter(|it| !it.is_gap()).map(|it| &it.records);
        let n_events = sections.clone().map(|it| u64::from(it.n_events)).sum();
        let uncompressed_bytes = sections.map(|it| it.n_bytes() as u64).sum();
        Some(Self {
            name: ArchiveName {
                topic,
                first,
                end,
                newest_stored_ms,
                n_events,
                uncompressed_bytes,
                n_bytes,
                hash,
            },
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

/// Makes one gap of neighbouring gaps, so that a million removed events take a few bytes.
fn merge_gaps(blocks: &[Block]) -> impl Iterator<Item = Block> {
    let mut blocks = blocks.iter().peekable();
    std::iter::from_fn(move || {
        let mut block = blocks.next()?.clone();
        while block.is_gap()
            && let Some(next) = blocks.next_if(|next| {
                next.is_gap()
                    && next.offset_range.n_events <= u32::MAX - block.offset_range.n_events
            })
        {
            block.offset_range.n_events += next.offset_range.n_events;
            block.stored_ms = block.stored_ms.max(next.stored_ms);
            block.index = next.index;
            block.at = next.at;
        }
        Some(block)
    })
}

fn encode_block(block: &Block, chunk: &mut Vec<u8>) {
    chunk.put_u64_le(block.index.get());
    chunk.put_u64_le(block.stored_ms);
    chunk.put_u32_le(block.at);
    if block.is_gap() {
        chunk.put_u32_le(0);
        chunk.put_u32_le(block.offset_range.n_events);
    } else {
        chunk.put_u32_le(block.records.n_bytes() as u32);
        block.records.encode(chunk);
    }
}

fn parse_block(chunk: &mut ByteReader, topic: TopicId, first: Offset) -> Result<Block, Malformed> {
    let index = LogIndex::new(chunk.u64()?);
    let stored_ms = chunk.u64()?;
    let at = chunk.u32()?;
    let section = chunk.length_prefixed()?;
    if section.is_empty() {
        let offset_range = OffsetRange { topic, first, n_events: chunk.u32()? };
        return Ok(Block::gap(offset_range, index, at, stored_ms));
    }
    let n_bytes = section.len();
    let records = Records::parse(section)?;
    if records.n_bytes() != n_bytes {
        return Err(chunk.malformed("a section is compressed twice"));
    }
    records.check()?;
    let offset_range = OffsetRange { topic, first, n_events: records.n_events };
    Ok(Block { offset_range, index, at, stored_ms, records })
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
    uncompressed_bytes: usize,
}

impl Head {
    fn parse(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new(WHAT, bytes.clone());
        let magic = reader.u32()?;
        let crc = reader.u32()?;
        let format = reader.u32()?;
        let mut head = Self { topic: TopicId::new(reader.u32()?), chunks: Vec::new() };
        let mut at = 0;
        for _ in 0..reader.u32()? {
            let first = Offset::new(reader.u64()?);
            let newest_stored_ms = reader.u64()?;
            let n_bytes = reader.u32()? as usize;
            let crc = reader.u32()?;
            let uncompressed_bytes = reader.u32()? as usize;
            head.chunks.push(Chunk {
                first,
                newest_stored_ms,
                at,
                n_bytes,
                crc,
                uncompressed_bytes,
            });
            at += n_bytes as u64;
        }
        if magic != MAGIC || crc != crc32c::crc32c(&bytes.slice(8..head.n_bytes())) {
            return Err(reader.malformed("the crc of its head does not match"));
        }
        if format != FORMAT {
            return Err(reader.malformed("it has another format version"));
        }
        let sizes = || head.chunks.iter().map(|chunk| chunk.uncompressed_bytes);
        if sizes().any(|n_bytes| n_bytes > CHUNK_BYTES_MAX)
            || sizes().sum::<usize>() > FILE_BYTES_MAX
        {
            return Err(reader.malformed("its uncompressed size exceeds the limit"));
        }
        Ok(head)
    }

    /// Reads the head of the file with this name. Corruption is [`io::ErrorKind::InvalidData`].
    fn read(file: &dyn File, name: &ArchiveName) -> io::Result<Self> {
        let fixed = read_at(file, name, 0, FIXED_BYTES)?;
        let n_chunks = fixed.last_chunk().map_or(0, |count| u32::from_le_bytes(*count)) as usize;
        let bytes = read_at(file, name, 0, FIXED_BYTES + n_chunks * CHUNK_HEAD_BYTES)?;
        let head = Self::parse(bytes).map_err(invalid)?;
        if !head.belongs_to(name) {
            return Err(invalid(Malformed {
                what: WHAT,
                why: "it has the content of another file",
            }));
        }
        Ok(head)
    }

    /// Whether it agrees with a name. The checksums of a file also match if a disk has put it in the place of another.
    fn belongs_to(&self, name: &ArchiveName) -> bool {
        self.chunks.first().zip(self.chunks.last()).is_some_and(|(first, last)| {
            self.topic == name.topic
                && first.first == name.first
                && last.first < name.end
                && last.newest_stored_ms == name.newest_stored_ms
                && (self.n_bytes() + last.n_bytes) as u64 + last.at <= name.n_bytes
        })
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
        let malformed = |why| Malformed { what: WHAT, why };
        if crc32c::crc32c(&bytes) != self.crc {
            return Err(malformed("the crc of a chunk does not match"));
        }
        if blocks.last().is_some_and(|last| last.end() != self.first) {
            return Err(malformed("its offsets are not consecutive"));
        }
        let bytes = decompress(&bytes, self.uncompressed_bytes).ok();
        let bytes = bytes.filter(|bytes| bytes.len() == self.uncompressed_bytes);
        let bytes = bytes.ok_or(malformed("a chunk cannot be decompressed"))?;
        let mut reader = ByteReader::new(WHAT, bytes.into());
        let mut first = self.first;
        while reader.n_left() > 0 {
            let block = parse_block(&mut reader, topic, first)?;
            let end = first.checked_plus(block.offset_range.n_events.into());
            let end = end.filter(|&end| first < end && block.records.topic == topic);
            first = end.ok_or(malformed("a block does not belong to it"))?;
            blocks.push(block);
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

/// Reads the first wanted block, and later blocks up to `max_bytes` uncompressed bytes.
/// Corruption is [`io::ErrorKind::InvalidData`].
pub(crate) fn read(
    file: &dyn File,
    name: &ArchiveName,
    from: ReadFrom,
    max_bytes: usize,
    cache: &ChunkCache,
) -> io::Result<Vec<Block>> {
    let head = Head::read(file, name)?;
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
    let mut found = Vec::new();
    let mut n_bytes = 0;
    for chunk in head.chunks.iter().skip(n_skipped) {
        let id = ChunkId { file: *name, first: chunk.first };
        let mut blocks = cache.take(id).unwrap_or_default();
        if blocks.is_empty() {
            let parsed = read_at(file, name, head.n_bytes() as u64 + chunk.at, chunk.n_bytes)
                .and_then(|bytes| chunk.parse(name.topic, bytes, &mut blocks).map_err(invalid));
            match parsed {
                // The reader gets the events before the corruption, and the error with its next read.
                Err(_) if !found.is_empty() => break,
                parsed => parsed?,
            }
        }
        for block in &blocks {
            if found.is_empty() && is_before(block) {
                continue;
            }
            n_bytes += block.records.n_bytes();
            if !found.is_empty() && n_bytes > max_bytes {
                cache.put(id, blocks);
                return Ok(found);
            }
            // A slice would keep its whole chunk in memory.
            found.push(Block { records: block.records.detached(), ..*block });
        }
        if n_bytes >= max_bytes {
            break;
        }
    }
    if found.is_empty() {
        return Err(invalid(Malformed { what: WHAT, why: "it lacks the events of its name" }));
    }
    Ok(found)
}

/// The first offset of the first chunk that begins after this offset, or the end of the file.
pub(crate) fn next_chunk(file: &dyn File, name: &ArchiveName, after: Offset) -> io::Result<Offset> {
    let mut firsts = Head::read(file, name)?.chunks.into_iter().map(|chunk| chunk.first);
    Ok(firsts.find(|&first| first > after).unwrap_or(name.end))
}

fn read_at(file: &dyn File, name: &ArchiveName, at: u64, n_bytes: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; n_bytes.min(name.n_bytes as usize)];
    let n_read = file.read_at(&mut bytes, at)?;
    Ok(Bytes::from(bytes).slice(..n_read))
}

fn invalid(malformed: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, malformed.why)
}
