//! Views: the rows that remain when write batches lie on top of a file.

use std::cmp::Ordering;
use std::iter;
use std::ops::Range;

use bytes::Bytes;
use tidings_types::store::successor;

use crate::direction::Direction;
use crate::error::StoreError;
use crate::key::{self, MapKey};
use crate::row_file::RowFile;
use crate::write_batch::WriteBatch;

/// The length of the shortest run of tombstones that a scan reports.
const TOMBSTONE_RUN_MIN: usize = 32;

/// Consecutive rows of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and values, in the order of the scan.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Whether the range has further rows.
    pub has_more: bool,
}

/// The limits at which a scan ends its page.
#[derive(Clone, Copy)]
pub(crate) struct PageLimits {
    pub(crate) n_rows_max: usize,
    /// The page ends after the row with which its keys and values exceed this size.
    pub(crate) bytes_max: usize,
    /// Whether the page ends before a row that cannot be read. Otherwise such a row fails the whole scan.
    pub(crate) ends_before_corruption: bool,
}

/// The result of [`View::scan`].
pub(crate) struct Scan {
    pub(crate) page: Page,
    /// The ranges in which the scan has found many tombstones and no row.
    pub(crate) tombstone_runs: Vec<Range<Bytes>>,
    /// Why the row after the page cannot be read.
    pub(crate) error: Option<StoreError>,
}

/// A key with its value, or with a tombstone.
type Row = Result<(Bytes, Option<Bytes>), StoreError>;

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    /// The batches on top of the file, the newest first.
    pub(crate) batches: &'a [&'a WriteBatch],
    pub(crate) file: Option<&'a RowFile>,
}

impl<'a> View<'a> {
    pub(crate) fn get(self, key: &MapKey) -> Result<Option<Bytes>, StoreError> {
        match self.batches.iter().find_map(|batch| batch.get(key)) {
            Some(value) => Ok(value),
            None => self.file.map_or(Ok(None), |file| file.get(&key.bytes)),
        }
    }

    /// The first rows of a range that is not empty.
    pub(crate) fn scan(
        self,
        keys: Range<Bytes>,
        direction: Direction,
        limits: PageLimits,
    ) -> Result<Scan, StoreError> {
        let mut page = Page::default();
        let mut runs = Vec::new();
        let mut n_bytes = 0;
        let mut n_tombstones = 0;
        let run_until = |next: Option<&Bytes>, page: &Page, n_tombstones: usize| {
            if n_tombstones < TOMBSTONE_RUN_MIN {
                return None;
            }
            let last = page.rows.last().map(|(key, _)| key);
            let (below, above) = match direction {
                Direction::Forward => (last, next),
                Direction::Backward => (next, last),
            };
            let start = below.map_or_else(|| keys.start.clone(), |key| successor(key));
            Some(start..above.unwrap_or(&keys.end).clone())
        };
        for row in self.rows(keys.clone(), direction) {
            let row = match row {
                Err(error) if limits.ends_before_corruption && !page.rows.is_empty() => {
                    page.has_more = true;
                    return Ok(Scan { page, tombstone_runs: runs, error: Some(error) });
                }
                row => row?,
            };
            let (key, Some(value)) = row else {
                n_tombstones += 1;
                continue;
            };
            runs.extend(run_until(Some(&key), &page, std::mem::take(&mut n_tombstones)));
            if page.rows.len() >= limits.n_rows_max || n_bytes > limits.bytes_max {
                page.has_more = true;
                break;
            }
            n_bytes += key::without_prefix(&key).len() + value.len();
            page.rows.push((key, value));
        }
        runs.extend(run_until(None, &page, n_tombstones));
        Ok(Scan { page, tombstone_runs: runs, error: None })
    }

    /// Rows and tombstones in the order of the scan. Deleted ranges are skipped without a read.
    fn rows(self, keys: Range<Bytes>, direction: Direction) -> Box<dyn Iterator<Item = Row> + 'a> {
        let Some((newest, batches)) = self.batches.split_first() else {
            let rows =
                self.file.map(|file| direction.order(file.range(&keys))).into_iter().flatten();
            return Box::new(rows.map(|row| row.map(|(key, value)| (key, Some(value)))));
        };
        let mut newer = direction.order(newest.rows_in(keys.clone())).peekable();
        let below = Self { batches, ..self };
        let gaps = newest.deleted().gaps(keys, direction);
        let mut older = gaps.flat_map(move |gap| below.rows(gap, direction)).peekable();
        Box::new(iter::from_fn(move || {
            let order = match (newer.peek(), older.peek()) {
                (Some((new, _)), Some(Ok((old, _)))) => match direction {
                    Direction::Forward => (*new).cmp(old),
                    Direction::Backward => (*new).cmp(old).reverse(),
                },
                (Some(_), None) => Ordering::Less,
                (None, _) | (_, Some(Err(_))) => Ordering::Greater,
            };
            match order {
                Ordering::Greater => return older.next(),
                Ordering::Equal => drop(older.next()),
                Ordering::Less => {}
            }
            newer.next().map(|(key, value)| Ok((key.clone(), value.clone())))
        }))
    }
}
