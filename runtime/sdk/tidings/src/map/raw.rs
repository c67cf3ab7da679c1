//! One map of the handled key without its types, so that its reads are compiled only once.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::cluster::{EntryQuery, EntrySelection};
use tidings_core::worker_batches::entry_view::{EntryView, Lookup, NameRange, Scan, StoredPage};
use tidings_types::layout::entries::MapEntry;
use tidings_workflow::EntryPage;

use crate::context::ServiceContext;
use crate::failure::{Failure, Handled};
use crate::map::UnreadableEntry;
use crate::map::call::CallEntries;
use crate::map::reading::{selection_of, take_page};

/// Reads a map's stored entries, with the writes of the running batch laid over them.
#[derive(Clone, Debug)]
pub(crate) struct RawMap {
    pub(crate) name: &'static str,
    pub(crate) key: Bytes,
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) entries: CallEntries,
}

impl RawMap {
    pub(crate) async fn get(&self, name: &str) -> Handled<Option<MapEntry>> {
        match self.view(|view| view.get(self.name, name)) {
            Lookup::Known(entry) => Ok(entry),
            Lookup::Stored => {
                let mut page = self.read(EntrySelection::Names(vec![name.to_owned()])).await?;
                Ok(page.entries.pop().map(|(_, entry)| entry))
            }
        }
    }

    pub(crate) async fn len(&self) -> Handled<u64> {
        let mut count = self.view(|view| view.count(self.name));
        while let Some(names) = count.next_names() {
            let page = self.read(EntrySelection::Names(names.to_vec())).await?;
            count.add_page(&page);
        }
        Ok(count.total())
    }

    pub(crate) async fn scan(&self, range: NameRange) -> Handled<Vec<(String, MapEntry)>> {
        let mut scan = Scan::new(range);
        while let Some(wanted) = self.view(|view| view.next_page(self.name, &mut scan)) {
            let page = self.read(selection_of(wanted)).await?;
            self.view(|view| view.add_page(self.name, &mut scan, &page));
        }
        Ok(scan.into_entries())
    }

    /// Like [`scan`](Self::scan), but it stops after the first read that finds an entry.
    pub(crate) async fn page(&self, range: NameRange) -> Handled<EntryPage> {
        let mut scan = Scan::new(range);
        while !scan.has_entries()
            && let Some(wanted) = self.view(|view| view.next_page(self.name, &mut scan))
        {
            let page = self.read(selection_of(wanted)).await?;
            self.view(|view| view.add_page(self.name, &mut scan, &page));
        }
        let has_more = scan.next_page().is_some();
        Ok(EntryPage { entries: scan.into_entries(), has_more })
    }

    /// Makes the key wait, even if the handler swallows the returned failure.
    pub(super) fn unreadable(&self, error: UnreadableEntry) -> Failure {
        let failure = Failure::unavailable(error.to_string());
        self.entries.with(|work| {
            work.problems.unreadable.get_or_insert(error);
        });
        failure
    }

    fn view<T>(&self, look: impl FnOnce(&mut EntryView) -> T) -> T {
        self.entries.with(|work| look(&mut work.view))
    }

    async fn read(&self, selection: EntrySelection) -> Handled<StoredPage> {
        let query = EntryQuery {
            group: self.context.group.clone(),
            key: self.key.clone(),
            map: self.name.to_owned(),
            selection,
            expected: self.view(|view| view.expected()),
            with_state: false,
        };
        match self.context.publisher().handle.read_entries(query).await {
            Ok(mut reading) => Ok(take_page(&mut reading)),
            Err(error) => {
                let reason = format!("the map {} cannot be read: {error}", self.name);
                self.entries.with(|work| {
                    work.problems.failed_read.get_or_insert_with(|| reason.clone());
                });
                Err(Failure::unavailable(reason))
            }
        }
    }
}
