//! The file of the store: pages that are overwritten in place, each with a checksum.
//!
//! ```text
//!   1,024 crc32c u32 · 1,024 pages · 1,024 crc32c u32 · 1,024 pages · …
//! ```
//!
//! The store's B-tree does not verify the pages that it reads, so a corrupted key or branch would look like a
//! missing row. A page and its checksum are not written atomically. That is safe, because the tree overwrites
//! only pages that no commit uses. The exception is its header in page 0, which has checksums of its own.
//! A page of checksums is written as a whole, but a torn write cannot harm the checksums that stay the same.

use std::io::{self, IoSlice};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{Disk, File};
use crate::error::ReadError;

/// The directory of the store.
pub const STORE_DIR: &str = "store";
/// The file with the rows of the store.
pub const STORE_PATH: &str = "store/rows.redb";

/// The unit that has a checksum.
pub const PAGE_BYTES: u64 = 4096;
const CHECKSUM_BYTES: u64 = 4;
/// The pages whose checksums fill one page.
const GROUP_PAGES: u64 = PAGE_BYTES / CHECKSUM_BYTES;
/// The number of groups whose checksums stay in memory. They take 4 MiB, and cover 4 GiB of the file.
const CACHED_GROUPS: usize = if cfg!(test) { 2 } else { 1024 };
/// The pages of one write. Linux caches a longer write in larger pieces, in which a later change of one page costs more.
const RUN_PAGES_MAX: usize = 32;

type Checksum = [u8; CHECKSUM_BYTES as usize];

/// A file of pages that have checksums. Positions and lengths leave out the checksums. Except in page 0, they are
/// multiples of 4 KiB.
///
/// Clones share a cache of checksums, so nobody else may write to the file meanwhile.
#[derive(Clone)]
pub struct PageFile {
    file: Arc<dyn File>,
    /// The checksums of recently used groups. The slot of a group is its number modulo the length.
    cache: Arc<[Mutex<Option<GroupChecksums>>]>,
}

/// A page that is about to be written.
pub struct NewPage {
    number: u64,
    bytes: Box<[u8]>,
    checksum: Checksum,
}

struct GroupChecksums {
    group: u64,
    checksums: Box<[Checksum]>,
}

impl NewPage {
    /// Copies the pages of a write after page 0. Each comes with its position.
    pub fn split(bytes: &[u8], at: u64) -> impl Iterator<Item = (u64, Self)> {
        bytes.chunks(PAGE_BYTES as usize).zip(at / PAGE_BYTES..).map(|(page, number)| {
            let page = Self { number, bytes: page.into(), checksum: checksum(page, number) };
            (number * PAGE_BYTES, page)
        })
    }

    const fn group(&self) -> u64 {
        self.number / GROUP_PAGES
    }
}

impl GroupChecksums {
    fn of_page(&mut self, number: u64) -> &mut Checksum {
        self.checksums.get_mut((number % GROUP_PAGES) as usize).expect("each page has a checksum")
    }
}

impl PageFile {
    pub fn new(file: Arc<dyn File>) -> Self {
        Self { file, cache: (0..CACHED_GROUPS).map(|_| Mutex::default()).collect() }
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

    /// Writes the start of page 0.
    pub fn write_header(&self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(&mut [IoSlice::new(bytes)], page_at(0))
    }

    /// Writes pages that are sorted by position, with one call for each run. They can be read only after
    /// [`PageFile::write_checksums`].
    pub fn write_pages(&self, pages: &[&NewPage]) -> io::Result<()> {
        let runs = pages.chunk_by(|a, b| page_at(a.number) + PAGE_BYTES == page_at(b.number));
        for run in runs.flat_map(|run| run.chunks(RUN_PAGES_MAX)) {
            let first = run.first().expect("no chunk is empty");
            let mut parts: Vec<_> = run.iter().map(|page| IoSlice::new(&page.bytes)).collect();
            self.file.write_at(&mut parts, page_at(first.number))?;
        }
        Ok(())
    }

    /// Writes the checksums of pages that are sorted by position, with one call for each group.
    pub fn write_checksums(&self, pages: &[&NewPage]) -> io::Result<()> {
        for pages in pages.chunk_by(|a, b| a.group() == b.group()) {
            let group = pages.first().expect("no chunk is empty").group();
            self.with_checksums(group, |stored| {
                pages.iter().for_each(|page| *stored.of_page(page.number) = page.checksum);
                let bytes = stored.checksums.as_flattened();
                self.file.write_at(&mut [IoSlice::new(bytes)], checksums_at(group))
            })??;
        }
        Ok(())
    }

    /// Lends out the checksums of a group; the outer error says that they cannot be read. If `action` fails, they
    /// may differ from the file, so they leave the cache.
    fn with_checksums<E>(
        &self,
        group: u64,
        action: impl FnOnce(&mut GroupChecksums) -> Result<(), E>,
    ) -> io::Result<Result<(), E>> {
        let slot = self.cache.get(group as usize % CACHED_GROUPS).expect("each group has a slot");
        // A panic leaves the slot empty.
        let mut slot = slot.lock();
        let mut stored = match slot.take().filter(|cached| cached.group == group) {
            Some(cached) => cached,
            None => {
                let mut checksums = vec![Checksum::default(); GROUP_PAGES as usize];
                self.file.read_at(checksums.as_flattened_mut(), checksums_at(group))?;
                GroupChecksums { group, checksums: checksums.into() }
            }
        };
        let result = action(&mut stored);
        *slot = result.is_ok().then_some(stored);
        Ok(result)
    }

    /// Fills the buffer, with one call for each group. A mismatch is no corruption if both the page and its checksum
    /// are excused.
    fn read_with(
        &self,
        mut buffer: &mut [u8],
        at: u64,
        is_excused: impl Fn(&[u8]) -> bool,
    ) -> Result<(), ReadError> {
        if at < PAGE_BYTES {
            return self.read_exactly(buffer, page_at(0) + at);
        }
        let mut first = at / PAGE_BYTES;
        while !buffer.is_empty() {
            let n_in_group = GROUP_PAGES - first % GROUP_PAGES;
            let n_bytes = buffer.len().min((n_in_group * PAGE_BYTES) as usize);
            let (run, rest) = buffer.split_at_mut(n_bytes);
            self.read_exactly(run, page_at(first))?;
            let verify_run = |checksums: &mut GroupChecksums| {
                for (page, number) in run.chunks(PAGE_BYTES as usize).zip(first..) {
                    let stored = *checksums.of_page(number);
                    if stored != checksum(page, number)
                        && !(is_excused(page) && is_excused(&stored))
                    {
                        let why =
                            format!("the page at byte {} has a wrong checksum", page_at(number));
                        return Err(ReadError::CorruptedStore { why });
                    }
                }
                Ok(())
            };
            self.with_checksums(first / GROUP_PAGES, verify_run).map_err(failed)??;
            buffer = rest;
            first += n_in_group;
        }
        Ok(())
    }

    pub(crate) fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<(), ReadError> {
        self.read_with(buffer, at, |_| false)
    }

    fn read_exactly(&self, buffer: &mut [u8], at: u64) -> Result<(), ReadError> {
        if self.file.read_at(buffer, at).map_err(failed)? < buffer.len() {
            let why = format!("it ends before byte {}", at + buffer.len() as u64);
            return Err(ReadError::CorruptedStore { why });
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
    pages.read_with(&mut vec![0; n_bytes], at, |bytes| bytes.iter().all(|&byte| byte == 0))
}

fn failed(source: io::Error) -> ReadError {
    ReadError::Io { what: format!("reading {STORE_PATH}"), source }
}

const fn page_at(number: u64) -> u64 {
    (number + number / GROUP_PAGES + 1) * PAGE_BYTES
}

const fn checksums_at(group: u64) -> u64 {
    group * (GROUP_PAGES + 1) * PAGE_BYTES
}

/// The checksum of a page. Its number is the seed, so that a page at the wrong place is corruption too.
fn checksum(page: &[u8], number: u64) -> Checksum {
    crc32c::crc32c_append(number as u32, page).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::disk::{DiskCall, Fault, MemoryDisk};

    const PATH: &str = "pages";

    fn new_file() -> (MemoryDisk, PageFile) {
        let disk = MemoryDisk::new();
        let file = PageFile::new(disk.create(PATH).unwrap());
        (disk, file)
    }

    fn contents(numbers: &Range<u64>, byte: u8) -> Vec<u8> {
        vec![byte; ((numbers.end - numbers.start) * PAGE_BYTES) as usize]
    }

    fn write(file: &PageFile, numbers: Range<u64>, byte: u8) -> io::Result<()> {
        let bytes = contents(&numbers, byte);
        let pages: Vec<_> = NewPage::split(&bytes, numbers.start * PAGE_BYTES).collect();
        let pages: Vec<_> = pages.iter().map(|(_, page)| page).collect();
        file.write_pages(&pages)?;
        file.write_checksums(&pages)
    }

    fn has(file: &PageFile, numbers: Range<u64>, byte: u8) -> bool {
        let mut buffer = contents(&numbers, 0);
        file.read_at(&mut buffer, numbers.start * PAGE_BYTES).is_ok()
            && buffer == contents(&numbers, byte)
    }

    #[test]
    fn a_run_across_two_groups_takes_four_writes_and_two_reads() {
        let (disk, file) = new_file();
        disk.plan(Fault::on(DiskCall::Write).after(4));
        write(&file, 1_000..1_050, 7).unwrap();
        assert!(has(&PageFile::new(disk.open(PATH).unwrap()), 1_000..1_050, 7));
        disk.plan(Fault::on(DiskCall::Read).after(2));
        assert!(has(&file, 1_000..1_050, 7));
    }

    #[test]
    fn groups_that_share_a_slot_of_the_cache_keep_their_checksums() {
        let (_, file) = new_file();
        let far = CACHED_GROUPS as u64 * GROUP_PAGES;
        let pages = [(1, 1), (far + 1, 2), (2, 3), (far + 2, 4)];
        for (number, byte) in pages {
            write(&file, number..number + 1, byte).unwrap();
        }
        assert!(pages.into_iter().all(|(number, byte)| has(&file, number..number + 1, byte)));
    }

    /// The cache must neither hide corruption, nor keep it after the file is whole again.
    #[test]
    fn corruption_is_found_in_each_page_of_a_run_and_in_each_checksum() {
        let (disk, file) = new_file();
        write(&file, 1..4, 7).unwrap();
        for at in (1..4).flat_map(|number| [page_at(number), number * CHECKSUM_BYTES]) {
            let reopened = PageFile::new(disk.open(PATH).unwrap());
            let file = if at < PAGE_BYTES { &reopened } else { &file };
            for is_whole in [false, true] {
                assert!(disk.flip(PATH, 8 * at));
                assert_eq!(has(file, 1..4, 7), is_whole, "byte {at}");
            }
        }
    }

    #[test]
    fn a_checksum_that_could_not_be_written_is_not_cached() {
        let (disk, file) = new_file();
        write(&file, 1..3, 7).unwrap();
        disk.plan(Fault::on(DiskCall::Write).after(1).having_written(6));
        assert!(write(&file, 2..3, 8).is_err());
        assert!(has(&file, 1..2, 7) && !has(&file, 2..3, 8));
    }
}
