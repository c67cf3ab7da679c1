//! Appends to the audit topic.

use tidings_actors::error::CommandError;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::CommandReply;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::TopicName;

use crate::handle::NodeHandle;

impl NodeHandle {
    /// Commits an event to the audit topic, which is created with its first event. The event has no key, so no erasure
    /// can select it.
    ///
    /// # Errors
    /// As [`ProcessHandle::run`](tidings_actors::process::ProcessHandle::run).
    pub async fn append_audit(&self, kind: &str, payload: &[u8]) -> Result<(), CommandError> {
        let topic = match self.publisher().known_topic(&TopicName::audit()) {
            Some(topic) => topic,
            None => match self.pubsub().run(Command::CreateAuditTopic).await? {
                CommandReply::Topic { topic, .. } => topic,
                _ => return Err(CommandError::Unknown),
            },
        };
        let time_ms = self.wall_ms();
        let mut id = [0; ID_BYTES];
        let id = self.publisher().new_id(time_ms, &mut id);
        let event = NewEvent { id, kind, key: b"", time_ms, headers: b"", payload };
        let mut records = RecordsBuilder::with_capacity(event.encoded_bytes());
        records.push_with(&event, DuplicateCheck::Off);
        let records = records.finish_compressed(topic).into();
        self.pubsub().run(Command::AppendAudit { records }).await.map(drop)
    }

    /// Tells operators that a backup has gone ahead without its record in the audit topic.
    pub fn note_unaudited_backup(&self, message: &str) {
        self.parts.observer.incident(self.wall_ms(), IncidentKind::BackupNotAudited, None, message);
    }
}
