//! A view must answer as a plain map would, whichever of its earlier writes the store has.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use tidings_types::layout::entries::{EntryWrites, MapEntry, Revision};
use tidings_types::layout::row::{MapTotals, Row};

use super::{EntryView, Lookup, NameRange, Scan, StoredPage};

const MAP: &str = "m";

type Model = BTreeMap<String, MapEntry>;

#[derive(Clone, Debug)]
enum Step {
    Insert(String, u32),
    Remove(String),
    Clear,
    ClearAll,
    Succeed,
    Fail,
    Get(String),
    Range(NameRange),
    Len,
}

/// A store with short pages, which commits the successes of a batch while it is read.
struct Store {
    /// The delivered entries, and the entries after each success.
    versions: Vec<(Revision, Model)>,
    idx: usize,
    /// Says for each read whether the next success is committed before it.
    commits: Vec<bool>,
    n_page_items: usize,
    n_reads: usize,
    n_fetched: usize,
}

impl Store {
    fn new(entries: Model, commits: Vec<bool>, n_page_items: usize) -> Self {
        let versions = vec![(Revision { number: 7, digest: 7 }, entries)];
        Self { versions, idx: 0, commits, n_page_items, n_reads: 0, n_fetched: 0 }
    }

    fn view(&self) -> EntryView {
        let (revision, entries) = &self.versions[0];
        let totals =
            MapTotals { name: MAP.to_owned(), n_entries: entries.len() as u64, n_bytes: 0 };
        let maps = if entries.is_empty() { Vec::new() } else { vec![totals] };
        EntryView::of_row(&Row { revision: Some(*revision), maps, ..Row::default() })
    }

    fn add_success(&mut self, writes: &EntryWrites, entries: &Model) {
        if !writes.is_empty() {
            let revision = self.versions.last().unwrap().0.after(writes);
            self.versions.push((revision, entries.clone()));
        }
    }

    fn read(
        &mut self,
        view: &EntryView,
        select: impl FnOnce(&Model) -> Vec<(String, MapEntry)>,
        limit: usize,
    ) -> StoredPage {
        self.n_reads += 1;
        if self.commits.pop() == Some(true) && self.idx + 1 < self.versions.len() {
            self.idx += 1;
        }
        let (revision, model) = &self.versions[self.idx];
        assert!(view.expected().unwrap().allows(Some(*revision)));
        let mut entries = select(model);
        let n_items = limit.min(self.n_page_items);
        let has_more = entries.len() > n_items;
        entries.truncate(n_items);
        self.n_fetched += entries.len();
        StoredPage { entries, has_more, n_entries: model.len() as u64, revision: Some(*revision) }
    }

    fn get(&mut self, view: &EntryView, name: &str) -> Option<MapEntry> {
        match view.get(MAP, name) {
            Lookup::Known(entry) => entry,
            Lookup::Stored => {
                self.read(view, |it| named(it, &[name.to_owned()]), 1).entries.pop().map(|it| it.1)
            }
        }
    }

    fn range(&mut self, view: &mut EntryView, range: &NameRange) -> Vec<(String, MapEntry)> {
        let mut scan = Scan::new(range.clone());
        while let Some(wanted) = view.next_page(MAP, &mut scan) {
            let page = self.read(view, |it| between(it, &wanted), wanted.limit);
            view.add_page(MAP, &mut scan, &page);
        }
        scan.into_entries()
    }

    fn count(&mut self, view: &EntryView) -> u64 {
        let mut count = view.count(MAP);
        while let Some(names) = count.next_names() {
            let page = self.read(view, |it| named(it, names), usize::MAX);
            count.add_page(&page);
        }
        count.total()
    }
}

fn entry(version: u32) -> MapEntry {
    MapEntry { version, json: "0".into() }
}

fn named(model: &Model, names: &[String]) -> Vec<(String, MapEntry)> {
    names.iter().filter_map(|name| Some((name.clone(), model.get(name)?.clone()))).collect()
}

/// All entries between the bounds of a range, in its order.
fn between(model: &Model, range: &NameRange) -> Vec<(String, MapEntry)> {
    let mut entries: Vec<_> = model.clone().into_iter().collect();
    entries.retain(|(name, _)| {
        range.from.as_ref().is_none_or(|from| name >= from)
            && range.to.as_ref().is_none_or(|to| name < to)
    });
    if range.is_reversed {
        entries.reverse();
    }
    entries
}

fn name() -> impl Strategy<Value = String> {
    vec(prop_oneof![Just('\0'), Just('a'), Just('b'), Just(char::MAX)], 0..3)
        .prop_map(String::from_iter)
}

fn step() -> impl Strategy<Value = Step> {
    let limit = prop_oneof![0..6_usize, Just(usize::MAX)];
    let range = (option::of(name()), option::of(name()), any::<bool>(), limit)
        .prop_map(|(from, to, is_reversed, limit)| NameRange { from, to, is_reversed, limit });
    prop_oneof![
        16 => (name(), any::<u32>()).prop_map(|(name, version)| Step::Insert(name, version)),
        16 => name().prop_map(Step::Remove),
        1 => Just(Step::Clear),
        1 => Just(Step::ClearAll),
        10 => Just(Step::Succeed),
        4 => Just(Step::Fail),
        6 => name().prop_map(Step::Get),
        10 => range.prop_map(Step::Range),
        6 => Just(Step::Len),
    ]
}

proptest! {
    #[test]
    fn view_equals_a_model(
        delivered in vec(name(), 0..30),
        steps in vec(step(), 0..60),
        commits in vec(any::<bool>(), 0..40),
        n_page_items in 1..5_usize,
    ) {
        let mut model: Model = delivered.into_iter().map(|name| (name, entry(0))).collect();
        let mut store = Store::new(model.clone(), commits, n_page_items);
        let mut view = store.view();
        for step in steps {
            match step {
                Step::Insert(name, version) => {
                    view.set(MAP, name.clone(), Some(entry(version)));
                    model.insert(name, entry(version));
                }
                Step::Remove(name) => {
                    model.remove(&name);
                    view.set(MAP, name, None);
                }
                Step::Clear => {
                    view.clear(MAP);
                    model.clear();
                }
                Step::ClearAll => {
                    view.clear_all();
                    model.clear();
                }
                Step::Succeed => {
                    let writes = view.take_writes();
                    store.add_success(&writes, &model);
                    view.record(writes);
                }
                Step::Fail => {
                    view.take_writes();
                    model.clone_from(&store.versions.last().unwrap().1);
                }
                Step::Get(name) => assert_eq!(store.get(&view, &name).as_ref(), model.get(&name)),
                Step::Range(range) => {
                    let mut expected = between(&model, &range);
                    expected.truncate(range.limit);
                    assert_eq!(store.range(&mut view, &range), expected);
                }
                Step::Len => assert_eq!(store.count(&view), model.len() as u64),
            }
        }
    }

    #[test]
    fn prefix_selects_the_names_that_begin_with_it(prefix in name(), name in name()) {
        let model = Model::from([(name.clone(), entry(0))]);
        let is_selected = !between(&model, &NameRange::with_prefix(prefix.clone())).is_empty();
        assert_eq!(is_selected, name.starts_with(&prefix));
    }
}

#[test]
fn store_is_read_only_as_often_as_needed() {
    let model: Model = ('a'..='z').map(|name| (name.to_string(), entry(0))).collect();
    let mut store = Store::new(model, Vec::new(), 100);
    let mut view = store.view();
    assert_eq!((store.count(&view), view.get("other", "a")), (26, Lookup::Known(None)));
    assert_eq!(store.n_reads, 0);

    for name in 'a'..'k' {
        view.set(MAP, name.to_string(), None);
    }
    let oldest = NameRange { limit: 1, ..NameRange::ALL };
    assert_eq!(store.range(&mut view, &oldest), [("k".to_owned(), entry(0))]);
    assert_eq!(store.n_reads, 1);

    view.clear(MAP);
    view.set(MAP, "new".to_owned(), Some(entry(1)));
    assert_eq!((store.range(&mut view, &oldest).len(), store.count(&view)), (1, 1));
    assert_eq!((store.get(&view, "z"), store.n_reads), (None, 1));
}

#[test]
fn draining_a_map_fetches_each_entry_at_most_twice() {
    for is_reversed in [false, true] {
        let model: Model = (100..200).map(|name| (name.to_string(), entry(0))).collect();
        let mut store = Store::new(model, Vec::new(), 1_000);
        let mut view = store.view();
        let first = NameRange { limit: 1, is_reversed, ..NameRange::ALL };
        for n_removed in 1..=100 {
            let (name, _) = store.range(&mut view, &first).remove(0);
            view.set(MAP, name, None);
            if n_removed % 10 == 0 {
                let writes = view.take_writes();
                view.record(writes);
            }
        }
        assert_eq!(store.range(&mut view, &first), []);
        assert!(store.n_fetched <= 200, "{}", store.n_fetched);
    }
}
