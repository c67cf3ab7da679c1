//! Searches the store for a page of runs, with a limit on the rows and entries that one request reads.
//!
//! A row has its key's timers and map sizes, so most keys that cannot match cost no further read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tidings_api::RunStatus;
use tidings_node::error::ReadError;
use tidings_node::runs::backlog::Backlog;
use tidings_node::runs::status::{KeyView, RunView};
use tidings_node::runs::stored::KeyStore;
use tidings_store::Store;
use tidings_types::id::GroupId;
use tidings_types::layout::row::Row;
use tidings_types::store::{KeyRange, Table, successor};
use tidings_types::workflow::{
    FAILED_MAP, QUEUE_MAP, QueuedRun, RUNS_MAP, Run, RunState, RunTotals, WAKE_TIMER, padded,
};

use crate::admin::unreadable;

/// One request makes this many scans, each with these limits.
const SCANS_MAX: usize = 64;
const SCAN_ROWS: usize = 1_024;
const SCAN_BYTES: usize = 1 << 20;
/// The runs that one request reads, matching or not.
const READ_RUNS_MAX: usize = 5_000;

/// Selects a page of runs.
#[derive(Clone, Debug, Default)]
pub struct RunFilter {
    /// Empty for all statuses.
    pub statuses: Vec<RunStatus>,
    pub workflow: Option<String>,
    pub prefix: String,
    pub key: Option<String>,
    pub cursor: RunCursor,
    /// The most runs on the page, at least 1.
    pub limit: usize,
}

/// The position at which a list continues.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunCursor {
    key: Bytes,
    section: Section,
    /// The first name in that section.
    name: String,
}

/// The order of one key's runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Section {
    #[default]
    Open,
    Queued,
    Unstored,
    Finished,
}

pub(super) struct Search {
    pub(super) group: GroupId,
    pub(super) totals: RunTotals,
    pub(super) filter: RunFilter,
    pub(super) backlog: Backlog,
    pub(super) now_ms: u64,
}

#[derive(Default)]
pub(super) struct Page {
    pub(super) views: Vec<RunView>,
    /// The views whose wake timer has fired without a known event. They need another look, and may not match.
    pub(super) lacking_wake_event: BTreeSet<usize>,
    pub(super) next: Option<RunCursor>,
    n_read: usize,
}

impl RunFilter {
    pub(super) fn has_status(&self, status: &RunStatus) -> bool {
        self.statuses.is_empty() || self.statuses.contains(status)
    }

    fn has_any(&self, statuses: &[RunStatus]) -> bool {
        statuses.iter().any(|status| self.has_status(status))
    }

    fn has_workflow(&self, workflow: &str) -> bool {
        self.workflow.as_ref().is_none_or(|wanted| wanted == workflow)
    }

    fn wants_open(&self, totals: RunTotals) -> bool {
        let is_open = |it: &RunStatus| !it.is_finished() && *it != RunStatus::Queued;
        totals.n_open > 0 && (self.statuses.is_empty() || self.statuses.iter().any(is_open))
    }

    fn wants_queued(&self, totals: RunTotals) -> bool {
        totals.n_queued > 0 && self.has_any(&[RunStatus::Queued, RunStatus::Cancelling])
    }

    /// The map that lists the wanted finished runs, if there can be any.
    fn finished_map(&self, totals: RunTotals) -> Option<&'static str> {
        if totals.n_finished > 0 && self.has_any(&[RunStatus::Completed, RunStatus::Cancelled]) {
            Some(RUNS_MAP)
        } else if totals.n_failed > 0 && self.has_status(&RunStatus::Failed) {
            Some(FAILED_MAP)
        } else {
            None
        }
    }

    /// The first name that this page may have in a key's section. `None` if an earlier page has covered the section.
    fn start_of(&self, key: &Bytes, section: Section) -> Option<&str> {
        if *key != self.cursor.key || section > self.cursor.section {
            return Some("");
        }
        (section == self.cursor.section).then_some(self.cursor.name.as_str())
    }
}

impl Search {
    pub(super) fn run(&self, store: &Store) -> Result<Page, ReadError> {
        let Self { filter, group, .. } = self;
        let mut range = KeyRange::with_prefix(filter.prefix.clone().into());
        let mut page = Page::default();
        if let Some(key) = &filter.key {
            if !range.contains(key.as_bytes()) {
                return Ok(page);
            }
            range = KeyRange { start: key.clone().into(), end: Some(successor(key.as_bytes())) };
        }
        range.start = range.start.max(filter.cursor.key.clone());
        // The totals can show that no key matches.
        let needs_rows = !self.backlog.by_key.is_empty()
            || filter.wants_open(self.totals)
            || filter.wants_queued(self.totals)
            || filter.finished_map(self.totals).is_some();
        if !needs_rows {
            return Ok(page);
        }
        for _ in 0..SCANS_MAX {
            let read = store.scan(Table::State(*group), &range, SCAN_ROWS, SCAN_BYTES);
            let scanned = read.map_err(unreadable)?.value;
            let next =
                scanned.rows.last().filter(|_| scanned.has_more).map(|(key, _)| successor(key));
            let covered = KeyRange {
                start: range.start.clone(),
                end: next.clone().or_else(|| range.end.clone()),
            };
            let mut rows: BTreeMap<Bytes, Bytes> = scanned.rows.into_iter().collect();
            let busy_keys = self.backlog.by_key.range(covered.start.clone()..).map(|(key, _)| key);
            for key in busy_keys.take_while(|key| covered.contains(key)) {
                rows.entry(key.clone()).or_default();
            }
            for (key, row) in rows {
                self.add_key(KeyStore { store, group: *group, key: &key }, row, &mut page)?;
                if page.next.is_some() {
                    return Ok(page);
                }
            }
            let Some(next) = next else { return Ok(page) };
            range.start = next;
        }
        page.next = Some(RunCursor { key: range.start, ..RunCursor::default() });
        Ok(page)
    }

    fn add_key(&self, store: KeyStore<'_>, row: Bytes, page: &mut Page) -> Result<(), ReadError> {
        let filter = &self.filter;
        let key = store.key;
        let events = self.backlog.of_key(key);
        let totals = RunTotals::of(&Row::maps_in(row.clone()).map_err(unreadable)?);
        let timers = Row::timers_in(row).map_err(unreadable)?;
        let is_due = timers.iter().any(|it| it.name == WAKE_TIMER && it.due_ms <= self.now_ms);
        let wants_open = filter.wants_open(totals)
            && (is_due || filter.has_any(&[RunStatus::Waiting, RunStatus::Cancelling]));
        let finished_map = filter.finished_map(totals);
        if events.is_empty()
            && !wants_open
            && !filter.wants_queued(totals)
            && finished_map.is_none()
        {
            return Ok(());
        }
        let runs = store.runs(None)?;
        let key_view = KeyView { runs: &runs, events };
        if let Some(open) = &runs.open
            && filter.start_of(key, Section::Open).is_some()
            && self.admit(page, key, Section::Open, "")
        {
            let view = key_view.stored(open);
            if is_due
                && view.activation.is_none()
                && !self.backlog.is_partial()
                && filter.has_workflow(&open.workflow)
                && store.has_wake_timer_fired(&runs)?
            {
                page.lacking_wake_event.insert(page.views.len());
                page.views.push(view);
            } else {
                self.push_if_wanted(page, view);
            }
        }
        // Adds a stored run, and says whether the page goes on.
        let add = |page: &mut Page, section: Section, name: &str, run: Option<Run>| {
            let has_space = self.admit(page, key, section, name);
            if has_space
                && let Some(run) = run
                && (run.state == RunState::Queued) == (section == Section::Queued)
                && runs.with_id(&run.id).is_none()
            {
                self.push_if_wanted(page, key_view.stored(&run));
            }
            has_space
        };
        if filter.wants_queued(totals)
            && let Some(from) = filter.start_of(key, Section::Queued)
        {
            store.scan(QUEUE_MAP, "", from, &mut |name, queued: QueuedRun| {
                Ok(add(page, Section::Queued, name, store.run(&queued.run)?))
            })?;
        }
        self.add_unstored(store, key_view, page)?;
        match (finished_map, filter.start_of(key, Section::Finished)) {
            (Some(RUNS_MAP), Some(from)) => store.scan(RUNS_MAP, "", from, &mut |name, run| {
                Ok(add(page, Section::Finished, name, Some(run)))
            }),
            (Some(map), Some(from)) => store.scan(map, "", from, &mut |name, _: IgnoredAny| {
                Ok(add(page, Section::Finished, name, store.run(name)?))
            }),
            _ => Ok(()),
        }
    }

    /// Adds the runs that exist only as their start events.
    fn add_unstored(
        &self,
        store: KeyStore<'_>,
        key_view: KeyView<'_>,
        page: &mut Page,
    ) -> Result<(), ReadError> {
        let Some(from) = self.filter.start_of(store.key, Section::Unstored) else { return Ok(()) };
        let mut seen = BTreeSet::new();
        let starts = key_view.starts().filter(|start| seen.insert(&start.id));
        let starts: BTreeMap<_, _> = starts
            .map(|it| (format!("{}@{}", it.topic, padded(it.at.offset.get())), &it.id))
            .collect();
        for (name, id) in starts.range(from.to_owned()..) {
            if !self.admit(page, store.key, Section::Unstored, name) {
                break;
            }
            if key_view.runs.with_id(id).is_none()
                && store.runs(Some(id))?.other.is_none()
                && let Some(view) = key_view.find(id)
            {
                self.push_if_wanted(page, view);
            }
        }
        Ok(())
    }

    /// Counts a run against the page's limits. If the page is full, the next one begins with that run.
    fn admit(&self, page: &mut Page, key: &Bytes, section: Section, name: &str) -> bool {
        if page.next.is_none()
            && (page.views.len() >= self.filter.limit || page.n_read >= READ_RUNS_MAX)
        {
            page.next = Some(RunCursor { key: key.clone(), section, name: name.to_owned() });
        }
        page.n_read += 1;
        page.next.is_none()
    }

    fn push_if_wanted(&self, page: &mut Page, view: RunView) {
        if self.filter.has_status(&view.info.status)
            && self.filter.has_workflow(&view.info.workflow)
        {
            page.views.push(view);
        }
    }
}
