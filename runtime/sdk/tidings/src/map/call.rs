//! The entries of a key during one handler call, which all maps that it has opened share.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use tidings_core::worker_batches::entry_view::EntryView;
use tidings_types::layout::entries::EntryWrites;

use crate::failure::{Failure, Handled};
use crate::map::UnreadableEntry;
use crate::stored::UnknownFields;

/// The entries in the context of a call. Nothing is allocated or locked until the handler opens a map.
#[derive(Debug)]
pub(crate) struct LazyEntries {
    /// The view, until the first map takes it.
    unopened: Mutex<EntryView>,
    opened: OnceLock<CallEntries>,
}

/// The entries of the running call; empty once it has ended. A map shares them instead of borrowing the context, so
/// that a handler can hold several maps and emit meanwhile. The lock is never held during a read.
#[derive(Clone, Debug)]
pub(crate) struct CallEntries(Arc<Mutex<Option<EntryWork>>>);

/// What a call has done with entries.
#[derive(Debug, Default)]
pub(crate) struct EntryWork {
    pub(crate) view: EntryView,
    /// The unknown fields of the entries that the call has read, by map and name.
    pub(super) unknown: BTreeMap<&'static str, BTreeMap<String, UnknownFields>>,
    /// The names of those fields that have a value.
    pub(crate) kept_fields: BTreeSet<String>,
    pub(crate) problems: EntryProblems,
}

/// The first problem of each kind. Each fails the call, even if the handler has swallowed its error.
#[derive(Debug, Default)]
pub(crate) struct EntryProblems {
    pub(crate) unreadable: Option<UnreadableEntry>,
    pub(super) failed_read: Option<String>,
    pub(super) unstorable: Option<String>,
}

impl LazyEntries {
    pub(crate) const fn begin(view: EntryView) -> Self {
        Self { unopened: Mutex::new(view), opened: OnceLock::new() }
    }

    /// The entries for a map.
    pub(crate) fn open(&self) -> CallEntries {
        let begin = || {
            let mut view = self.unopened.lock();
            CallEntries::begin(mem::take(&mut *view))
        };
        self.opened.get_or_init(begin).clone()
    }

    /// Empties all maps of the key.
    pub(crate) fn clear_all(&mut self) {
        if let Some(opened) = self.opened.get() {
            opened.clear_all();
        } else {
            self.unopened().clear_all();
        }
    }

    /// Ends the call, and moves its view into `view`. Returns the rest of its work, if it has opened a map.
    pub(crate) fn end(&mut self, view: &mut EntryView) -> Option<EntryWork> {
        let Some(opened) = self.opened.take() else {
            mem::swap(view, self.unopened());
            return None;
        };
        let mut work = opened.end();
        mem::swap(view, &mut work.view);
        Some(work)
    }

    fn unopened(&mut self) -> &mut EntryView {
        self.unopened.get_mut()
    }
}

impl CallEntries {
    fn begin(view: EntryView) -> Self {
        Self(Arc::new(Mutex::new(Some(EntryWork { view, ..EntryWork::default() }))))
    }

    /// Ends the call. A map that has outlived it panics from now on, because its writes would be lost.
    fn end(&self) -> EntryWork {
        self.lock().take().expect("a call ends once")
    }

    /// Whether a read has failed, or has found an unreadable entry.
    pub(crate) fn has_failed_read(&self) -> bool {
        self.with(|work| work.problems.failed_read.is_some() || work.problems.unreadable.is_some())
    }

    /// Sets and removes entries that need no checks.
    pub(crate) fn write(&self, writes: &EntryWrites) {
        self.with(|work| {
            for (map, of_map) in &writes.maps {
                for (name, entry) in &of_map.entries {
                    work.view.set(map, name.clone(), entry.clone());
                }
            }
        });
    }

    fn clear_all(&self) {
        self.with(|work| {
            work.view.clear_all();
            work.unknown.clear();
        });
    }

    pub(super) fn with<T>(&self, action: impl FnOnce(&mut EntryWork) -> T) -> T {
        action(self.lock().as_mut().expect("a map serves only the handler call that has opened it"))
    }

    fn lock(&self) -> MutexGuard<'_, Option<EntryWork>> {
        self.0.lock()
    }
}

impl EntryProblems {
    /// The result of a call whose entries were all readable, and whose handler has returned `handled`.
    pub(crate) fn overrule<T>(self, handled: Handled<T>) -> Handled<T> {
        if let Some(reason) = self.failed_read {
            return Err(Failure::unavailable(reason));
        }
        let value = handled?;
        self.unstorable.map_or(Ok(value), |reason| Err(Failure::unstorable(reason)))
    }
}
