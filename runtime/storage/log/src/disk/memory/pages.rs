//! The bytes of a file in memory: as a reader sees them, and as the disk holds them.
//!
//! A page exists only if something other than zeros was written to it. A page that may differ from
//! its durable form keeps that form as its shadow. Missing pages and missing shadows count as
//! zeros.

use std::collections::BTreeMap;

pub(super) const PAGE: usize = 4096;
/// Shadows that are kept for the next write: making them is most of the cost of a write.
const SPARE_MAX: usize = 16;

type Bytes = Box<[u8; PAGE]>;
/// The content of a page, or `None` if only zeros were written to it.
pub(super) type Page = Option<Bytes>;
pub(super) static ZEROS: [u8; PAGE] = [0; PAGE];

/// Decides at a crash, in the order of paths and pages, which unsynced data survives. By default
/// none does, unless a test decides otherwise.
pub(super) trait CrashPolicy {
    /// Changes a page to the content that the disk holds after the crash, and returns whether any
    /// of the new bytes may be there.
    fn page(&mut self, _path: &str, _number: u64, page: &mut Page, durable: Page) -> bool {
        *page = durable;
        false
    }

    /// Whether a change of a folder stays.
    fn name(&mut self) -> bool {
        false
    }

    /// Whether a file keeps the length of its surviving pages, or only its durable length.
    fn length(&mut self) -> bool {
        false
    }
}

/// Only durable data survives.
pub(super) struct Durable;

impl CrashPolicy for Durable {}

struct Shadow {
    durable: Option<Bytes>,
    /// Whether the next sync writes the page. After a failed sync this is false: the page counts as
    /// clean.
    is_dirty: bool,
}

/// The content of a file, as it is read and as it is durable.
#[derive(Default)]
pub(super) struct Pages {
    pages: Vec<Option<Bytes>>,
    shadows: BTreeMap<u64, Shadow>,
    spare: Vec<Bytes>,
    len: u64,
    durable_len: u64,
}

fn idx_of(number: u64) -> usize {
    usize::try_from(number).expect("a file in memory is no larger than memory")
}

impl Pages {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn write(&mut self, mut bytes: &[u8], mut at: u64) {
        while !bytes.is_empty() {
            let start = (at % PAGE as u64) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE - start));
            self.write_page(at / PAGE as u64, start, part);
            at += part.len() as u64;
            bytes = rest;
        }
        self.len = self.len.max(at);
    }

    fn write_page(&mut self, number: u64, start: usize, part: &[u8]) {
        let idx = idx_of(number);
        let known = self.pages.get(idx).and_then(Option::as_ref);
        // Writing zeros to a missing page changes nothing, so prepared space takes no memory.
        if known.is_none() && part == ZEROS.split_at(part.len()).0 {
            return;
        }
        if let Some(shadow) = self.shadows.get_mut(&number) {
            shadow.is_dirty = true;
        } else {
            let durable = known.map(|page| match self.spare.pop() {
                Some(mut spare) => {
                    spare.copy_from_slice(&**page);
                    spare
                }
                None => page.clone(),
            });
            self.shadows.insert(number, Shadow { durable, is_dirty: true });
        }
        if self.pages.len() <= idx {
            self.pages.resize_with(idx + 1, || None);
        }
        let page = self.pages.get_mut(idx).expect("there is capacity for it");
        let page = page.get_or_insert_with(|| Box::new([0; PAGE]));
        let (_, target) = page.split_at_mut(start);
        target.split_at_mut(part.len()).0.copy_from_slice(part);
    }

    /// Reads until the buffer is full or the file ends; returns the number of bytes.
    pub(super) fn read(&self, buffer: &mut [u8], at: u64) -> usize {
        let n_bytes = usize::try_from(self.len.saturating_sub(at)).unwrap_or(usize::MAX);
        let n_bytes = n_bytes.min(buffer.len());
        let (mut rest, _) = buffer.split_at_mut(n_bytes);
        let mut at = at;
        while !rest.is_empty() {
            let start = (at % PAGE as u64) as usize;
            let (target, behind) = rest.split_at_mut(rest.len().min(PAGE - start));
            let page = self.pages.get(idx_of(at / PAGE as u64)).and_then(Option::as_ref);
            let source = page.map_or(&ZEROS, |page| &**page);
            let (_, source) = source.split_at(start);
            target.copy_from_slice(source.split_at(target.len()).0);
            at += target.len() as u64;
            rest = behind;
        }
        n_bytes
    }

    pub(super) fn sync(&mut self) {
        let spare = &mut self.spare;
        self.shadows.retain(|_, shadow| {
            if shadow.is_dirty && spare.len() < SPARE_MAX {
                spare.extend(shadow.durable.take());
            }
            !shadow.is_dirty
        });
        self.durable_len = self.len;
    }

    /// Fails a sync as Linux does: afterwards the pages are clean and readable, but not on the
    /// disk.
    pub(super) fn fail_sync(&mut self) {
        self.shadows.values_mut().for_each(|shadow| shadow.is_dirty = false);
    }

    /// Simulates a power failure.
    pub(super) fn crash(&mut self, path: &str, policy: &mut dyn CrashPolicy) {
        let mut reaches = self.durable_len;
        for (number, Shadow { durable, .. }) in std::mem::take(&mut self.shadows) {
            let page = self.pages.get_mut(idx_of(number)).expect("a shadow has its page");
            if policy.page(path, number, page, durable) {
                reaches = reaches.max((number + 1) * PAGE as u64);
            }
        }
        let grows = self.durable_len < self.len && policy.length();
        let len = if grows { self.len.min(reaches) } else { self.durable_len };
        self.cut(len);
    }

    /// A longer length is durable after the next sync, and a shorter length at once.
    pub(super) fn set_len(&mut self, len: u64) {
        let durable_len = self.durable_len.min(len);
        if len < self.len {
            self.cut(len);
        }
        self.len = len;
        self.durable_len = durable_len;
    }

    /// Ends the file here, durably.
    pub(super) fn cut(&mut self, len: u64) {
        self.pages.truncate(idx_of(len.div_ceil(PAGE as u64)));
        self.shadows.split_off(&len.div_ceil(PAGE as u64));
        let n_left = (len % PAGE as u64) as usize;
        if let Some(Some(last)) = self.pages.get_mut(idx_of(len / PAGE as u64)) {
            last.split_at_mut(n_left).1.fill(0);
        }
        self.len = len;
        self.durable_len = len;
    }

    /// A copy with only the content that the disk holds.
    pub(super) fn durable_copy(&self) -> Self {
        let mut pages = self.pages.clone();
        for (&number, shadow) in &self.shadows {
            if let Some(page) = pages.get_mut(idx_of(number)) {
                page.clone_from(&shadow.durable);
            }
        }
        let mut copy = Self { pages, ..Self::default() };
        copy.cut(self.durable_len);
        copy
    }
}
