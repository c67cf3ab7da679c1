//! Producer batch: a batch that was sent, and whether it can be in the log.
//!
//! ```text
//!   new ──number──▶ numbered ──propose──▶ proposed ──reply──▶ done
//!    ▲                 │ ▲                   │
//!    └── not stored ───┘ └── refused, lost ──┘
//! ```
//!
//! A batch is *not stored* as long as each of its proposals was certainly refused. If the result of
//! one proposal is unknown, the batch is *possibly stored* from then on.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::id::{ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::records::{RecordsBuilder, renumber};

/// A batch that was sent and has no reply from the log.
#[derive(Debug)]
pub(super) struct ProducerBatch {
    /// Identifies the batch for the driver.
    pub(super) token: Token,
    /// The batch's callers get a result by then.
    pub(super) deadline: Duration,
    /// The batch's number in the producer's order, from the first proposal on.
    pub(super) number: Option<Sequence>,
    /// The proposal that has no reply yet.
    pub(super) proposal: Option<Token>,
    /// An earlier proposal may be in the log, or on its way there.
    pub(super) is_possibly_stored: bool,
    /// The batch's callers have their result.
    pub(super) is_reported: bool,
    /// The last proposal was refused because the disk is full.
    pub(super) is_disk_full: bool,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Open(TopicId, RecordsBuilder),
    Sealed(Bytes, (ProducerId, Sequence)),
    /// Only during a change.
    Taken,
}

impl ProducerBatch {
    pub(super) const fn new(
        token: Token,
        deadline: Duration,
        topic: TopicId,
        builder: RecordsBuilder,
    ) -> Self {
        Self {
            token,
            deadline,
            number: None,
            proposal: None,
            is_possibly_stored: false,
            is_reported: false,
            is_disk_full: false,
            content: Content::Open(topic, builder),
        }
    }

    /// Whether no proposal of the batch can be in the log or on its way.
    pub(super) const fn is_not_stored(&self) -> bool {
        self.proposal.is_none() && !self.is_possibly_stored
    }

    /// There will be no reply to the current proposal, if there is one. It may still have reached
    /// the log.
    pub(super) fn lose_proposal(&mut self) {
        self.is_possibly_stored |= self.proposal.take().is_some();
    }

    /// The section with this number.
    ///
    /// # Panics
    /// If a possibly stored batch would get another number: its events could be stored twice.
    pub(super) fn seal(&mut self, producer: ProducerId, sequence: Sequence) -> Bytes {
        let number = (producer, sequence);
        let section = match mem::replace(&mut self.content, Content::Taken) {
            Content::Open(topic, builder) => builder.finish(topic, producer, sequence),
            Content::Sealed(section, sealed) if sealed == number => section,
            Content::Sealed(section, _) => {
                assert!(!self.is_possibly_stored, "a possibly stored batch keeps its number");
                renumber(section, producer, sequence)
            }
            Content::Taken => unreachable!("the content is always set below"),
        };
        self.content = Content::Sealed(section.clone(), number);
        section
    }
}
