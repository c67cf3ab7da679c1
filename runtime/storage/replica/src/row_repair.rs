//! Row repair: drives the [repair of the store](tidings_store::Store::repair), and fetches the pages that it needs.
//!
//! ```text
//!   corruption ─▶ step ─┬─ copied ───────────────────────────────▶ next step
//!                   ├─ needs rows ─▶ a page of any peer ─────▶ next step
//!                   └─ replaced
//! ```
//!
//! Meanwhile the replica stores entries, applies them and votes as usual, because its log is intact. The store decides
//! whether a page is new enough.

use std::time::Duration;

use tidings_log::page_file::STORE_PATH;
use tidings_log::{CorruptedPart, RepairProgress, RepairRecord};
use tidings_state_machine::StateMachine;
use tidings_store::{ExportedPage, MissingRows, RepairStep, TableKey, UsedTables};
use tidings_types::id::NodeId;
use tidings_types::seam::TurnTime;
use tidings_types::store::Table;

use crate::interface::{DiskTask, Output, RowSource};
use crate::repair::CopySearch;
use crate::repair_wire::{Answer, RepairReply, Wanted};

/// The pause after a step that has failed, and between the tries of rows that the own file cannot provide.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The most bytes of a key that the description of rows shows.
const SHOWN_KEY_BYTES_MAX: usize = 64;

/// The repair of one replica's store. One step runs at a time.
pub(crate) struct RowRepair {
    phase: Phase,
    search: CopySearch,
    /// The page of a peer, until a step takes it.
    page: Option<ExportedPage>,
    /// The rows that the search is for.
    missing: Option<CorruptedPart>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The next step starts at this time, or as soon as there is a page.
    Waiting {
        until: Duration,
    },
    Running,
}

impl RowRepair {
    /// `first_id` is for [`CopySearch::new`].
    pub(crate) const fn new(first_id: u64) -> Self {
        Self { phase: Phase::Idle, search: CopySearch::new(first_id), page: None, missing: None }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Begins a repair, unless one is under way.
    pub(crate) fn begin(&mut self) {
        if self.is_idle() {
            self.phase = Phase::Waiting { until: Duration::ZERO };
        }
    }

    /// Starts the next step or sends the next request, if one is due.
    pub(crate) fn settle(
        &mut self,
        now: Duration,
        peers: &[NodeId],
        state: &StateMachine,
        record: &RepairRecord,
        out: &mut Vec<Output>,
    ) {
        let Phase::Waiting { until } = self.phase else { return };
        if self.page.is_some() || now >= until {
            self.phase = Phase::Running;
            let has_no_copy = self.search.failure().is_some_and(|silent| silent.is_empty());
            let source = match self.page.take() {
                Some(page) => RowSource::Peer(page),
                None if has_no_copy => {
                    used_tables(state).map_or(RowSource::OwnFile, RowSource::NoCopy)
                }
                None => RowSource::OwnFile,
            };
            return out.push(Output::Run(DiskTask::RepairStore(source)));
        }
        self.search.poll(now, peers, out);
        if let Some((rows, silent)) = self.missing.as_ref().zip(self.search.failure()) {
            record.update(rows, RepairProgress::NoCopy { silent });
        }
    }

    /// Takes the page in a reply, if the reply is for this repair.
    pub(crate) fn replied(&mut self, now: Duration, from: NodeId, reply: &RepairReply) {
        let Some(Answer::Rows(page)) = self.search.replied(now, from, reply) else { return };
        match ExportedPage::decode(page) {
            Ok(page) => self.page = Some(page),
            Err(malformed) => tracing::warn!(%from, %malformed, "invalid message dropped"),
        }
    }

    /// Takes the result of a step. `state` has the names of the tables.
    pub(crate) fn stepped(
        &mut self,
        step: Option<RepairStep>,
        state: &StateMachine,
        record: &RepairRecord,
        now: TurnTime,
    ) {
        let missing = match &step {
            Some(RepairStep::Needs(rows)) => Some(rows),
            _ => None,
        };
        self.search.want(missing.map(|rows| Wanted::Rows { start: rows.start.clone() }));
        let missing = missing.map(|rows| CorruptedPart::Rows(describe(rows, state)));
        if let Some(earlier) = self.missing.take_if(|earlier| Some(&*earlier) != missing.as_ref()) {
            record.cancel(&earlier);
        }
        self.missing = missing;

        let file = CorruptedPart::File(STORE_PATH.to_owned());
        let pause = match step {
            Some(RepairStep::Copied) => Duration::ZERO,
            Some(RepairStep::Needs(_)) | None => RETRY_AFTER,
            Some(RepairStep::Intact) => {
                record.cancel(&file);
                return self.end();
            }
            Some(RepairStep::Replaced) => {
                record.finish(file, now.wall_ms);
                return self.end();
            }
        };
        record.update(&file, RepairProgress::Running);
        self.phase = Phase::Waiting { until: now.mono + pause };
    }

    fn end(&mut self) {
        self.phase = Phase::Idle;
        self.page = None;
    }
}

/// The tables that have rows according to the totals of the state. `None` during a move, whose rows come before their
/// totals.
fn used_tables(state: &StateMachine) -> Option<UsedTables> {
    state.moves().check_no_move().ok()?;
    let mut tables = Vec::new();
    for group in state.groups().all() {
        let totals = group.state.unwrap_or_default();
        let counts = [
            (Table::State(group.id), totals.n_keys),
            (Table::Timers(group.id), totals.n_timers),
            (Table::Steps(group.id), state.steps().disk_bytes(group.id)),
            (Table::Entries(group.id), totals.n_entries),
            (Table::Replies(group.id), state.requests().reply_bytes(group.id)),
            (Table::DeadLetters(group.id), group.n_dead as u64),
            (Table::Asks(group.id), state.asks().n_kept(group.id)),
        ];
        tables.extend(counts.into_iter().filter(|&(_, n_rows)| n_rows > 0).map(|(table, _)| table));
    }
    for &topic in state.scheduled().topics().keys() {
        tables.extend([Table::Scheduled(topic), Table::ScheduledIds(topic)]);
    }
    Some(UsedTables { applied: state.applied(), tables })
}

/// Names rows for an operator, such as `the rows after key "ann" of the state of carts and before key "bob" of …`.
fn describe(rows: &MissingRows, state: &StateMachine) -> String {
    let place = |row: &TableKey| format!("{} of {}", row_name(row), table_name(row.table, state));
    match (rows.after(), &rows.before) {
        (Some(after), Some(before)) => {
            format!("the rows after {} and before {}", place(&after), place(before))
        }
        (Some(after), None) => format!("the rows after {}, and all later tables", place(&after)),
        (None, Some(before)) => format!("all rows before {}", place(before)),
        (None, None) => "all rows of the store".to_owned(),
    }
}

/// Names a row by the key to which it belongs. Viewers and log lines get this text, so it has no other part of the
/// row's store key, such as the name of an entry.
fn row_name(row: &TableKey) -> String {
    let key = match row.table {
        Table::State(_) => Some(&*row.key),
        Table::Entries(_) => key_of_entry(&row.key),
        _ => None,
    };
    let Some(key) = key else { return "a row".to_owned() };
    match key.split_at_checked(SHOWN_KEY_BYTES_MAX) {
        Some((start, rest)) if !rest.is_empty() => format!("key \"{}…\"", start.escape_ascii()),
        _ => format!("key \"{}\"", key.escape_ascii()),
    }
}

/// The key in the [store key](tidings_types::layout::entries::store_key) of an entry.
fn key_of_entry(store_key: &[u8]) -> Option<&[u8]> {
    let (length, rest) = store_key.split_first_chunk::<2>()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}

fn table_name(table: Table, state: &StateMachine) -> String {
    let group = |id| state.group_by_id(id).map_or_else(|| id.to_string(), |it| it.name.to_string());
    let topic = |id| state.topic_name(id).map_or_else(|| id.to_string(), ToString::to_string);
    match table {
        Table::State(id) => format!("the state of {}", group(id)),
        Table::Timers(id) => format!("the timers of {}", group(id)),
        Table::Steps(id) => format!("the steps of {}", group(id)),
        Table::Replies(id) => format!("the replies of {}", group(id)),
        Table::DeadLetters(id) => format!("the dead letters of {}", group(id)),
        Table::Entries(id) => format!("the entries of {}", group(id)),
        Table::Asks(id) => format!("the asks of {}", group(id)),
        Table::Scheduled(id) => format!("the scheduled events of {}", topic(id)),
        Table::ScheduledIds(id) => format!("the ids of the scheduled events of {}", topic(id)),
        Table::Move(_) => "a move between cells".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::GroupId;
    use tidings_types::layout::entries::store_key;

    use super::*;

    #[test]
    fn the_name_of_a_row_has_only_the_start_of_its_key() {
        let group = GroupId::new(1);
        let name = |table, key| row_name(&TableKey { table, key });
        assert_eq!(name(Table::Entries(group), store_key(b"ann", "cards", b"4711")), "key \"ann\"");
        assert_eq!(name(Table::Timers(group), "ann".into()), "a row");
        let start = "k".repeat(SHOWN_KEY_BYTES_MAX);
        let long = format!("{start}k");
        assert_eq!(name(Table::State(group), long.into()), format!("key \"{start}…\""));
    }
}
