//! The life of a request: an event whose publisher waits for the answer of one group.
//!
//! ```text
//!   appended ──▶ open ──settled──▶ answered ──ANSWER_KEPT_FOR──▶ forgotten
//! ```
//!
//! The first outcome is the answer for good, so a seek or a redrive does not change it. "No reply" is stored like
//! any other answer, so it is never confused with a reply that is forgotten.
//!
//! A request is found by its position, and by its id until it is forgotten. So neither a slow handler nor a flood of
//! other ids turns a repeat into a second event.

use std::sync::Arc;
use std::time::Duration;

use tidings_types::answer::{Answer, IdHash};
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::Records;
use tidings_types::limits::{ANSWER_KEPT_FOR, DUPLICATE_WINDOW};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::id_table::Fingerprint;
use crate::request_table::Request;
use crate::state::StateMachine;

/// Old requests that one entry looks at, so that the first entry after a pause does not stop the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;

impl StateMachine {
    /// The ids of a group and a topic, if that group reads that topic.
    pub fn find_subscription(
        &self,
        group: &GroupName,
        topic: &TopicName,
    ) -> Option<(GroupId, TopicId)> {
        let group = *self.group_ids.get(group)?;
        let topic = self.topics.id(topic)?;
        self.groups.get(&group)?.subscriptions.contains_key(&topic).then_some((group, topic))
    }

    /// The answer of a group to the credential `caller`. `None` while the request is open, or is not appended yet.
    pub fn answer(
        &self,
        group: GroupId,
        position: TopicOffset,
        id: IdHash,
        caller: Option<&str>,
    ) -> Option<Answer> {
        if self.topics.get(position.topic).is_some_and(|it| position.offset >= it.end) {
            return None;
        }
        let is_own = |it: &&Request| {
            it.group == group
                && it.caller.as_deref() == caller
                && it.fingerprint.id_hash == id.get()
        };
        let Some(request) = self.requests.get(position).filter(is_own) else {
            return Some(Answer::Unavailable);
        };
        // A seek or retention can pass over an event.
        let passed_over = || (!self.will_handle(group, position)).then_some(Answer::NoReply);
        request.answer.clone().or_else(passed_over)
    }

    /// How long answers are kept at this cluster time, for the groups in which that is less than the
    /// [`DUPLICATE_WINDOW`].
    pub fn shortened_reply_windows(&self, now_ms: u64) -> Vec<(GroupName, Duration)> {
        let shortened = self.requests.evicted_ms.iter().filter_map(|(group, &since_ms)| {
            let window = Duration::from_millis(now_ms.saturating_sub(since_ms));
            let group = self.groups.get(group).filter(|_| window < DUPLICATE_WINDOW)?;
            Some((group.name.clone(), window))
        });
        shortened.collect()
    }

    /// How far back a repeated event of a topic is certainly recognized, at this cluster time. `asked` is the group
    /// of a request.
    pub fn duplicate_window(
        &self,
        topic: TopicId,
        asked: Option<&GroupName>,
        now_ms: u64,
    ) -> Duration {
        let of_topic = self.recent_ids.shortened_windows(now_ms).find(|(id, _)| *id == topic);
        let of_topic = of_topic.map_or(DUPLICATE_WINDOW, |(_, window)| window);
        let Some(asked) = asked else { return of_topic };
        let of_group =
            self.shortened_reply_windows(now_ms).into_iter().find(|(name, _)| name == asked);
        of_group.map_or(DUPLICATE_WINDOW, |(_, window)| window).max(of_topic)
    }

    /// Opens the requests among events that have got the offsets from `first` on.
    pub(crate) fn open_requests(&mut self, records: &Records, first: Offset) {
        for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
            let Some(address) = event.reply_address() else { continue };
            let Some(&group) = self.group_ids.get(address.group) else { continue };
            // Only a faulty instance sends a request that was not checked for being a duplicate.
            let fingerprint = Fingerprint::of(records, None, &event);
            let fingerprint = fingerprint.filter(|it| self.requests.offset_of(it).is_none());
            let Some(fingerprint) = fingerprint else { continue };
            let request = Request {
                group,
                fingerprint,
                caller: address.caller.map(Arc::from),
                key_hash: if event.key().is_empty() { 0 } else { event.key_hash },
                appended_at: self.applied,
                answer: None,
                since_ms: self.ts_ms,
            };
            self.requests.insert(TopicOffset::new(records.topic, first.plus(idx.into())), request);
        }
    }

    /// Stores the answer to a request. Does nothing unless the event is an open request for this group.
    pub(crate) fn set_answer(&mut self, group: GroupId, position: TopicOffset, answer: Answer) {
        let is_open = |it: &&Request| it.group == group && it.answer.is_none();
        if let Some(open) = self.requests.get(position).filter(is_open) {
            let answered = Request { answer: Some(answer), since_ms: self.ts_ms, ..open.clone() };
            self.requests.insert(position, answered);
        }
    }

    /// Ends an entry with these effects: answers the requests that it has settled without a reply, and forgets
    /// old requests.
    pub(crate) fn close_requests(&mut self, effects: &[Effect]) {
        if self.requests.is_empty() {
            return self.requests.evicted_ms.clear();
        }
        for effect in effects {
            match *effect {
                Effect::Settled { group, topic, range, .. } => {
                    let offsets = range.start..range.start.plus(range.len.into());
                    for offset in self.requests.open_in(group, topic, offsets) {
                        self.set_answer(group, TopicOffset { topic, offset }, Answer::NoReply);
                    }
                }
                Effect::GroupRemoved { group } => _ = self.requests.evicted_ms.remove(&group),
                _ => {}
            }
        }
        let expired_ms = self.ts_ms.saturating_sub(millis(ANSWER_KEPT_FOR));
        for _ in 0..EXPIRED_PER_ENTRY {
            let Some((position, old)) = self.requests.pop_before(expired_ms) else { break };
            // Its caller may still wait.
            if old.answer.is_none() && self.will_handle(old.group, position) {
                self.requests.insert(position, Request { since_ms: self.ts_ms, ..old });
            }
        }
    }

    fn will_handle(&self, group: GroupId, TopicOffset { topic, offset }: TopicOffset) -> bool {
        let subscription = self.groups.get(&group).and_then(|it| it.subscriptions.get(&topic));
        subscription.is_some_and(|it| !it.cursor().is_acked(offset))
    }
}
