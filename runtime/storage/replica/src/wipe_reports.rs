//! Wipe reports: each replica tells the leader how far it has wiped, and the leader tells the replicated state.
//!
//! ```text
//!   version u8 · kind u8 · 0 u16 · wiped u64 · needed u64
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use tidings_state_machine::StateMachine;
use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::LogIndex;

use crate::wire::{VERSION, take_count};

const KIND: u8 = 30;

/// A replica's report about its wipes. A replica repeats its report until the replicated state and the log agree with
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WipeReport {
    /// The last entry that a finished wipe has covered.
    pub(crate) wiped: LogIndex,
    /// The entry for which the running wipe waits, and which a quiet cluster would never write.
    pub(crate) needed: LogIndex,
}

impl WipeReport {
    /// Whether this is a wipe report, valid or not.
    pub(crate) fn is_report(bytes: &[u8]) -> bool {
        bytes.get(1) == Some(&KIND)
    }

    pub(crate) fn encode(self) -> Bytes {
        let mut bytes = vec![VERSION, KIND, 0, 0];
        bytes.put_u64_le(self.wiped.get());
        bytes.put_u64_le(self.needed.get());
        bytes.into()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("wipe report", bytes);
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        reader.bytes(3)?;
        let wiped = LogIndex::new(take_count(&mut reader)?);
        let needed = LogIndex::new(take_count(&mut reader)?);
        reader.end()?;
        Ok(Self { wiped, needed })
    }
}

/// The reports that a leader has received since its last command.
#[derive(Debug, Default)]
pub(crate) struct WipeReports {
    by_node: BTreeMap<NodeId, WipeReport>,
    /// The entry that must be applied before another command follows.
    awaited: LogIndex,
}

impl WipeReports {
    pub(crate) fn add(&mut self, node: NodeId, report: WipeReport) {
        self.by_node.insert(node, report);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// The command that is due at the cluster time `now_ms`, in a log that ends at `last`.
    pub(crate) fn due_command(
        &mut self,
        state: &StateMachine,
        members: impl Iterator<Item = NodeId>,
        last: LogIndex,
        now_ms: u64,
    ) -> Option<Command> {
        if state.applied() < self.awaited {
            return None;
        }
        let reports = std::mem::take(&mut self.by_node);
        let wiped_by = |node| {
            let reported = reports.get(&node).map(|report| report.wiped).unwrap_or_default();
            (node, state.erasures().wiped(node).max(reported.min(last)))
        };
        let wiped = members.map(wiped_by).collect();
        let lacks_entries = reports.values().any(|report| last < report.needed);
        (lacks_entries || state.erasures().is_wipe_report_due(&wiped, now_ms)).then(|| {
            self.awaited = last.next();
            Command::ReportWipes { wiped }
        })
    }
}
