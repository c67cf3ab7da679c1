//! Reads the history of a key from outside its handlers.

use std::ops::{Bound, RangeBounds};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::{BoxFuture, ChangesQuery, KeyQuery};
use tidings_types::layout::history;

use crate::history::{Change, History, WatchPosition};
use crate::query::entries::KeyReader;
use crate::query::{StateError, group_of, read_failed};
use crate::service::Service;
use crate::state::Stateful;

/// The history of a key of the service `S`, from [`KeyReader::history`]. Each read includes every change that was
/// committed before it.
///
/// ```no_run
/// # use tidings::prelude::*;
/// # async fn example<Auctions: Service + Stateful>(publisher: Publisher) -> Result<(), StateError> {
/// const BIDS: History<u64> = History::new();
///
/// let bids = publisher.key::<Auctions>("lot-7").history(BIDS);
/// let newest = bids.range(..).rev().limit(20).await?;
/// let after_third_bid = bids.state_at(3).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct HistoryReader<S, C> {
    pub(super) key: KeyReader<S>,
    pub(super) history: History<C>,
}

/// Consecutive changes, which are read when you await this. It fails with [`StateError::Read`] or
/// [`StateError::UnreadableChange`].
#[derive(Debug)]
#[must_use = "a range reads nothing until it is awaited"]
pub struct ChangeRange<S, C> {
    reader: HistoryReader<S, C>,
    after: u64,
    before: u64,
    is_reversed: bool,
    limit: usize,
}

impl<S> KeyReader<S> {
    /// This key's history. It is empty if no handler has appended to it.
    pub fn history<C>(&self, history: History<C>) -> HistoryReader<S, C> {
        HistoryReader { key: self.clone(), history }
    }
}

impl<S: Service + Stateful, C: Serialize + DeserializeOwned + Send + 'static> HistoryReader<S, C> {
    /// The changes whose numbers are in a range, the oldest first: `bids.range(11..).limit(20).await?`.
    pub fn range(&self, numbers: impl RangeBounds<u64>) -> ChangeRange<S, C> {
        let after = match numbers.start_bound() {
            Bound::Included(first) => first.saturating_sub(1),
            Bound::Excluded(&after) => after,
            Bound::Unbounded => 0,
        };
        let before = match numbers.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(&before) => before,
            Bound::Unbounded => u64::MAX,
        };
        ChangeRange {
            reader: self.key.history(self.history),
            after,
            before,
            is_reversed: false,
            limit: usize::MAX,
        }
    }

    /// The state that was committed together with a change, or `None` if the key had none.
    ///
    /// # Errors
    /// As [`Publisher::state`](crate::publish::Publisher::state). [`StateError::Read`] has
    /// [`NoSuchChange`](crate::query::ReadStateError::NoSuchChange) if the history does not have the change.
    pub async fn state_at(&self, number: u64) -> Result<Option<S::State>, StateError> {
        let KeyReader { publisher, key, .. } = &self.key;
        let query = KeyQuery { group: group_of::<S>()?, key: key.clone() };
        let stored =
            publisher.handle.read_past_state(query, number).await.map_err(read_failed::<S>)?;
        publisher.decode_stored::<S>(key, stored)
    }

    pub(super) fn decode(
        &self,
        change: &history::Change,
        position: WatchPosition,
    ) -> Result<Change<C>, StateError> {
        let number = change.number;
        let value =
            self.history.decode(&change.value).map_err(|reason| StateError::UnreadableChange {
                service: S::NAME,
                key: self.key.key.clone(),
                number,
                reason,
            })?;
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(change.time_ms);
        Ok(Change { number, position, time, value })
    }
}

impl<S, C> ChangeRange<S, C> {
    /// Reads at most this many changes.
    pub const fn limit(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    /// Begins with the newest change.
    pub const fn rev(mut self) -> Self {
        self.is_reversed = true;
        self
    }
}

impl<S: Service + Stateful, C: Serialize + DeserializeOwned + Send + 'static> IntoFuture
    for ChangeRange<S, C>
{
    type Output = Result<Vec<Change<C>>, StateError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { reader, after, before, is_reversed, limit } = self;
        Box::pin(async move {
            let key = reader.key.key.clone();
            let mut query =
                ChangesQuery { group: group_of::<S>()?, key, after, before, is_reversed, limit };
            let mut changes = Vec::new();
            loop {
                let page = reader
                    .key
                    .publisher
                    .handle
                    .read_changes(query.clone())
                    .await
                    .map_err(read_failed::<S>)?;
                for change in &page.changes {
                    changes.push(reader.decode(change, WatchPosition::after(change))?);
                }
                query.limit = limit.saturating_sub(changes.len());
                match page.changes.last() {
                    Some(_) if !page.has_more || query.limit == 0 => return Ok(changes),
                    Some(last) if is_reversed => query.before = last.number,
                    Some(last) => query.after = last.number,
                    None => return Ok(changes),
                }
            }
        })
    }
}
