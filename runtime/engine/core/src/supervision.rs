//! Supervision: which children of a service restart when one of them exits.
//!
//! ```text
//!   one for one     a   b†  c   d      b restarts
//!   one for all     a†  b†  c†  d†     all restart, in order
//!   rest for one    a   b†  c†  d†     b and all after it restart, in order
//! ```
//!
//! The decision is pure: time is passed in. Children that must restart with another child are
//! stopped first, and none of them starts before all have exited. So two incarnations of a child
//! never overlap.
//!
//! A crash with an event to blame costs that event an attempt, and the child restarts at once, unless it is an
//! actor that keeps crashing without ever replying. After any other crash it restarts with a back-off, for ever, unless
//! the author has chosen escalation.
//!
//! A child is *up* once it has shown that it works: a worker has constructed its service, and a task has
//! survived its [probation](Supervision::probation). A child that crashes before that is *failing* until it is up.

mod restart;

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_types::limits::RESTART_DELAY_MIN;

use crate::supervision::restart::{CrashHistory, fruitless_delay};

/// Which other children restart when one child restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// No other child.
    #[default]
    OneForOne,
    /// All other children.
    OneForAll,
    /// The children that were started after the child that exited.
    RestForOne,
}

/// When a child that exited by itself is restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Restart {
    /// Always.
    #[default]
    Permanent,
    /// Only after a crash.
    Transient,
    /// Never.
    Temporary,
}

/// Why a child exited without being asked to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The child had finished.
    Done,
    /// The child crashed because of an event. The event is charged with a failed attempt.
    OverEvent,
    /// As `OverEvent`, for an actor that has not replied to any call since it started.
    OverFirstCall,
    /// The child crashed.
    Crashed,
}

/// An action that the supervisor must carry out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorAction {
    /// Ask this child to stop, and report its exit.
    Stop(usize),
    /// Start this child after the delay, if [`Supervision::starts`] still allows it.
    Start {
        idx: usize,
        after: Duration,
        /// The ticket of this start, for [`Supervision::starts`].
        ticket: u64,
    },
    /// The process must end because of this child. The other children are asked to stop.
    Escalate(usize),
}

/// Whether the children of a service work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// No child is failing.
    Healthy,
    /// This child is failing, and some workers handle events all the same.
    Degraded(usize),
    /// This child is failing, and no worker stays up.
    Down(usize),
}

/// Decides over the children of one service. Children are numbered in start order.
///
/// ```
/// use std::time::Duration;
/// use tidings_core::supervision::{
///     ExitReason, Restart, Strategy, Supervision, SupervisorAction,
/// };
/// let (mut actions, children) = (Vec::new(), [Restart::Permanent; 3]);
/// let mut supervision = Supervision::new(Strategy::RestForOne, None, &children, &mut actions);
/// for action in actions.drain(..) {
///     let SupervisorAction::Start { idx, ticket, .. } = action else { panic!("all start") };
///     assert!(supervision.starts(idx, ticket, Duration::ZERO));
/// }
/// // The second child crashes: the third one must stop before both restart.
/// supervision.ended(1, ExitReason::Crashed, Duration::ZERO, &mut actions);
/// assert_eq!(actions, [SupervisorAction::Stop(2)]);
/// ```
#[derive(Clone, Debug)]
pub struct Supervision {
    strategy: Strategy,
    escalate_after: Option<Duration>,
    children: Vec<Child>,
    failing: BTreeSet<usize>,
    /// A child and the other children that restart with it, while some of them have not exited.
    joint_restart: Option<JointRestart>,
    /// Children that were asked to stop and have not exited. Counted, because there can be thousands.
    n_stopping: usize,
    n_tickets: u64,
    has_ended: bool,
}

#[derive(Clone, Debug)]
struct Child {
    restart: Restart,
    crashes: CrashHistory,
    /// Its consecutive exits with [`ExitReason::OverFirstCall`].
    n_fruitless: u32,
    /// When its last incarnation started.
    started: Duration,
    /// Whether it was up, and has not crashed since by its own fault. It may be restarting because of an event.
    works: bool,
    phase: ChildPhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChildPhase {
    /// The child is about to start, with this ticket.
    Starting(u64),
    /// The child runs, and has not shown yet that it works.
    Running,
    Up,
    /// The child was asked to stop.
    Stopping,
    /// The child waits until other children have exited.
    Waiting,
    /// The child does not restart.
    Stopped,
}

#[derive(Clone, Copy, Debug)]
struct JointRestart {
    first: usize,
    after: Duration,
}

impl Supervision {
    /// Starts the children, in this order. A child that has kept crashing for `escalate_after` ends the process.
    pub fn new(
        strategy: Strategy,
        escalate_after: Option<Duration>,
        restarts: &[Restart],
        actions: &mut Vec<SupervisorAction>,
    ) -> Self {
        let child = |&restart| Child {
            restart,
            crashes: CrashHistory::new(),
            n_fruitless: 0,
            started: Duration::ZERO,
            works: false,
            phase: ChildPhase::Waiting,
        };
        let children = restarts.iter().map(child).collect();
        let joint_restart = Some(JointRestart { first: 0, after: Duration::ZERO });
        let mut supervision = Self {
            strategy,
            escalate_after,
            children,
            failing: BTreeSet::new(),
            joint_restart,
            n_stopping: 0,
            n_tickets: 0,
            has_ended: false,
        };
        supervision.continue_restart(actions);
        supervision
    }

    /// Whether a child must be started now that its delay is over. Then it counts as running.
    pub fn starts(&mut self, idx: usize, ticket: u64, now: Duration) -> bool {
        let child =
            self.children.get_mut(idx).filter(|child| child.phase == ChildPhase::Starting(ticket));
        child
            .map(|child| {
                child.phase = ChildPhase::Running;
                child.started = now;
            })
            .is_some()
    }

    /// For how long a task that has just started must run until it is up.
    pub fn probation(&self, idx: usize) -> Duration {
        self.children.get(idx).map_or(Duration::ZERO, |child| child.crashes.probation())
    }

    /// Notes that the running incarnation of a child has shown that it works.
    pub fn came_up(&mut self, idx: usize) {
        if let Some(child) = self.children.get_mut(idx).filter(|it| it.phase == ChildPhase::Running)
        {
            child.phase = ChildPhase::Up;
            child.works = true;
            child.crashes = CrashHistory::new();
            self.failing.remove(&idx);
        }
    }

    /// The health of a service whose workers are the children from `first_worker` on.
    pub fn health(&self, first_worker: usize) -> Health {
        let Some(&failing) = self.failing.first() else { return Health::Healthy };
        let unaffected =
            self.children.iter().take(self.first_restarted_with(failing).unwrap_or(usize::MAX));
        if unaffected.skip(first_worker).any(|child| child.works) {
            Health::Degraded(failing)
        } else {
            Health::Down(failing)
        }
    }

    /// Decides what follows after a child has exited, or could not be started.
    ///
    /// # Panics
    /// If there is no child with this number.
    pub fn ended(
        &mut self,
        idx: usize,
        exit_reason: ExitReason,
        now: Duration,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let child = self.children.get_mut(idx).expect("each index belongs to a child");
        self.n_stopping -= usize::from(child.phase == ChildPhase::Stopping);
        if self.has_ended {
            child.phase = ChildPhase::Stopped;
            return;
        }
        if child.phase == ChildPhase::Stopping {
            child.phase = ChildPhase::Waiting;
            return self.continue_restart(actions);
        }
        let was_up = std::mem::replace(&mut child.phase, ChildPhase::Waiting) == ChildPhase::Up;
        self.failing.remove(&idx);
        let must_restart = match child.restart {
            Restart::Permanent => true,
            Restart::Transient => exit_reason != ExitReason::Done,
            Restart::Temporary => false,
        };
        if !must_restart {
            child.phase = ChildPhase::Stopped;
            return self.continue_restart(actions);
        }
        let uptime = now.saturating_sub(child.started);
        if exit_reason == ExitReason::OverFirstCall {
            child.n_fruitless = child.n_fruitless.saturating_add(1);
            let after = fruitless_delay(child.n_fruitless).saturating_sub(uptime);
            return self.restart(idx, after, actions);
        }
        child.n_fruitless = 0;
        // A permanent task may do its work and return, but a task that returns at once has done none.
        if exit_reason == ExitReason::OverEvent
            || (exit_reason == ExitReason::Done && uptime >= RESTART_DELAY_MIN)
        {
            child.crashes = CrashHistory::new();
            return self.restart(idx, Duration::ZERO, actions);
        }
        child.works = false;
        if !was_up {
            self.failing.insert(idx);
        }
        let after = child.crashes.on_crash(uptime, now);
        if self.escalate_after.is_some_and(|limit| child.crashes.crashing_for(now) >= limit) {
            actions.push(SupervisorAction::Escalate(idx));
            return self.end(actions);
        }
        self.restart(idx, after, actions);
    }

    /// Restarts all children at once, including children that wait for their restart or have finished. It does
    /// nothing after [`Self::end`].
    pub fn restart_all(&mut self, actions: &mut Vec<SupervisorAction>) {
        if self.has_ended {
            return;
        }
        for child in &mut self.children {
            if child.phase == ChildPhase::Stopped {
                child.phase = ChildPhase::Waiting;
            }
        }
        self.joint_restart = Some(JointRestart { first: 0, after: Duration::ZERO });
        self.stop_from(0, actions);
        self.continue_restart(actions);
    }

    /// Stops all children for good.
    pub fn end(&mut self, actions: &mut Vec<SupervisorAction>) {
        self.has_ended = true;
        self.joint_restart = None;
        self.stop_from(0, actions);
        for child in &mut self.children {
            if matches!(child.phase, ChildPhase::Starting(_) | ChildPhase::Waiting) {
                child.phase = ChildPhase::Stopped;
            }
        }
    }

    /// Whether all children have stopped for good.
    pub fn is_over(&self) -> bool {
        self.n_stopping == 0 && self.children.iter().all(|child| child.phase == ChildPhase::Stopped)
    }

    /// Whether a child was asked to stop and has not exited.
    pub fn is_ending(&self, idx: usize) -> bool {
        self.children.get(idx).is_some_and(|child| child.phase == ChildPhase::Stopping)
    }

    /// Whether a child has stopped for good.
    pub fn is_gone(&self, idx: usize) -> bool {
        self.children.get(idx).is_none_or(|child| child.phase == ChildPhase::Stopped)
    }

    /// The first of the children that restart together with this child; `None` if it restarts alone.
    const fn first_restarted_with(&self, idx: usize) -> Option<usize> {
        match self.strategy {
            Strategy::OneForOne => None,
            Strategy::OneForAll => Some(0),
            Strategy::RestForOne => Some(idx),
        }
    }

    fn restart(&mut self, idx: usize, after: Duration, actions: &mut Vec<SupervisorAction>) {
        let Some(first) = self.first_restarted_with(idx) else {
            return self.start(idx, after, actions);
        };
        // A joint restart that is in progress is extended.
        let joint_restart = self.joint_restart.unwrap_or(JointRestart { first, after });
        let first = joint_restart.first.min(first);
        let after = joint_restart.after.max(after);
        self.joint_restart = Some(JointRestart { first, after });
        self.stop_from(first, actions);
        self.continue_restart(actions);
    }

    /// Stops children in reverse start order.
    fn stop_from(&mut self, first: usize, actions: &mut Vec<SupervisorAction>) {
        for (idx, child) in self.children.iter_mut().enumerate().skip(first).rev() {
            match child.phase {
                ChildPhase::Running | ChildPhase::Up => {
                    child.phase = ChildPhase::Stopping;
                    self.n_stopping += 1;
                    actions.push(SupervisorAction::Stop(idx));
                }
                ChildPhase::Starting(_) => child.phase = ChildPhase::Waiting,
                ChildPhase::Stopping | ChildPhase::Waiting | ChildPhase::Stopped => {}
            }
        }
    }

    /// Starts the children of a joint restart once all of them have exited.
    fn continue_restart(&mut self, actions: &mut Vec<SupervisorAction>) {
        let Some(JointRestart { first, after }) = self.joint_restart else { return };
        if self.n_stopping > 0 {
            return;
        }
        self.joint_restart = None;
        for idx in first..self.children.len() {
            if self.children.get(idx).is_some_and(|child| child.phase == ChildPhase::Waiting) {
                self.start(idx, after, actions);
            }
        }
    }

    fn start(&mut self, idx: usize, after: Duration, actions: &mut Vec<SupervisorAction>) {
        self.n_tickets += 1;
        let ticket = self.n_tickets;
        let child = self.children.get_mut(idx).expect("each index belongs to a child");
        child.phase = ChildPhase::Starting(ticket);
        actions.push(SupervisorAction::Start { idx, after, ticket });
    }
}

#[cfg(test)]
#[path = "supervision/supervision_test.rs"]
mod tests;
