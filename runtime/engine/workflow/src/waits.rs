//! A run's open waits while a turn is applied: they begin, lose a `select`, end, or suspend the run.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_types::workflow::{
    BRANCHES_MAX, Operation, Outcome, Record, Run, Value, WAKE_TIMER, Wait, keys_hash, token,
};

use crate::changes::{Children, SentAsk};
use crate::context::Context;
use crate::error::{EngineError, Result};
use crate::runs::{CANCELLED_KEYS_MAX, Runs};
use crate::table::json_text;

/// The latest deadline, which every language can represent.
const DEADLINE_MS_MAX: u64 = 99_999_999_999_999;

/// An unfinished wait of the function. If it has begun before, it keeps its deadline.
#[derive(Clone, Debug)]
pub struct NewWait {
    pub name: String,
    pub kind: Operation,
    pub end: Option<WaitEnd>,
    /// The event types that it receives, or the request types that it asks.
    pub types: Vec<String>,
    /// Whether a signal matches, which the function has left for its next activation.
    pub is_ready: bool,
    /// The service that it asks.
    pub service: Option<String>,
    /// The keys of its requests, in order.
    pub keys: Vec<String>,
    /// Whether the ask cancels its requests. It stays open, so that a compensation never overlaps the work that it
    /// undoes.
    pub cancels_requests: bool,
}

/// The end of a sleep, or a timeout.
#[derive(Clone, Copy, Debug)]
pub enum WaitEnd {
    After { delay_ms: u64 },
    At { time_ms: u64 },
}

/// The waits that have begun and not ended.
pub(crate) struct OpenWaits {
    by_name: BTreeMap<String, Wait>,
    /// The names of those that the run awaited before this turn.
    awaited: BTreeSet<String>,
    /// The first of these, until the function reaches one of them.
    unreached: Option<Wait>,
}

impl OpenWaits {
    /// Takes the waits out of a run. `losers` are those that only its journal has.
    pub(crate) fn take_from(run: &mut Run, losers: &BTreeMap<String, Wait>) -> Self {
        let awaited = run.awaited().map(|wait| wait.name.clone()).collect();
        let unreached = run.wait.clone();
        let mut by_name = losers.clone();
        let own = run.wait.take().into_iter().chain(mem::take(&mut run.other_waits));
        by_name.extend(own.chain(mem::take(&mut run.losing_asks)).map(|it| (it.name.clone(), it)));
        Self { by_name, awaited, unreached }
    }

    /// Takes the wait that the function has reached. Returns `None` if it is new.
    pub(crate) fn take(&mut self, name: &str, kind: Operation) -> Result<Option<Wait>> {
        let Some(wait) = self.by_name.remove(name) else { return Ok(None) };
        if wait.kind != kind {
            return Err(EngineError::Diverged(
                wait.missed_at("another kind of wait with its name"),
            ));
        }
        if self.awaited.contains(name) {
            self.unreached = None;
        }
        Ok(Some(wait))
    }

    /// Takes the waits that a run's failure or cancellation cuts short.
    pub(crate) fn take_cut_short(&mut self) -> Vec<Wait> {
        let waits = mem::take(&mut self.by_name).into_values();
        waits.filter(|it| it.kind == Operation::Ask || self.awaited.contains(&it.name)).collect()
    }

    /// Notes that a `select` has raised the cancellation. Its record does not list the branches that it has reached.
    pub(crate) fn cancel_select(&mut self) {
        self.unreached = None;
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(crate) fn check_reached(&self, place: &str) -> Result {
        self.unreached.as_ref().map_or(Ok(()), |it| Err(EngineError::Diverged(it.missed_at(place))))
    }
}

impl Runs<'_> {
    /// Lets a `select`'s losers go on unawaited. Returns those whose deadlines its record must keep.
    pub(crate) fn detach(
        &mut self,
        run: &Run,
        open: &mut OpenWaits,
        losers: Vec<NewWait>,
    ) -> Result<Vec<Wait>> {
        check_branches(losers.len(), "branches in one `select`")?;
        let mut left = Vec::new();
        for loser in losers {
            let wait = self.begin(run, open, loser)?;
            if wait.kind != Operation::Ask {
                if wait.until_ms.is_none() {
                    continue;
                }
                left.push(Wait { types: Vec::new(), ..wait.clone() });
            }
            open.by_name.insert(wait.name.clone(), wait);
        }
        Ok(left)
    }

    /// Lets a run wait until one of `branches` ends.
    pub(crate) fn suspend(
        &mut self,
        run: &mut Run,
        mut open: OpenWaits,
        branches: Vec<NewWait>,
    ) -> Result {
        check_branches(branches.len(), "branches in one `select` or `join`")?;
        let now_ms = self.cx.now_ms;
        let mut awaited = Vec::new();
        // Each time at which the run must wake, and whether it has only just begun to wait for that time.
        let mut wakes = Vec::new();
        for branch in branches {
            let is_ready = branch.is_ready;
            let wait = self.begin(run, &mut open, branch)?;
            let wake_ms = match wait.kind {
                // An ask has its own timeout, so the timer only continues its cancellation.
                Operation::Ask => wait.n_cancelled_keys.map(|_| 0),
                _ if is_ready => Some(0),
                _ => wait.until_ms,
            };
            wakes.extend(wake_ms.map(|wake_ms| (wake_ms, !open.awaited.contains(&wait.name))));
            awaited.push(wait);
        }
        let first = awaited.first().expect("a turn waits for something");
        open.check_reached(&format!("the new wait {:?}", first.name))?;
        let earliest = wakes.into_iter().min();
        // An open wait's timer may have fired already. Replacing it would let later signals overtake the deadline.
        let has_timer = matches!((earliest, self.timer_due_ms(WAKE_TIMER)),
            (Some((wake_ms, false)), Some(due_ms)) if (wake_ms..=wake_ms.max(now_ms)).contains(&due_ms));
        if !has_timer {
            self.set_timer(WAKE_TIMER, earliest.map(|(wake_ms, _)| wake_ms.max(now_ms)));
        }
        let (asks, others): (Vec<_>, Vec<_>) =
            open.by_name.into_values().partition(|wait| wait.kind == Operation::Ask);
        check_branches(asks.len(), "open asks that have lost a `select`; cancel them sooner")?;
        let sleeps = others.iter().filter(|wait| wait.kind == Operation::Sleep);
        run.loser_due_ms = sleeps.filter_map(|wait| wait.until_ms).min();
        run.losing_asks = asks;
        run.other_waits = awaited.split_off(1);
        run.wait = awaited.pop();
        Ok(())
    }

    /// Begins a wait, or takes the open one with its name.
    fn begin(&mut self, run: &Run, open: &mut OpenWaits, new: NewWait) -> Result<Wait> {
        let now_ms = self.cx.now_ms;
        let until_ms = new.end.map(|end| match end {
            WaitEnd::After { delay_ms } => now_ms.saturating_add(delay_ms).min(DEADLINE_MS_MAX),
            WaitEnd::At { time_ms } => time_ms.min(DEADLINE_MS_MAX),
        });
        let mut wait = open.take(&new.name, new.kind)?.unwrap_or_else(|| Wait {
            name: new.name.clone(),
            kind: new.kind,
            started_ms: now_ms,
            until_ms,
            types: Vec::new(),
            service: None,
            token: None,
            keys: None,
            n_cancelled_keys: None,
        });
        match new.kind {
            Operation::Receive => {
                self.check_declared(run, &new)?;
                wait.types = new.types;
            }
            Operation::Ask => self.ask(run, &mut wait, new)?,
            _ => {}
        }
        Ok(wait)
    }

    fn check_declared(&self, run: &Run, receive: &NewWait) -> Result {
        let spec = self.cx.spec_of(run)?;
        match receive.types.iter().find(|kind| !spec.receives(kind)) {
            Some(unknown) => Err(EngineError::Pause(format!(
                "{:?} waits for {unknown}, which the workflow does not declare; add it with `receives`",
                receive.name
            ))),
            None => Ok(()),
        }
    }

    /// Sends a new ask, or checks that the function has repeated the open one.
    fn ask(&mut self, run: &Run, wait: &mut Wait, ask: NewWait) -> Result {
        let token = ask_token(run, wait, &keys_hash(&ask.keys));
        match &wait.token {
            Some(sent) if *sent != token => {
                return Err(EngineError::Diverged(changed_ask(&ask.name)));
            }
            Some(_) => {}
            None => {
                self.check_no_deadlock(&ask)?;
                self.changes.asks.push(SentAsk { name: ask.name, token: token.clone() });
                wait.token = Some(token.clone());
                wait.service = ask.service;
                wait.types = ask.types;
            }
        }
        let keys = BTreeSet::from_iter(ask.keys);
        wait.keys.get_or_insert_with(|| Value::Json(json_text(&keys)));
        if !ask.cancels_requests && wait.n_cancelled_keys.is_none() {
            return Ok(());
        }
        // Requests exist only once their ask is committed.
        if self.changes.asks.iter().any(|sent| sent.token == token) {
            wait.n_cancelled_keys = Some(0);
            return Ok(());
        }
        let n_before = wait.n_cancelled_keys.unwrap_or(0);
        let n_after = n_before + CANCELLED_KEYS_MAX;
        wait.n_cancelled_keys = (n_after < keys.len()).then_some(n_after);
        let keys = keys.into_iter().skip(n_before).take(CANCELLED_KEYS_MAX).collect();
        let service = wait.service.clone().unwrap_or_default();
        self.changes.cancelled.push(Children { service, token, keys });
        Ok(())
    }

    fn check_no_deadlock(&self, ask: &NewWait) -> Result {
        let is_own_type = |kind: &String| {
            self.cx.specs.iter().any(|spec| spec.starts_with(kind) || spec.receives(kind))
        };
        if ask.service.as_deref() == Some(self.cx.service)
            && ask.types.iter().any(is_own_type)
            && ask.keys.contains(&self.cx.key())
        {
            return Err(EngineError::Pause(format!(
                "{:?} asks a workflow of the run's own service and key, which would deadlock; give the child \
                 another key",
                ask.name
            )));
        }
        Ok(())
    }
}

/// The error for a replay whose requests would get each other's replies.
pub fn changed_ask(name: &str) -> String {
    format!(
        "the ask {name:?} was sent with other request keys, or in another order; sort the requests, create new keys \
         with `wf.uuid`, and guard a deploy's change with `patched`"
    )
}

/// The record of an open wait that the handled event ends, however long its later steps are retried.
pub(crate) fn record_of_wait(cx: Context<'_>, wait: &Wait, outcome: Outcome) -> Record {
    Record {
        outcome,
        duration_ms: cx.now_ms.min(cx.event.time_ms).saturating_sub(wait.started_ms),
        ..Record::new(wait.name.clone(), wait.kind, wait.started_ms)
    }
}

/// The [token](Wait::token) of an ask whose requests' keys have this hash.
pub(crate) fn ask_token(run: &Run, wait: &Wait, keys_hash: &str) -> String {
    token(&format!("{}\n{}\n{}\n{keys_hash}", run.key_prefix(), wait.name, wait.started_ms))
}

fn check_branches(n_waits: usize, what: &str) -> Result {
    if n_waits > BRANCHES_MAX {
        return Err(EngineError::Pause(format!("it has more than {BRANCHES_MAX} {what}")));
    }
    Ok(())
}
