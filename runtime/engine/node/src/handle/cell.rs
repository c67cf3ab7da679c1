//! The [cell](tidings_types::cell) to which a process belongs.

use std::sync::atomic::Ordering;

use tidings_types::cell::{CellSettings, ForeignKey, partition_key};
use tidings_types::effect::Refused;
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tokio::time::sleep;

use crate::error::{CallError, CommandError};
use crate::handle::{NodeHandle, RETRY_INTERVAL};
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::shared::service_failure::ServiceFailure;

impl NodeHandle {
    /// Checks that the groups of this cluster handle the event with this key and id. It only reads memory.
    ///
    /// # Errors
    /// If the topic is shared, and another cell owns the key.
    pub fn check_key(&self, topic: &str, key: &[u8], id: &str) -> Result<(), ForeignKey> {
        match &*self.shared.cell.borrow() {
            Some(CellSettings { cell, topics }) if topics.contains(topic) => {
                cell.check_key(partition_key(key, id))
            }
            _ => Ok(()),
        }
    }

    /// Makes sure that [`Self::check_key`] knows the cell, which an instance otherwise learns with its next heartbeat.
    ///
    /// # Errors
    /// If no leader answers.
    pub async fn learn_cell(&self) -> Result<(), CommandError> {
        let is_new = self.shared.is_instance() && !self.shared.has_view.load(Ordering::Acquire);
        if is_new { self.refresh_view().await } else { Ok(()) }
    }

    /// The shared topics whose backlog the leader has yet to read from the broker. `None` if no leader answers.
    pub(crate) async fn topics_behind_broker(&self) -> Option<Vec<TopicName>> {
        let own = self.shared.topics_behind_broker();
        if own.is_empty() || self.is_leader() {
            return Some(own);
        }
        match self.ask_leader(PeerRequest::TopicsBehindBroker).await.ok()? {
            PeerReply::Part { part, .. } => serde_json::from_slice(&part).ok(),
            PeerReply::CommitIndex(_) => None,
        }
    }

    /// Records the cell of this node in the log. The process ends if the log has another cell, which a node that is
    /// new or behind cannot know when it starts.
    pub(crate) async fn join_cells(self, settings: Option<CellSettings>, seed: u64) {
        loop {
            match self.try_to_join(settings.clone(), seed).await {
                Ok(()) | Err(CommandError::Call(CallError::Stopped)) => return,
                Err(CommandError::Refused(refused)) => {
                    return self
                        .shared
                        .fail(ServiceFailure::WrongCell { reason: refused.to_string() });
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn try_to_join(
        &self,
        settings: Option<CellSettings>,
        seed: u64,
    ) -> Result<(), CommandError> {
        if let Some(settings) = settings {
            self.run(Command::JoinCells { settings, seed }).await?;
            // The log may share more topics than these settings name.
            self.shared.cell.send_replace(self.read_state(|state| state.cell_settings()).await?);
            return Ok(());
        }
        self.catch_up().await?;
        let checked = self.read_state(|state| state.check_cell(None)).await?;
        checked.map_err(|conflict| Refused::Cell(Box::new(conflict)).into())
    }
}
