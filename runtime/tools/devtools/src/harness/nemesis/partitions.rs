//! Cuts and delays the links of one node or instance.

use std::time::Duration;

use tokio::time::Instant;

use super::{Nemesis, NodeFailure};
use crate::harness::network::{Direction, Disturbance};
use crate::harness::schedule::Partition;

impl Nemesis {
    /// Disturbs the links of a process for a while, and waits until everything is ready again.
    /// Returns a description for the user.
    pub(super) async fn partition(
        &mut self,
        victim: u32,
        kind: Partition,
        lasts: Duration,
    ) -> Result<String, NodeFailure> {
        let mut peers = self.running();
        if kind == Partition::OneLink {
            // The link to the leader matters most.
            let leader = self.leader().await.filter(|leader| *leader != victim);
            let other = peers.iter().copied().find(|peer| *peer != victim);
            peers = leader.or(other).into_iter().collect();
        }
        let outgoing: Vec<_> = peers.iter().map(|&to| Direction { from: victim, to }).collect();
        let incoming: Vec<_> = peers.iter().map(|&from| Direction { from, to: victim }).collect();
        let both = [outgoing.as_slice(), &incoming].concat();
        let (directions, how, what) = match kind {
            Partition::AllLinks => (both, Disturbance::Cut, "cut of all links"),
            Partition::OneLink => (both, Disturbance::Cut, "cut of one link"),
            Partition::Outgoing => (outgoing, Disturbance::Cut, "cut of outgoing bytes"),
            Partition::Incoming => (incoming, Disturbance::Cut, "cut of incoming bytes"),
            Partition::Delay(delay) => (both, Disturbance::Delay(delay), "delay"),
        };
        self.fault(victim, what, None);
        self.network.disturb(&directions, how);
        let waited = self.idle_until(Instant::now() + lasts).await;
        self.network.heal();
        waited?;
        for process in self.running() {
            self.wait_until_ready(process).await?;
        }
        let lasts_ms = lasts.as_millis();
        Ok(match how {
            Disturbance::Cut => format!("{what} for {lasts_ms} ms"),
            Disturbance::Delay(by) => format!("{what} by {} ms for {lasts_ms} ms", by.as_millis()),
        })
    }
}
