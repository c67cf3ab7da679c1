//! Runs erasures as tasks of the leader, so that a long search outlasts the deadline of a request.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_api::{AuditRecord, EraseInfo, EraseRequest};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::admin::erasure_jobs::Job;
use crate::erasures::Erasures;
use crate::erasures::eraser::{Asker, Eraser};
use crate::error::{EraseError, FindError};

/// The most jobs that are open at the same time. Each job holds a request of at most a megabyte, and a clone of the
/// state.
const JOBS_MAX: usize = 32;
/// The time after which a request gets the progress of its job instead of the result.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The time without a request after which a dry run ends, and a result is dropped.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

impl Erasures<'_> {
    /// Erases keys, or counts their data. Only the leader can do this. If the result has a cursor, the work goes on:
    /// repeat the request with that cursor. Other cells store the `audit` record too.
    ///
    /// # Errors
    /// See [`EraseError`]. After any error, the request can be repeated.
    pub async fn erase(
        self,
        request: EraseRequest,
        audit: Option<AuditRecord>,
    ) -> Result<EraseInfo, EraseError> {
        self.erase_for(request, Asker::Operator(audit.map(Box::new))).await
    }

    pub(crate) async fn erase_for(
        self,
        mut request: EraseRequest,
        asker: Asker,
    ) -> Result<EraseInfo, EraseError> {
        request.keys.sort_unstable();
        request.keys.dedup();
        let known = request.cursor.take().and_then(|cursor| self.resume_job(cursor, &request));
        let (cursor, Job { request, n_searched, mut result, .. }) = match known {
            Some(known) => known,
            None => self.start_job(Eraser::new(self.admin.shared(), request, asker).await?)?,
        };
        let Ok(ended) = timeout(ANSWER_WITHIN, result.wait_for(Option::is_some)).await else {
            let searched = n_searched.load(Ordering::Relaxed);
            let dry_run = request.dry_run;
            return Ok(EraseInfo {
                cursor: Some(cursor),
                searched,
                dry_run,
                ..EraseInfo::default()
            });
        };
        self.admin.erasure_jobs.lock().open.remove(&cursor);
        ended.ok().and_then(|it| it.clone()).ok_or(FindError::Call(CallError::Stopped))?
    }

    fn resume_job(self, cursor: String, request: &EraseRequest) -> Option<(String, Job)> {
        let mut jobs = self.admin.erasure_jobs.lock();
        let job = jobs.open.get_mut(&cursor).filter(|job| *job.request == *request)?;
        job.asked_at = self.node.now();
        Some((cursor, job.clone()))
    }

    fn start_job(self, eraser: Eraser) -> Result<(String, Job), EraseError> {
        let mut jobs = self.admin.erasure_jobs.lock();
        if jobs.open.len() >= JOBS_MAX {
            return Err(EraseError::Busy { n_running: JOBS_MAX });
        }
        jobs.n_started += 1;
        let cursor = format!("{}-{}-{}", self.node.id(), self.node.wall_ms(), jobs.n_started);
        let eraser = Arc::new(eraser);
        let (sender, result) = watch::channel(None);
        let request = Arc::clone(&eraser.request);
        let n_searched = Arc::clone(&eraser.n_searched);
        let job = Job { request, n_searched, result, asked_at: self.node.now() };
        jobs.open.insert(cursor.clone(), job.clone());
        let admin = self.admin.shared();
        let own = cursor.clone();
        self.node.core().spawn(async move {
            // An erasure that has begun is finished also without its caller.
            tokio::select! {
                result = Box::pin(eraser.run_job()) => drop(sender.send_replace(Some(result))),
                () = admin.erasures().await_abandonment(&own), if eraser.request.dry_run => {}
            }
            tokio::select! {
                () = sender.closed() => {}
                () = admin.erasures().await_abandonment(&own) => drop(admin.erasure_jobs.lock().open.remove(&own)),
            }
        });
        Ok((cursor, job))
    }

    async fn await_abandonment(self, cursor: &str) {
        let asked_at = || self.admin.erasure_jobs.lock().open.get(cursor).map(|job| job.asked_at);
        while asked_at().is_some_and(|at| self.node.now() < at + ABANDONED_AFTER) {
            sleep(ANSWER_WITHIN).await;
        }
    }
}

impl Eraser {
    async fn run_job(self: &Arc<Self>) -> Result<EraseInfo, EraseError> {
        let cell = self.state().await?.cell();
        let Some(cell) = cell.filter(|_| matches!(self.asker, Asker::Operator(_))) else {
            return self.run_steps().await;
        };
        if !self.request.dry_run {
            self.admin.cells().wait_for_moves().await;
        }
        let mut info = if self.request.this_cell {
            self.run_steps().await?
        } else {
            self.run_in_cells(cell).await?
        };
        let copies = self.copies_in_channels(cell, &info.topics).await;
        info.at_broker.extend(copies);
        Ok(info)
    }
}
