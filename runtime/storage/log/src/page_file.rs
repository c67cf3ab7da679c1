//! The file of the store: pages that are overwritten in place, each with a checksum.
//!
//! ```text
//!   1,024 crc32c u32 · 1,024 pages · 1,024 crc32c u32 · 1,024 pages · …
//! ```
//!
//! The store's B-tree does not verify the pages that it reads, so a damaged key or branch would look like a
//! missing row. A page and its checksum are not written atomically. That is safe, because the tree overwrites
//! only pages that no commit uses. The exception is its header in page 0, which has checksums of its own.

use std::io::{self, IoSlice};
use std::sync::Arc;

use crate::disk::{Disk, File};
use crate::error::ReadError;

/// The directory of the store.
pub const STORE_DIR: &str = "store";
/// The file with the rows of the store.
pub const STORE_PATH: &str = "store/rows.redb";

const PAGE_BYTES: u64 = 4096;
const CHECKSUM_BYTES: u64 = 4;
/// The pages whose checksums fill one page.
const GROUP_PAGES: u64 = PAGE_BYTES / CHECKSUM_BYTES;

/// Positions and lengths leave out the checksums. Except in page 0, they are multiples of 4 KiB.
#[derive(Clone)]
pub struct PageFile {
    file: Arc<dyn File>,
}

impl PageFile {
    pub fn new(file: Arc<dyn File>) -> Self {
        Self { file }
    }

    pub fn len_bytes(&self) -> io::Result<u64> {
        let n_pages = self.file.len_bytes()? / PAGE_BYTES;
        Ok((n_pages - n_pages.div_ceil(GROUP_PAGES + 1)) * PAGE_BYTES)
    }

    pub fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        let n_pages = n_bytes.div_ceil(PAGE_BYTES);
        self.file.set_len((n_pages + n_pages.div_ceil(GROUP_PAGES)) * PAGE_BYTES)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// As [`File::drop_cache`].
    pub fn drop_cache(&self) {
        self.file.drop_cache();
    }

    pub fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let write = |bytes: &[u8], at| self.file.write_at(&mut [IoSlice::new(bytes)], at);
        if at < PAGE_BYTES {
            return write(bytes, page_at(0) + at);
        }
        for (page, number) in bytes.chunks(PAGE_BYTES as usize).zip(at / PAGE_BYTES..) {
            write(page, page_at(number))?;
            write(&checksum(page, number), checksum_at(number))?;
        }
        Ok(())
    }

    /// Fills the buffer. A mismatch is no damage if both the page and its checksum are excused.
    fn read_with(
        &self,
        (buffer, at): (&mut [u8], u64),
        is_excused: impl Fn(&[u8]) -> bool,
    ) -> Result<(), ReadError> {
        if at < PAGE_BYTES {
            return self.read_exactly(buffer, page_at(0) + at);
        }
        for (page, number) in buffer.chunks_mut(PAGE_BYTES as usize).zip(at / PAGE_BYTES..) {
            let mut stored = [0; CHECKSUM_BYTES as usize];
            self.read_exactly(page, page_at(number))?;
            self.read_exactly(&mut stored, checksum_at(number))?;
            if stored != checksum(page, number) && !(is_excused(page) && is_excused(&stored)) {
                let why = format!("the page at byte {} has a wrong checksum", page_at(number));
                return Err(ReadError::DamagedStore { why });
            }
        }
        Ok(())
    }

    pub(crate) fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<(), ReadError> {
        self.read_with((buffer, at), |_| false)
    }

    fn read_exactly(&self, buffer: &mut [u8], at: u64) -> Result<(), ReadError> {
        if self.file.read_at(buffer, at).map_err(failed)? < buffer.len() {
            let why = format!("it ends before byte {}", at + buffer.len() as u64);
            return Err(ReadError::DamagedStore { why });
        }
        Ok(())
    }
}

/// Repeats a read of the store's file. A snapshot may have replaced the file, so pages that do not exist or
/// were never written count as intact.
pub(crate) fn verify(disk: &dyn Disk, at: u64, n_bytes: usize) -> Result<(), ReadError> {
    let pages = match disk.open(STORE_PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => PageFile::new(opened.map_err(failed)?),
    };
    if pages.len_bytes().map_err(failed)? < at + n_bytes as u64 {
        return Ok(());
    }
    pages.read_with((&mut vec![0; n_bytes], at), |bytes| bytes.iter().all(|&byte| byte == 0))
}

fn failed(source: io::Error) -> ReadError {
    ReadError::Io { what: format!("reading {STORE_PATH}"), source }
}

const fn page_at(number: u64) -> u64 {
    (number + number / GROUP_PAGES + 1) * PAGE_BYTES
}

const fn checksum_at(number: u64) -> u64 {
    number / GROUP_PAGES * (GROUP_PAGES + 1) * PAGE_BYTES + number % GROUP_PAGES * CHECKSUM_BYTES
}

/// The number is the seed, so that a page at the wrong place is damage too.
fn checksum(page: &[u8], number: u64) -> [u8; CHECKSUM_BYTES as usize] {
    crc32c::crc32c_append(number as u32, page).to_le_bytes()
}
