//! Content of simulated events: identifies the event and detects corruption.
//!
//! ```text
//!    0 mark 8 B    8 event u64    16 key u64    24 length u32 (of all)    28 filler
//!    at the end: crc32c u32 of all bytes before
//! ```
//!
//! The leader writes the payload of a timer's event. Its token is the number of that event. The leader also writes the
//! payload of an event with answers, whose number follows from its ask.

use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memmem::Finder;
use tidings_types::ask::EndedAsk;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryData, Section, SectionKind};
use tidings_types::layout::frame::FrameHeader;
use tidings_types::layout::key_transactions::KeyTransactions;
use tidings_types::layout::merged_transaction::MergedTransaction;
use tidings_types::layout::records::Records;
use tidings_types::layout::transaction::Transaction;
use tidings_types::timer::FiredTimer;

use crate::workload::key_number;

/// Start of each payload, which occurs nowhere else in written data.
const MARK: [u8; 8] = *b"\xF7t1d1ng\xF5";
const HEADER_BYTES: usize = 28;
const CRC_BYTES: usize = 4;
/// The first number of an event with answers.
const FIRST_ANSWERS: u64 = 1 << 40;
/// The searcher for the mark. It is shared, because creating it costs more than most searches.
static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(&MARK));

/// Decoded content of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) event: u64,
    pub(crate) key: u64,
    /// Whether length and checksum are correct.
    pub(crate) is_whole: bool,
}

/// Encodes the payload of an event.
pub(crate) fn encode(event: u64, key: u64, n_filler: usize) -> Vec<u8> {
    let n_bytes = HEADER_BYTES + n_filler + CRC_BYTES;
    let mut bytes = Vec::with_capacity(n_bytes);
    bytes.extend(MARK);
    bytes.extend(event.to_le_bytes());
    bytes.extend(key.to_le_bytes());
    bytes.extend((n_bytes as u32).to_le_bytes());
    bytes.resize(HEADER_BYTES + n_filler, b'.');
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Decodes a payload. Unreadable fields are 0, which is no event.
pub(crate) fn decode(bytes: &[u8]) -> Content {
    if bytes.starts_with(b"{")
        && let Ok(FiredTimer { token, key, .. }) = serde_json::from_slice(bytes)
    {
        return Content { event: token, key: key_number(key.as_bytes()), is_whole: true };
    }
    if bytes.starts_with(b"{")
        && let Ok(EndedAsk { key, ask, late, .. }) = serde_json::from_slice(bytes)
    {
        // A simulated ask has fewer than 255 requests.
        let event = FIRST_ANSWERS + (ask << 8) + late.map_or(0, |late| u64::from(late.end));
        return Content { event, key: key_number(key.as_bytes()), is_whole: true };
    }
    let number = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let is_whole = bytes.split_last_chunk::<CRC_BYTES>().is_some_and(|(before, crc)| {
        before.starts_with(&MARK)
            && before.get(24..28) == Some(&(bytes.len() as u32).to_le_bytes())
            && crc32c::crc32c(before) == u32::from_le_bytes(*crc)
    });
    Content { event: number(8).unwrap_or_default(), key: number(16).unwrap_or_default(), is_whole }
}

/// Finds all payloads in these bytes and returns their event numbers.
pub(crate) fn events_in(bytes: &[u8]) -> impl Iterator<Item = u64> {
    FINDER.find_iter(bytes).filter_map(|at| {
        let number = bytes.get(at + 8..at + 16)?;
        number.try_into().ok().map(u64::from_le_bytes)
    })
}

/// As [`events_in`], but if the bytes are the data of an entry, it also finds the compressed payloads.
pub(crate) fn events_in_entry(bytes: &[u8]) -> Vec<u64> {
    let Ok(entry) = EntryData::parse(Bytes::copy_from_slice(bytes)) else {
        return events_in(bytes).collect();
    };
    let mut uncompressed = Vec::new();
    for section in entry.sections {
        match compressible_records(&section) {
            Some(all) => {
                all.into_iter().flat_map(Records::parse).for_each(|it| it.encode(&mut uncompressed))
            }
            None => uncompressed.extend_from_slice(&section.body),
        }
    }
    events_in(&uncompressed).collect()
}

/// The events in one part of a write to the log. The writer gives each entry its own part, but a start writes all
/// frames of the unsynced tail again as one part.
pub(crate) fn events_in_write(mut bytes: &[u8]) -> Vec<u64> {
    let mut events = Vec::new();
    while let Some((_, body)) = take_frame(&mut bytes) {
        events.extend(events_in_entry(body));
    }
    events.extend(events_in_entry(bytes));
    events
}

/// Takes the header and the body of a frame, if the bytes begin with a whole frame.
pub(crate) fn take_frame<'a>(bytes: &mut &'a [u8]) -> Option<(FrameHeader, &'a [u8])> {
    let (header, after) = bytes.split_first_chunk()?;
    let header = FrameHeader::peek(header)?;
    let body = after.get(..header.body_bytes as usize)?;
    *bytes = bytes.get(FrameHeader::frame_bytes(body.len())..).unwrap_or_default();
    Some((header, body))
}

/// The records sections in a section of an entry; `None` if it is of a kind that has no compressed events.
fn compressible_records(Section { kind, body, .. }: &Section) -> Option<Vec<Bytes>> {
    match kind {
        SectionKind::Records => Some(vec![body.clone()]),
        SectionKind::Transaction => Some(Transaction::parse(body.clone()).ok()?.emitted),
        SectionKind::KeyTransactions => {
            let transactions = KeyTransactions::parse(body.clone()).ok()?.transactions;
            Some(transactions.into_iter().flat_map(|it| it.emitted).collect())
        }
        SectionKind::MergedTransaction => {
            Some(MergedTransaction::parse(body.clone()).ok()?.emitted)
        }
        SectionKind::Command => match Command::parse(body).ok()? {
            Command::AddDeadLetter { dead_letter, emitted, .. } => Some(
                emitted.into_iter().map(|it| it.body).chain([dead_letter.records.into()]).collect(),
            ),
            _ => None,
        },
        SectionKind::Acks => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A payload must be decoded, found between other bytes, and any changed byte must be detected.
    #[test]
    fn changed_payload_is_detected() {
        let bytes = encode(7, 3, 20);
        assert_eq!(decode(&bytes), Content { event: 7, key: 3, is_whole: true });
        for idx in 0..bytes.len() {
            let mut other = bytes.clone();
            other[idx] ^= 1;
            assert!(!decode(&other).is_whole, "byte {idx}");
        }
        assert!(!decode(&bytes[1..]).is_whole);
        assert!(!decode(&[]).is_whole);
        let amid = [&[0; 99][..], &bytes, b"\xF7t1d", &encode(9, 1, 0)].concat();
        assert_eq!(events_in(&amid).collect::<Vec<_>>(), [7, 9]);
    }
}
