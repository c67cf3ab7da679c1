//! Mirrors: how a cell that has a read model of a shared topic gets the events of all partitions.
//!
//! The owner of a partition decides the order of its events, so a mirror follows the log of the owner. A move stores the
//! events again in another log, and not all in their old order. Their [stamps](Stamp) tell which of them a mirror has.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::cell::{LogPlace, Serial};
use crate::offset::{LogIndex, Offset};

/// The most epochs that a cursor has read only in part.
pub const CURSOR_EPOCHS_MAX: usize = 4;

/// The place of an event in the log of one owner of its partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The [epoch](crate::ownership::Tenure::epoch) in which that cell has owned the partition.
    pub epoch: u32,
    pub serial: Serial,
}

impl Stamp {
    /// The reverse of `to_string`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('.').map(|it| u64::from_str_radix(it, 16).ok());
        let epoch = numbers.next()??.try_into().ok()?;
        let restore_epoch = numbers.next()??;
        let index = LogIndex::new(numbers.next()??);
        let at = numbers.next()??.try_into().ok()?;
        let offset = Offset::new(numbers.next()??);
        Some(Self {
            epoch,
            serial: Serial { restore_epoch, place: LogPlace { index, at }, offset },
        })
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { epoch, serial: Serial { restore_epoch, place, offset } } = self;
        write!(
            f,
            "{epoch:x}.{restore_epoch:x}.{:x}.{:x}.{:x}",
            place.index.get(),
            place.at,
            offset.get()
        )
    }
}

/// The cursors of one topic, by partition.
pub type MirrorCursors = BTreeMap<u16, MirrorCursor>;

/// Which events of one partition of one topic a cell has mirrored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorCursor {
    /// Counts its changes, so that the log can refuse a command that does not continue it.
    pub revision: u64,
    /// The mirror has all events whose first stamp has a lower epoch.
    pub first_open_epoch: u32,
    /// For that epoch and later ones, the serial through which it has read the log of the owner.
    pub through: BTreeMap<u32, Serial>,
    /// The offset after the last of these serials.
    pub next: Offset,
    /// Whether it has reached the end of an owner's log since the cell has begun to follow the topic.
    pub has_caught_up: bool,
}

impl MirrorCursor {
    /// Whether the mirror has the event with these stamps, of which the oldest is first.
    pub fn has(&self, mut stamps: impl Iterator<Item = Stamp>) -> bool {
        stamps.any(|Stamp { epoch, serial }| {
            epoch < self.first_open_epoch || self.through.get(&epoch) >= Some(&serial)
        })
    }

    /// How far it has read the log of the last owner that it knows of.
    pub fn last(&self) -> Option<Stamp> {
        self.through.last_key_value().map(|(&epoch, &serial)| Stamp { epoch, serial })
    }

    /// Notes that the mirror has the events of one owner through this stamp.
    pub fn pass(&mut self, Stamp { epoch, serial }: Stamp) {
        if epoch < self.first_open_epoch {
            return;
        }
        let through = self.through.entry(epoch).or_default();
        *through = serial.max(*through);
        if self.through.len() > CURSOR_EPOCHS_MAX {
            // The first epoch has the most events.
            let second = *self.through.keys().nth(1).expect("it has several");
            self.through.remove(&second);
        }
    }

    /// Notes that the mirror has reached the end of the log of an owner, and so has all that has moved there.
    pub fn reach_end(&mut self, end: Stamp) {
        self.pass(end);
        self.first_open_epoch = self.first_open_epoch.max(end.epoch);
        self.through.retain(|&epoch, _| epoch >= end.epoch);
        self.has_caught_up = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(epoch: u32, index: u64) -> Stamp {
        let place = LogPlace { index: LogIndex::new(index), at: 17 };
        Stamp {
            epoch,
            serial: Serial { restore_epoch: 1 << 40, place, offset: Offset::new(3 * index) },
        }
    }

    #[test]
    fn a_stamp_is_read_from_its_text() {
        assert_eq!(Stamp::parse(&stamp(26, 4_711).to_string()), Some(stamp(26, 4_711)));
        assert_eq!(Stamp::parse("1.2.3"), None);
    }

    #[test]
    fn a_cursor_knows_an_event_by_any_of_its_stamps() {
        let mut cursor = MirrorCursor::default();
        cursor.pass(stamp(0, 10));
        cursor.pass(stamp(1, 5));
        let has = |cursor: &MirrorCursor, stamps: [Stamp; 2]| cursor.has(stamps.into_iter());
        assert!(has(&cursor, [stamp(0, 10), stamp(1, 6)]));
        assert!(has(&cursor, [stamp(0, 11), stamp(1, 5)]));
        assert!(!has(&cursor, [stamp(0, 11), stamp(1, 6)]));

        cursor.reach_end(stamp(1, 8));
        assert!(has(&cursor, [stamp(0, 11), stamp(7, 1)]));
        assert!(!has(&cursor, [stamp(1, 9), stamp(7, 1)]));
    }
}
