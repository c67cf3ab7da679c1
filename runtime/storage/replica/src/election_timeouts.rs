//! Election timeouts from our own generator, so that a seed repeats a run.

use raft::{INVALID_ID, StateRole};
use tidings_types::seam::{Rng, SplitMix};

use crate::options::{ReplicaOptions, TimeoutProfile};

/// The outcome of the elections so far, as one replica knows it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionState {
    pub(crate) term: u64,
    pub(crate) role: StateRole,
    /// The leader's id in raft-rs, or [`INVALID_ID`].
    pub(crate) leader: u64,
}

/// Draws election timeouts, a new timeout whenever the role, the term or the leader changes.
pub(crate) struct ElectionTimeouts {
    rng: SplitMix,
    timeouts: TimeoutProfile,
    state: ElectionState,
    n_ticks: usize,
}

impl ElectionTimeouts {
    pub(crate) fn new(options: &ReplicaOptions) -> Self {
        // Nodes with the same seed must still differ.
        let rng = SplitMix::new(options.seed ^ u64::from(options.node.get()).rotate_left(32));
        let state = ElectionState { term: 0, role: StateRole::Follower, leader: INVALID_ID };
        let mut elections = Self { rng, timeouts: options.timeouts, state, n_ticks: 0 };
        elections.redraw();
        elections
    }

    pub(crate) fn timeout(&mut self, state: ElectionState) -> usize {
        if self.state != state {
            self.state = state;
            self.redraw();
        }
        self.n_ticks
    }

    pub(crate) fn redraw(&mut self) {
        let min = self.timeouts.election_ticks_min();
        let end = self.timeouts.election_ticks_end();
        let above = self.rng.below((end - min) as u64);
        self.n_ticks =
            min + usize::try_from(above).expect("an election timeout has a few dozen ticks");
    }
}
