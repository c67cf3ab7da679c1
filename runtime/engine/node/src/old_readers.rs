//! The clients that have told this node that a state is too new for them.
//!
//! Libraries decode states themselves, so only they can know.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::cluster::OldReader;
use tidings_types::name::GroupName;
use tokio::time::Instant;

/// For how long a report is shown. A client that keeps failing reports again much sooner.
const SHOWN_FOR: Duration = Duration::from_secs(60);

/// The latest report about each existing group, with its time. So no client can make it grow.
#[derive(Debug, Default)]
pub(crate) struct OldReaders(Mutex<BTreeMap<GroupName, (OldReader, Instant)>>);

impl OldReaders {
    pub(crate) fn note(&self, reader: OldReader) {
        self.0.lock().insert(reader.group.clone(), (reader, Instant::now()));
    }

    pub(crate) fn recent(&self) -> Vec<OldReader> {
        let mut reports = self.0.lock();
        reports.retain(|_, (_, at)| at.elapsed() < SHOWN_FOR);
        reports.values().map(|(reader, _)| reader.clone()).collect()
    }
}
