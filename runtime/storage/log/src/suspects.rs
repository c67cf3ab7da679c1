//! The events that reads could not get, and that wait for a repair.

use std::collections::BTreeSet;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::offset::Offset;

use crate::archive_name::ArchiveName;

/// The maximum number of suspects. Further corruption is noted when a read finds it again after a repair has made room.
const SUSPECTS_MAX: usize = 16_384;

/// Events that may need a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspect {
    /// An archive file that is corrupted or missing.
    File(ArchiveName),
    /// The events from `first` to before `end`. No archive file has them, and the log lacks them or is corrupted.
    Events { topic: TopicId, first: Offset, end: Offset },
}

impl Suspect {
    pub const fn topic(&self) -> TopicId {
        match *self {
            Self::File(ArchiveName { topic, .. }) | Self::Events { topic, .. } => topic,
        }
    }

    pub const fn offsets(&self) -> Range<Offset> {
        match *self {
            Self::File(ArchiveName { first, end, .. }) | Self::Events { first, end, .. } => {
                first..end
            }
        }
    }

    /// Whether its repair makes the repair of `other` needless.
    fn covers(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Events { .. }, Self::Events { .. }))
            && self.topic() == other.topic()
            && self.offsets().start <= other.offsets().start
            && self.offsets().end >= other.offsets().end
    }
}

/// A bounded set of suspects.
#[derive(Debug, Default)]
pub(crate) struct Suspects(BTreeSet<Suspect>);

impl Suspects {
    pub(crate) fn add(&mut self, suspect: Suspect) {
        if self.0.len() < SUSPECTS_MAX && !self.0.iter().any(|known| known.covers(&suspect)) {
            self.0.insert(suspect);
        }
    }

    pub(crate) fn remove(&mut self, suspect: Suspect) {
        self.0.remove(&suspect);
    }

    /// The offsets of each [`Suspect::Events`] of a topic.
    pub(crate) fn lost_events(&self, topic: TopicId) -> impl Iterator<Item = Range<Offset>> {
        let at = |offset| Suspect::Events { topic, first: offset, end: offset };
        self.0.range(at(Offset::ZERO)..=at(Offset::new(u64::MAX))).map(Suspect::offsets)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Suspect> {
        self.0.iter().copied()
    }
}
