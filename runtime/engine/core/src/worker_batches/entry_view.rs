//! MapEntry view: the entries of one key as a handler sees them.
//!
//! ```text
//!   the writes of the running call
//!   the writes of the earlier successes of the key in this batch
//!   the store, at the delivered revision or at one that these successes have led to
//! ```
//!
//! Each layer hides the layers below it, so it does not matter which of the earlier writes are committed. The view does
//! no I/O: it says what must be read with [`EntryView::expected`], and takes the result.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound;

use tidings_types::layout::entries::{
    EntryWrites, ExpectedRevision, MapEntry, MapWrites, Revision,
};
use tidings_types::layout::row::{MapTotals, Row};
use tidings_types::limits::{ENTRY_NAME_BYTES_MAX, STORE_PAGE_ITEMS_MAX};

/// The entries of one key, for its consecutive events in one batch.
#[derive(Debug, Default)]
pub struct EntryView {
    delivered: Option<Revision>,
    /// The maps of the delivered row.
    stored: Vec<MapTotals>,
    earlier: EntryWrites,
    /// The successes whose writes are in `earlier`.
    n_changes: u32,
    /// The writes of the running call.
    own: EntryWrites,
    /// At most one for each map and direction.
    gaps: Vec<Gap>,
    /// The gaps that the last call left. They hold only if its writes are recorded.
    unrecorded_gaps: Vec<Gap>,
}

/// Names that a scan passed before its first entry. Later scans skip them, so draining a map takes linear time.
#[derive(Debug)]
struct Gap {
    map: String,
    names: NameRange,
}

/// What a view knows of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    Known(Option<MapEntry>),
    /// Only the store knows whether there is such an entry.
    Stored,
}

/// The first `limit` entries between two names, in the order of their bytes or against it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameRange {
    /// Inclusive.
    pub from: Option<String>,
    /// Exclusive.
    pub to: Option<String>,
    pub is_reversed: bool,
    pub limit: usize,
}

/// The result of one read of the store.
#[derive(Clone, Debug, Default)]
pub struct StoredPage {
    pub entries: Vec<(String, MapEntry)>,
    /// Whether the read has ended early, after the last of these entries.
    pub has_more: bool,
    /// The number of all entries of the stored map.
    pub n_entries: u64,
    pub revision: Option<Revision>,
}

/// The progress of reading a range, page by page.
#[derive(Debug)]
pub struct Scan {
    /// The part of the range that no page has covered, and the number of entries that are still wanted.
    rest: NameRange,
    has_ended: bool,
    found: Vec<(String, MapEntry)>,
}

/// The progress of counting a map. A write does not say whether its name was new, so the store is asked for each
/// written name.
#[derive(Debug, Default)]
pub struct Count {
    /// The written names that have an entry now.
    n_written: u64,
    /// The written names that the store may have, in their order.
    names: Vec<String>,
    n_checked: usize,
    /// The checked names that the store has.
    n_found: u64,
    n_stored: u64,
    /// The revision of the pages so far.
    revision: Option<Revision>,
}

impl EntryView {
    /// The view for the first event of a key. Only a row that the leader has delivered knows its maps.
    pub fn of_row(delivered: &Row) -> Self {
        Self { delivered: delivered.revision, stored: delivered.maps.clone(), ..Self::default() }
    }

    /// Writes an entry for the running call. `None` removes it.
    pub fn set(&mut self, map: &str, name: String, entry: Option<MapEntry>) {
        if entry.is_some() {
            self.gaps.retain(|gap| gap.map != map || !gap.names.contains(&name));
        }
        self.own.set(map, name, entry);
    }

    /// Empties a map for the running call.
    pub fn clear(&mut self, map: &str) {
        self.own.clear(map);
    }

    /// Empties all maps for the running call.
    pub fn clear_all(&mut self) {
        self.own.clear_all();
    }

    /// Ends the running call. Its writes count only if they are then [recorded](Self::record).
    pub fn take_writes(&mut self) -> EntryWrites {
        // A call without writes of its own is still recorded if it appends to the history.
        self.unrecorded_gaps =
            if self.own.is_empty() { Vec::new() } else { mem::take(&mut self.gaps) };
        mem::take(&mut self.own)
    }

    /// Adds the writes that were just [taken](Self::take_writes), because their call succeeded.
    pub fn record(&mut self, writes: EntryWrites) {
        if !writes.is_empty() {
            self.earlier.append(writes);
            self.n_changes += 1;
            self.gaps = mem::take(&mut self.unrecorded_gaps);
        }
    }

    /// The revisions at which the store may be read. `None` only if the view never needs the store.
    pub fn expected(&self) -> Option<ExpectedRevision> {
        self.delivered.map(|delivered| ExpectedRevision { delivered, n_changes: self.n_changes })
    }

    /// Looks one name up.
    pub fn get(&self, map: &str, name: &str) -> Lookup {
        match self.layers(map).rev().find_map(|writes| writes.entries.get(name)) {
            Some(written) => Lookup::Known(written.clone()),
            None if self.n_stored(map) == 0 || name.len() > ENTRY_NAME_BYTES_MAX => {
                Lookup::Known(None)
            }
            None => Lookup::Stored,
        }
    }

    /// The page that must be read next and given to [`add_page`](Self::add_page). `None` if the scan is complete.
    pub fn next_page(&mut self, map: &str, scan: &mut Scan) -> Option<NameRange> {
        if let Some(gap) = self.gap(map, scan.rest.is_reversed) {
            scan.skip(gap);
        }
        let mut page = scan.next_page()?;
        if self.n_stored(map) == 0 {
            self.add_page(map, scan, &StoredPage::default());
            return None;
        }
        // A handler that takes the oldest entries of a queue would otherwise read only those that it has removed.
        let n_removed = self.written(map, &page).values().filter(|entry| entry.is_none()).count();
        page.limit = (page.limit + n_removed).min(STORE_PAGE_ITEMS_MAX);
        Some(page)
    }

    /// Lays the writes over a page of the store, and adds the result to the scan.
    pub fn add_page(&mut self, map: &str, scan: &mut Scan, page: &StoredPage) {
        let covered = scan.advance(page);
        let mut merged = self.written(map, &covered);
        if self.n_stored(map) > 0 {
            for (name, entry) in &page.entries {
                merged.entry(name.as_str()).or_insert(Some(entry));
            }
        }
        let is_at_start = scan.found.is_empty();
        let entries =
            merged.into_iter().filter_map(|(name, entry)| Some((name.to_owned(), entry?.clone())));
        if covered.is_reversed {
            scan.extend(entries.rev())
        } else {
            scan.extend(entries)
        }
        if is_at_start {
            self.note_gap(map, covered, scan.found.first().map(|(name, _)| name.as_str()));
        }
    }

    fn gap(&mut self, map: &str, is_reversed: bool) -> Option<&mut NameRange> {
        let gap = self
            .gaps
            .iter_mut()
            .find(|gap| gap.map == map && gap.names.is_reversed == is_reversed)?;
        Some(&mut gap.names)
    }

    /// Remembers that a range has no entry before `first`, in its direction.
    fn note_gap(&mut self, map: &str, mut names: NameRange, first: Option<&str>) {
        match first {
            Some(first) if names.is_reversed => names.from = Some(NameRange::name_after(first)),
            Some(first) => names.to = Some(first.to_owned()),
            None => {}
        }
        match self.gap(map, names.is_reversed) {
            Some(gap) if gap.to.is_some() && gap.to == names.from => gap.to = names.to,
            Some(gap) if gap.from.is_some() && gap.from == names.to => gap.from = names.from,
            Some(gap) => *gap = names,
            None => self.gaps.push(Gap { map: map.to_owned(), names }),
        }
    }

    /// Begins to count the entries that a map has now.
    pub fn count(&self, map: &str) -> Count {
        let written = self.written(map, &NameRange::ALL);
        let n_stored = self.n_stored(map);
        let names =
            written.keys().filter(|name| n_stored > 0 && name.len() <= ENTRY_NAME_BYTES_MAX);
        Count {
            n_written: written.values().flatten().count() as u64,
            names: names.map(|&name| name.to_owned()).collect(),
            n_stored,
            ..Count::default()
        }
    }

    /// The number of the delivered entries of a map, unless it has been emptied since.
    fn n_stored(&self, map: &str) -> u64 {
        if self.earlier.hides(map) || self.own.hides(map) {
            return 0;
        }
        self.stored.iter().find(|totals| totals.name == map).map_or(0, |totals| totals.n_entries)
    }

    /// The writes of a map that count, the oldest first.
    fn layers(&self, map: &str) -> impl DoubleEndedIterator<Item = &MapWrites> + use<'_> {
        let earlier = self.earlier.maps.get(map).filter(|_| !self.own.hides(map));
        earlier.into_iter().chain(self.own.maps.get(map))
    }

    /// The last write of each name between the bounds of a range. `None` is a removal.
    fn written(&self, map: &str, range: &NameRange) -> BTreeMap<&str, Option<&MapEntry>> {
        let from = range.from.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let to = range.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut written = BTreeMap::new();
        for writes in self.layers(map) {
            let in_range = writes.entries.range::<str, _>((from, to));
            written.extend(in_range.map(|(name, entry)| (name.as_str(), entry.as_ref())));
        }
        written
    }
}

impl NameRange {
    /// All entries, forwards.
    pub const ALL: Self = Self { from: None, to: None, is_reversed: false, limit: usize::MAX };

    /// All entries whose names begin with `prefix`.
    pub fn with_prefix(prefix: String) -> Self {
        // Characters have the same order as their bytes in UTF-8.
        let mut to = prefix.trim_end_matches(char::MAX).to_owned();
        let next = to.pop().and_then(|last| (last..=char::MAX).nth(1));
        to.extend(next);
        Self { from: Some(prefix), to: next.map(|_| to), is_reversed: false, limit: usize::MAX }
    }

    /// The first name that sorts after this one.
    pub fn name_after(name: &str) -> String {
        format!("{name}\0")
    }

    fn contains(&self, name: &str) -> bool {
        self.from.as_deref().is_none_or(|from| from <= name)
            && self.to.as_deref().is_none_or(|to| name < to)
    }

    fn is_empty(&self) -> bool {
        let from = self.from.as_deref().unwrap_or_default();
        self.limit == 0 || self.to.as_deref().is_some_and(|to| from >= to)
    }
}

impl Scan {
    pub const fn new(range: NameRange) -> Self {
        Self { rest: range, has_ended: false, found: Vec::new() }
    }

    /// As [`EntryView::next_page`], for a reader that has written nothing.
    pub fn next_page(&self) -> Option<NameRange> {
        let limit = self.rest.limit.min(STORE_PAGE_ITEMS_MAX);
        (!self.has_ended && !self.rest.is_empty()).then(|| NameRange { limit, ..self.rest.clone() })
    }

    /// As [`EntryView::add_page`], for a reader that has written nothing.
    pub fn add_page(&mut self, page: StoredPage) {
        self.advance(&page);
        self.extend(page.entries.into_iter());
    }

    /// Whether the pages so far have had an entry.
    pub const fn has_entries(&self) -> bool {
        !self.found.is_empty()
    }

    /// The entries in the order of the range.
    pub fn into_entries(self) -> Vec<(String, MapEntry)> {
        self.found
    }

    /// Skips names without entries, if the scan starts where they do.
    fn skip(&mut self, gap: &NameRange) {
        let (start, gap_start, gap_end) = if self.rest.is_reversed {
            (&mut self.rest.to, &gap.to, &gap.from)
        } else {
            (&mut self.rest.from, &gap.from, &gap.to)
        };
        if start == gap_start {
            self.has_ended |= gap_end.is_none();
            start.clone_from(gap_end);
        }
    }

    /// Takes the part that a page covers out of the rest, and returns it.
    fn advance(&mut self, page: &StoredPage) -> NameRange {
        let mut covered = self.rest.clone();
        match page.early_end() {
            None => self.has_ended = true,
            Some(last) if covered.is_reversed => {
                covered.from = Some(last.to_owned());
                self.rest.to.clone_from(&covered.from);
            }
            Some(last) => {
                covered.to = Some(NameRange::name_after(last));
                self.rest.from.clone_from(&covered.to);
            }
        }
        covered
    }

    fn extend(&mut self, entries: impl Iterator<Item = (String, MapEntry)>) {
        let n_before = self.found.len();
        self.found.extend(entries.take(self.rest.limit));
        self.rest.limit -= self.found.len() - n_before;
    }
}

impl Count {
    /// The names that must be read next and given to [`add_page`](Self::add_page). `None` if the count is complete.
    pub fn next_names(&self) -> Option<&[String]> {
        self.names.get(self.n_checked..)?.chunks(STORE_PAGE_ITEMS_MAX).next()
    }

    /// Takes the entries that the store has for these names.
    pub fn add_page(&mut self, page: &StoredPage) {
        // An earlier success was committed between two pages, so their numbers do not add up.
        if self.n_checked > 0 && page.revision != self.revision {
            self.n_checked = 0;
            self.n_found = 0;
            return;
        }
        let asked = self.next_names().unwrap_or_default();
        let n_answered = match page.early_end() {
            Some(last) => asked.partition_point(|name| name.as_str() <= last),
            None => asked.len(),
        };
        self.n_checked += n_answered;
        self.n_found += page.entries.len() as u64;
        self.n_stored = page.n_entries;
        self.revision = page.revision;
    }

    /// The number of entries, once the count is complete.
    pub const fn total(&self) -> u64 {
        self.n_stored + self.n_written - self.n_found
    }
}

impl StoredPage {
    /// The name after which the read has ended, if it has ended early.
    fn early_end(&self) -> Option<&str> {
        self.entries.last().filter(|_| self.has_more).map(|(name, _)| name.as_str())
    }
}

#[cfg(test)]
mod entry_view_test;
