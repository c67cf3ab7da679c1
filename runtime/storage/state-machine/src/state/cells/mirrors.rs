//! The queries of a cell that [mirrors](tidings_types::cell::mirror) shared topics for its read models.

use std::collections::BTreeMap;

use tidings_types::cell::mirror::{MirrorCursors, Stamp};
use tidings_types::id::TopicId;
use tidings_types::offset::Offset;

use crate::state::cells::queries::CellQueries;

impl CellQueries<'_> {
    pub fn has_read_model(self, topic: TopicId) -> bool {
        let mut readers =
            self.state.readers.of(topic).filter_map(|group| self.state.groups.get(&group));
        readers.any(|group| group.name.owner().is_some())
    }

    /// Whether this cell follows the owners of a shared topic. It goes on after its last read model has gone, until its
    /// leader ends that.
    pub fn is_mirroring(self, topic: TopicId) -> bool {
        let mut cursors =
            self.state.link.mirrors.get(&topic).into_iter().flat_map(|it| it.values());
        self.has_read_model(topic) || cursors.any(|it| it.has_caught_up)
    }

    /// Whether this cell has a read model of some shared topic, or has had one.
    pub fn has_mirrors(self) -> bool {
        !self.state.link.mirrors.is_empty()
            || self.shared_topics().any(|(topic, _)| self.has_read_model(topic))
    }

    /// The cursors of the partitions whose events read models get from the mirror. These are all partitions but those
    /// that have always been here. It has none unless the topic is shared.
    pub fn mirror_cursors(self, topic: TopicId) -> MirrorCursors {
        let Some(ownership) = self.state.topics.ownership_of(topic) else { return BTreeMap::new() };
        let stored = self.state.link.mirrors.get(&topic);
        let mut cursors = BTreeMap::new();
        for (partition, tenure) in ownership.tenures().filter(|(_, it)| !it.is_founding()) {
            let mut cursor = stored.and_then(|it| it.get(&partition)).cloned().unwrap_or_default();
            if let Some(end) = tenure.founding_end {
                cursor.pass(Stamp {
                    epoch: 0,
                    serial: self.state.link.restore_epochs.serial(end, Offset::ZERO),
                });
            }
            cursors.insert(partition, cursor);
        }
        cursors
    }

    /// Whether a read model that reaches the end of a topic would still lack the history of some partition.
    pub fn is_mirror_incomplete(self, topic: TopicId) -> bool {
        self.mirror_cursors(topic).values().any(|it| !it.has_caught_up)
    }
}
