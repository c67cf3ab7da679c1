//! Stamps, by which a cell recognizes every repeat of another cell's event, however late it comes. No I/O.
//!
//! A sender has many messages in flight, which the broker can store in any order and several times. So the highest
//! offset says nothing about the lower offsets. But the sender's ack floor does: the broker had stored all events below
//! it before this message was sent, so they come earlier in each partition. A receiver keeps the highest floor, and
//! the few offsets above it that it has seen.

use serde::{Deserialize, Serialize};
use tidings_types::duplicate::DuplicateCheck;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::message::{Message, STAMP};

/// The offsets beyond its floor within which a sender stays, which limits the size of [`SeenStamps`].
pub(crate) const WINDOW: u64 = 16_384;
/// The most branches that are remembered for a partition. Each cell has one branch, and gets another with each restore.
/// The branch that was silent for longest makes room.
const BRANCHES_MAX: usize = 256;

/// Names an event of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The branch of the event in the [lineage](tidings_state_machine::Lineage) of its topic.
    pub(crate) branch: u64,
    pub(crate) offset: u64,
    /// The ack floor of the sender. `None` for a redriven dead letter, which the floor has passed.
    pub(crate) floor: Option<u64>,
    /// The check that the owner has to apply: the publisher may send the same id to several cells.
    pub(crate) check: DuplicateCheck,
}

impl Stamp {
    /// Stamps a message for the broker's topic with this name.
    pub(crate) fn put_on(&self, message: &mut Message, topic: &str) {
        let Self { branch, offset, floor, check } = *self;
        let floor = floor.map(|floor| format!("{floor:x}")).unwrap_or_default();
        let text =
            format!("{branch:x}.{offset:x}.{floor}.{}.{:x}", check as u8, seal(message, topic));
        message.headers.push((STAMP.to_owned(), text));
        // NATS drops a message whose id it knows, and a new event can have the id of an old event.
        message.source = format!("{branch:x}");
        message.id = Some(offset.to_string());
    }

    /// The stamp of a message from the broker's topic with this name; `None` unless a cell has sent it there.
    pub(crate) fn of(message: &Message, topic: &str) -> Option<Self> {
        let mut parts = message.header(STAMP)?.split('.');
        let mut next = || u64::from_str_radix(parts.next()?, 16).ok();
        let branch = next()?;
        let offset = next()?;
        let floor = next();
        let check = DuplicateCheck::from_number(next()?.try_into().ok()?);
        let stamp = Self { branch, offset, floor, check };
        (next()? == seal(message, topic) && stamp.is_in_window()).then_some(stamp)
    }

    pub(crate) fn is_in_window(&self) -> bool {
        self.floor.is_none_or(|floor| self.offset.saturating_sub(floor) < WINDOW)
    }
}

/// Binds a stamp to its message. Stream processors copy headers to the messages that they derive, which are no repeats.
fn seal(message: &Message, topic: &str) -> u64 {
    let place = xxh3_64(topic.as_bytes()) ^ u64::from(message.partition.unwrap_or_default());
    xxh3_64_with_seed(&message.payload, place)
}

/// The stamps that have come through one partition. The branch with the latest stamp is last.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SeenStamps(Vec<SeenOffsets>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct SeenOffsets {
    branch: u64,
    floor: u64,
    /// The distances of further offsets from the floor, in ascending order.
    above: Vec<u16>,
}

impl SeenStamps {
    pub(crate) fn contains(&self, stamp: &Stamp) -> bool {
        let seen = self.0.iter().rfind(|it| it.branch == stamp.branch);
        stamp.floor.is_some() && seen.is_some_and(|seen| seen.contains(stamp.offset))
    }

    pub(crate) fn insert(&mut self, &Stamp { branch, offset, floor, .. }: &Stamp) {
        let Some(floor) = floor else { return };
        let known = self.0.iter().rposition(|it| it.branch == branch).map(|idx| self.0.remove(idx));
        let mut seen = known.unwrap_or(SeenOffsets { branch, floor, above: Vec::new() });
        if floor > seen.floor {
            let offsets = seen.above.iter().map(|&it| seen.floor + u64::from(it));
            seen.above = offsets.filter_map(|offset| distance(floor, offset)).collect();
            seen.floor = floor;
        }
        if let Some(distance) = distance(seen.floor, offset)
            && let Err(idx) = seen.above.binary_search(&distance)
        {
            seen.above.insert(idx, distance);
        }
        if self.0.len() == BRANCHES_MAX {
            self.0.remove(0);
        }
        self.0.push(seen);
    }
}

impl SeenOffsets {
    fn contains(&self, offset: u64) -> bool {
        offset < self.floor
            || distance(self.floor, offset).is_some_and(|it| self.above.binary_search(&it).is_ok())
    }
}

fn distance(floor: u64, offset: u64) -> Option<u16> {
    offset.checked_sub(floor)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const fn stamp(branch: u64, offset: u64, floor: Option<u64>) -> Stamp {
        Stamp { branch, offset, floor, check: DuplicateCheck::Id }
    }

    #[test]
    fn a_stamp_counts_only_on_its_own_message() {
        for stamp in [stamp(7, 30, Some(20)), stamp(7, 30, None)] {
            let mut message = Message { partition: Some(1), ..Message::default() };
            stamp.put_on(&mut message, "orders");
            assert_eq!(Stamp::of(&message, "orders"), Some(stamp));
            assert_eq!(Stamp::of(&message, "invoices"), None);
            assert_eq!(Stamp::of(&Message { payload: "new".into(), ..message }, "orders"), None);
        }
    }

    #[test]
    fn a_redriven_event_passes_below_the_floor() {
        let mut seen = SeenStamps::default();
        seen.insert(&stamp(7, 30, Some(20)));
        assert!(seen.contains(&stamp(7, 5, Some(5))) && !seen.contains(&stamp(7, 5, None)));
    }

    proptest! {
            /// Two senders send in any order. Each message that was ever sent can be stored at any later time, and again.
            #[test]
            fn each_event_is_new_exactly_once(steps in prop::collection::vec((0..2_u64, 0..4_u64, any::<Index>()), 0..400)) {
                let mut seen = SeenStamps::default();
    let mut stored = BTreeSet::new();
    let mut sent = Vec::new();
                for (branch, ahead, late) in steps {
                    let floor = (0..).find(|&offset| !stored.contains(&(branch, offset))).unwrap();
                    sent.push(stamp(branch, floor + ahead, Some(floor)));
                    let newest = &sent[sent.len().saturating_sub(4)..];
                    for stamp in [late.get(newest), late.get(&sent)] {
                        prop_assert_eq!(!seen.contains(stamp), stored.insert((stamp.branch, stamp.offset)));
                        seen.insert(stamp);
                    }
                    prop_assert!(seen.0.iter().all(|it| it.above.len() <= 4));
                }
            }
        }
}
