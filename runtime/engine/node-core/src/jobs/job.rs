//! The interface between a background job and its runner.

use std::time::Duration;

use tidings_core::{CommandFailure, CommandResult};
use tidings_state_machine::StateMachine;
use tidings_types::id::Token;
use tidings_types::layout::journal::HistoryLimit;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::seam::TurnTime;

use crate::dispatcher::Dispatcher;
use crate::task::Task;

/// A background job of the leader. It lives for one term.
pub(super) trait Job {
    /// The time until the job's next deadline, unless a log entry brings other work first.
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration>;

    /// Starts whatever is due, with a read or with proposals.
    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput);

    /// Ends a piece of work. After a `failure` of its read or proposal, the work must become due again.
    fn finish(
        &mut self,
        _cx: &JobContext<'_>,
        _work: JobWork,
        _failure: Option<CommandFailure>,
        _out: &mut JobOutput,
    ) {
    }
}

/// What a job can see.
pub(crate) struct JobContext<'a> {
    pub(crate) now: TurnTime,
    pub(crate) state: &'a StateMachine,
    pub(crate) dispatcher: &'a Dispatcher,
    /// How many bytes of new events the log accepts from a job at once; 0 while the disk is full.
    pub(crate) append_bytes_max: usize,
    pub(crate) step_history: HistoryLimit,
}

impl JobContext<'_> {
    /// The time until this wall time.
    pub(super) const fn until(&self, wall_ms: u64) -> Duration {
        Duration::from_millis(wall_ms.saturating_sub(self.now.wall_ms))
    }
}

/// What a job asks its node to do.
#[derive(Debug, Default)]
pub(crate) struct JobOutput {
    pub(crate) read: Option<Task>,
    pub(crate) proposals: Vec<(JobWork, LeaderRequest)>,
    /// Replies to callers that waited for the job.
    pub(crate) replies: Vec<(Token, CommandResult)>,
}

/// The purpose of a read or a proposal.
#[derive(Debug)]
pub(crate) enum JobWork {
    Release,
    Sweep,
    SweepJournals,
    LoadAsks,
    CatchUp,
    Cron,
    ExpireTickets,
    /// The answer events of these asks.
    DeliverAnswers(Vec<u64>),
    /// The queued requests of this ask.
    SendRequests(u64),
}
