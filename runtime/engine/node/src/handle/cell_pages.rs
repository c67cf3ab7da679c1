//! Listings that cover all cells: each cell contributes a sorted page of its own partitions.
//!
//! A listing fails unless these pages cover each partition exactly once, so it never lacks a key silently.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_actors::error::CallError;
use tidings_state_machine::StateMachine;
use tidings_types::name::GroupName;
use tidings_types::ownership::Role;

use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;

/// The bytes of the positions in one cell's page. As JSON, they and the items must fit into a message between cells.
const POSITION_BYTES_MAX: usize = 64 << 10;

/// A part of a listing, in the order of its positions.
#[derive(Debug, Serialize, Deserialize)]
pub struct SortedPage<T> {
    pub items: Vec<Listed<T>>,
    /// The position at which the listing continues; `None` on its last page.
    pub next: Option<Bytes>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Listed<T> {
    pub position: Bytes,
    /// The key whose partition has the item. Only the cell that reads the item needs it.
    #[serde(skip)]
    pub key: Bytes,
    pub item: T,
}

/// One cell's contribution to a listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct CellPage<T> {
    page: SortedPage<T>,
    /// The partitions that the cell has owned throughout the read.
    partitions: Vec<u16>,
    n_partitions: u16,
}

impl<T> SortedPage<T> {
    pub const EMPTY: Self = Self { items: Vec::new(), next: None };

    /// Leaves the items after the first `n_items` to the next page.
    fn truncate(&mut self, n_items: usize) {
        if let Some(first_left) = self.items.get(n_items) {
            self.next = Some(first_left.position.clone());
            self.items.truncate(n_items);
        }
    }
}

impl<T> CellPage<T> {
    pub(crate) const fn is_empty(&self) -> bool {
        self.page.items.is_empty()
    }

    /// Merges this page with those of the other cells, into a page of at most `limit` items.
    ///
    /// # Errors
    /// The first partition that is not on exactly one page.
    pub(crate) fn merge(self, others: Vec<Self>, limit: usize) -> Result<SortedPage<T>, u16> {
        let Self { page: mut merged, mut partitions, n_partitions } = self;
        for other in others {
            partitions.extend(other.partitions);
            merged.items.extend(other.page.items);
            merged.next = merged.next.into_iter().chain(other.page.next).min();
        }
        let n_owners = |partition: &u16| partitions.iter().filter(|&it| it == partition).count();
        if let Some(partition) = (0..n_partitions).find(|it| n_owners(it) != 1) {
            return Err(partition);
        }
        // Beyond the end of the shortest page, the items of some cell are not known yet.
        merged.items.retain(|it| merged.next.as_ref().is_none_or(|next| it.position < *next));
        merged.items.sort_by(|a, b| a.position.cmp(&b.position));
        merged.truncate(limit);
        Ok(merged)
    }
}

impl ServerParts {
    /// See [`NodeHandle::cell_page`].
    pub(crate) async fn cell_page<T, E>(
        &self,
        read: impl Future<Output = Result<SortedPage<T>, E>>,
    ) -> Result<Result<CellPage<T>, E>, CallError> {
        let ownership = |state: &StateMachine| state.cells().ownership().cloned();
        let before = self.replica.read_state(ownership).await?;
        let mut page = match read.await {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };
        let after = self.replica.read_state(ownership).await?;
        let (before, after) = before.zip(after).expect("only cells are asked for their pages");
        let mut partitions: Vec<_> = before.with_role(Role::Owned).collect();
        partitions.retain(|&it| before.tenure(it) == after.tenure(it));
        // During a move, both cells have the rows of a partition.
        page.items.retain(|it| partitions.binary_search(&after.cell.partition_of(&it.key)).is_ok());
        let mut n_bytes = 0;
        let fitting = page.items.iter().take_while(|it| {
            n_bytes += it.position.len();
            n_bytes <= POSITION_BYTES_MAX
        });
        page.truncate(fitting.count());
        Ok(Ok(CellPage { page, partitions, n_partitions: after.cell.n_partitions }))
    }

    /// See [`NodeHandle::is_spread_over_cells`].
    pub(crate) async fn is_spread_over_cells(&self, name: &GroupName) -> Result<bool, CallError> {
        if self.catalog.cell.borrow().is_none() {
            return Ok(false);
        }
        let name = name.clone();
        let is_spread = move |state: &StateMachine| {
            let owns_all = state.cells().ownership().is_some_and(|ownership| {
                ownership.tenures().all(|(_, tenure)| tenure.role == Role::Owned)
            });
            let group = state.groups().stateful(&name);
            !owns_all && group.is_some_and(|group| state.cells().is_divided(group))
        };
        self.replica.read_state(is_spread).await
    }
}

impl NodeHandle {
    /// Whether other cells have some of the keys of a stateful group.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn is_spread_over_cells(&self, group: &GroupName) -> Result<bool, CallError> {
        self.parts.is_spread_over_cells(group).await
    }

    /// Runs a read of this cell's store, and keeps the items of the partitions that the cell owns.
    ///
    /// # Errors
    /// If the node does not answer. The inner error is that of the read.
    ///
    /// # Panics
    /// If the cluster is no cell.
    pub async fn cell_page<T, E>(
        &self,
        read: impl Future<Output = Result<SortedPage<T>, E>>,
    ) -> Result<Result<CellPage<T>, E>, CallError> {
        self.parts.cell_page(read).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The page of a cell with one of two partitions. Each character is an item and its position.
    fn page(partition: u16, items: &str, next: Option<&'static str>) -> CellPage<char> {
        let listed =
            |item: char| Listed { position: item.to_string().into(), key: Bytes::new(), item };
        let page =
            SortedPage { items: items.chars().map(listed).collect(), next: next.map(Bytes::from) };
        CellPage { page, partitions: vec![partition], n_partitions: 2 }
    }

    fn summary(page: SortedPage<char>) -> (String, Option<Bytes>) {
        (page.items.into_iter().map(|it| it.item).collect(), page.next)
    }

    #[test]
    fn a_merged_page_ends_where_the_first_cell_page_ends() {
        let merge = |next, limit| page(0, "ad", next).merge(vec![page(1, "bcf", None)], limit);
        assert_eq!(summary(merge(None, 9).unwrap()), ("abcdf".to_owned(), None));
        assert_eq!(summary(merge(Some("e"), 9).unwrap()), ("abcd".to_owned(), Some("e".into())));
        assert_eq!(summary(merge(Some("e"), 2).unwrap()), ("ab".to_owned(), Some("c".into())));
    }

    #[test]
    fn a_listing_needs_each_partition_once() {
        let merge = |others| page(0, "a", None).merge(others, 9).map(summary);
        assert_eq!(merge(Vec::new()), Err(1));
        assert_eq!(merge(vec![page(0, "a", None), page(1, "b", None)]), Err(0));
    }
}
