//! The notes that a cell has to send to other cells, until their receivers have confirmed them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::cell::Channel;
use tidings_types::cell::command::Note;
use tidings_types::codec;
use tidings_types::erasure::ErasureScope;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::chunked_map::ChunkedMap;

/// The size of all notes from which on a new answer loses its content. Unit tests reach a lower limit in less time.
const FULL_BYTES: usize = if cfg!(test) { 64 << 10 } else { 12 << 20 };
/// The size beyond which the oldest notes are dropped. Their requests then expire.
pub(crate) const NOTES_BYTES_MAX: usize = FULL_BYTES / 3 * 4;
/// The low bits of the first number of an era, which is its wall time.
const NUMBER_BITS: u32 = 20;

/// A note with its receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingNote {
    pub to: Channel,
    pub note: Note,
    /// The hash of the key of its request, or 0.
    key_hash: u64,
    /// The cluster time at which it was made.
    made_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notes {
    by_number: ChunkedMap<Arc<OutgoingNote>>,
    pub(crate) last_number: u64,
    n_bytes: usize,
}

impl Notes {
    pub(crate) fn push(&mut self, to: Channel, note: Note, key_hash: u64, now_ms: u64) {
        let mut outgoing = OutgoingNote { to, note, key_hash, made_ms: now_ms };
        if self.n_bytes >= FULL_BYTES {
            outgoing.drop_answer();
        }
        self.last_number += 1;
        self.insert(self.last_number, outgoing);
        loop {
            let Some((number, oldest)) = self.after(0).next() else { return };
            let is_expired = oldest.made_ms.saturating_add(millis(REQUEST_OPEN_MAX)) < now_ms;
            if !is_expired && self.n_bytes <= NOTES_BYTES_MAX {
                return;
            }
            self.remove(number);
        }
    }

    pub(crate) fn remove(&mut self, number: u64) {
        if let Some(removed) = self.by_number.remove(Offset::new(number)) {
            self.n_bytes = self.n_bytes.saturating_sub(codec::encoded_bytes(&removed));
        }
    }

    /// The notes with higher numbers, the oldest first.
    pub(crate) fn after(&self, number: u64) -> impl Iterator<Item = (u64, &Arc<OutgoingNote>)> {
        let later = Offset::new(number.saturating_add(1))..Offset::new(u64::MAX);
        self.by_number.range(later).map(|(number, note)| (number.get(), note))
    }

    /// Skips the numbers that a lost cell may have used. Their confirmations are still at the broker.
    pub(crate) fn begin_era(&mut self, wall_ms: u64) {
        self.last_number = self.last_number.max(wall_ms << NUMBER_BITS);
    }

    /// Drops the content of the answers for these keys.
    pub(crate) fn erase(&mut self, scope: &ErasureScope) {
        let erased = self.after(0).filter(|(_, it)| scope.has_key_hash(it.key_hash));
        let erased: Vec<_> = erased.map(|(number, it)| (number, OutgoingNote::clone(it))).collect();
        for (number, mut outgoing) in erased {
            self.remove(number);
            outgoing.drop_answer();
            self.insert(number, outgoing);
        }
    }

    fn insert(&mut self, number: u64, outgoing: OutgoingNote) {
        self.n_bytes += codec::encoded_bytes(&outgoing);
        self.by_number.insert(Offset::new(number), Arc::new(outgoing));
    }
}

impl OutgoingNote {
    fn drop_answer(&mut self) {
        if let Note::Answer {
            answer: answer @ (Answer::Replied(_) | Answer::DeadLetter(_)), ..
        } = &mut self.note
        {
            *answer = Answer::Unavailable;
        }
    }
}
