//! The chunks of archive files that were read in part, so that the next read need not decompress them again.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tidings_types::offset::Offset;

use crate::archive_name::ArchiveName;
use crate::block::Block;

const BYTES_MAX: usize = 8 << 20;
const CHUNKS_MAX: usize = 256;

/// Identifies a chunk of an archive file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkId {
    pub(crate) file: ArchiveName,
    /// The first offset of the chunk.
    pub(crate) first: Offset,
}

/// The chunks that were read in part, the most recently used one first.
#[derive(Default)]
pub(crate) struct ChunkCache(Mutex<VecDeque<CachedChunk>>);

struct CachedChunk {
    id: ChunkId,
    blocks: Vec<Block>,
    n_bytes: usize,
}

impl ChunkCache {
    /// Removes a chunk. A reader that does not reach its end puts it back.
    pub(crate) fn take(&self, id: ChunkId) -> Option<Vec<Block>> {
        let mut chunks = self.0.lock();
        let idx = chunks.iter().position(|chunk| chunk.id == id)?;
        chunks.remove(idx).map(|chunk| chunk.blocks)
    }

    pub(crate) fn put(&self, id: ChunkId, blocks: Vec<Block>) {
        let n_bytes = blocks.iter().map(|it| size_of::<Block>() + it.records.n_bytes()).sum();
        let mut chunks = self.0.lock();
        let mut all_bytes = 0;
        chunks.push_front(CachedChunk { id, blocks, n_bytes });
        chunks.truncate(CHUNKS_MAX);
        chunks.retain(|chunk| {
            all_bytes += chunk.n_bytes;
            all_bytes <= BYTES_MAX
        });
    }
}
