//! A turn: how far one call of a run's function has come.

use tidings_types::step::Step;
use tidings_types::workflow::Operation;

use crate::activation::SignalPlace;
use crate::waits::NewWait;

/// What a function has done beyond the records of its activation.
#[derive(Debug)]
pub struct Turn {
    /// In the order in which they finished.
    pub finished: Vec<Finished>,
    /// Steps that this attempt has finished. The engine reads the others from the event's steps.
    pub steps: Vec<Step>,
    pub replies: Vec<SignalReply>,
    /// Whether the function has seen the run's cancellation.
    pub has_raised_cancellation: bool,
    pub ending: Ending,
}

/// A newly finished operation.
#[derive(Debug)]
pub enum Finished {
    /// One of the event's steps. The journal also gets those that a turn leaves out, so that a rollback does not repeat
    /// them.
    Step {
        name: String,
    },
    Once {
        name: String,
        json: String,
    },
    Received {
        name: String,
        signal: SignalPlace,
    },
    TimedOut {
        name: String,
    },
    /// A `select`, with its unfinished waits. Those begin now, unless they have begun before.
    Selected {
        name: String,
        winner: String,
        losers: Vec<NewWait>,
    },
    /// A wait or a `select` that has raised the run's cancellation.
    Cancelled {
        name: String,
        kind: Operation,
    },
}

/// The reply to a received signal.
#[derive(Debug)]
pub struct SignalReply {
    pub ticket: String,
    pub json: String,
}

/// Where the function has stopped. Values are JSON.
#[derive(Debug)]
pub enum Ending {
    /// Until one of these waits ends. There is at least one.
    Waiting(Vec<NewWait>),
    /// With the next generation's input.
    Continued(String),
    Completed(String),
    Failed(String),
    /// With the place at which the function saw it.
    Cancelled(Option<String>),
}

impl Finished {
    pub fn name(&self) -> &str {
        match self {
            Self::Step { name }
            | Self::Once { name, .. }
            | Self::Received { name, .. }
            | Self::TimedOut { name }
            | Self::Selected { name, .. }
            | Self::Cancelled { name, .. } => name,
        }
    }

    pub const fn kind(&self) -> Operation {
        match self {
            Self::Step { .. } => Operation::Step,
            Self::Once { .. } => Operation::Once,
            Self::Received { .. } | Self::TimedOut { .. } => Operation::Receive,
            Self::Selected { .. } => Operation::Select,
            Self::Cancelled { kind, .. } => *kind,
        }
    }
}
