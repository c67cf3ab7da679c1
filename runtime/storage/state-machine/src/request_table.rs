//! A bounded table of requests and their answers, which callers share fairly.
//!
//! A caller has two queues for each group that it asks: the open requests, and the answered ones. When the table is
//! full, the largest queue of the largest caller loses its oldest request. So a flood costs only its own answers,
//! and neither large replies nor a backlog displace the other requests of that caller.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::ALL_REQUESTS_BYTES_MAX;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::chunked_map::ChunkedMap;
use crate::id_table::{Fingerprint, FingerprintIndex};

/// The largest size of the table. Unit tests reach a lower limit in less time.
pub(crate) const BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { ALL_REQUESTS_BYTES_MAX };
/// The memory of a request without its texts, which is more than its size in a checkpoint.
const FIXED_BYTES: usize = 224;

/// The name of a credential.
type Caller = Option<Arc<str>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) group: GroupId,
    pub(crate) caller: Caller,
    /// The fingerprint that recognizes a repeat of its event. No two requests have the same.
    pub(crate) fingerprint: Fingerprint,
    /// The hash of its key, which identifies the answers that hold data of a key, also after retention has deleted
    /// their events. It is 0 for an event without a key.
    pub(crate) key_hash: u64,
    /// The entry with its event.
    pub(crate) appended_at: LogIndex,
    /// How the request has ended. `None` while the request is open.
    pub(crate) answer: Option<Answer>,
    /// Cluster time at which it was last put into the table.
    pub(crate) since_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestTable {
    /// Each request with a number that counts up. No topic is empty.
    topics: BTreeMap<TopicId, ChunkedMap<(Offset, Request)>>,
    last_number: Offset,
    /// For each group, the time of the last request that had to make room.
    pub(crate) evicted_ms: BTreeMap<GroupId, u64>,
    /// The positions of the requests by number, so the oldest request is first.
    #[serde(skip)]
    positions: ChunkedMap<TopicOffset>,
    #[serde(skip)]
    offsets: FingerprintIndex,
    #[serde(skip)]
    shares: BTreeMap<Caller, Share>,
    #[serde(skip)]
    n_bytes: usize,
}

/// The requests of one caller. No share and no queue is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Share {
    n_bytes: usize,
    queues: BTreeMap<(GroupId, bool), Queue>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Queue {
    n_bytes: usize,
    numbers: ChunkedMap<()>,
}

impl Request {
    const fn queue(&self) -> (GroupId, bool) {
        (self.group, self.answer.is_some())
    }

    fn n_bytes(&self) -> usize {
        let answer_bytes = match &self.answer {
            Some(Answer::Replied(text) | Answer::DeadLetter(text)) => text.len(),
            Some(Answer::NoReply | Answer::Unavailable) | None => 0,
        };
        FIXED_BYTES + self.caller.as_deref().map_or(0, str::len) + answer_bytes
    }
}

impl RequestTable {
    pub(crate) const fn is_empty(&self) -> bool {
        self.n_bytes == 0
    }

    pub(crate) fn get(&self, TopicOffset { topic, offset }: TopicOffset) -> Option<&Request> {
        self.topics.get(&topic)?.get(offset).map(|(_, request)| request)
    }

    /// The offset of the request with this fingerprint, which names the topic.
    pub(crate) fn offset_of(&self, fingerprint: &Fingerprint) -> Option<Offset> {
        self.offsets.get(fingerprint)
    }

    /// The open requests for a group among these events.
    pub(crate) fn open_in(
        &self,
        group: GroupId,
        topic: TopicId,
        offsets: Range<Offset>,
    ) -> Vec<Offset> {
        let Some(requests) = self.topics.get(&topic) else { return Vec::new() };
        let open = requests.range(offsets).filter(|(_, (_, it))| it.queue() == (group, false));
        open.map(|(offset, _)| offset).collect()
    }

    /// The requests of these keys and topics.
    pub(crate) fn in_scope(
        &self,
        scope: &ErasureScope,
    ) -> impl Iterator<Item = (TopicOffset, &Request)> {
        let topics = self.topics.iter().filter(move |(topic, _)| scope.has_topic(**topic));
        let requests = topics.flat_map(|(&topic, requests)| {
            requests
                .iter()
                .map(move |(offset, (_, request))| (TopicOffset { topic, offset }, request))
        });
        requests.filter(move |(_, request)| scope.has_key_hash(request.key_hash))
    }

    /// Removes the oldest request, if it is from before this cluster time.
    pub(crate) fn pop_before(&mut self, time_ms: u64) -> Option<(TopicOffset, Request)> {
        let (_, &position) = self.positions.iter().next()?;
        self.get(position).filter(|oldest| oldest.since_ms < time_ms)?;
        Some((position, self.remove(position)?))
    }

    /// Adds or replaces a request, which becomes the newest one. Other requests may have to make room.
    pub(crate) fn insert(&mut self, position: TopicOffset, request: Request) {
        self.remove(position);
        self.last_number = self.last_number.next();
        self.add_to_index(self.last_number, position, &request);
        let TopicOffset { topic, offset } = position;
        self.topics.entry(topic).or_default().insert(offset, (self.last_number, request));
        while self.n_bytes > BYTES_MAX {
            let evicted = self.evict().expect("a full table has requests");
            self.evicted_ms.insert(evicted.group, evicted.since_ms);
        }
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded requests are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        for (topic, requests) in self.topics.clone() {
            for (offset, (number, request)) in requests.iter() {
                let is_repeated = self.positions.get(*number).is_some()
                    || self.offset_of(&request.fingerprint).is_some();
                if *number > self.last_number || is_repeated {
                    return false;
                }
                self.add_to_index(*number, TopicOffset { topic, offset }, request);
            }
        }
        self.n_bytes <= BYTES_MAX
    }

    fn evict(&mut self) -> Option<Request> {
        let share = self.shares.values().max_by_key(|share| share.n_bytes)?;
        let queue = share.queues.values().max_by_key(|queue| queue.n_bytes)?;
        let (number, ()) = queue.numbers.iter().next()?;
        self.remove(*self.positions.get(number)?)
    }

    pub(crate) fn remove(&mut self, TopicOffset { topic, offset }: TopicOffset) -> Option<Request> {
        let requests = self.topics.get_mut(&topic)?;
        let (number, request) = requests.remove(offset)?;
        if requests.len() == 0 {
            self.topics.remove(&topic);
        }
        self.remove_from_index(number, &request);
        assert_eq!(
            self.shares.is_empty(),
            self.is_empty(),
            "only the shares of callers hold bytes"
        );
        Some(request)
    }

    fn add_to_index(&mut self, number: Offset, position: TopicOffset, request: &Request) {
        let share = self.shares.entry(request.caller.clone()).or_default();
        let queue = share.queues.entry(request.queue()).or_default();
        self.positions.insert(number, position);
        let earlier = self.offsets.insert(request.fingerprint, position.offset);
        assert!(earlier.is_none(), "no two requests have the same fingerprint");
        queue.numbers.insert(number, ());
        for total in [&mut queue.n_bytes, &mut share.n_bytes, &mut self.n_bytes] {
            *total += request.n_bytes();
        }
    }

    fn remove_from_index(&mut self, number: Offset, request: &Request) {
        let share = self.shares.get_mut(&request.caller).expect("every request has its share");
        let queue = share.queues.get_mut(&request.queue()).expect("every request has its queue");
        self.positions.remove(number);
        self.offsets.remove(&request.fingerprint);
        queue.numbers.remove(number);
        for total in [&mut queue.n_bytes, &mut share.n_bytes, &mut self.n_bytes] {
            *total -= request.n_bytes();
        }
        if queue.n_bytes == 0 {
            share.queues.remove(&request.queue());
        }
        if share.n_bytes == 0 {
            self.shares.remove(&request.caller);
        }
    }
}
