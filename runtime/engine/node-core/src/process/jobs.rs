//! Connects the [background jobs](crate::jobs) to the node, and takes the requests that they serve.

use tidings_core::CommandFailure;
use tidings_log::DiskSpace;
use tidings_replica::Replica;
use tidings_types::cron::ScheduleRequest;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::Token;
use tidings_types::layout::command::Command;
use tidings_types::name::CredentialName;
use tidings_types::seam::TurnTime;

use crate::jobs::job::{JobContext, JobOutput};
use crate::jobs::{JobId, JobRunner, ticker};
use crate::output::NodeOutput;
use crate::process::requests::Requester;
use crate::process::{Delivery, NodeProcess};
use crate::task::scheduled::{EventOwner, ScheduledId};

impl<R> NodeProcess<R> {
    /// Starts a job's due work, if this process leads.
    pub(super) fn run_job(&mut self, now: TurnTime, id: JobId, out: &mut Vec<NodeOutput<R>>) {
        if self.leads()
            && let Some(at) = self.call_jobs(now, out, |jobs, cx, out| jobs.run(id, cx, out))
        {
            self.process.wake_before(at);
        }
    }

    /// Calls the job runner, and carries out its output.
    pub(super) fn call_jobs<T>(
        &mut self,
        now: TurnTime,
        out: &mut Vec<NodeOutput<R>>,
        call: impl FnOnce(&mut JobRunner, &JobContext<'_>, &mut JobOutput) -> T,
    ) -> T {
        let cx = self.delivery.job_context(now, &self.replica);
        let mut output = JobOutput::default();
        let result = call(&mut self.jobs, &cx, &mut output);
        if let Some(read) = output.read {
            out.push(NodeOutput::Run(read));
        }
        for (work, request) in output.proposals {
            let token = self.requests.issue_for(Requester::Job(work));
            self.take_request(now, token, request, out);
        }
        for (token, reply) in output.replies {
            self.reply(now, token, reply, out);
        }
        result
    }

    /// Takes a request to cancel scheduled events. Its reply follows when they are removed. With a `credential`,
    /// only the events of that credential are cancelled.
    pub(super) fn cancel_scheduled(
        &mut self,
        now: TurnTime,
        token: Token,
        mut id: ScheduledId,
        credential: Option<CredentialName>,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        if let Some(name) = credential {
            id.owner = EventOwner::find(self.replica.state(), &name);
            if id.owner.is_none() {
                let refused = CommandFailure::Refused(Refused::NoSuchCredential { name });
                return self.reply(now, token, Err(refused), out);
            }
        }
        let commit = self.replica.status().commit;
        if let Some(result) = self.jobs.releaser().cancel(token, id, commit) {
            self.reply(now, token, result, out);
        }
    }

    /// Takes a request about a cron schedule, and proposes it with its times.
    pub(super) fn request_cron(
        &mut self,
        now: TurnTime,
        token: Token,
        request: ScheduleRequest,
        out: &mut Vec<NodeOutput<R>>,
    ) {
        match ticker::plan(request, now.wall_ms, self.replica.state()) {
            Ok(Some(change)) => self.take_request(now, token, Command::from(change).into(), out),
            Ok(None) => self.reply(now, token, Ok(CommandReply::Done), out),
            Err(refused) => self.reply(now, token, Err(CommandFailure::Refused(refused)), out),
        }
    }
}

impl Delivery {
    pub(super) fn job_context<'a>(&'a self, now: TurnTime, replica: &'a Replica) -> JobContext<'a> {
        let append_bytes_max = match self.reader.space() {
            // Publishers and outcomes need the log, too.
            DiskSpace::Available => replica.uncommitted_bytes_max() / 8,
            DiskSpace::PublishPaused | DiskSpace::DeliveryPaused => 0,
        };
        JobContext {
            now,
            state: replica.state(),
            dispatcher: &self.dispatcher,
            append_bytes_max,
            step_history: replica.step_history_limit(),
        }
    }
}
