//! The read models of a process, for the [sources](crate::service::EventSource) of its services.

use std::time::Duration;

use tidings_core::Input;
use tidings_types::name::GroupName;

use crate::process::ProcessHandle;

impl ProcessHandle {
    /// How long a read model of this process has been behind; `None` if all have caught up. It only reads memory.
    pub fn read_models_behind_for(&self) -> Option<Duration> {
        let since = self.read_models().any_behind_since()?;
        Some(self.now().saturating_sub(since))
    }

    /// Lets the read model with this group catch up again, because it may have missed events. The other services of the
    /// process take no events until it has caught up again.
    pub fn restart_catch_up(&self, group: &GroupName) {
        self.read_models().restart_round(group, self.now());
        // The PubSub actor looks at the read models with its next message.
        self.pubsub().tell(Input::Wake);
    }
}
