//! The faults that only a run with cells has.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::{Nemesis, NodeFailure};
use crate::harness::publish::Acks;

const KILL_OF_CELL: &str = "kill with its whole cell";
const CELL_DOWN: Duration = Duration::from_secs(1);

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
            self.restart(node, Duration::ZERO, "restart as cell 1", None).await?;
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
}
