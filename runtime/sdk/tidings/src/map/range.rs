//! The selection of consecutive entries, for handlers and for routes.

use std::marker::PhantomData;
use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use tidings_core::worker_batches::entry_view::NameRange;

use crate::map::name::{AsName, NamePrefix};

/// Consecutive entries of the map `M`, whose names have the type `K`. Awaiting it gives a `Vec` of names and values.
///
/// Without a [`limit`](Self::limit) it returns every entry in the range, however many reads that takes.
#[derive(Debug)]
#[must_use = "a range reads nothing until it is awaited"]
pub struct MapRange<M, K> {
    pub(crate) map: M,
    pub(crate) range: NameRange,
    names: PhantomData<fn() -> K>,
}

/// A range of names of the type `K`, such as `..`, `"a".."b"` or `7..=9`.
#[diagnostic::on_unimplemented(message = "`{Self}` is not a range of names of type `{K}`")]
pub trait NameBounds<K> {
    /// The start bound, as a stored string.
    fn start_name(&self) -> Bound<String>;

    /// The end bound, as a stored string.
    fn end_name(&self) -> Bound<String>;
}

impl<M, K> MapRange<M, K> {
    pub(crate) fn between(map: M, bounds: &impl NameBounds<K>) -> Self {
        let from = match bounds.start_name() {
            Bound::Included(name) => Some(name),
            Bound::Excluded(name) => Some(NameRange::name_after(&name)),
            Bound::Unbounded => None,
        };
        let to = match bounds.end_name() {
            Bound::Included(name) => Some(NameRange::name_after(&name)),
            Bound::Excluded(name) => Some(name),
            Bound::Unbounded => None,
        };
        Self { map, range: NameRange { from, to, ..NameRange::ALL }, names: PhantomData }
    }

    pub(crate) fn with_prefix(map: M, prefix: &impl NamePrefix<K>) -> Self {
        Self { map, range: NameRange::with_prefix(prefix.to_prefix()), names: PhantomData }
    }

    /// Takes at most the first `limit` entries, which are the last ones with [`rev`](Self::rev).
    pub fn limit(mut self, limit: usize) -> Self {
        self.range.limit = limit;
        self
    }

    /// Iterates in reverse, starting from the greatest name.
    pub fn rev(mut self) -> Self {
        self.range.is_reversed = true;
        self
    }

    /// Takes only the names that are greater than this one, for the next page.
    pub fn after(mut self, name: impl AsName<K>) -> Self {
        self.range.from = self.range.from.max(Some(NameRange::name_after(&name.to_name())));
        self
    }

    /// Takes only the names that are less than this one, for the next page with [`rev`](Self::rev).
    pub fn before(mut self, name: impl AsName<K>) -> Self {
        self.range.to = self.range.to.into_iter().chain([name.to_name()]).min();
        self
    }
}

impl<K> NameBounds<K> for RangeFull {
    fn start_name(&self) -> Bound<String> {
        Bound::Unbounded
    }

    fn end_name(&self) -> Bound<String> {
        Bound::Unbounded
    }
}

macro_rules! name_bounds {
    ($($range:ty),*) => {$(
        impl<K, T: AsName<K>> NameBounds<K> for $range {
            fn start_name(&self) -> Bound<String> {
                self.start_bound().map(T::to_name)
            }

            fn end_name(&self) -> Bound<String> {
                self.end_bound().map(T::to_name)
            }
        }
    )*};
}

name_bounds! {
    Range<T>, RangeInclusive<T>, RangeFrom<T>, RangeTo<T>, RangeToInclusive<T>, (Bound<T>, Bound<T>)
}
