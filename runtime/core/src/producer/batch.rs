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
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::id::{ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::records::{RecordsBuilder, renumber};
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::sync::{BatchCell, Permit, SealedBatch};

use crate::error::BatchResult;
use crate::output::PublishedBatch;

/// A batch that was sent and has no reply from the log.
#[derive(Debug)]
pub(super) struct ProducerBatch {
    topic: TopicId,
    /// `None` once the callers have their result.
    callers: Option<Callers>,
    /// The batch's callers get a result by then.
    pub(super) deadline: Duration,
    /// The batch's number in the producer's order, from the first proposal on.
    pub(super) number: Option<Sequence>,
    /// The proposal that has no reply yet.
    pub(super) proposal: Option<Token>,
    /// An earlier proposal may be in the log, or on its way there.
    pub(super) is_possibly_stored: bool,
    /// The last proposal was refused because the disk is full.
    pub(super) is_disk_full: bool,
    content: Content,
}

/// The publishers that wait for the result of a batch.
#[derive(Debug)]
struct Callers {
    cell: Arc<BatchCell<BatchResult>>,
    permit: Permit,
    opened: Duration,
}

#[derive(Debug)]
enum Content {
    Open(RecordsBuilder),
    Sealed(Bytes, (ProducerId, Sequence)),
    /// Only during a change.
    Taken,
}

impl ProducerBatch {
    pub(super) fn new(topic: TopicId, sealed: SealedBatch<BatchResult>) -> Self {
        let SealedBatch { builder, cell, permit, opened, .. } = sealed;
        Self {
            topic,
            callers: Some(Callers { cell, permit, opened }),
            deadline: opened + PUBLISH_TIMEOUT,
            number: None,
            proposal: None,
            is_possibly_stored: false,
            is_disk_full: false,
            content: Content::Open(builder),
        }
    }

    /// Whether the callers still wait for their result.
    pub(super) const fn has_callers(&self) -> bool {
        self.callers.is_some()
    }

    /// The result for the callers; `None` if they already have a result.
    pub(super) fn finish(&mut self, result: BatchResult) -> Option<PublishedBatch> {
        let Callers { cell, permit, opened } = self.callers.take()?;
        Some(PublishedBatch { cell, result, topic: self.topic, opened, permit })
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
            Content::Open(builder) => builder.finish(self.topic, producer, sequence),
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
