//! The newest events that a group has emitted, and that were dropped as duplicates. No handler gets that answer.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::event::is_word;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::CAUSE;
use tidings_types::layout::records::Event;

const DUPLICATES_MAX: usize = 256;
/// How long a duplicate is shown as a problem.
const SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// Each duplicate with its monotonic time, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct EmittedDuplicates(VecDeque<(Duration, EmittedDuplicate)>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EmittedDuplicate {
    pub(crate) topic: TopicId,
    pub(crate) id: String,
    /// The id of the event that was handled.
    pub(crate) cause: String,
    #[serde(skip)]
    key_hash: u64,
}

impl EmittedDuplicates {
    pub(crate) fn add(&mut self, topic: TopicId, event: &Event, now: Duration) {
        if self.0.len() == DUPLICATES_MAX {
            self.0.pop_front();
        }
        // An instance can send any header.
        let cause = event.header(CAUSE).filter(|id| is_word(id)).unwrap_or_default().to_owned();
        self.0.push_back((
            now,
            EmittedDuplicate { topic, id: event.id().to_owned(), cause, key_hash: event.key_hash },
        ));
    }

    pub(crate) fn forget(&mut self, is_erased: impl Fn(u64) -> bool) {
        self.0.retain(|(_, it)| !is_erased(it.key_hash));
    }

    pub(crate) fn caused_by(&self, id: &str) -> Vec<EmittedDuplicate> {
        self.0.iter().map(|(_, it)| it).filter(|it| it.cause == id).cloned().collect()
    }

    /// The newest duplicate, while it is a problem.
    pub(crate) fn summary(&self, now: Duration) -> Option<EmittedDuplicate> {
        self.0.back().filter(|(at, _)| now < *at + SHOWN_FOR).map(|(_, newest)| newest.clone())
    }
}
