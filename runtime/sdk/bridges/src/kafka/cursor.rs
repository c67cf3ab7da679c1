//! How far a consumer has read one partition, and which position it may commit. No I/O.

use crate::message::Message;

/// Begins when the consumer gets the partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cursor {
    /// The position of the group at that time.
    start: u64,
    last: Option<LastRead>,
    /// The offset below which the messages are done.
    done: Option<u64>,
    /// Whether `last` and `done` belong to a history that the partition has lost.
    is_rewound: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastRead {
    offset: u64,
    time_ms: u64,
}

/// How a message follows the earlier messages of its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    New,
    /// The client pauses all partitions for a rebalance, and may deliver the last message again when it resumes.
    Repeated,
    /// It is the first message, and the partition has lost messages that the group has committed.
    BeforeStart,
    /// The partition has lost messages that this consumer has read.
    Rewound,
}

impl Cursor {
    pub(super) const fn at(start: u64) -> Self {
        Self { start, last: None, done: None, is_rewound: false }
    }

    pub(super) fn read(&mut self, message: &Message) -> Arrival {
        let current = LastRead { offset: message.at.offset.get(), time_ms: message.time_ms };
        let arrival = match self.last {
            Some(last) if last == current => Arrival::Repeated,
            Some(last) if current.offset <= last.offset => Arrival::Rewound,
            None if current.offset < self.start => Arrival::BeforeStart,
            _ => Arrival::New,
        };
        self.last = Some(current);
        self.is_rewound |= arrival == Arrival::Rewound;
        arrival
    }

    pub(super) const fn set_done(&mut self, offset: u64) {
        self.done = Some(offset);
    }

    /// The offset to commit, if the client is at `position`. Once all messages are done, that is the client's position,
    /// which also passes aborted messages and the markers of transactions. Otherwise the group would show a lag for
    /// ever, and a loss once retention has deleted these offsets.
    pub(super) fn to_commit(self, position: u64) -> Option<u64> {
        match self.last {
            _ if self.is_rewound => None,
            None => Some(position),
            // The client has gone back, because the partition has lost its newest messages.
            Some(last) if position <= last.offset => None,
            Some(last) if self.done == Some(last.offset + 1) => Some(position),
            Some(_) => self.done.filter(|done| *done <= position),
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::offset::EventPosition;

    use super::*;

    fn message(offset: u64, time_ms: u64) -> Message {
        Message { at: EventPosition::new(0, offset), time_ms, ..Message::default() }
    }

    #[test]
    fn a_repeat_is_told_from_an_offset_that_is_used_again() {
        let mut cursor = Cursor::at(9);
        assert_eq!(cursor.read(&message(7, 100)), Arrival::BeforeStart);
        assert_eq!(cursor.read(&message(8, 100)), Arrival::New);
        assert_eq!(cursor.read(&message(8, 100)), Arrival::Repeated);
        cursor.set_done(9);
        assert_eq!(cursor.read(&message(8, 200)), Arrival::Rewound);
        assert_eq!(cursor.to_commit(9), None);
        assert_eq!(cursor.read(&message(7, 100)), Arrival::Rewound);
    }

    #[test]
    fn a_commit_passes_markers_but_no_open_message() {
        let mut cursor = Cursor::at(5);
        cursor.read(&message(5, 100));
        cursor.read(&message(6, 100));
        assert_eq!(cursor.to_commit(9), None);
        cursor.set_done(6);
        assert_eq!(cursor.to_commit(9), Some(6));
        cursor.set_done(7);
        assert_eq!(cursor.to_commit(9), Some(9));
        assert_eq!(cursor.to_commit(6), None);
    }
}
