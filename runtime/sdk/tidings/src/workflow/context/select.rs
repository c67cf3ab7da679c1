//! `select` and `join`, which wait for several operations at once.

use futures_util::future::{join_all, select_all};
use tidings_actors::cluster::BoxFuture;
use tidings_types::workflow::{Operation, Record};

use super::Workflow;
use super::branches::{Branches, Erased};
use crate::failure::{Failure, Handled};
use crate::workflow::waits::Waits;

impl Workflow {
    /// Waits for the first branch to end, and records that winner. If several are ready, the first listed wins. See
    /// [what becomes of the others](crate::workflow#select-and-join).
    ///
    /// # Errors
    /// The winner's failure, or the run's [cancellation](crate::workflow#cancellation).
    pub fn select<'a, B: Branches + 'a>(
        &'a self,
        name: impl Into<String>,
        mut branches: B,
    ) -> BoxFuture<'a, Handled<B::Winner>> {
        let waits = &*self.activation.waits;
        let name = name.into();
        Box::pin(async move {
            let erased = branches.erased();
            let names: Vec<_> = erased.iter().map(|branch| branch.name.to_owned()).collect();
            let recorded = race_waits(waits, &name, &names, erased).await?;
            if let Some(idx) = recorded {
                return branches.values().swap_remove(idx).await;
            }
            let (value, idx, _) = select_all(branches.values()).await;
            // This abandons the losers.
            drop(branches);
            waits.leave(end_race_of_steps(waits, &name, &names, idx)).await;
            value
        })
    }

    /// Waits for all branches together. Steps run first.
    ///
    /// # Errors
    /// The run's [cancellation](crate::workflow#cancellation), or else the first listed failure once all have ended.
    pub fn join<'a, B: Branches + 'a>(&'a self, mut branches: B) -> BoxFuture<'a, Handled<B::All>> {
        let waits = &*self.activation.waits;
        Box::pin(async move {
            let is_step: Vec<_> = branches.erased().iter().map(|it| it.wait.is_none()).collect();
            let mut steps = values_where(&mut branches, &is_step, true).await;
            if let Some(Err(cancelled)) =
                steps.iter().position(is_cancelled).map(|idx| steps.remove(idx))
            {
                return Err(cancelled);
            }
            join_waits(waits, branches.erased()).await;
            let mut others = values_where(&mut branches, &is_step, false).await.into_iter();
            let mut steps = steps.into_iter();
            let mut all = Vec::new();
            for is_step in is_step {
                all.extend(if is_step { steps.next() } else { others.next() });
            }
            if all.iter().any(is_cancelled) {
                all.sort_by_key(|value| !is_cancelled(value));
            }
            let values: Handled<Vec<_>> = all.into_iter().collect();
            if let Some(failed) = values.as_ref().err().and_then(Failure::step_failed) {
                waits.replay().note_failure_seen(failed);
            }
            values.map(B::collect)
        })
    }
}

/// Returns the index of the waits' winner, or `None` if the branches are steps, which have yet to run.
fn race_waits<'a>(
    waits: &'a Waits,
    name: &'a str,
    names: &'a [String],
    branches: Vec<Erased<'a>>,
) -> BoxFuture<'a, Handled<Option<usize>>> {
    let branches: Vec<_> = branches.into_iter().filter_map(|branch| branch.wait).collect();
    Box::pin(async move {
        if branches.is_empty() && !names.is_empty() {
            waits.leave(enter_race_of_steps(waits, name, names)).await;
            return Ok(None);
        }
        let selected = match branches.len() {
            0 => Err(Failure::unstorable(format!("the `select` {name:?} needs a branch"))),
            n_waits if n_waits < names.len() => Err(Failure::unstorable(format!(
                "the `select` {name:?} races a step against a wait, but nothing can end a wait while a step holds the \
                 key; use the step's `timeout`, or ask another service to do the work"
            ))),
            _ => waits.select(name, &branches).await,
        };
        let record = waits.leave(selected).await;
        waits.raise_if_cancelled(&record)?;
        Ok(Some(waits.leave(find_winner(&record, names)).await))
    })
}

fn join_waits<'a>(waits: &'a Waits, branches: Vec<Erased<'a>>) -> BoxFuture<'a, ()> {
    let branches: Vec<_> = branches.into_iter().filter_map(|branch| branch.wait).collect();
    Box::pin(async move { waits.leave(waits.join(&branches).await).await })
}

fn enter_race_of_steps(waits: &Waits, name: &str, names: &[String]) -> Handled {
    waits.check_running()?;
    waits.steps.use_name(name, Operation::Select)?;
    waits.record(name).map_or(Ok(()), |record| find_winner(&record, names).map(drop))
}

/// The order of the steps' records has already chosen the winner, so this only records it for operators and deploys.
fn end_race_of_steps(waits: &Waits, name: &str, names: &[String], idx: usize) -> Handled {
    let winner = names.get(idx).expect("the winner is a branch");
    match waits.record(name) {
        Some(record) if find_winner(&record, names)? != idx => Err(changed_winner(&record)),
        Some(_) => Ok(()),
        None => {
            waits.finish_select(name, winner, Vec::new());
            Ok(())
        }
    }
}

fn find_winner(record: &Record, names: &[String]) -> Handled<usize> {
    let winner = serde_json::from_str::<String>(record.json()).ok();
    names
        .iter()
        .position(|name| Some(name) == winner.as_ref())
        .ok_or_else(|| changed_winner(record))
}

fn changed_winner(record: &Record) -> Failure {
    Failure::diverged(format!(
        "{} has won the `select` {:?}, but can no longer win it; restore that branch, or guard the change with `patched`",
        record.json(),
        record.name
    ))
}

/// Awaits either the steps among the branches, or the waits.
fn values_where<'a, B: Branches>(
    branches: &'a mut B,
    is_step: &[bool],
    wants_steps: bool,
) -> impl Future<Output = Vec<Handled<B::Winner>>> + Send + use<'a, B> {
    let values = branches.values().into_iter().zip(is_step);
    join_all(
        values
            .filter(|&(_, &is_step)| is_step == wants_steps)
            .map(|(value, _)| value)
            .collect::<Vec<_>>(),
    )
}

fn is_cancelled<T>(value: &Handled<T>) -> bool {
    value.as_ref().err().and_then(Failure::step_failed).is_some_and(|failed| failed.is_cancelled)
}
