//! The runner for the leader's background jobs.
//!
//! ```text
//!   idle ──due──▶ read the store, if necessary ──▶ propose ──applied──▶ idle
//!                              └────── failed ────────┴──▶ back off ──▶ idle
//! ```
//!
//! A job only decides what to read and propose. The runner tracks what is in flight, backs off after failures, and
//! restarts all jobs in each term. Timers belong to one group and restart with it, so the dispatcher runs them.

mod answerer;
#[cfg(test)]
mod answerer_test;
mod ask_loader;
mod catch_up;
pub(crate) mod job;
mod journal_sweeper;
mod releaser;
#[cfg(test)]
mod releaser_test;
mod sweeper;
pub(crate) mod ticker;

use std::mem;
use std::time::Duration;

use tidings_core::CommandFailure;
use tidings_state_machine::StateMachine;
use tidings_types::effect::Effect;
use tidings_types::layout::command::Command;
use tidings_types::limits::{PUBLISH_REFUSED_PAUSE, TICK};

use crate::jobs::answerer::Answerer;
use crate::jobs::ask_loader::AskLoader;
use crate::jobs::catch_up::CatchUp;
use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};
use crate::jobs::journal_sweeper::JournalSweeper;
use crate::jobs::releaser::Releaser;
use crate::jobs::sweeper::Sweeper;
use crate::jobs::ticker::Ticker;
use crate::task::JobRead;

/// The back-off after scheduled events, spilled asks or passed-over events could not be read.
const READ_BACK_OFF: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobId {
    Answerer,
    AskLoader,
    CatchUp,
    Sweeper,
    JournalSweeper,
    Releaser,
    Ticker,
}

#[derive(Debug, Default)]
pub(crate) struct JobRunner {
    answerer: Slot<Answerer>,
    ask_loader: Slot<AskLoader>,
    catch_up: Slot<CatchUp>,
    sweeper: Slot<Sweeper>,
    journal_sweeper: Slot<JournalSweeper>,
    releaser: Slot<Releaser>,
    ticker: Slot<Ticker>,
}

/// A job, and its work in flight.
#[derive(Debug, Default)]
struct Slot<J: ?Sized> {
    read: ReadState,
    n_proposals: usize,
    paused_until: Duration,
    job: J,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum ReadState {
    #[default]
    Idle,
    Running,
    /// The read began in an earlier term. Its result is dropped, but the next read still waits for it.
    Stale,
}

impl JobRunner {
    /// Restarts all jobs after a change of leadership. Results of earlier proposals must not be passed in afterwards.
    pub(crate) fn restart(&mut self, state: &StateMachine) {
        self.answerer.restart(Answerer::default());
        self.ask_loader.restart(AskLoader);
        self.catch_up.restart(CatchUp::default());
        self.sweeper.restart(Sweeper::new(state));
        self.journal_sweeper.restart(JournalSweeper::default());
        self.releaser.restart(Releaser::new(state));
        self.ticker.restart(Ticker::default());
    }

    pub(crate) fn apply_effects(&mut self, effects: &[Effect], state: &StateMachine) {
        self.releaser.job.apply_effects(effects);
        self.sweeper.job.apply_effects(effects, state);
    }

    pub(crate) const fn releaser(&mut self) -> &mut Releaser {
        &mut self.releaser.job
    }

    /// The time until any job has work; zero while a read or a proposal is in flight.
    pub(crate) fn next_work(&self, cx: &JobContext<'_>) -> Option<Duration> {
        let slots: [&Slot<dyn Job>; 7] = [
            &self.answerer,
            &self.catch_up,
            &self.ask_loader,
            &self.sweeper,
            &self.journal_sweeper,
            &self.releaser,
            &self.ticker,
        ];
        if slots.iter().any(|slot| slot.is_busy()) {
            return Some(Duration::ZERO);
        }
        slots.iter().filter_map(|slot| slot.due(cx)).min()
    }

    /// Starts a job's due work. Returns when to call again, if that is before the next clock tick.
    pub(crate) fn run(
        &mut self,
        id: JobId,
        cx: &JobContext<'_>,
        out: &mut JobOutput,
    ) -> Option<Duration> {
        let slot = self.slot(id);
        // A caller may be waiting for each of the answerer's proposals, so they overlap.
        if cx.now.mono >= slot.paused_until && (id == JobId::Answerer || !slot.is_busy()) {
            slot.job.start(cx, out);
            slot.n_proposals += out.proposals.len();
            if out.read.is_some() {
                slot.read = ReadState::Running;
            }
        }
        // The ticker visits every schedule, so it runs only on clock ticks.
        if id == JobId::Ticker {
            return None;
        }
        // Overdue work is waiting for a result or for disk space, so a wake-up would not help.
        let after = slot.due(cx)?;
        (after > Duration::ZERO && after < TICK).then(|| cx.now.mono + after)
    }

    /// Passes the result of a read to its job.
    pub(crate) fn end_read(&mut self, read: JobRead, cx: &JobContext<'_>, out: &mut JobOutput) {
        let id = match read {
            JobRead::Scheduled(_) => JobId::Releaser,
            JobRead::AskPages(_) => JobId::AskLoader,
            JobRead::PassedOver(_) => JobId::CatchUp,
            JobRead::Asks(_) => JobId::Sweeper,
            JobRead::Journals(_) => JobId::JournalSweeper,
        };
        if mem::take(&mut self.slot(id).read) != ReadState::Running {
            return;
        }
        let failure = Some(CommandFailure::NotProposed);
        match read {
            JobRead::Scheduled(Some(mut found)) => {
                if self.releaser.job.leave_held(&mut found, cx.dispatcher.held_keys()) {
                    self.releaser.paused_until = cx.now.mono + TICK;
                }
                self.releaser.job.propose(cx, found, out);
            }
            JobRead::Scheduled(None) => {
                self.releaser.paused_until = cx.now.mono + READ_BACK_OFF;
                self.releaser.job.finish(cx, JobWork::Release, failure, out);
            }
            JobRead::AskPages(Some(rows)) if !rows.is_empty() => {
                out.proposals.push((JobWork::LoadAsks, Command::LoadAsks { rows }.into()));
            }
            JobRead::AskPages(_) => self.ask_loader.paused_until = cx.now.mono + READ_BACK_OFF,
            JobRead::PassedOver(blocks) => {
                if blocks.is_none() {
                    self.catch_up.paused_until = cx.now.mono + READ_BACK_OFF;
                }
                self.catch_up.job.end_read(cx, blocks);
            }
            JobRead::Asks(Some(found)) => self.sweeper.job.propose(cx, found, out),
            // Only that group backs off, so that one corrupt table does not slow down the others.
            JobRead::Asks(None) => self.sweeper.job.finish(cx, JobWork::Sweep, failure, out),
            JobRead::Journals(Some(found)) => self.journal_sweeper.job.propose(cx, found, out),
            JobRead::Journals(None) => {
                self.journal_sweeper.job.finish(cx, JobWork::SweepJournals, failure, out);
            }
        }
        self.slot(id).n_proposals += out.proposals.len();
    }

    /// Passes the result of a proposal to its job.
    pub(crate) fn end_proposal(
        &mut self,
        work: JobWork,
        failure: Option<CommandFailure>,
        cx: &JobContext<'_>,
        out: &mut JobOutput,
    ) {
        let id = match work {
            JobWork::Release => JobId::Releaser,
            JobWork::LoadAsks => JobId::AskLoader,
            JobWork::CatchUp => JobId::CatchUp,
            JobWork::Sweep => JobId::Sweeper,
            JobWork::SweepJournals => JobId::JournalSweeper,
            JobWork::Cron => JobId::Ticker,
            JobWork::ExpireTickets | JobWork::DeliverAnswers(_) | JobWork::SendRequests(_) => {
                JobId::Answerer
            }
        };
        let slot = self.slot(id);
        slot.n_proposals -= 1;
        if failure.is_some() {
            // The releaser's retry reads every topic again, so it waits longer.
            let back_off = if id == JobId::Releaser { TICK } else { PUBLISH_REFUSED_PAUSE };
            slot.paused_until = cx.now.mono + back_off;
        }
        slot.job.finish(cx, work, failure, out);
    }

    fn slot(&mut self, id: JobId) -> &mut Slot<dyn Job> {
        match id {
            JobId::Answerer => &mut self.answerer,
            JobId::AskLoader => &mut self.ask_loader,
            JobId::CatchUp => &mut self.catch_up,
            JobId::Sweeper => &mut self.sweeper,
            JobId::JournalSweeper => &mut self.journal_sweeper,
            JobId::Releaser => &mut self.releaser,
            JobId::Ticker => &mut self.ticker,
        }
    }
}

impl<J> Slot<J> {
    fn restart(&mut self, job: J) {
        let read = if self.read == ReadState::Idle { ReadState::Idle } else { ReadState::Stale };
        *self = Self { read, n_proposals: 0, paused_until: Duration::ZERO, job };
    }
}

impl Slot<dyn Job> {
    fn is_busy(&self) -> bool {
        self.read != ReadState::Idle || self.n_proposals > 0
    }

    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        Some(self.job.due(cx)?.max(self.paused_until.saturating_sub(cx.now.mono)))
    }
}
