//! The work that follows a run's end, in slices that fit an ack: cancelling its children, and deleting it.

use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::workflow::{
    EXPIRY_TIMER, Expiry, Retention, Run, TOMBSTONE_KEPT_MS, UNRECEIVED_PREFIX, journal_prefix,
    padded, token,
};

use crate::changes::Children;
use crate::error::{Result, unreadable};
use crate::journal::{Journal, read_value};
use crate::runs::{CANCELLED_KEYS_MAX, Runs};
use crate::table::{COUNTS, EXPIRIES, FAILED, OTHER_RUNS, PAGES};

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

impl Runs<'_> {
    /// Whether the key remembers an earlier run.
    pub(crate) async fn has_history(&self) -> Result<bool> {
        Ok(EXPIRIES.n_stored(self.view()).await? > 0)
    }

    pub(crate) fn retention_of(&self, run: &Run) -> Retention {
        self.cx.find_spec(&run.workflow).map(|spec| spec.retention).unwrap_or_default()
    }

    /// Whether a run is still stored only for operators, so that its ID names the next run.
    pub(crate) fn has_released_id(&self, run: &Run) -> bool {
        let keep_for_ms = self.retention_of(run).keep_for_ms;
        run.finished_ms.is_some_and(|finished_ms| finished_ms + keep_for_ms <= self.cx.now_ms)
    }

    pub(crate) async fn add_expiry(&mut self, run: &Run, expiry: Expiry, due_ms: u64) -> Result {
        if expiry == Expiry::Run
            && self.has_signal_types()
            && let Some((name, Expiry::Tombstone)) = EXPIRIES.last_stored(self.view()).await?
        {
            EXPIRIES.remove(&mut self.changes.entries, name);
        }
        let name = ExpiryName { due_ms, run_token: &token(&run.id), generation: run.generation };
        self.store_expiry(&name, expiry);
        self.fire_by(EXPIRY_TIMER, due_ms);
        Ok(())
    }

    /// Deletes what is due, and sets the timer for the rest.
    pub(crate) async fn expire(&mut self, now_ms: u64) -> Result {
        let tombstone_ms = now_ms + TOMBSTONE_KEPT_MS;
        let mut tombstone = None;
        let mut n_left = SLICE_ENTRIES;
        let mut expiries = EXPIRIES.cursor();
        while let Some((text, expiry)) = expiries.next(self.view()).await? {
            let name = ExpiryName::parse(&text)?;
            let is_done = match expiry {
                _ if name.due_ms > now_ms => false,
                Expiry::Children { n_cancelled } => {
                    self.cancel_children(&name, n_cancelled).await?
                }
                _ => self.delete(&name, expiry, &mut n_left).await?,
            };
            if !is_done {
                self.set_timer(EXPIRY_TIMER, Some(name.due_ms.max(now_ms)));
                return Ok(());
            }
            if expiry == Expiry::Run {
                tombstone = Some(ExpiryName { due_ms: tombstone_ms, ..name }.text());
            }
        }
        let mut counts = COUNTS.cursor_in(NameRange::with_prefix(UNRECEIVED_PREFIX.to_owned()));
        while let Some((name, _)) = counts.next_entry(self.view()).await? {
            COUNTS.remove(&mut self.changes.entries, name);
        }
        if let Some(name) = tombstone
            && self.has_signal_types()
        {
            EXPIRIES.insert(&mut self.changes.entries, name, &Expiry::Tombstone);
            self.set_timer(EXPIRY_TIMER, Some(tombstone_ms));
        }
        Ok(())
    }

    /// Deletes a finished run early, with checkpoints, because a new run is about to use the same names.
    pub(crate) async fn make_way(&mut self, run_token: &str) -> Result {
        self.changes.is_partial = true;
        let mut n_left = SLICE_ENTRIES;
        let mut expiries = EXPIRIES.cursor();
        while let Some((text, expiry)) = expiries.next(self.view()).await? {
            let name = ExpiryName::parse(&text)?;
            if name.run_token == run_token && !self.delete(&name, expiry, &mut n_left).await? {
                return Ok(());
            }
        }
        // Even without its expiry, the run must go, or its start would return forever.
        OTHER_RUNS.remove(&mut self.changes.entries, run_token);
        Ok(())
    }

    /// Cancels the next slice of a finished run's children. Returns whether it was the last.
    async fn cancel_children(&mut self, name: &ExpiryName<'_>, n_cancelled: usize) -> Result<bool> {
        let end = n_cancelled + CANCELLED_KEYS_MAX;
        let mut n_keys = 0;
        if let Some(run) = self.other_run(name.run_token).await? {
            for ask in Journal::read(self.view(), &run).await?.unanswered {
                let (Some(service), Some(token), Some(keys)) = (ask.service, ask.token, ask.keys)
                else {
                    continue;
                };
                let json = read_value(self.view(), &run, keys).await?;
                let all: Vec<String> =
                    serde_json::from_str(&json).map_err(|error| unreadable(&ask.name, error))?;
                let n_before = n_keys;
                n_keys += all.len();
                let keys = all
                    .into_iter()
                    .take(end - n_before)
                    .skip(n_cancelled.saturating_sub(n_before))
                    .collect();
                self.changes.cancelled.push(Children { service, token, keys });
                if n_keys > end {
                    self.store_expiry(name, Expiry::Children { n_cancelled: end });
                    return Ok(false);
                }
            }
        }
        EXPIRIES.remove(&mut self.changes.entries, name.text());
        Ok(true)
    }

    fn store_expiry(&mut self, name: &ExpiryName<'_>, expiry: Expiry) {
        let is_new_kind = matches!(expiry, Expiry::Children { .. });
        EXPIRIES.insert_versioned(&mut self.changes.entries, name.text(), &expiry, is_new_kind);
    }

    /// Deletes an expiry and what it stands for. Returns `false` if that has more than `n_left` entries.
    async fn delete(
        &mut self,
        name: &ExpiryName<'_>,
        expiry: Expiry,
        n_left: &mut usize,
    ) -> Result<bool> {
        let prefix = journal_prefix(name.run_token, name.generation);
        let mut journal = PAGES.cursor_in(NameRange::with_prefix(prefix));
        while expiry != Expiry::Tombstone
            && *n_left > 0
            && let Some((entry, _)) = journal.next_entry(self.view()).await?
        {
            PAGES.remove(&mut self.changes.entries, entry);
            *n_left -= 1;
        }
        if *n_left < RUN_ENTRIES {
            return Ok(false);
        }
        *n_left -= RUN_ENTRIES;
        if expiry == Expiry::Run {
            OTHER_RUNS.remove(&mut self.changes.entries, name.run_token);
            FAILED.remove(&mut self.changes.entries, name.run_token);
        }
        EXPIRIES.remove(&mut self.changes.entries, name.text());
        Ok(true)
    }

    fn has_signal_types(&self) -> bool {
        self.cx.specs.iter().any(|spec| !spec.signals.is_empty())
    }
}

impl<'a> ExpiryName<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        if let Some((due_ms, rest)) = text.split_once('/')
            && let Some((run_token, generation)) = rest.split_once('/')
            && let (Ok(due_ms), Ok(generation)) = (due_ms.parse(), generation.parse())
        {
            return Ok(Self { due_ms, run_token, generation });
        }
        Err(unreadable(text, "its name is invalid"))
    }

    fn text(&self) -> String {
        format!("{}/{}/{}", padded(self.due_ms), self.run_token, padded(self.generation))
    }
}
