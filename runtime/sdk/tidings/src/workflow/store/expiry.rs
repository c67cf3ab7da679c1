//! Deletes finished runs and old journals, in slices that fit an ack.

use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::workflow::{
    EXPIRY_MAP, EXPIRY_TIMER, Expiry, JOURNAL_MAP, Run, TOMBSTONE_KEPT_MS, journal_prefix, padded,
    token,
};

use super::RunStore;
use crate::failure::Handled;
use crate::workflow::table::{Table, corrupted};

/// The entries that one event deletes.
const SLICE_ENTRIES: usize = 500;
/// A finished run has an entry in each of the run, failure and expiry maps.
const RUN_ENTRIES: usize = 3;

/// The parts of an expiry's name.
struct ExpiryName<'a> {
    due_ms: u64,
    run_token: &'a str,
    generation: u64,
}

impl RunStore {
    /// Whether the key remembers an earlier run.
    pub(crate) async fn has_history(&self) -> Handled<bool> {
        Ok(self.expiries().raw.len().await? > 0)
    }

    pub(crate) async fn add_expiry(&mut self, run: &Run, expiry: Expiry, due_ms: u64) -> Handled {
        if expiry == Expiry::Run
            && self.has_signal_types()
            && let Some((name, Expiry::Tombstone)) = self.expiries().last().await?
        {
            self.expiries().remove(name);
        }
        let name = ExpiryName { due_ms, run_token: &token(&run.id), generation: run.generation };
        self.expiries().insert(name.text(), &expiry);
        self.fire_by(EXPIRY_TIMER, due_ms);
        Ok(())
    }

    /// Deletes what is due, and sets the timer for the rest.
    pub(crate) async fn expire(&mut self, now_ms: u64) -> Handled {
        let journal = self.cx.raw_map(JOURNAL_MAP);
        let tombstone_ms = now_ms + TOMBSTONE_KEPT_MS;
        let mut tombstone = None;
        let mut n_left = SLICE_ENTRIES;
        let mut expiries = self.expiries().cursor();
        while let Some((text, expiry)) = expiries.next().await? {
            let name = ExpiryName::parse(&text).ok_or_else(|| corrupted(&text, "invalid name"))?;
            let is_due = name.due_ms <= now_ms;
            if is_due && expiry != Expiry::Tombstone {
                let range = NameRange::with_prefix(journal_prefix(name.run_token, name.generation));
                for (entry, _) in journal.scan(NameRange { limit: n_left, ..range }).await? {
                    journal.set(entry, None);
                    n_left -= 1;
                }
            }
            if !is_due || n_left < RUN_ENTRIES {
                self.set_timer(EXPIRY_TIMER, Some(name.due_ms.max(now_ms)));
                return Ok(());
            }
            n_left -= RUN_ENTRIES;
            if expiry == Expiry::Run {
                self.others().remove(name.run_token);
                self.failed().remove(name.run_token);
                tombstone = Some(ExpiryName { due_ms: tombstone_ms, ..name }.text());
            }
            self.expiries().remove(text);
        }
        if let Some(name) = tombstone.filter(|_| self.has_signal_types()) {
            self.expiries().insert(name, &Expiry::Tombstone);
            self.set_timer(EXPIRY_TIMER, Some(tombstone_ms));
        }
        Ok(())
    }

    fn has_signal_types(&self) -> bool {
        self.specs.iter().any(|spec| !spec.signals.is_empty())
    }

    fn expiries(&self) -> Table<Expiry> {
        Table::new(self.cx.raw_map(EXPIRY_MAP))
    }
}

impl<'a> ExpiryName<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (due_ms, rest) = text.split_once('/')?;
        let (run_token, generation) = rest.split_once('/')?;
        Some(Self { due_ms: due_ms.parse().ok()?, run_token, generation: generation.parse().ok()? })
    }

    fn text(&self) -> String {
        format!("{}/{}/{}", padded(self.due_ms), self.run_token, padded(self.generation))
    }
}
