//! Shows the newest changes in the audit topic as incidents, so that operators see who has caused what.

use tidings_api::routes::Route;
use tidings_api::{AuditRecord, IncidentInfo, IncidentKind};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::status::Health;

/// The most audit records that are read for the list of incidents. Each change has two records.
const RECORDS_MAX: usize = 400;
/// The most changes in that list. More of them would push the other incidents off the page.
const CHANGES_MAX: usize = 20;
/// Routine work disturbs no delivery, so it appears only in the audit topic.
const ROUTINE: [Route; 12] = [
    Route::CreateTopic,
    Route::CreateCredential,
    Route::RegisterSchema,
    Route::ExportState,
    Route::ExportEvents,
    Route::ExportRows,
    Route::ExportEntries,
    Route::ExportRetractions,
    Route::RecordBackup,
    Route::SetSchedule,
    Route::RunSchedule,
    Route::AdvanceTime,
];

impl Health<'_> {
    /// The newest changes that have succeeded and are no routine work. `None` if nothing is recorded, or the topic cannot be read.
    pub(crate) async fn recent_changes(self) -> Option<Vec<IncidentInfo>> {
        let topic = self.admin.topics().find(&TopicName::audit()).await.ok()?;
        let from = Offset::new(topic.end.get().saturating_sub(RECORDS_MAX as u64)).max(topic.start);
        let events = self.admin.events().read(&topic.name, from, RECORDS_MAX).await.ok()?;
        let records = events.iter().filter_map(|(_, it)| serde_json::from_slice(it.payload()).ok());
        Some(records.rev().filter_map(incident).take(CHANGES_MAX).collect())
    }
}

fn incident(record: AuditRecord) -> Option<IncidentInfo> {
    record.status.filter(|status| (200..300).contains(status))?;
    if ROUTINE.iter().any(|route| record.action == route.action()) {
        return None;
    }
    let change = format!("{} {}", record.action, record.target);
    let message = format!("{}: {}", record.operator(), change.trim_end());
    let AuditRecord { time, node, .. } = record;
    Some(IncidentInfo { time, kind: IncidentKind::Change, node, service: None, message })
}
