//! Reads [pages of spilled asks](tidings_types::layout::ask_page).

use bytes::Bytes;
use tidings_store::{Store, StoreError};
use tidings_types::id::GroupId;
use tidings_types::layout::ask_page::PageRow;
use tidings_types::store::Table;

/// The ask loader's request to the store.
#[derive(Debug)]
pub struct PageRead {
    pub(crate) rows: Vec<(GroupId, PageRow)>,
}

impl PageRead {
    /// Leaves out the rows that were deleted in the meantime.
    pub(crate) fn run(self, store: &Store) -> Result<Vec<(PageRow, Bytes)>, StoreError> {
        let mut found = Vec::new();
        for (group, row) in self.rows {
            let values = store.get(Table::Asks(group), &[row.key()])?.value;
            found.extend(values.into_iter().flatten().map(|value| (row, value)));
        }
        Ok(found)
    }
}
