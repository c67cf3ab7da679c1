//! Finds the events whose bytes are anywhere on a disk, also compressed, in free pages or in unfinished files.

use tidings_log::{ArchiveFile, Disk, MemoryDisk};
use tidings_types::layout::frame::FrameKind;
use tidings_types::limits::SEGMENT_HEADER_BYTES;
use tidings_types::offset::LogIndex;

use crate::payload;

const FOLDERS: [&str; 5] = ["", "log", "ckpt/0", "store", "archive"];

/// The events in a file, or in one entry of a segment or of a file with kept entries.
pub(crate) struct Remains {
    pub(crate) path: String,
    pub(crate) entry: Option<LogIndex>,
    /// Whether a later frame has replaced that entry, which was never committed.
    pub(crate) is_replaced: bool,
    pub(crate) events: Vec<u64>,
}

impl Remains {
    pub(crate) fn is_among_entries(&self) -> bool {
        self.path.ends_with(".seg") || first_kept(&self.path).is_some()
    }
}

/// Searches the files as they are now, and as they would be after a power failure.
pub(crate) fn find(disk: &MemoryDisk) -> impl Iterator<Item = Remains> {
    in_files(disk).into_iter().chain(in_files(&disk.durable_copy()))
}

fn in_files(disk: &MemoryDisk) -> Vec<Remains> {
    let mut found = Vec::new();
    for folder in FOLDERS {
        for name in disk.list(folder).unwrap_or_default() {
            let path = if folder.is_empty() { name } else { format!("{folder}/{name}") };
            let bytes = disk.bytes(&path).unwrap_or_default();
            let rest = if path.ends_with(".seg") {
                in_frames(&path, &bytes, &mut found)
            } else if let Some(first) = first_kept(&path) {
                in_kept_entries(&path, first, &bytes, &mut found)
            } else {
                &bytes
            };
            let mut events: Vec<_> = payload::events_in(rest).collect();
            if let Ok((_, blocks)) = ArchiveFile::parse(bytes.into()) {
                let archived = blocks.iter().flat_map(|block| block.events());
                events.extend(archived.map(|(_, event)| payload::decode(event.payload()).event));
            }
            found.push(Remains { path, entry: None, is_replaced: false, events });
        }
    }
    found
}

/// Adds the entries of a segment, and returns the bytes after its last frame.
fn in_frames<'a>(path: &str, segment: &'a [u8], found: &mut Vec<Remains>) -> &'a [u8] {
    let mut rest = segment.get(SEGMENT_HEADER_BYTES as usize..).unwrap_or_default();
    while let Some((header, body)) = payload::take_frame(&mut rest) {
        let entry = Some(header.index);
        let is_reset = header.kind == FrameKind::Reset;
        if is_reset || header.kind == FrameKind::Entry {
            let entries = found.iter_mut().rev().filter(|it| it.entry.is_some());
            for replaced in entries.take_while(|it| is_reset || it.entry >= entry) {
                replaced.is_replaced = true;
            }
            let events = payload::events_in_entry(body);
            found.push(Remains { path: path.to_owned(), entry, is_replaced: false, events });
        }
    }
    rest
}

/// The first entry in a file that keeps the entries which a repair has given up. `None` for all other files.
fn first_kept(path: &str) -> Option<LogIndex> {
    let (name, _) = path.split_once(".entries")?;
    let first = name.rsplit('-').nth(1)?;
    u64::from_str_radix(first, 16).ok().map(LogIndex::new)
}

/// Adds the entries of such a file, and returns the bytes after its last entry.
fn in_kept_entries<'a>(
    path: &str,
    mut index: LogIndex,
    mut rest: &'a [u8],
    found: &mut Vec<Remains>,
) -> &'a [u8] {
    const TERM_AND_KIND_BYTES: usize = 9;
    while let Some((length, tail)) =
        rest.get(TERM_AND_KIND_BYTES..).and_then(<[u8]>::split_first_chunk)
        && let Some((data, tail)) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)
    {
        let events = payload::events_in_entry(data);
        let entry = Some(index);
        found.push(Remains { path: path.to_owned(), entry, is_replaced: false, events });
        index = index.next();
        rest = tail;
    }
    rest
}
