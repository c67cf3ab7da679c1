//! Lists the keys of a stateful service that begin with a prefix.

use std::fmt::Display;
use std::marker::PhantomData;

use tidings_actors::cluster::{BoxFuture, KeyState, KeysQuery};
use tidings_types::limits::STORE_PAGE_ITEMS_MAX;

use crate::publish::Publisher;
use crate::query::{StateError, group_of, read_failed};
use crate::service::Service;
use crate::state::Stateful;

/// The keys of the service `S` that begin with a prefix, from [`Publisher::states`]. Awaiting it gives a `Vec` of the
/// keys in byte order, each with its state. The state is `None` for a key that has only timers or entries.
#[derive(Debug)]
#[must_use = "a list reads nothing until it is awaited"]
pub struct StateList<S> {
    publisher: Publisher,
    prefix: String,
    after: Option<String>,
    limit: usize,
    service: PhantomData<fn() -> S>,
}

impl Publisher {
    /// The keys of a stateful service that begin with `prefix`, with their states. For keys of several fields, take the
    /// prefix from [`CompositeKey::prefix`](crate::key::CompositeKey::prefix).
    ///
    /// The list includes every change that was committed before the call. It is read in pages of 1,000 keys or 256 KiB,
    /// so a longer list is not a consistent snapshot. In a cell, it lists only that cell's keys.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # async fn example<Parcels: Service + Stateful>(publisher: Publisher) -> Result<(), StateError> {
    /// let prefix = CompositeKey::new("seller-7").prefix();
    /// let page = publisher.states::<Parcels>(&prefix).limit(100).await?;
    /// if let Some((last, _)) = page.last() {
    ///     let next_page = publisher.states::<Parcels>(&prefix).after(last).limit(100).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Awaiting the list can fail with the same errors as [`state`](Self::state).
    pub fn states<S: Service + Stateful>(&self, prefix: impl Display) -> StateList<S> {
        StateList {
            publisher: self.clone(),
            prefix: prefix.to_string(),
            after: None,
            limit: usize::MAX,
            service: PhantomData,
        }
    }
}

impl<S: Service + Stateful> StateList<S> {
    /// Takes at most the first `limit` keys, instead of all of them.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Takes only the keys that are greater than this one, for the next page.
    pub fn after(self, key: impl Display) -> Self {
        Self { after: Some(key.to_string()), ..self }
    }

    async fn read(self) -> <Self as IntoFuture>::Output {
        let mut found: Vec<(String, Option<S::State>)> = Vec::new();
        let mut has_more = true;
        while has_more && found.len() < self.limit {
            let query = KeysQuery {
                group: group_of::<S>()?,
                prefix: self.prefix.clone(),
                after: found.last().map(|(key, _)| key).or(self.after.as_ref()).cloned(),
                limit: (self.limit - found.len()).min(STORE_PAGE_ITEMS_MAX),
            };
            let page = self.publisher.handle.read_keys(query).await.map_err(read_failed::<S>)?;
            has_more = page.has_more && !page.keys.is_empty();
            for KeyState { key, state } in page.keys {
                let state = self.publisher.decode_state::<S>(&key, state)?;
                found.push((key, state));
            }
        }
        Ok(found)
    }
}

impl<S: Service + Stateful> IntoFuture for StateList<S> {
    type Output = Result<Vec<(String, Option<S::State>)>, StateError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.read())
    }
}
