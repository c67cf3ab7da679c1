//! The handlers of the stateful group use entries, through the real [`EntryView`] and the real stores.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::worker_batches::entry_view::{EntryView, Lookup, NameRange, Scan, StoredPage};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_store::{Direction, Store, WithRow};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::entries::{EntryWrites, MapEntry, Revision, keys_of_map, store_key};
use tidings_types::layout::row::{Row, has_revision};
use tidings_types::store::KeyRange;

use crate::plan::STATEFUL_GROUP;
use crate::simulation::Simulation;
use crate::workers::{EntryOp, Worker, WorkerKey};

/// Some maps and names begin with others, so that a wrong bound of a range shows.
const MAPS: [&str; 3] = ["m", "m", "mm"];
const NAMES: [&str; 8] = ["", "a", "a\0", "ab", "b", "b/1", "z", "é"];
/// Entries per read of a range. Small, so that a range takes several pages.
const PAGE_ENTRIES: usize = 3;

/// The entries of one map that a read wants.
#[derive(Clone, Copy)]
enum Selection<'a> {
    Names(&'a [String]),
    Range(&'a NameRange),
}

/// One handler call that uses entries.
struct Call {
    at: usize,
    key: Bytes,
    view: EntryView,
}

impl Worker {
    /// Begins the events of a key, for which the leader has delivered this row.
    pub(crate) fn begin_key(&mut self, delivered: &Bytes) {
        self.entries = EntryView::default();
        if has_revision(delivered) {
            let row = Row::parse(delivered.clone()).expect("the log accepts only valid rows");
            self.entries = EntryView::of_row(&row);
        }
    }

    /// Ends the writes of the running call, which has seen the revision `seen`. Gives its row the next revision, and
    /// returns the writes to report. A row that has lost its revision was deleted.
    pub(crate) fn end_writes(
        &mut self,
        delivery: &Delivery,
        seen: Option<Revision>,
        row: &mut Row,
    ) -> EntryWrites {
        if seen.is_some() && row.revision.is_none() {
            self.entries.clear_all();
            self.entry_ops.push(EntryOp::ClearAll);
        }
        let mut writes = self.entries.take_writes();
        if !writes.maps.is_empty() {
            row.revision = Some(seen.unwrap_or(delivery.revision_origin()).after(&writes));
        } else if writes.clears_all {
            writes.clears_all = seen.is_some();
            row.revision = None;
        }
        writes
    }
}

/// The result of a call whose read has failed, or has found a revision on which the handler cannot work.
pub(crate) fn unavailable() -> DeliveryResult {
    DeliveryResult::Retry {
        after: Duration::from_millis(10),
        class: FailureClass::Unavailable,
        message: "the store cannot be read".to_owned(),
    }
}

/// Reads a page of a map. `None` if the store cannot be read.
fn read_page(store: &Store, key: &Bytes, map: &str, wanted: Selection<'_>) -> Option<StoredPage> {
    let key_of = |name: &String| store_key(key, map, name.as_bytes());
    let entry_of =
        |value: Bytes| MapEntry::parse(value).expect("the log accepts only valid entries");
    let mut page = StoredPage::default();
    let row = match wanted {
        Selection::Names(names) => {
            let store_keys: Vec<_> = names.iter().map(key_of).collect();
            let read = store.get_with_row(STATEFUL_GROUP, key, &store_keys);
            let WithRow { row, entries } = read.ok()?.value;
            for (name, value) in names.iter().zip(entries) {
                page.entries.extend(value.map(|value| (name.clone(), entry_of(value))));
            }
            row
        }
        Selection::Range(NameRange { from, to, is_reversed, limit }) => {
            let of_map = keys_of_map(key, map);
            let n_prefix_bytes = of_map.start.len();
            let range = KeyRange {
                start: from.as_ref().map_or(of_map.start, key_of),
                end: to.as_ref().map(key_of).or(of_map.end),
            };
            let direction = if *is_reversed { Direction::Backward } else { Direction::Forward };
            let limit = PAGE_ENTRIES.min(*limit);
            let read =
                store.scan_with_row(STATEFUL_GROUP, key, &range, direction, limit, usize::MAX);
            let WithRow { row, entries } = read.ok()?.value;
            page.has_more = entries.has_more;
            for (stored, value) in entries.rows {
                let name = String::from_utf8_lossy(&stored.slice(n_prefix_bytes..)).into_owned();
                page.entries.push((name, entry_of(value)));
            }
            row
        }
    };
    let Row { revision, maps, .. } = Row::parse(row).expect("the log accepts only valid rows");
    page.revision = revision;
    page.n_entries = maps.iter().find(|it| it.name == map).map_or(0, |it| it.n_entries);
    Some(page)
}

impl Simulation {
    /// Reads for a handler on this machine. A node reads its own store, and an instance that of any node. If `read`
    /// finds nothing there, it gets the store that is ahead of all others, which stands for a node that has caught up.
    pub(crate) fn read_store<T>(
        &mut self,
        at: usize,
        read: impl Fn(&Store) -> Option<T>,
    ) -> Option<T> {
        let stores = self.stores();
        let first = if self.node(at).is_instance() { self.rng.pick(&stores)? } else { at };
        let found = self.node(first).replica().and_then(|replica| read(replica.store()));
        if found.is_some() {
            return found;
        }
        let replicas = self.nodes.iter().filter_map(|node| node.replica());
        let found = read(replicas.max_by_key(|replica| replica.state().applied())?.store());
        self.stats.lagging_reads += u64::from(found.is_some());
        found
    }

    /// Lets the running handler read and write some entries. `None` if a read has failed.
    pub(crate) fn use_entries(
        &mut self,
        at: usize,
        key: WorkerKey,
        delivery: &Delivery,
    ) -> Option<()> {
        let view = mem::take(&mut self.worker(at, key)?.entries);
        let mut call = Call { at, key: Bytes::copy_from_slice(delivery.event.key()), view };
        let n_ops = self.rng.below(5);
        let ops: Option<Vec<_>> = (0..n_ops).map(|_| self.random_op(&mut call)).collect();
        let worker = self.worker(at, key)?;
        worker.entries = call.view;
        worker.entry_ops = ops?;
        Some(())
    }

    fn random_op(&mut self, call: &mut Call) -> Option<EntryOp> {
        let map = self.rng.pick(&MAPS).unwrap_or_default();
        let name = self.rng.pick(&NAMES).unwrap_or_default();
        Some(match self.rng.below(100) {
            0..35 => {
                // The sizes differ, so that the totals depend on the entry that is replaced.
                let number = self.rng.number() >> self.rng.below(64);
                let entry =
                    MapEntry { version: (number % 3) as u32, json: number.to_string().into() };
                call.view.set(map, name.to_owned(), Some(entry.clone()));
                EntryOp::Set { map, name, entry }
            }
            35..47 => {
                call.view.set(map, name.to_owned(), None);
                EntryOp::Remove { map, name }
            }
            47..49 => {
                call.view.clear(map);
                EntryOp::Clear { map }
            }
            49 => {
                call.view.clear_all();
                EntryOp::ClearAll
            }
            50..70 => EntryOp::Get { map, name, found: self.get_entry(call, map, name)? },
            70..93 => {
                let other = self.rng.pick(&NAMES).unwrap_or_default();
                let range = NameRange {
                    from: self.rng.percent(40).then(|| name.min(other).to_owned()),
                    to: self.rng.percent(40).then(|| name.max(other).to_owned()),
                    is_reversed: self.rng.percent(50),
                    limit: self.rng.between(1, NAMES.len() as u64) as usize,
                };
                let found = self.scan_entries(call, map, range.clone())?;
                EntryOp::Range { map, range, found }
            }
            _ => EntryOp::Count { map, found: self.count_entries(call, map)? },
        })
    }

    fn get_entry(&mut self, call: &Call, map: &str, name: &str) -> Option<Option<MapEntry>> {
        if let Lookup::Known(entry) = call.view.get(map, name) {
            return Some(entry);
        }
        let mut page = self.read_entries(call, map, Selection::Names(&[name.to_owned()]))?;
        Some(page.entries.pop().map(|(_, entry)| entry))
    }

    fn scan_entries(
        &mut self,
        call: &mut Call,
        map: &str,
        range: NameRange,
    ) -> Option<Vec<(String, MapEntry)>> {
        let mut scan = Scan::new(range);
        while let Some(range) = call.view.next_page(map, &mut scan) {
            let page = self.read_entries(call, map, Selection::Range(&range))?;
            call.view.add_page(map, &mut scan, &page);
        }
        Some(scan.into_entries())
    }

    fn count_entries(&mut self, call: &Call, map: &str) -> Option<u64> {
        let mut count = call.view.count(map);
        while let Some(names) = count.next_names() {
            let page = self.read_entries(call, map, Selection::Names(names))?;
            count.add_page(&page);
        }
        Some(count.total())
    }

    fn read_entries(
        &mut self,
        call: &Call,
        map: &str,
        wanted: Selection<'_>,
    ) -> Option<StoredPage> {
        let expected = call.view.expected().expect("a key with stored entries has a revision");
        self.stats.entry_pages += 1;
        self.stats.overlaid_pages += u64::from(expected.n_changes > 0);
        self.read_store(call.at, |store| {
            read_page(store, &call.key, map, wanted).filter(|page| expected.allows(page.revision))
        })
    }
}
