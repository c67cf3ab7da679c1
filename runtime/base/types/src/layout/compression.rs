//! Bytes that are compressed with LZ4: the events of a records section, or the state of a row.
//!
//! ```text
//!   uncompressed len u32 · block len u32 · LZ4 block · zeros, up to 1/16 of the uncompressed len
//! ```
//!
//! LZ4 shrinks repeated bytes 250 times, so one message to a follower could stand for hundreds of megabytes. The zeros
//! keep the ratio within [`COMPRESSION_RATIO_MAX`]. So a limit in stored bytes also limits memory and work.

use bytes::{BufMut, Bytes};

use super::byte_reader::Malformed;
use crate::limits::COMPRESSION_RATIO_MAX;

const HEADER_BYTES: usize = 8;
/// The fraction of the bytes that compression must save, or it is not worth the time of the readers.
const SAVED_FRACTION_MIN: usize = 8;

/// Returns `prefix`, followed by the compressed `content`. `None` if that would save too little.
pub(super) fn compress(prefix: &[u8], content: &[u8]) -> Option<Vec<u8>> {
    let block = lz4_flex::block::compress(content);
    let n_bytes = (HEADER_BYTES + block.len()).max(content.len().div_ceil(COMPRESSION_RATIO_MAX));
    if n_bytes > content.len() - content.len() / SAVED_FRACTION_MIN {
        return None;
    }
    let mut bytes = Vec::with_capacity(prefix.len() + n_bytes);
    bytes.put_slice(prefix);
    bytes.put_u32_le(content.len().try_into().ok()?);
    bytes.put_u32_le(block.len().try_into().ok()?);
    bytes.put_slice(&block);
    bytes.resize(prefix.len() + n_bytes, 0);
    Some(bytes)
}

/// Compressed bytes whose declared size is within its limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compressed<'a> {
    pub(super) uncompressed_bytes: usize,
    block: &'a [u8],
}

impl<'a> Compressed<'a> {
    /// Checks the lengths, and allocates nothing.
    pub(super) fn parse(bytes: &'a [u8], n_bytes_max: usize) -> Result<Self, Malformed> {
        let (uncompressed_bytes, rest) = split_length(bytes)?;
        let (block_bytes, rest) = split_length(rest)?;
        if uncompressed_bytes > n_bytes_max.min(bytes.len() * COMPRESSION_RATIO_MAX) {
            return Err(malformed("the uncompressed size exceeds its limit"));
        }
        if uncompressed_bytes < bytes.len() {
            return Err(malformed("it exceeds its uncompressed size"));
        }
        let block = rest.get(..block_bytes).ok_or(malformed("too short"))?;
        Ok(Self { uncompressed_bytes, block })
    }

    pub(super) fn decompress(self) -> Result<Bytes, Malformed> {
        let mut content = vec![0; self.uncompressed_bytes];
        match lz4_flex::block::decompress_into(self.block, &mut content) {
            Ok(n_bytes) if n_bytes == content.len() => Ok(content.into()),
            _ => Err(malformed("it does not decompress to its declared size")),
        }
    }
}

fn split_length(bytes: &[u8]) -> Result<(usize, &[u8]), Malformed> {
    let (length, rest) = bytes.split_first_chunk().ok_or(malformed("too short"))?;
    Ok((u32::from_le_bytes(*length) as usize, rest))
}

const fn malformed(why: &'static str) -> Malformed {
    Malformed { what: "compressed block", why }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seam::noise;

    #[test]
    fn noise_stays_uncompressed() {
        assert_eq!(compress(b"", noise(4_000).as_bytes()), None);
    }

    #[test]
    fn no_block_exceeds_the_largest_ratio() {
        let content = vec![7; 16_000];
        let bytes = compress(b"", &content).unwrap();
        assert_eq!(bytes.len(), content.len() / COMPRESSION_RATIO_MAX);
        assert_eq!(Compressed::parse(&bytes, 16_000).unwrap().decompress().unwrap(), content);
        assert!(Compressed::parse(&bytes, 15_999).is_err());
        assert!(Compressed::parse(&bytes[..bytes.len() - 1], 16_000).is_err());
    }

    #[test]
    fn a_wrong_declared_size_is_an_error() {
        let mut bytes = compress(b"", noise(500).repeat(2).as_bytes()).unwrap();
        for declared in [0, 999, 1_000, 1_001, u32::MAX] {
            bytes[..4].copy_from_slice(&declared.to_le_bytes());
            let content = Compressed::parse(&bytes, usize::MAX).and_then(Compressed::decompress);
            assert_eq!(content.is_ok(), declared == 1_000, "{declared}");
        }
    }
}
