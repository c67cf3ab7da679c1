//! The replicated state of the link between a [cell](tidings_types::cell) and its broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::cell::mirror::{CURSOR_EPOCHS_MAX, MirrorCursors};
use tidings_types::cell::{CELLS_MAX, Channel, ChannelCursor, LogPlace, PARTITIONS_MAX, Serial};
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{LastPack, RecoveryReport};
use tidings_types::offset::{LogIndex, Offset};

use crate::state::cells::notes::{NOTES_BYTES_MAX, Notes, OutgoingNote};
use crate::state::moves::table::Moves;

/// The most restore epochs that a cell remembers. An event that stays unsent through more restores may reach its owner twice.
const RESTORE_EPOCHS_MAX: usize = 16;
/// The partitions of all mirrored topics that a checkpoint has capacity for.
pub const MIRROR_CURSORS_MAX: usize = 64 * PARTITIONS_MAX as usize;
/// The size of the state in a checkpoint at most.
pub(crate) const LINK_BYTES_MAX: usize = NOTES_BYTES_MAX
    + (PARTITIONS_MAX as usize + 2) * (2 * CELLS_MAX as usize + 16) * 32
    + MIRROR_CURSORS_MAX * (CURSOR_EPOCHS_MAX + 1) * 32;

/// What a cell has sent and received. It is empty in a cluster that is no cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// Tells this cell from another cluster that claims its number. A restore keeps it.
    pub id: u64,
    /// Whether the other cells agree with the settings of this cell.
    pub is_admitted: bool,
    pub restore_epochs: RestoreEpochs,
    /// The last pack to each partition that the log has recorded.
    pub sent: Arc<BTreeMap<u16, LastPack>>,
    /// The owned partitions whose events are not direct, each with the last entry that has published one. They become
    /// direct when that event has come back from the broker.
    pub indirect: BTreeMap<u16, LogIndex>,
    /// Present from a restore until the cell has handled its lost events again.
    pub recovery: Option<Arc<Recovery>>,
    /// The result of the last recovery.
    pub last_recovery: Option<Arc<RecoveryReport>>,
    /// The cells that have left for good, for which nothing waits. This cell can be among them.
    pub retired: BTreeSet<u16>,
    /// The shared topics that have used up their disk quota in another cell, each with that cell.
    pub full_elsewhere: BTreeMap<TopicId, u16>,
    pub(crate) cursors: BTreeMap<Channel, Arc<ChannelCursor>>,
    /// For each topic that has had a read model, the cursors of its partitions.
    pub(crate) mirrors: BTreeMap<TopicId, Arc<MirrorCursors>>,
    pub(crate) notes: Notes,
    pub(crate) moves: Moves,
}

/// Where a restored cell finds what it has sent since its backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The last pack to each partition that the backup knows of.
    pub sent: Arc<BTreeMap<u16, LastPack>>,
    /// The offset in the cell's own channel at the time of the backup.
    pub inbox_offset: u64,
    /// The last entry of the backup.
    pub restored_through: LogIndex,
    /// The end of the channel of each partition at the first search. `None` until then.
    pub ends: Option<BTreeMap<u16, u64>>,
}

/// The [restore epochs](Serial::restore_epoch) of a cell, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEpochs(Vec<RestoreEpoch>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RestoreEpoch {
    number: u64,
    first: LogIndex,
}

impl RestoreEpochs {
    /// The serial of the event that has this place and this offset in the log of this cell.
    pub fn serial(&self, place: LogPlace, offset: Offset) -> Serial {
        let restore_epoch = self
            .0
            .iter()
            .rfind(|restore_epoch| restore_epoch.first <= place.index)
            .or(self.0.first());
        Serial {
            restore_epoch: restore_epoch.map_or(0, |restore_epoch| restore_epoch.number),
            place,
            offset,
        }
    }

    /// A serial after all events of this entry, and before those of the next entry.
    pub fn end_of(&self, index: LogIndex) -> Serial {
        self.serial(LogPlace::end_of(index), Offset::ZERO)
    }

    /// A serial before all events that were published since the cluster has become a cell.
    pub fn start(&self) -> Serial {
        let index = self.0.first().map_or(LogIndex::ZERO, |restore_epoch| restore_epoch.first);
        self.serial(LogPlace { index, at: 0 }, Offset::ZERO)
    }

    /// Whether this cell has given out the serial in the log that it has now. Otherwise a restore has lost the event.
    pub fn has(&self, serial: Serial) -> bool {
        self.serial(serial.place, serial.offset) == serial
    }

    /// Whether the cell was ever restored.
    pub(crate) const fn has_restore(&self) -> bool {
        self.0.len() > 1
    }

    pub(crate) fn begin(&mut self, first: LogIndex, wall_ms: u64) {
        if self.0.len() == RESTORE_EPOCHS_MAX {
            self.0.remove(0);
        }
        let number = self.0.last().map_or(wall_ms, |last| wall_ms.max(last.number + 1));
        self.0.push(RestoreEpoch { number, first });
    }
}

impl LinkState {
    /// How far the cell has read a channel.
    pub fn cursor(&self, channel: Channel) -> ChannelCursor {
        self.cursors.get(&channel).map(|it| ChannelCursor::clone(it)).unwrap_or_default()
    }

    /// The number of the newest note, which may be confirmed already.
    pub const fn last_note(&self) -> u64 {
        self.notes.last_number
    }

    /// The unconfirmed notes with higher numbers, the oldest first.
    pub fn notes_after(&self, number: u64) -> impl Iterator<Item = (u64, &Arc<OutgoingNote>)> {
        self.notes.after(number)
    }
}
