//! The faults that only a run with cells has.

use std::io;
use std::time::Duration;

use tidings_checker::history::HistoryEvent;
use tidings_client::{Connection, PublishOutcome};
use tidings_launcher::process::NodeProcess;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Nemesis, NodeFailure, POLL_INTERVAL, READY_TIMEOUT};
use crate::harness::publish::Acks;

const KILL_OF_CELL: &str = "kill with its whole cell";
const CELL_DOWN: Duration = Duration::from_secs(1);
/// In this time the followers of a suspended leader send the events that they hold, and cannot ack them.
const LAST_SENDS: Duration = Duration::from_millis(100);
/// The time for a takeover, and for the first copy of each event to arrive ahead of the other ids.
const FIRST_COPIES: Duration = Duration::from_secs(3);

/// The batches of events that one fault publishes. Cell 2 owns all their keys.
#[derive(Debug)]
pub struct Flood {
    pub topic: &'static str,
    /// The events that are published to cell 1 just before the fault, so that it has sends in flight.
    pub burst: Vec<String>,
    /// The events that are published to cell 2 during the fault, and push older ids out of its window.
    pub others: Vec<String>,
}

impl Nemesis {
    /// The members of the cell with this index.
    pub(in crate::harness) fn members_of(&self, cell: u32) -> Vec<u32> {
        let size = self.n_nodes / self.n_cells;
        self.members().into_iter().filter(|node| (node - 1) / size == cell).collect()
    }

    /// The cells start in the order of their numbers.
    pub(super) fn n_started_cells(&self) -> u32 {
        self.n_started.div_ceil(self.n_nodes / self.n_cells).max(1)
    }

    pub(super) async fn grow(&mut self) -> Result<String, NodeFailure> {
        let began = Instant::now();
        for node in self.members_of(0) {
            let setup = &mut self.node(node).setup;
            setup.command = setup.new_version.take().expect("the growth was planned");
            self.restart(node, Duration::ZERO, "restart as cell 1").await?;
        }
        let restarted = began.elapsed();
        for node in self.n_started + 1..=self.n_nodes {
            self.node(node).should_run = true;
        }
        self.n_started = self.n_nodes;
        self.start_all().await?;
        Ok(format!(
            "the cluster is cell 1 after {restarted:.0?}, and {} cells run after {:.0?}",
            self.n_cells,
            began.elapsed()
        ))
    }

    pub(super) async fn kill_cell(
        &mut self,
        acks: &watch::Receiver<Acks>,
    ) -> Result<String, NodeFailure> {
        let all = self.members_of(self.cell);
        let returned = self.kill_and_restart(&all, CELL_DOWN, KILL_OF_CELL, acks).await?;
        Ok(format!("SIGKILL to all nodes of cell {}, {returned}", self.cell + 1))
    }

    pub(super) async fn flood(
        &mut self,
        sender: u32,
        kills_cell: bool,
    ) -> Result<String, NodeFailure> {
        let Flood { topic, burst, others } = self.floods.pop().expect("each flood was planned");
        self.publish(sender, topic, &burst).await?;
        self.suspend(sender, LAST_SENDS).await?;
        if kills_cell {
            self.members_of(0).into_iter().try_for_each(|node| self.kill(node, KILL_OF_CELL))?;
        }
        sleep(FIRST_COPIES).await;
        let receiver = *self.members_of(1).first().expect("there are at least two cells");
        let published = self.publish(receiver, topic, &others).await;
        if !kills_cell {
            self.recorder.record(HistoryEvent::Resumed { node: sender });
            self.node(sender).process.as_ref().map(NodeProcess::resume).transpose()?;
        }
        published?;
        let n_ids: usize = others.iter().map(|batch| batch.lines().count()).sum();
        self.record_fault(Some(sender), format!("absence during {n_ids} other ids"));
        self.start_all().await?;
        let what = if kills_cell { "SIGSTOP, then SIGKILL to its cell" } else { "SIGSTOP" };
        Ok(format!("{}  {what}, while {n_ids} other ids pass through cell 2", self.name(sender)))
    }

    async fn publish(&mut self, node: u32, topic: &str, batches: &[String]) -> io::Result<()> {
        let mut client = Connection::local(self.node(node).setup.port);
        for batch in batches {
            let deadline = Instant::now() + READY_TIMEOUT;
            while let PublishOutcome::Refused { error } | PublishOutcome::Unknown { error } =
                client.publish(topic, true, batch.clone()).await
            {
                if Instant::now() > deadline {
                    return Err(io::Error::other(format!("a batch was not stored: {error}")));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
