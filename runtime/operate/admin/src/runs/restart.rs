//! Restarts a finished run: decides which of its records stay, and sends that request to its key.

use tidings_api::{AuditRecord, OperationInfo, RestartRunRequest, RestartedRunInfo, RunSelector};
use tidings_node::error::ReadError;
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::runs::stored::KeyStore;
use tidings_store::Store;
use tidings_types::leader_request::{CancelRuns, LeaderRequest};
use tidings_types::name::GroupName;
use tidings_types::workflow::{
    JOURNAL_MAP, Operation, Outcome, Record, Restart, Run, RunState, SIGNAL_BYTES_MAX, Value,
    journal_prefix, token,
};

use super::timeline::{outline, size_of_value};
use super::{Found, Runs, no_run};
use crate::error::{FindError, StateError};
use crate::keyed_state::checked_key;
use crate::rpcs::cells::RestartRun;

/// The operations that a response lists.
const LISTED_MAX: usize = 1_000;
/// What a buffered signal takes besides its payload.
const SIGNAL_OVERHEAD_BYTES: usize = 512;

/// What a restart needs to know about a record.
struct Done {
    info: OperationInfo,
    kind: Operation,
    /// Whether the function saw it fail or be cancelled.
    is_failure: bool,
    /// Whether it ended by itself.
    has_run: bool,
    /// A `select`'s winner.
    winner: Option<String>,
    /// The size of its signal in a buffer; 0 without one.
    signal_bytes: usize,
}

impl Runs<'_> {
    /// Starts a new run that replays a finished run's first operations.
    ///
    /// # Errors
    /// If the service, the run or the operation does not exist, if the restart is unsafe, or if a read or the command
    /// fails.
    pub async fn restart(
        self,
        name: &GroupName,
        request: RestartRunRequest,
        audit: Option<AuditRecord>,
    ) -> Result<RestartedRunInfo, StateError> {
        let here = self.restart_here(name, &request).await;
        let rpc = RestartRun { group: name.clone(), request, audit };
        self.admin.cells().or_call_owner(here, CellCall::once, &rpc).await
    }

    pub(crate) async fn restart_here(
        self,
        name: &GroupName,
        request: &RestartRunRequest,
    ) -> Result<RestartedRunInfo, StateError> {
        let selector = RunSelector { key: request.key.clone(), id: request.id.clone() };
        let Found { view, run, .. } =
            self.find(name, &selector).await?.ok_or_else(|| no_run(name, &selector))?;
        let id = view.info.id;
        let refused = |reason: String| StateError::NotRestarted { id: id.clone(), reason };
        let Some(run) = run.filter(|run| run.finished_ms.is_some()) else {
            return Err(refused(if view.info.status.is_finished() {
                "its start event is a dead letter; redrive that instead".to_owned()
            } else {
                format!("it is still {}; cancel it first, or let it finish", view.info.status)
            }));
        };
        // Otherwise, a repeated command would restart the run that the first one has started.
        if request.id.is_none() && run.state == RunState::Completed {
            return Err(refused(
                "it has completed; to repeat its effects, name it by its ID".to_owned(),
            ));
        }
        let group = self.admin.groups().find(name).await?.id;
        let key = checked_key(&request.key)?;
        let read_key = key.clone();
        let read = move |store: &Store| {
            let store = KeyStore { store, group, key: &read_key };
            Ok((successor(store, &run.id)?, read_journal(store, &run)?))
        };
        let (successor, mut journal) = self.admin.reader.read_store(read).await?;
        if let Some(new_id) = successor {
            return Err(refused(format!(
                "it was already restarted as run {new_id:?}; restart that one instead"
            )));
        }
        let n_kept = count_kept(&journal, request).map_err(refused)?;
        let needs_force = if n_kept == 0 || request.force { None } else { compensation(&journal) };
        let mut new_id = None;
        if !request.dry_run {
            if let Some(reason) = needs_force {
                return Err(refused(format!(
                    "{reason}; restart it from the start, or force the restart"
                )));
            }
            let restart =
                Restart { run_token: token(&id), n_kept, at_ms: self.admin.node.wall_ms() };
            let timers = vec![restart.timer_name()];
            let command = CancelRuns { group, key, timers, interrupts: Vec::new() };
            let request = LeaderRequest::CancelRuns(Box::new(command));
            self.admin.node.run(request).await.map_err(FindError::from)?;
            new_id = Some(restart.new_id(&id));
        }
        let repeated = journal.split_off(n_kept);
        Ok(RestartedRunInfo {
            id,
            new_id,
            kept: n_kept as u64,
            omitted: repeated.len().saturating_sub(LISTED_MAX) as u64,
            repeated: repeated.into_iter().take(LISTED_MAX).map(|done| done.info).collect(),
            needs_force,
        })
    }
}

impl Done {
    fn of(record: &Record) -> Self {
        let is_cancelled = record.outcome == Outcome::Cancelled;
        let n_bytes = record.value.as_ref().map_or(0, size_of_value);
        let n_escapes = match &record.value {
            Some(Value::Json(json)) => json.matches(['"', '\\']).count(),
            // Chunks are not read, so this is an estimate for typical JSON.
            _ => n_bytes / 4,
        };
        Self {
            info: outline(record),
            kind: record.kind,
            is_failure: is_cancelled
                || (record.outcome == Outcome::Failed && !record.is_abandoned()),
            has_run: !is_cancelled,
            winner: match &record.value {
                Some(Value::Json(json)) if record.kind == Operation::Select => {
                    serde_json::from_str(json).ok()
                }
                _ => None,
            },
            signal_bytes: record
                .event_type
                .as_ref()
                .map_or(0, |_| n_bytes + n_escapes + SIGNAL_OVERHEAD_BYTES),
        }
    }

    /// Whether it began after `other` had ended. Steps run side by side with steps, and waits with waits.
    fn follows(&self, other: &Self) -> bool {
        self.kind == Operation::Once
            || (self.kind == Operation::Step) != (other.kind == Operation::Step)
            || self.info.started_ms >= other.info.started_ms.saturating_add(other.info.duration_ms)
    }
}

/// The ID of the run that has restarted this one, or is about to.
fn successor(store: KeyStore<'_>, id: &str) -> Result<Option<String>, ReadError> {
    let runs = store.runs(Some(id))?;
    let mut requests = runs.timers.iter().filter_map(|timer| Restart::of_timer(&timer.name));
    let requested = requests.find(|it| it.run_token == token(id)).map(|it| it.new_id(id));
    Ok(runs.other.and_then(|run| run.restarted_as).or(requested))
}

fn read_journal(store: KeyStore<'_>, run: &Run) -> Result<Vec<Done>, ReadError> {
    let mut journal = Vec::new();
    let pages = format!("{}p", journal_prefix(&token(&run.id), run.generation));
    store.scan(JOURNAL_MAP, &pages, "", &mut |_, page: Vec<Record>| {
        journal.extend(page.iter().map(Done::of));
        Ok(true)
    })?;
    journal.extend(run.tail.iter().map(Done::of));
    Ok(journal)
}

/// How many records the new run keeps. The error says why it cannot begin there.
fn count_kept(journal: &[Done], request: &RestartRunRequest) -> Result<usize, String> {
    let first = match &request.from {
        Some(name) => journal.iter().position(|done| done.info.name == *name).ok_or_else(|| {
            format!("its timeline has no operation {name:?}; `tidings workflow show` lists them")
        })?,
        None if request.from_end => journal.len(),
        None => 0,
    };
    let (before, dropped) = journal.split_at(first);
    let winner = dropped.first().and_then(|done| done.winner.as_ref());
    // A replay would raise a kept cancellation again, and a kept winner would decide its `select` again.
    let is_kept = |done: &Done| done.has_run && Some(&done.info.name) != winner;
    let n_kept = before.iter().rposition(is_kept).map_or(0, |idx| idx + 1);
    let signal_bytes: usize = journal.iter().skip(n_kept).map(|done| done.signal_bytes).sum();
    if signal_bytes > SIGNAL_BYTES_MAX {
        return Err(format!(
            "the signals to receive again take {signal_bytes} bytes, and the limit is {SIGNAL_BYTES_MAX}; \
             restart from a later operation"
        ));
    }
    Ok(n_kept)
}

/// Describes what may have undone a run's earlier work, if it has run anything after a failure or a cancellation.
fn compensation(journal: &[Done]) -> Option<String> {
    journal.iter().enumerate().filter(|(_, done)| done.is_failure).find_map(|(idx, failed)| {
        let later = journal.iter().skip(idx + 1).find(|it| it.has_run && it.kind != Operation::Select && it.follows(failed))?;
        Some(format!(
            "it ran {:?} after {:?} had not succeeded, and that may have undone the work that a restart would keep",
            later.info.name, failed.info.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &str, started_ms: u64, duration_ms: u64, outcome: Outcome) -> Done {
        let record = Record::new(name.to_owned(), Operation::Step, started_ms);
        Done::of(&Record { outcome, duration_ms, ..record })
    }

    fn wait(name: &str, kind: Operation, outcome: Outcome, value: &str) -> Done {
        let record = Record::new(name.to_owned(), kind, 10);
        Done::of(&Record {
            outcome,
            duration_ms: 5,
            value: Value::of_json(value.to_owned()),
            ..record
        })
    }

    #[test]
    fn a_restart_from_a_select_drops_its_winner_and_its_cancelled_asks() {
        let request = RestartRunRequest { from: Some("race".to_owned()), ..Default::default() };
        for (outcome, winner) in [(Outcome::Succeeded, r#""quote""#), (Outcome::Cancelled, "null")]
        {
            let journal = [
                step("charge", 0, 10, Outcome::Succeeded),
                wait("quote", Operation::Ask, outcome, "null"),
                wait("race", Operation::Select, outcome, winner),
            ];
            assert_eq!(count_kept(&journal, &request), Ok(1));
        }
    }

    #[test]
    fn the_branches_of_a_join_do_not_compensate_each_other() {
        let ask = |name, outcome| wait(name, Operation::Ask, outcome, "null");
        assert_eq!(compensation(&[ask("a", Outcome::Failed), ask("b", Outcome::Succeeded)]), None);
    }

    #[test]
    fn only_work_that_began_after_a_failure_may_be_its_compensation() {
        let failed = || step("ship", 10, 5, Outcome::Failed);
        assert_eq!(compensation(&[step("charge", 0, 10, Outcome::Succeeded), failed()]), None);
        assert_eq!(compensation(&[failed(), step("mail", 10, 9, Outcome::Succeeded)]), None);
        assert_eq!(compensation(&[failed(), step("mail", 15, 1, Outcome::Cancelled)]), None);
        let reason = compensation(&[failed(), step("refund", 15, 1, Outcome::Succeeded)]).unwrap();
        assert!(reason.starts_with(r#"it ran "refund" after "ship""#), "{reason}");
    }
}
