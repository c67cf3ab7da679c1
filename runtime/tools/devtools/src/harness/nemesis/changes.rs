//! Changes that an operator makes while the cluster works: restarts, upgrades, new nodes and replacements.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tidings::api::routes::{ListNodes, RemoveNodes, ShowStatus};
use tidings::api::{Membership, NodeRemoval};
use tidings_checker::history::{HistoryEvent, Impact};
use tidings_client::Connection;
use tokio::time::{Instant, sleep};

use super::{Nemesis, NodeFailure, POLL_INTERVAL, READY_TIMEOUT};

/// The programs before and after an upgrade. They are empty if the run has none.
#[derive(Clone, Debug, Default)]
pub struct Releases {
    pub older: PathBuf,
    pub newer: PathBuf,
}

impl Nemesis {
    /// Stops a process as for an update, and starts it again. Reports how long that took.
    pub(super) async fn restart(
        &mut self,
        node: u32,
        down: Duration,
        what: &str,
        impact: Option<Impact>,
    ) -> Result<String, NodeFailure> {
        let began = Instant::now();
        self.fault(node, what, impact);
        self.stop(node).await?;
        let stopped = began.elapsed();
        self.idle_until(Instant::now() + down).await?;
        self.start_all().await?;
        Ok(format!("stopped after {stopped:.0?}, ready again after {:.0?}", began.elapsed()))
    }

    /// Restarts a process with the other release. Reports how long that took, and the cluster version afterwards.
    pub(super) async fn switch(
        &mut self,
        node: u32,
        is_upgrade: bool,
    ) -> Result<String, NodeFailure> {
        let Releases { older, newer } = self.releases.clone();
        let (from, to, what) =
            if is_upgrade { (older, newer, "upgrade") } else { (newer, older, "rollback") };
        self.node(node).setup.command.replace_program(&from, &to);
        let returned = self.restart(node, Duration::ZERO, what, Some(Impact::Failover)).await?;
        let status = self.client().call(ShowStatus::request()).await;
        let version =
            status.map_or_else(|_| "unknown".to_owned(), |it| it.cluster_version.to_string());
        Ok(format!("{returned}, cluster version {version}"))
    }

    /// Stops a process gracefully, if it runs.
    pub(super) async fn stop(&mut self, node: u32) -> Result<(), NodeFailure> {
        let Some(process) = &self.node(node).process else { return Ok(()) };
        process.terminate()?;
        let exited = self.wait_for_exit(node).await;
        self.journal.stopped(node);
        exited
    }

    /// Starts the next node, which joins the cluster or takes over the vote of another node.
    /// Returns it once it is a member.
    pub(super) async fn join(
        &mut self,
        replaced: Option<u32>,
    ) -> Result<(u32, Duration), NodeFailure> {
        let began = Instant::now();
        self.n_started += 1;
        let node = self.n_started;
        self.node(node).should_run = true;
        self.fault(node, "join", None);
        self.start_all().await?;
        let body = replaced.map(|replaced| NodeRemoval {
            nodes: vec![format!("n{replaced}")],
            successor: Some(format!("n{node}")),
            dry_run: false,
        });
        while began.elapsed() < READY_TIMEOUT {
            self.check_running()?;
            let port = self.journal.address(node).port.unwrap_or_default();
            let mut client = Connection::local(port);
            let Some(body) = &body else { return Ok((node, began.elapsed())) };
            if client.call(RemoveNodes::request(body)).await.is_ok() {
                return Ok((node, began.elapsed()));
            }
            // A reply can be lost although the change was made.
            let members = client.call(ListNodes::request()).await.unwrap_or_default();
            let has_vote = members.iter().any(|it| {
                Some(&it.name) == body.successor.as_ref() && it.member == Membership::Voter
            });
            if has_vote
                && !members
                    .iter()
                    .any(|it| body.nodes.contains(&it.name) && it.member == Membership::Voter)
            {
                return Ok((node, began.elapsed()));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(NodeFailure::NotReady {
            name: self.name(node),
            reason: "it has not become a voter".to_owned(),
        })
    }

    /// Destroys a node with its data, and replaces it with a new node.
    pub(super) async fn replace(&mut self, node: u32) -> Result<(u32, Duration), NodeFailure> {
        self.kill(node, "loss of the disk", None)?;
        self.node(node).should_run = false;
        fs::remove_dir_all(&self.node(node).setup.data)?;
        self.recorder.record(HistoryEvent::DiskLost { node });
        self.join(Some(node)).await
    }
}
