//! The notes that a cell has to send to other cells, until their receivers have confirmed them.
//!
//! Once the notes to one channel fill half of the capacity, its further answers lose their content. If the capacity is full, the
//! largest channel loses its oldest notes. So a cell that is down costs only its own answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::answer::{Answer, AnswerRow};
use tidings_types::cell::Channel;
use tidings_types::codec;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{Note, RequestName};
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;

use crate::collections::chunked_map::ChunkedMap;
use crate::collections::tally::Tally;

/// The size of all notes, beyond which the largest channel loses its oldest ones. Their requests then expire. Unit tests
/// reach a lower limit in less time.
pub(crate) const NOTES_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 16 << 20 };
/// The low bits of the first number of a restore epoch, which is its wall time.
const NUMBER_BITS: u32 = 20;

/// A note with its receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingNote {
    pub to: Channel,
    pub note: Note,
    /// The row whose content the sender must put into this [`Note::Answer`].
    pub answer_row: Option<AnswerRow>,
    /// The [`request_hash`] of its request, or 0. A ticket names no key, so its answer has the hash of the handler's key.
    key_hash: u64,
    /// The cluster time at which it was made.
    made_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notes {
    by_number: ChunkedMap<Arc<OutgoingNote>>,
    pub(crate) last_number: u64,
    /// The size of the notes to each channel that has any.
    sizes: BTreeMap<Channel, usize>,
    /// The number of notes that point into each batch of answers.
    #[serde(skip)]
    pub(crate) pinned_batches: Tally<u64>,
}

impl Notes {
    pub(crate) fn push(&mut self, to: Channel, note: Note, key_hash: u64, now_ms: u64) {
        let mut outgoing = OutgoingNote { to, note, answer_row: None, key_hash, made_ms: now_ms };
        let own_bytes = self.sizes.get(&to).copied().unwrap_or(0);
        if own_bytes >= NOTES_BYTES_MAX / 2 {
            outgoing.drop_answer();
        }
        self.append(outgoing);
    }

    /// Adds an answer that is in the store. It needs no key hash, because an erasure deletes the row.
    pub(crate) fn push_row(
        &mut self,
        to: Channel,
        request: RequestName,
        row: AnswerRow,
        now_ms: u64,
    ) {
        let note = Note::Answer { request, answer: Answer::Unavailable };
        self.append(OutgoingNote { to, note, answer_row: Some(row), key_hash: 0, made_ms: now_ms });
    }

    fn append(&mut self, outgoing: OutgoingNote) {
        let now_ms = outgoing.made_ms;
        self.last_number += 1;
        self.insert(self.last_number, outgoing);
        while let Some(number) = self.next_to_drop(now_ms) {
            self.remove(number);
        }
    }

    pub(crate) fn remove(&mut self, number: u64) {
        let Some(removed) = self.by_number.remove(Offset::new(number)) else { return };
        if let Some(row) = removed.answer_row {
            self.pinned_batches.replace(row.batch, 1, 0);
        }
        let n_bytes = self.sizes.remove(&removed.to).unwrap_or(0);
        let n_left = n_bytes.saturating_sub(codec::encoded_bytes(&removed));
        self.sizes.extend((n_left > 0).then_some((removed.to, n_left)));
    }

    /// Rebuilds derived fields after decoding.
    pub(crate) fn restore(&mut self) {
        for row in self.by_number.iter().filter_map(|(_, note)| note.answer_row) {
            self.pinned_batches.replace(row.batch, 0, 1);
        }
    }

    /// The notes with higher numbers, the oldest first.
    pub(crate) fn after(&self, number: u64) -> impl Iterator<Item = (u64, &Arc<OutgoingNote>)> {
        let later = Offset::new(number.saturating_add(1))..Offset::new(u64::MAX);
        self.by_number.range(later).map(|(number, note)| (number.get(), note))
    }

    /// Skips the numbers that a lost cell may have used. Their confirmations are still at the broker.
    pub(crate) fn begin_restore_epoch(&mut self, wall_ms: u64) {
        self.last_number = self.last_number.max(wall_ms << NUMBER_BITS);
    }

    /// Drops the content of the answers in this scope. An answer to a ticket is in it if its group `reads_scope`.
    pub(crate) fn erase(
        &mut self,
        scope: &ErasureScope,
        version: ClusterVersion,
        last_topic: TopicId,
        reads_scope: impl Fn(&GroupName) -> bool,
    ) {
        const TOPIC_BITS: u64 = u32::MAX as u64;
        let keys: BTreeSet<_> = scope.keys.iter().map(|key| key.hash).collect();
        let is_erased = |&OutgoingNote { ref note, key_hash: hash, .. }: &OutgoingNote| {
            if version < ClusterVersion::SECOND {
                return keys.contains(&hash);
            }
            if let Note::TicketAnswer { group, .. } = note {
                return keys.contains(&hash) && reads_scope(group);
            }
            keys.range(hash & !TOPIC_BITS..=hash | TOPIC_BITS).any(|&key| {
                let topic = TopicId::new((key ^ hash) as u32);
                // A hash from before that version has no topic, and another key's hash gives an unused ID.
                key == hash || topic <= last_topic && scope.has_topic(topic)
            })
        };
        let erased = self.after(0).filter(|(_, outgoing)| is_erased(outgoing));
        let erased: Vec<_> = erased.map(|(number, it)| (number, OutgoingNote::clone(it))).collect();
        for (number, mut outgoing) in erased {
            self.remove(number);
            // It has nothing but its content, so its ticket expires.
            if !matches!(outgoing.note, Note::TicketAnswer { .. }) {
                outgoing.drop_answer();
                self.insert(number, outgoing);
            }
        }
    }

    /// Drops the notes that nobody will confirm.
    pub(crate) fn remove_all_to(&mut self, channel: Channel) {
        let notes = self.after(0).filter(|(_, it)| it.to == channel);
        for number in notes.map(|(number, _)| number).collect::<Vec<_>>() {
            self.remove(number);
        }
    }

    fn n_bytes(&self) -> usize {
        self.sizes.values().sum()
    }

    /// The number of a note that has expired, or that has to make room.
    fn next_to_drop(&self, now_ms: u64) -> Option<u64> {
        let (number, oldest) = self.after(0).next()?;
        if oldest.made_ms.saturating_add(millis(REQUEST_OPEN_MAX)) < now_ms {
            return Some(number);
        } else if self.n_bytes() <= NOTES_BYTES_MAX {
            return None;
        }
        let (largest, _) = self.sizes.iter().max_by_key(|(_, n_bytes)| **n_bytes)?;
        self.after(0).find(|(_, it)| it.to == *largest).map(|(number, _)| number)
    }

    fn insert(&mut self, number: u64, outgoing: OutgoingNote) {
        if let Some(row) = outgoing.answer_row {
            self.pinned_batches.replace(row.batch, 0, 1);
        }
        *self.sizes.entry(outgoing.to).or_default() += codec::encoded_bytes(&outgoing);
        self.by_number.insert(Offset::new(number), Arc::new(outgoing));
    }
}

/// What an answer keeps of its request for erasures: the hash of its key, with the bits of its topic's ID flipped. An
/// erasure knows the key, and so gets the topic back.
pub(crate) fn request_hash(key_hash: u64, topic: TopicId, version: ClusterVersion) -> u64 {
    if version >= ClusterVersion::SECOND { key_hash ^ u64::from(topic.get()) } else { key_hash }
}

impl OutgoingNote {
    fn drop_answer(&mut self) {
        if let Note::Answer {
            answer: answer @ (Answer::Replied(_) | Answer::DeadLetter(_) | Answer::Failed(_)),
            ..
        } = &mut self.note
        {
            *answer = Answer::Unavailable;
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::erasure::KeyDigest;
    use tidings_types::layout::reply::ReplyBody;
    use tidings_types::offset::TopicOffset;

    use super::*;

    #[test]
    fn an_erasure_takes_only_the_answers_of_its_topics() {
        let [customers, orders] = [1, 2].map(TopicId::new);
        let key = KeyDigest::of(b"7");
        let answer = Note::Answer { request: RequestName(1), answer: Answer::Replied("1".into()) };
        let to_ticket = |group: &str| Note::TicketAnswer {
            position: TopicOffset::new(customers, Offset::ZERO),
            identity: 1,
            deadline_ms: None,
            group: GroupName::new(group).unwrap(),
            body: ReplyBody::Json("1".into()),
        };
        let made = [
            (answer.clone(), request_hash(key.hash, customers, ClusterVersion::SECOND)),
            (answer.clone(), request_hash(key.hash, orders, ClusterVersion::SECOND)),
            (answer.clone(), request_hash(key.hash, orders, ClusterVersion::FIRST)),
            (to_ticket("customers"), key.hash),
            (to_ticket("orders"), key.hash),
            (answer, request_hash(key.hash ^ (1 << 20), orders, ClusterVersion::SECOND)),
        ];
        let mut notes = Notes::default();
        for (note, hash) in &made {
            notes.push(Channel::Cell(2), note.clone(), *hash, 0);
        }
        let intact = |notes: &Notes| -> Vec<u64> {
            let intact =
                notes.after(0).filter(|(_, kept)| made.iter().any(|(note, _)| *note == kept.note));
            intact.map(|(number, _)| number).collect()
        };
        let scope = ErasureScope { keys: [key].into(), topics: Some([customers].into()) };
        notes.erase(&scope, ClusterVersion::SECOND, orders, |group| group.as_str() == "customers");
        assert_eq!(intact(&notes), [2, 5, 6]);
        let everywhere = ErasureScope { topics: None, ..scope };
        notes.erase(&everywhere, ClusterVersion::SECOND, orders, |_| true);
        assert_eq!(intact(&notes), [6]);
    }

    #[test]
    fn a_cell_that_is_down_costs_only_its_own_answers() {
        let answer = Answer::Replied("1".repeat(1_000).into());
        let note = Note::Answer { request: RequestName(1), answer };
        let mut notes = Notes::default();
        notes.push(Channel::Cell(2), note.clone(), 0, 0);
        for _ in 0..5_000 {
            notes.push(Channel::Cell(3), note.clone(), 0, 0);
        }
        assert!(notes.n_bytes() <= NOTES_BYTES_MAX);
        notes.push(Channel::Cell(2), note.clone(), 0, 0);
        let healthy = notes.after(0).filter(|(_, it)| it.to == Channel::Cell(2));
        assert_eq!(healthy.filter(|(_, it)| it.note == note).count(), 2);
    }
}
