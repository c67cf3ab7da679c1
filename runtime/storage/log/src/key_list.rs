//! The list of keys at the end of an archive file, by which an erasure skips the files without its keys.
//!
//! ```text
//!   the low half of each distinct key hash u32, ascending · their number u32 · crc32c u32 over all that
//! ```

use bytes::BufMut;
use tidings_types::erasure::erased_by;

use crate::block::Block;
use crate::disk::Disk;

pub(crate) struct KeyList(Vec<u32>);

impl KeyList {
    pub(crate) fn of(blocks: &[Block]) -> Self {
        let mut hashes = Vec::new();
        for (_, event) in blocks.iter().flat_map(Block::events) {
            if !event.key().is_empty() {
                hashes.extend(erased_by(&event).map(|hash| hash as u32));
            }
        }
        hashes.sort_unstable();
        hashes.dedup();
        Self(hashes)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes: Vec<_> = self.0.iter().flat_map(|hash| hash.to_le_bytes()).collect();
        bytes.put_u32_le(self.0.len() as u32);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }

    /// Reads the list of an archive file; `None` if the list is corrupted or cannot be read.
    pub(crate) fn read(disk: &dyn Disk, path: &str) -> Option<Self> {
        let file = disk.open(path).ok()?;
        let end = file.len_bytes().ok()?;
        Self::from_end(|n_bytes| {
            let at = end.checked_sub(n_bytes)?;
            let mut bytes = vec![0; n_bytes as usize];
            file.read_at(&mut bytes, at).ok().map(|_| bytes)
        })
    }

    /// The same with a function that reads the last bytes of the file.
    pub(crate) fn from_end(mut last_bytes: impl FnMut(u64) -> Option<Vec<u8>>) -> Option<Self> {
        let n_keys = u32::from_le_bytes(*last_bytes(8)?.first_chunk()?);
        let bytes = last_bytes(4 * u64::from(n_keys) + 8)?;
        let (checked, crc) = bytes.split_last_chunk()?;
        let hashes = checked.as_chunks().0.iter().take(n_keys as usize).copied();
        (crc32c::crc32c(checked) == u32::from_le_bytes(*crc))
            .then(|| Self(hashes.map(u32::from_le_bytes).collect()))
    }

    pub(crate) fn may_contain(&self, key_hash: u64) -> bool {
        self.0.binary_search(&(key_hash as u32)).is_ok()
    }
}
