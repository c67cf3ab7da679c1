//! Commits an attempt's step records in an order that its retries can rely on.
//!
//! A commit is a shared future, so it goes on if the handler drops or parks its step: the next step that needs it
//! polls it.

use std::collections::BTreeMap;
use std::mem;

use futures_util::FutureExt;
use futures_util::future::{Shared, try_join_all};
use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::steps::{StepLog, StepLogError};
use tidings_types::step::Step;

type Committed<T> = Result<T, StepLogError>;
/// Yields the record that counts. It begins at its first poll.
pub(super) type Commit = Shared<BoxFuture<'static, Committed<Step>>>;

pub(super) struct Commits {
    log: StepLog,
    /// The latest end of the event's finished steps.
    last_end_ms: u64,
    /// The `Running` records of a workflow's calls that have no record yet, by name.
    unrecorded: BTreeMap<String, Step>,
    /// Commits the records that have left `unrecorded`. Each later record waits for it.
    starts: Option<Shared<BoxFuture<'static, Committed<()>>>>,
    /// The results that are not known to be committed, by their ends.
    results: Vec<Commit>,
    /// The records that must be committed before the next call, unless the ack comes first.
    deferred: Vec<Commit>,
    /// The deferred record of a successful step.
    last_step: Option<Commit>,
    /// This attempt's finished records, each with its commit.
    finished: Vec<(Step, Commit)>,
}

impl Commits {
    pub(super) const fn new(log: StepLog) -> Self {
        Self {
            log,
            last_end_ms: 0,
            unrecorded: BTreeMap::new(),
            starts: None,
            results: Vec::new(),
            deferred: Vec::new(),
            last_step: None,
            finished: Vec::new(),
        }
    }

    /// Notes a finished step of an earlier attempt.
    pub(super) fn note_end(&mut self, step: &Step) {
        self.last_end_ms = self.last_end_ms.max(step.end_ms());
    }

    /// When a call that begins now has started: never before a step that has ended.
    pub(super) fn start_ms(&self, now_ms: u64) -> u64 {
        now_ms.max(self.last_end_ms)
    }

    /// Notes a call without a record. A retry must not mistake it for a deploy's new step.
    pub(super) fn note_unrecorded(&mut self, running: Step) {
        self.unrecorded.insert(running.name.clone(), running);
    }

    /// Whether a call is the only one without a record, so that its result may wait for the ack.
    pub(super) fn is_only_unrecorded(&self, name: &str) -> bool {
        self.unrecorded.len() == 1 && self.unrecorded.contains_key(name)
    }

    /// The commit of the `Running` records of all calls without a record.
    pub(super) fn commit_starts(&mut self) -> impl Future<Output = Committed<()>> + use<> {
        if !self.unrecorded.is_empty() {
            let log = self.log.clone();
            let earlier = self.starts.take();
            let records = mem::take(&mut self.unrecorded).into_values();
            let starts = async move {
                if let Some(earlier) = earlier {
                    earlier.await?;
                }
                try_join_all(records.map(|record| log.record(record))).await.map(drop)
            };
            self.starts = Some(starts.boxed().shared());
        }
        let starts = self.starts.clone();
        async { if let Some(starts) = starts { starts.await } else { Ok(()) } }
    }

    /// The commit of a record. A finished one ends now, after its start and after all others.
    pub(super) fn commit(&mut self, mut record: Step, now_ms: u64) -> Commit {
        self.unrecorded.remove(&record.name);
        if record.result.is_finished() {
            let earliest_ms = record.started_ms.max(self.last_end_ms).saturating_add(1);
            self.last_end_ms = now_ms.max(earliest_ms);
            record.duration_ms = self.last_end_ms - record.started_ms;
        }
        let copy = record.result.is_finished().then(|| record.clone());
        let log = self.log.clone();
        let starts = self.commit_starts();
        let commit = async move {
            starts.await?;
            log.record(record).await
        };
        let commit = commit.boxed().shared();
        self.finished.extend(copy.map(|record| (record, commit.clone())));
        commit
    }

    /// Notes a result's commit, and returns those that the handler must not see after it.
    pub(super) fn follow_results(&mut self, commit: Commit) -> Vec<Commit> {
        self.results.retain(|it| !is_committed(it));
        let earlier = self.results.clone();
        self.results.push(commit);
        earlier
    }

    /// Like [`commit`](Self::commit), for a finished record that can wait until the next call.
    pub(super) fn defer(&mut self, record: Step, now_ms: u64) -> (Step, Commit) {
        let is_abandoned = record.is_abandoned();
        let commit = self.commit(record, now_ms);
        self.deferred.push(commit.clone());
        if !is_abandoned {
            self.last_step = Some(commit);
        }
        self.finished.last().cloned().expect("the record is finished")
    }

    pub(super) fn deferred(&mut self) -> Vec<Commit> {
        self.deferred.retain(|it| !is_committed(it));
        self.deferred.clone()
    }

    pub(super) fn last_step(&self) -> Option<Commit> {
        self.last_step.clone()
    }

    /// This attempt's finished records, whether or not they are committed.
    pub(super) fn finished(&self) -> Vec<Step> {
        let counting = |(record, commit): &(Step, Commit)| match commit.peek() {
            Some(Ok(counting)) => counting.clone(),
            _ => record.clone(),
        };
        self.finished.iter().map(counting).collect()
    }
}

fn is_committed(commit: &Commit) -> bool {
    matches!(commit.peek(), Some(Ok(_)))
}
