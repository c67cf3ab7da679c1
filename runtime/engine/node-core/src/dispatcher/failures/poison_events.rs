//! Possible poison events: when a group lets the events start that were running in a crash.

use tidings_types::limits::POISON_EVENT_RESTART_WAIT;
use tidings_types::seam::millis;

use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::turn::TurnContext;

/// The number of workers for each of which a member runs one possible poison event at a time. So the possible poison
/// events that a killed process leaves behind take about as long as this many events in a row.
const WORKERS_PER_POISON_EVENT: usize = 8;

impl GroupDispatcher {
    /// The cluster time until which possible poison events wait, if they do. Possible poison events wait while a node
    /// is absent that may be restarting: such an event may have crashed that node, and the crash of a second node could
    /// cost the cluster its majority.
    pub(crate) fn poison_events_wait_until_ms(&mut self, turn: &TurnContext<'_>) -> Option<u64> {
        let since_ms = self.members.note_absences(turn)?;
        Some(since_ms + millis(POISON_EVENT_RESTART_WAIT))
            .filter(|&until_ms| turn.now_ms < until_ms)
    }

    /// Lets possible poison events start if their group has the turn. A process runs the possible poison events of one
    /// group at a time, so that its crash is blamed on few events. A group without workers takes no turn: its service
    /// may wait for a read model that needs the turn.
    pub(crate) fn give_poison_events_their_turn(
        &mut self,
        may_deliver: bool,
        turn: &mut TurnContext<'_>,
    ) {
        let is_its_turn = turn.poison_turns.is_free(turn.group, self.members.crash_domains());
        let n_workers = self.members.workers().max().unwrap_or_default();
        let is_ready = may_deliver && n_workers > 0;
        let n_at_once = n_workers / WORKERS_PER_POISON_EVENT;
        let n_own_turns = self.members.workers().sum::<usize>().div_ceil(n_at_once.max(1));
        // The groups share one ramp-up, so an instance with many services recovers as fast as one with a single service.
        let n_turns = n_own_turns * turn.poison_turns.n_groups();
        self.scheduler.open_poison_event_gate(is_ready && is_its_turn, n_at_once, n_turns);
        if self.scheduler.runs_poison_events() && !self.scheduler.are_poison_events_stalled() {
            turn.poison_turns.hold(turn.group, &self.members.crash_domains().collect::<Vec<_>>());
        } else {
            turn.poison_turns.release(turn.group);
        }
        let is_waiting = is_ready && !is_its_turn && self.scheduler.has_waiting_poison_events();
        turn.poison_turns.set_waiting(turn.group, is_waiting);
    }
}
