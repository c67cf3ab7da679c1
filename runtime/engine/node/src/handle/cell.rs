//! The [cell](tidings_types::cell) to which a process belongs.

use tidings_actors::error::{CallError, CommandError};
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_actors::status::failure::ServiceFailure;
use tidings_types::cell::CellSettings;
use tidings_types::effect::Refused;
use tidings_types::layout::command::Command;
use tokio::time::sleep;

use crate::handle::NodeHandle;

impl NodeHandle {
    /// Records the cell of this node in the log. The process ends if the log has another cell, which a node that is
    /// new or behind cannot know when it starts.
    pub(crate) async fn join_cells(self, settings: Option<CellSettings>, seed: u64) {
        loop {
            match self.try_to_join(settings.clone(), seed).await {
                Ok(()) | Err(CommandError::Call(CallError::Stopped)) => return,
                Err(CommandError::Refused(refused)) => {
                    return self
                        .condition()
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
            self.catalog().cell.send_replace(self.read_state(|state| state.cell_settings()).await?);
            return Ok(());
        }
        self.catch_up().await?;
        let checked = self.read_state(|state| state.check_cell(None)).await?;
        checked.map_err(|conflict| Refused::Cell(Box::new(conflict)).into())
    }
}
