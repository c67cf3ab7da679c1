//! Starts a new run with a finished run's input and first records.

use std::collections::BTreeMap;

use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::step::step_key;
use tidings_types::workflow::{
    JOURNAL_MAP, Operation, Record, Restart, Run, Signal, Starter, Value, padded, token,
};

use crate::changes::{Changes, SLICE_BYTES};
use crate::error::{EngineError, Result};
use crate::journal::{Journal, pages_from, prefix_of, read_value};
use crate::runs::{Runs, StartEvent};
use crate::table::{CHUNKS, FAILED};

/// A journal, divided at the first operation that runs again.
#[derive(Default)]
struct Division {
    /// The pages that the new run keeps as they are.
    n_whole_pages: u64,
    /// The kept records after those pages.
    rest: Vec<Record>,
    dropped: Vec<Record>,
    /// The latest end of the kept steps.
    kept_end_ms: u64,
}

impl Runs<'_> {
    /// Opens or queues the new run. A large journal is copied with checkpoints first.
    pub(crate) async fn restart(&mut self, restart: &Restart) -> Result {
        let old = self.other_run(&restart.run_token).await?.filter(|run| run.finished_ms.is_some());
        let Some(mut old) = old else {
            return Err(EngineError::Skip("the run to restart has expired".to_owned()));
        };
        if let Some(id) = &old.restarted_as {
            return Err(EngineError::Skip(format!("{old} was already restarted as run {id:?}")));
        }
        let mut run = self.successor(&old, restart.new_id(&old.id));
        let open = self.open_run().await?;
        if open.as_ref().is_some_and(|open| open.id == run.id)
            || self.other_run(&token(&run.id)).await?.is_some()
        {
            return Err(EngineError::Skip(format!("{run} has already started")));
        }
        let Division { n_whole_pages, rest, dropped, kept_end_ms } =
            self.divide(&old, restart.n_kept).await?;
        run.is_restart = restart.n_kept > 0;
        run.has_patch = run.is_restart && old.has_patch;
        run.step_keys = step_keys(&old, &run, &dropped, kept_end_ms);
        run.earlier_signals.clone_from(&old.earlier_signals);
        run.earlier_signals.extend(dropped.iter().filter_map(|record| record.signal_hash.clone()));
        // Nothing would delete the copied journal of a run that cannot start.
        let mut trial = Runs { cx: self.cx, changes: Changes::default() };
        trial.admit(&old, run.clone(), &dropped, open.as_ref()).await.map_err(skip_instead)?;
        self.copy_journal(&old, &run, n_whole_pages).await?;
        if self.changes.is_partial {
            return Ok(());
        }
        let mut journal = Journal::read(self.view(), &run).await?;
        journal.append(self.cx.reader, &mut self.changes, &mut run, rest).await?;
        old.restarted_as = Some(run.id.clone());
        self.save(&old);
        FAILED.remove(&mut self.changes.entries, token(&old.id));
        self.admit(&old, run, &dropped, open.as_ref()).await
    }

    /// Buffers the dropped signals for the new run, and opens or queues it.
    async fn admit(
        &mut self,
        old: &Run,
        new: Run,
        dropped: &[Record],
        open: Option<&Run>,
    ) -> Result {
        for record in dropped {
            self.buffer_again(old, &new, record).await?;
        }
        match open {
            Some(open) => self.enqueue(new, open).await,
            None => self.open(new).await,
        }
    }

    fn successor(&self, old: &Run, id: String) -> Run {
        let starter = Starter { origin: old.origin.clone(), caller: String::new(), parent: None };
        let topic = old.topic.clone();
        let kind = old.workflow.clone();
        Run {
            input: old.input.clone(),
            caller: old.caller.clone(),
            has_journal: old.has_journal,
            ..self.new_run(StartEvent { topic, id, kind, json: String::new(), starter })
        }
    }

    async fn divide(&self, run: &Run, mut n_kept: usize) -> Result<Division> {
        let mut division = Division::default();
        let mut pages = pages_from(run, 0);
        loop {
            let page = pages.next(self.view()).await?;
            let is_tail = page.is_none();
            let mut records = page.map_or_else(|| run.tail.clone(), |(_, records)| records);
            let mut dropped = records.split_off(n_kept.min(records.len()));
            n_kept -= records.len();
            let steps = records.iter().filter(|record| record.kind == Operation::Step);
            division.kept_end_ms = steps.map(Record::end_ms).fold(division.kept_end_ms, u64::max);
            if !is_tail && dropped.is_empty() && division.dropped.is_empty() {
                division.n_whole_pages += 1;
            } else {
                division.rest.append(&mut records);
            }
            division.dropped.append(&mut dropped);
            if is_tail {
                return Ok(division);
            }
        }
    }

    /// Copies the next slice of the first pages and of all chunks, unless the new run has them all.
    async fn copy_journal(&mut self, old: &Run, new: &Run, n_pages: u64) -> Result {
        let source = prefix_of(old);
        let target = prefix_of(new);
        let last =
            NameRange { is_reversed: true, limit: 1, ..NameRange::with_prefix(target.clone()) };
        let last = self.cx.reader.page(JOURNAL_MAP, last).await?.entries.pop();
        let from = match last {
            Some((name, _)) => NameRange::name_after(&name.replacen(&target, &source, 1)),
            None => source.clone(),
        };
        let dropped_pages = format!("{source}p{}", padded(n_pages))..format!("{source}q");
        let mut entries = CHUNKS
            .cursor_in(NameRange { from: Some(from), ..NameRange::with_prefix(source.clone()) });
        let mut n_bytes = 0;
        while n_bytes < SLICE_BYTES
            && let Some((name, entry)) = entries.next_entry(self.view()).await?
        {
            if !dropped_pages.contains(&name) {
                n_bytes += self.cx.event.key().len() + name.len() + entry.json.len();
                self.changes.entries.set(
                    JOURNAL_MAP,
                    name.replacen(&source, &target, 1),
                    Some(entry),
                );
                self.changes.is_partial = true;
            }
        }
        Ok(())
    }

    /// If a dropped record has a signal, the new run can receive it again.
    async fn buffer_again(&mut self, old: &Run, new: &Run, record: &Record) -> Result {
        let Some(event_type) = record.event_type.clone() else { return Ok(()) };
        let value = record.value.clone().unwrap_or_else(|| Value::Json("null".to_owned()));
        let signal = Signal {
            topic: old.topic.clone(),
            offset: 0,
            id: record.name.clone(),
            event_type,
            json: read_value(self.view(), old, value).await?,
            arrived_ms: record.end_ms(),
            run: Some(token(&new.id)),
            ticket: None,
            expires_ms: None,
            left_ms: None,
            start: None,
        };
        self.buffer(&signal, Some(new)).await
    }
}

/// The keys of the dropped steps that are special. One that may have taken effect keeps its key, so that its system can
/// recognize the repeat. One that began before `kept_end_ms` may contain kept steps, so it must run before the function
/// reaches those.
fn step_keys(
    old: &Run,
    new: &Run,
    dropped: &[Record],
    kept_end_ms: u64,
) -> BTreeMap<String, String> {
    let mut keys = old.step_keys.clone();
    for Record { name, outcome_unknown, started_ms, .. } in
        dropped.iter().filter(|it| it.kind == Operation::Step)
    {
        if *outcome_unknown {
            keys.entry(name.clone()).or_insert_with(|| step_key(&old.key_prefix(), name));
        } else if *started_ms < kept_end_ms {
            keys.insert(name.clone(), step_key(&new.key_prefix(), name));
        } else {
            keys.remove(name);
        }
    }
    keys
}

/// A timer that became a dead letter would stay in its key's row.
fn skip_instead(error: EngineError) -> EngineError {
    match error {
        EngineError::DeadLetter(reason) => {
            EngineError::Skip(format!("the restart failed: {reason}"))
        }
        other => other,
    }
}
