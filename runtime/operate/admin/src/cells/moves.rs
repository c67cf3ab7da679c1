//! Moves of partitions.

use tidings_actors::error::CommandError;
use tidings_api::{AuditRecord, MoveInfo, MoveRequest, MovesInfo};

use crate::admin::Admin;
use crate::error::FindError;

impl Admin {
    pub async fn move_partitions(
        &self,
        _: MoveRequest,
        _: Option<AuditRecord>,
    ) -> Result<MovesInfo, FindError> {
        Err(CommandError::NotProposed.into())
    }

    pub async fn abort_moves(&self, _: Option<AuditRecord>) -> Result<Vec<MoveInfo>, FindError> {
        Err(CommandError::NotProposed.into())
    }
}
