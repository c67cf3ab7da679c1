//! Reads a segment in spite of unreadable sectors and a corrupted header.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tidings_types::layout::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use tidings_types::limits::SEGMENT_HEADER_BYTES;

use crate::disk::File;
use crate::error::is_shortage;
use crate::frames::Frames;
use crate::segment::Segment;

/// The unit in which a disk fails to read.
const SECTOR_BYTES: usize = 4 << 10;
/// The content of an unreadable sector. Zeros would look like the end of the log.
const UNREADABLE: u8 = 0xff;
/// The polynomial of CRC-32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// A file whose unreadable sectors read as invalid bytes. It cannot be changed.
pub(crate) struct SalvagedFile {
    file: Arc<dyn File>,
    n_bytes: u64,
    has_bad_sector: AtomicBool,
}

impl SalvagedFile {
    pub(crate) fn new(file: Arc<dyn File>) -> io::Result<Arc<Self>> {
        let n_bytes = file.len_bytes()?;
        Ok(Arc::new(Self { file, n_bytes, has_bad_sector: AtomicBool::new(false) }))
    }

    pub(crate) const fn n_bytes(&self) -> u64 {
        self.n_bytes
    }

    /// Whether a read so far has met an unreadable sector.
    pub(crate) fn has_bad_sector(&self) -> bool {
        self.has_bad_sector.load(Ordering::Relaxed)
    }

    fn read_sectors(&self, buffer: &mut [u8], mut at: u64) -> io::Result<usize> {
        let n_left = usize::try_from(self.n_bytes.saturating_sub(at)).unwrap_or(usize::MAX);
        let n_read = buffer.len().min(n_left);
        let n_first = n_read.min(SECTOR_BYTES - at as usize % SECTOR_BYTES);
        let (first, rest) = buffer.split_at_mut(n_read).0.split_at_mut(n_first);
        for sector in [first].into_iter().chain(rest.chunks_mut(SECTOR_BYTES)) {
            match self.file.read_at(sector, at) {
                Ok(_) => {}
                Err(error) if !is_shortage(&error) => {
                    self.has_bad_sector.store(true, Ordering::Relaxed);
                    sector.fill(UNREADABLE);
                }
                Err(error) => return Err(error),
            }
            at += sector.len() as u64;
        }
        Ok(n_read)
    }
}

impl File for SalvagedFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.file.read_at(buffer, at).or_else(|_| self.read_sectors(buffer, at))
    }

    fn len_bytes(&self) -> io::Result<u64> {
        Ok(self.n_bytes)
    }

    fn write_at(&self, _parts: &mut [IoSlice<'_>], _at: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn set_len(&self, _n_bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

/// Completes the header of a segment, of which only the salt is unknown. The crc of the Head frame gives the salt away.
/// `None` unless the next frame confirms it, because some salt fits any corrupted Head.
pub(crate) fn with_salt(segment: Segment, file: &Arc<SalvagedFile>) -> io::Result<Option<Segment>> {
    let mut header = [0; FRAME_HEADER_BYTES];
    file.read_at(&mut header, SEGMENT_HEADER_BYTES)?;
    let Some(head) = FrameHeader::peek(&header).filter(|it| it.kind == FrameKind::Head) else {
        return Ok(None);
    };
    let mut body = vec![0; head.body_bytes as usize];
    file.read_at(&mut body, SEGMENT_HEADER_BYTES + FRAME_HEADER_BYTES as u64)?;
    let segment = Segment { salt: salt_of(&header, &body), ..segment };
    let second = segment.first_frame().plus(FrameHeader::frame_bytes(body.len()) as u64);
    let is_confirmed = Frames::new(segment, file.clone(), 0).read(second)?.is_some();
    Ok(is_confirmed.then_some(segment))
}

/// The salt with which a frame is intact. It runs the crc backwards, from its result to its seed.
fn salt_of(header: &[u8; FRAME_HEADER_BYTES], body: &[u8]) -> u32 {
    let (magic, rest) = header.split_at(4);
    let (crc, fields) = rest.split_first_chunk().expect("a header has a crc");
    let mut state = !u32::from_le_bytes(*crc);
    for &byte in magic.iter().chain(fields).chain(body).rev() {
        for _ in 0..u8::BITS {
            state = if state >> 31 == 1 { ((state ^ POLYNOMIAL) << 1) | 1 } else { state << 1 };
        }
        state ^= u32::from(byte);
    }
    !state
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidings_types::offset::{LogIndex, Position, Term};

    use super::*;

    proptest! {
        #[test]
        fn a_frame_gives_its_salt_away(salt in any::<u32>(), body in any::<Vec<u8>>()) {
            let header = FrameHeader {
                kind: FrameKind::Head,
                flags: 0,
                shard: Default::default(),
                term: Term::new(2),
                index: LogIndex::new(3),
                durable: Position::new(4),
                body_bytes: body.len() as u32,
            };
            prop_assert_eq!(salt_of(&header.encode(salt, &body), &body), salt);
        }
    }
}
