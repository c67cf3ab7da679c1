//! One map of the handled key without its types, so that its reads are compiled only once.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::cluster::{EntryQuery, EntrySelection};
use tidings_core::worker_batches::entry_view::{EntryView, Lookup, NameRange, Scan, StoredPage};
use tidings_types::layout::entries::MapEntry;
use tidings_types::workflow::is_reserved;

use crate::context::ServiceContext;
use crate::failure::{Failure, Handled};
use crate::map::UnreadableEntry;
use crate::map::call::CallEntries;
use crate::map::reading::{selection_of, take_page};

/// The version of the entries in which workflows store their runs.
pub(crate) const WORKFLOW_ENTRY_VERSION: u32 = 1;

/// Reads a map's stored entries, with the writes of the running batch laid over them.
#[derive(Clone, Debug)]
pub(crate) struct RawMap {
    pub(crate) name: &'static str,
    pub(crate) key: Bytes,
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) entries: CallEntries,
}

impl RawMap {
    /// Writes an entry. `None` removes it.
    pub(crate) fn set(&self, name: String, entry: Option<MapEntry>) {
        self.view(|view| view.set(self.name, name, entry));
    }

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

    /// Makes the key wait, even if the handler swallows the returned failure.
    pub(super) fn unreadable(&self, error: UnreadableEntry) -> Failure {
        let failure = Failure::unavailable(error.to_string());
        self.entries.with(|work| {
            work.problems.unreadable.get_or_insert(error);
        });
        failure
    }

    /// Rejects a workflow entry that a newer library has written.
    fn check_versions(&self, page: StoredPage) -> Handled<StoredPage> {
        for (name, entry) in &page.entries {
            if entry.version > WORKFLOW_ENTRY_VERSION && is_reserved(self.name) {
                let reason = format!(
                    "it has version {}, but this library reads workflow entries only up to version \
                     {WORKFLOW_ENTRY_VERSION}; upgrade the tidings library in this service",
                    entry.version
                );
                let error = UnreadableEntry { map: self.name, name: name.clone(), reason };
                return Err(self.unreadable(error));
            }
        }
        Ok(page)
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
            Ok(mut reading) => self.check_versions(take_page(&mut reading)),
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
