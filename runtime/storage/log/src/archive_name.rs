//! The names of archive files.

use std::fmt;
use std::str::FromStr;

use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::offset::Offset;

/// The name of an archive file, which describes its content. Its text has the fields in this order, in
/// hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchiveName {
    pub topic: TopicId,
    pub first: Offset,
    /// The offset after the last event.
    pub end: Offset,
    /// The latest time at which one of the events was stored, in milliseconds since 1970.
    pub newest_stored_ms: u64,
    /// Its offsets without the gaps.
    pub n_events: u64,
    /// Size of its records sections before compression.
    pub uncompressed_bytes: u64,
    /// Size of the file.
    pub n_bytes: u64,
    /// XXH3 of the file.
    pub hash: u64,
}

impl ArchiveName {
    /// Whether events were removed from the file.
    pub const fn has_gaps(&self) -> bool {
        self.n_events < self.end.since(self.first)
    }

    /// Whether `other` is not needed beside this file. Events are only ever removed, so of two files with the same
    /// offsets, the file with fewer events is the newer one.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        if (self.first, self.end) == (other.first, other.end) {
            self.n_events <= other.n_events
        } else {
            self.first <= other.first && other.end <= self.end
        }
    }
}

impl fmt::Display for ArchiveName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let &Self {
            topic,
            first,
            end,
            newest_stored_ms,
            n_events,
            uncompressed_bytes,
            n_bytes,
            hash,
        } = self;
        let topic = topic.get();
        let first = first.get();
        let end = end.get();
        write!(
            f,
            "{topic:04x}-{first:012x}-{end:012x}-{newest_stored_ms:x}-{n_events:x}-{uncompressed_bytes:x}-\
             {n_bytes:x}-{hash:016x}.events"
        )
    }
}

impl FromStr for ArchiveName {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        let parse = || {
            let mut numbers =
                text.strip_suffix(".events")?.split('-').map(|it| u64::from_str_radix(it, 16).ok());
            let mut next = || numbers.next().flatten();
            let topic = TopicId::new(next()?.try_into().ok()?);
            let first = Offset::new(next()?);
            let end = Offset::new(next()?);
            Some(Self {
                topic,
                first,
                end,
                newest_stored_ms: next()?,
                n_events: next()?,
                uncompressed_bytes: next()?,
                n_bytes: next()?,
                hash: next()?,
            })
        };
        let name = parse().filter(|name| name.first < name.end && name.to_string() == text);
        name.ok_or(Malformed { what: "archive file", why: "invalid name" })
    }
}
