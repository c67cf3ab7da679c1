//! Index files of a segment: corrupted files, and malicious files with a valid checksum.

use super::node::{Node, directory};

/// The oldest segment with an index file.
pub const FILE: &str = "log/0000000000000000.idx";
const HEADER_BYTES: usize = 88;
const TOPIC_BYTES: usize = 36;
const SECTION_BYTES: usize = 56;

/// A start with this file returns a result, and no read panics or returns data that was not
/// written. The first byte decides whether the checksums are corrected.
pub fn run(bytes: &[u8]) {
    let Some((&control, bytes)) = bytes.split_first() else { return };
    let disk = directory();
    let whole = disk.bytes(FILE).expect("a closed segment has one");
    let mut bytes = bytes.to_vec();
    if control & 1 == 0 && bytes.len() >= HEADER_BYTES {
        fix(&mut bytes, &whole);
    }
    disk.cut(FILE, 0);
    disk.put(FILE, 0, &bytes);
    if let Some(node) = Node::open(&disk, 1, &[1]) {
        node.read_all();
    }
}

fn fix(bytes: &mut [u8], whole: &[u8]) {
    // Magic, format, salt and number bind the file to its segment.
    bytes[..4].copy_from_slice(&whole[..4]);
    bytes[8..24].copy_from_slice(&whole[8..24]);
    let count = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
    let topics_at = (HEADER_BYTES + count(68) * 16).min(bytes.len());
    let a_bytes = (topics_at + count(72) * TOPIC_BYTES).min(bytes.len());
    let (a, b) = bytes.split_at_mut(a_bytes);
    let mut lists = &*b;
    for topic in a[topics_at..].as_chunks_mut::<TOPIC_BYTES>().0 {
        let n_sections = u32::from_le_bytes(topic[4..8].try_into().unwrap()) as usize;
        let Some(list) = lists.split_off(..n_sections * SECTION_BYTES) else { break };
        topic[32..].copy_from_slice(&crc32c::crc32c(list).to_le_bytes());
    }
    let crc = crc32c::crc32c(&bytes[a_bytes..]);
    bytes[80..84].copy_from_slice(&crc.to_le_bytes());
    let crc = crc32c::crc32c(&bytes[8..a_bytes]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
}
