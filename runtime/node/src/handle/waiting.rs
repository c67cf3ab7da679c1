//! Says why one unsettled event waits, as far as the backlog of its group shows that.

use tidings_core::backlog::Backlog;
use tidings_types::id::GroupId;

use crate::api::{WaitInfo, WaitReason};
use crate::backlogs::wait_info;
use crate::error::CallError;
use crate::handle::NodeHandle;
use crate::handle::read::StoredEvent;

impl NodeHandle {
    /// The backlog of a group; `None` unless this node leads.
    pub(super) async fn backlog(&self, group: GroupId) -> Result<Option<Backlog>, CallError> {
        let shared = self.shared.clone();
        self.inspect_process(move |process| shared.refresh_backlogs(process)).await?;
        Ok(self.shared.backlogs.get(group))
    }

    /// A backlog names only its largest keys. For the events of other keys, the event type can tell.
    pub(super) async fn waits_for(
        &self,
        backlog: &Backlog,
        found: &StoredEvent,
        has_failed: bool,
    ) -> Option<WaitInfo> {
        for key in &backlog.keys {
            let mut wait = wait_info(&key.reason);
            if (key.topic, key.offset) == (found.topic, found.offset) {
                // The oldest event of a key has no earlier event, so it is running.
                return Some(wait).filter(|wait| wait.reason != WaitReason::EarlierEvent);
            }
            // The backlog has only the start of each key.
            let oldest = self.event_at(key.topic, key.offset).await.ok().flatten();
            if oldest.is_some_and(|it| !it.key().is_empty() && it.key() == found.event.key()) {
                let earlier = WaitInfo::new(WaitReason::EarlierEvent, None);
                if wait != earlier {
                    wait.text = format!("{}, which waits for {}", earlier.text, wait.text);
                }
                return Some(wait);
            }
        }
        backlog.reasons.iter().map(|count| wait_info(&count.reason)).find(|wait| {
            wait.kind.as_deref() == Some(found.event.kind())
                && (has_failed || wait.reason == WaitReason::NoHandler)
        })
    }
}
