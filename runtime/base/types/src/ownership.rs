//! Which partitions a cell owns, and which events of its log its groups therefore get.
//!
//! A cell handles an event that was published to it at once if it owns the partition, and has no earlier event of that
//! partition on its way through the broker. Such an event is *direct*. Every other event counts only when it comes out
//! of the broker, at whichever cell owns the partition then. So the events of one sender keep their order.
//!
//! A read model gets all partitions: the events that the cell has handled as their founder, and then its
//! [mirror](crate::cell::mirror).

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cell::{Cell, ForeignKey, LogPlace, PLACEHOLDER_TYPE, Way, partition_key};
use crate::layout::records::Event;

/// The most periods of direct events that a partition remembers. Each move and each restore ends one.
const DIRECT_PERIODS_MAX: usize = 8;

/// What a cell has to do with a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Another cell owns it.
    Foreign,
    /// It moves here. Its rows and its history arrive while the other cell still handles its events.
    Importing,
    /// It is released to this cell, which handles the events that have come along, and does not read its channel yet.
    Arriving,
    /// This cell reads its channel and handles its events.
    Owned,
    /// It moves away. This cell takes no new events of it, and hands over those that are unsettled.
    Frozen,
    /// It has moved away, or its move here has failed. This cell deletes its rows.
    Vacated,
}

/// One partition, as one cell knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    pub role: Role,
    /// The number of moves of the partition that this cell knows of.
    pub epoch: u32,
    /// Earlier events in the log belong to an earlier tenure, or to a move that has failed.
    pub since: LogPlace,
    /// In its founder, the place at which it has left for the first time, or [`LogPlace::MAX`] until then.
    pub founding_end: Option<LogPlace>,
    /// The periods in which published events were direct, the oldest first. An open period ends at [`LogPlace::MAX`].
    direct: Vec<Range<LogPlace>>,
}

impl Tenure {
    /// Whether the events that are published from now on are direct.
    pub fn is_direct(&self) -> bool {
        self.direct.last().is_some_and(|period| period.end == LogPlace::MAX)
    }

    /// Whether the events that were published at this place were direct.
    pub fn was_direct(&self, place: LogPlace) -> bool {
        self.direct.iter().rev().any(|period| period.contains(&place))
    }

    /// Whether an event of the partition counts in this tenure, and not only when it comes out of the broker.
    fn has(&self, event: &Event, place: LogPlace) -> bool {
        let counts = match event.way() {
            Way::Published => self.was_direct(place),
            Way::Received | Way::Moved => true,
            Way::Mirrored => false,
        };
        counts && place >= self.since && !event.is_kind(PLACEHOLDER_TYPE)
    }

    /// Whether the read models get an event of the partition. No move changes that for an event that is stored.
    fn shows(&self, event: &Event, place: LogPlace) -> bool {
        let is_founding = self.founding_end.is_some_and(|end| place < end);
        match event.way() {
            Way::Published => is_founding && self.was_direct(place),
            Way::Received => is_founding,
            Way::Moved => false,
            Way::Mirrored => true,
        }
    }

    /// Whether this cell is the founder of the partition, and has never given it away.
    pub fn is_founding(&self) -> bool {
        self.founding_end == Some(LogPlace::MAX)
    }

    pub fn end_founding(&mut self, place: LogPlace) {
        self.founding_end = self.founding_end.map(|end| end.min(place));
    }

    pub fn begin_direct(&mut self, place: LogPlace) {
        if self.is_direct() {
            return;
        }
        if self.direct.len() == DIRECT_PERIODS_MAX {
            // The oldest period is that of the cell's oldest events, which a new group may still read.
            self.direct.remove(1);
        }
        self.direct.push(place..LogPlace::MAX);
    }

    pub fn end_direct(&mut self, place: LogPlace) {
        if let Some(period) = self.direct.last_mut() {
            period.end = period.end.min(place);
        }
    }
}

/// All partitions, as one cell knows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    pub cell: Cell,
    tenures: Vec<Tenure>,
}

impl Ownership {
    /// The partitions of a new cell. A founder owns its share, with all events that its log has already.
    pub fn new(cell: Cell) -> Self {
        let tenure = |partition| {
            let since = LogPlace::default();
            let mut tenure = Tenure {
                role: Role::Foreign,
                epoch: 0,
                since,
                founding_end: None,
                direct: Vec::new(),
            };
            if cell.founder_of(partition) == cell.number {
                tenure.role = Role::Owned;
                tenure.founding_end = Some(LogPlace::MAX);
                tenure.begin_direct(since);
            }
            tenure
        };
        Self { cell, tenures: (0..cell.n_partitions).map(tenure).collect() }
    }

    /// Whether a decoded table is valid.
    pub fn is_sound(&self) -> bool {
        self.cell.is_valid() && self.tenures.len() == usize::from(self.cell.n_partitions)
    }

    /// `None` if there is no such partition.
    pub fn tenure(&self, partition: u16) -> Option<&Tenure> {
        self.tenures.get(usize::from(partition))
    }

    /// `None` if there is no such partition.
    pub fn tenure_mut(&mut self, partition: u16) -> Option<&mut Tenure> {
        self.tenures.get_mut(usize::from(partition))
    }

    /// Each partition with its number.
    pub fn tenures(&self) -> impl Iterator<Item = (u16, &Tenure)> {
        (0..).zip(&self.tenures)
    }

    /// The partitions with this role, in ascending order.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = u16> {
        self.tenures().filter(move |(_, it)| it.role == role).map(|(partition, _)| partition)
    }

    pub fn owns(&self, partition: u16) -> bool {
        self.tenure(partition).is_some_and(|it| it.role == Role::Owned)
    }

    /// Whether a move has the data of a key, so that no timer and no operator may change it.
    pub fn is_moving(&self, key: &[u8]) -> bool {
        let tenure = self.tenure(self.cell.partition_of(key));
        tenure.is_some_and(|it| !matches!(it.role, Role::Owned | Role::Foreign))
    }

    pub fn partition_of(&self, event: &Event) -> u16 {
        self.cell.partition_of(partition_key(event.key(), event.id()))
    }

    /// The partition of an event, as this cell knows it.
    pub fn tenure_of(&self, event: &Event) -> &Tenure {
        self.tenure(self.partition_of(event)).expect("each key has a partition")
    }

    /// Whether the groups get the event of a shared topic that has this place, as long as its partition is here.
    pub fn handles(&self, event: &Event, place: LogPlace) -> bool {
        self.tenure_of(event).has(event, place)
    }

    /// Checks that this cell owns a key.
    ///
    /// # Errors
    /// If another cell owns the key, or if it is moving.
    pub fn check_key(&self, key: &[u8]) -> Result<(), ForeignKey> {
        let partition = self.cell.partition_of(key);
        if self.owns(partition) { Ok(()) } else { Err(ForeignKey { partition }) }
    }
}

/// The events of a shared topic that a group gets in a cell. The leader acks the others without a handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CellFilter {
    pub ownership: Arc<Ownership>,
    /// A read model gets the events of all partitions.
    pub is_for_read_model: bool,
}

impl CellFilter {
    /// Whether the group gets the event that has this place in the log.
    pub fn accepts(&self, event: &Event, place: LogPlace) -> bool {
        let tenure = self.ownership.tenure_of(event);
        if self.is_for_read_model {
            return tenure.shows(event, place);
        }
        let has_partition = matches!(tenure.role, Role::Arriving | Role::Owned | Role::Frozen);
        has_partition && tenure.has(event, place)
    }
}
