//! Compares the clocks of the linked nodes, and sets the agreed time of this node.

use std::sync::PoisonError;
use std::time::Duration;

use tidings_types::id::NodeId;

use crate::actors::pubsub::{PubSubActor, State};
use crate::messages::peer_message::PeerMessage;
use crate::time::clock_agreement::ClockReading;

/// How often the other nodes are asked for their time.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

impl PubSubActor {
    /// Asks all linked nodes, if that is due.
    pub(super) fn compare_clocks(&self, now: Duration, state: &mut State) {
        if now >= state.compare_clocks_at {
            state.compare_clocks_at = now + COMPARE_INTERVAL;
            state.peers.linked.iter().for_each(|&peer| self.ask_for_time(peer));
            self.agree_on_time(state);
        }
    }

    /// Asks a peer for its time. This is the first message on a new link. So a node knows the clock of another node
    /// before it gets its vote or its events.
    pub(super) fn ask_for_time(&self, peer: NodeId) {
        self.shared.send(peer, PeerMessage::AskTime { asked: self.shared.clock.now() });
    }

    pub(super) fn tell_time(&self, peer: NodeId, asked: Duration, state: &State) {
        let system = self.clock.system_time();
        let reading = ClockReading {
            system_ms: system.wall_ms,
            agreed_ms: self.clock.agreed(system).wall_ms,
            evidence: state.clocks.evidence(),
        };
        self.shared.send(peer, PeerMessage::Time { asked, reading });
    }

    pub(super) fn time_told(
        &self,
        peer: NodeId,
        asked: Duration,
        reading: ClockReading,
        state: &mut State,
    ) {
        state.clocks.measured(peer, reading, asked..self.shared.clock.now());
        self.agree_on_time(state);
    }

    fn agree_on_time(&self, state: &mut State) {
        let is_only_voter = state.process.replica().is_some_and(|replica| {
            replica.is_voter() && replica.members().values().filter(|&&votes| votes).count() == 1
        });
        let agreement = &mut state.clocks;
        let newest_stored_ms =
            self.shared.storage.as_ref().map(|it| it.reader.newest_stored_ms()).unwrap_or_default();
        let system = self.clock.system_time();
        agreement.update(system, is_only_voter, newest_stored_ms);
        self.clock.set_origin(agreement.origin());
        let status = agreement.status(system);
        self.shared.metrics.clock_offset_seconds.set(status.offset_ms as f64 / 1_000.0);
        *self.shared.clock_status.lock().unwrap_or_else(PoisonError::into_inner) = status;
    }
}
