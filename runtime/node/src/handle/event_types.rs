//! Makes a group forget an event type, so that its events no longer wait for a handler.

use tidings_types::layout::command::Command;
use tidings_types::name::GroupName;

use crate::api::{ForgetInfo, WaitReason};
use crate::error::{FindError, ForgetError};
use crate::handle::NodeHandle;
use crate::text::printable;

impl NodeHandle {
    /// Removes an event type, with its version, from the types that a group remembers. Waiting and
    /// later events of this type are acknowledged unhandled, until a service that handles it starts.
    /// With `dry_run` it only counts the waiting events.
    ///
    /// # Errors
    /// If the group does not exist or does not remember the type, a running node handles the type, or
    /// the command fails.
    pub async fn forget_type(
        &self,
        name: &GroupName,
        kind: &str,
        dry_run: bool,
    ) -> Result<ForgetInfo, ForgetError> {
        let found = self.find_group(name).await?;
        let id = found.id;
        let group = self.describe(found).await.map_err(FindError::from)?;
        let Some(known) = group.types.iter().find(|known| known.kind == kind) else {
            let known = group.types.into_iter().map(|known| known.kind).collect();
            return Err(ForgetError::NoSuchType {
                group: group.name,
                kind: printable(kind),
                known,
            });
        };
        if !known.handled_by.is_empty() {
            let (kind, nodes) = (kind.to_owned(), known.handled_by.clone());
            return Err(ForgetError::StillHandled { group: group.name, kind, nodes });
        }
        let backlog = group.backlog.unwrap_or_default();
        let mut counts = backlog.waiting_for(WaitReason::NoHandler);
        let waiting = counts.find(|count| count.waits_for.kind.as_deref() == Some(kind));
        if !dry_run {
            let forget = Command::ForgetType { group: id, event_type: kind.to_owned() };
            self.run(forget).await.map_err(FindError::from)?;
        }
        Ok(ForgetInfo {
            group: group.name,
            kind: kind.to_owned(),
            waiting_keys: waiting.map_or(0, |count| count.keys),
            waiting_events: waiting.map_or(0, |count| count.events),
            lag: group.lag,
            dry_run,
        })
    }
}
