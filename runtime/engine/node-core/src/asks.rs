//! Reads the answers for which an event of an ask stands, from the [rows](tidings_types::layout::ask_rows) of any replica.
//!
//! The answers of an event never change, except by an erasure. So a replica that has them at all has the right ones.

use std::ops::Range;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tidings_store::{Store, StoreError};
use tidings_types::answer::Answer;
use tidings_types::ask::{AnswerItem, AnswersPage, AnswersQuery, AskedRequest};
use tidings_types::codec;
use tidings_types::id::GroupId;
use tidings_types::layout::ask_rows::AskRow;
use tidings_types::limits::{STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX};
use tidings_types::store::Table;

/// Reads a page of the answers of one event. It may block on the disk.
///
/// `None` if this store does not have the ended ask or all these late answers: the replica lags, or the ask is gone.
///
/// # Errors
/// As [`Store::get`].
pub fn read_answers(
    store: &Store,
    group: GroupId,
    query: &AnswersQuery,
) -> Result<Option<AnswersPage>, StoreError> {
    let rows = AskRows { store, table: Table::Asks(group), ask: query.ask };
    let [Some(end), context] = rows.get([AskRow::End, AskRow::Context])? else { return Ok(None) };
    let context = context.filter(|_| query.from == 0).unwrap_or_default();
    let bytes_max = STORE_PAGE_BYTES_MAX.saturating_sub(context.len());
    let (items, n_all) = match &query.late {
        None => {
            let n_requests = decode(&end)?;
            (rows.items(query.from..n_requests, bytes_max)?, n_requests)
        }
        Some(late) => {
            let [Some(_)] = rows.get([AskRow::Arrival { number: late.end.wrapping_sub(1) }])?
            else {
                return Ok(None);
            };
            let numbers = late.start.saturating_add(query.from)..late.end;
            (rows.late_items(numbers, bytes_max)?, late.end.saturating_sub(late.start))
        }
    };
    // The ask was deleted between the reads.
    if items.is_empty() && query.from < n_all {
        return Ok(None);
    }
    let next = Some(query.from + items.len() as u32).filter(|&next| next < n_all);
    Ok(Some(AnswersPage { context, items, next }))
}

/// The rows of one ask.
struct AskRows<'a> {
    store: &'a Store,
    table: Table,
    ask: u64,
}

impl AskRows<'_> {
    fn get<const N: usize>(&self, rows: [AskRow; N]) -> Result<[Option<Bytes>; N], StoreError> {
        let values = self.store.get(self.table, &rows.map(|row| row.key(self.ask)))?.value;
        Ok(values.try_into().expect("the store returns a value for each key"))
    }

    /// The first requests at these places, with the answers that have come in time. Unlike a scan, lookups of new rows
    /// never need the store's file.
    fn items(&self, places: Range<u32>, bytes_max: usize) -> Result<Vec<AnswerItem>, StoreError> {
        let mut items = Vec::new();
        let mut n_bytes = 0;
        for idx in places.take(STORE_PAGE_ITEMS_MAX) {
            let rows = self.get([AskRow::Answer { idx }, AskRow::Request { idx }])?;
            let [answer, Some(request)] = rows else { break };
            n_bytes += request.len() + answer.as_ref().map_or(0, Bytes::len);
            items.push(item(idx, &request, answer)?);
            if n_bytes > bytes_max {
                break;
            }
        }
        Ok(items)
    }

    /// The first late answers with these numbers.
    fn late_items(
        &self,
        numbers: Range<u32>,
        bytes_max: usize,
    ) -> Result<Vec<AnswerItem>, StoreError> {
        let keys = AskRow::Arrival { number: numbers.start }
            .until(AskRow::Arrival { number: numbers.end }, self.ask);
        let page = self.store.scan(self.table, &keys, STORE_PAGE_ITEMS_MAX, bytes_max)?.value;
        let mut items = Vec::new();
        let mut n_bytes = 0;
        for (_, value) in page.rows {
            let idx = decode(&value)?;
            let rows = self.get([AskRow::LateAnswer { idx }, AskRow::Request { idx }])?;
            let [answer, Some(request)] = rows else { return Ok(Vec::new()) };
            n_bytes += request.len() + answer.as_ref().map_or(0, Bytes::len);
            items.push(item(idx, &request, answer)?);
            if n_bytes > bytes_max {
                break;
            }
        }
        Ok(items)
    }
}

fn item(idx: u32, request: &[u8], answer: Option<Bytes>) -> Result<AnswerItem, StoreError> {
    if request.is_empty() {
        return Ok(AnswerItem { idx, request: None, answer: Some(Answer::Unavailable) });
    }
    let request: AskedRequest = decode(request)?;
    let answer = answer.map(|answer| decode(&answer)).transpose()?;
    Ok(AnswerItem { idx, request: Some(request), answer })
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, StoreError> {
    codec::decode(value).map_err(|error| StoreError::Corrupted {
        why: format!("a row of an ask is invalid: {error}"),
    })
}
