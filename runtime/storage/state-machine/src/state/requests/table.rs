//! A bounded table of open requests, which callers share fairly.
//!
//! An open request is never evicted. Instead, a caller may fill half of the capacity that the other callers leave, and may
//! use half of what is left of that for one group. So neither a flood nor a group that is down refuses other requests.
//!
//! Once answered, a caller's request moves to the [`AnswerIndex`].
//!
//! The request of an ask is here only while it is open, and its memory counts for [its ask](crate::state::asks::table).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::cell::Channel;
use tidings_types::effect::Effect;
use tidings_types::erasure::ErasureScope;
use tidings_types::fair_quota::FairQuota;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::RequestName;
use tidings_types::limits::OPEN_REQUESTS_BYTES_MAX;
use tidings_types::memory_scale::MemoryScale;
use tidings_types::name::GroupName;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::collections::agenda::Agenda;
use crate::collections::chunked_map::ChunkedMap;
use crate::collections::tally::Tally;
use crate::state::duplicates::id_table::{Fingerprint, FingerprintIndex};
use crate::state::requests::answer_batch::{Caller, NewAnswer};
use crate::state::requests::answer_index::AnswerIndex;

/// The largest size of the table. Unit tests reach a lower limit in less time.
pub(super) const OPEN_BYTES_MAX: usize = if cfg!(test) { 7 << 17 } else { OPEN_REQUESTS_BYTES_MAX };
/// The memory of a request without its texts, which is more than its size in a checkpoint, also with a ticket.
pub(crate) const REQUEST_BYTES: usize = 224;

/// The id of an ask. Ids count up.
pub(crate) type AskId = Offset;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// The group that is asked.
    pub(crate) group: GroupId,
    pub(crate) asker: Asker,
    /// The [identity](tidings_types::ticket::request_identity) that its ticket has.
    pub(crate) identity: u64,
    /// The hash of its key, which identifies the answers that hold data of a key, also after retention has deleted
    /// their events. It is 0 for an event without a key.
    pub(crate) key_hash: u64,
    /// The entry with its event.
    pub(crate) appended_at: LogIndex,
    pub(crate) stage: Stage,
    /// The other cells that wait for its answer.
    pub(crate) return_to: Vec<ReturnAddress>,
}

/// Where another cell has a [forwarded](Stage::Forwarded) request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReturnAddress {
    pub(crate) channel: Channel,
    pub(crate) request: RequestName,
}

/// The party that gets the answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Asker {
    Caller {
        name: Caller,
        /// Recognizes a repeat of the event. No two requests have the same.
        fingerprint: Fingerprint,
    },
    Ask {
        ask: AskId,
        idx: u32,
    },
    /// Only [other cells](Request::return_to), whose tables limit the number of such requests.
    OtherCells,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The group has not settled the event.
    Unsettled,
    /// The event goes through the broker, and the owner of its key will send the answer.
    Forwarded {
        name: RequestName,
        /// The wall time at which this cell stops waiting, in case that the owner is gone for good.
        expires_ms: u64,
        /// The wall time at which its ticket expires, if its handler has taken one.
        ticket_deadline_ms: Option<u64>,
    },
    /// The handler has taken a ticket.
    Deferred {
        /// The wall time at which it expires.
        deadline_ms: u64,
        /// The hashes of the names of the further services that may answer. So a ticket needs no further capacity.
        services: Box<[u64]>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestTable {
    /// No topic is empty.
    topics: BTreeMap<TopicId, ChunkedMap<Request>>,
    pub(crate) answers: AnswerIndex,
    #[serde(skip)]
    offsets: FingerprintIndex,
    /// The unsettled requests of each subscription that has any.
    #[serde(skip)]
    unsettled: BTreeMap<(GroupId, TopicId), ChunkedMap<()>>,
    #[serde(skip)]
    pub(crate) deadlines: Agenda<TopicOffset>,
    /// The forwarded requests by the number of their name.
    #[serde(skip)]
    forwarded: ChunkedMap<Vec<TopicOffset>>,
    /// The deferred requests, by the group that was asked.
    #[serde(skip)]
    pub(crate) n_tickets: Tally<GroupId>,
    #[serde(skip)]
    open_bytes: Tally<Caller>,
    #[serde(skip)]
    open_bytes_by_group: Tally<(Caller, GroupId)>,
    #[serde(skip)]
    pub(crate) scale: MemoryScale,
}

/// The open requests of one caller to one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerLoad {
    pub group: GroupName,
    /// The name of the credential; `None` for operators and for the programs that are nodes.
    pub caller: Option<String>,
    pub n_open: u64,
    /// The number from which further requests are refused. It falls while other callers have open requests.
    pub n_open_max: u64,
}

fn request_bytes(caller: Option<&str>) -> usize {
    REQUEST_BYTES + caller.map_or(0, str::len)
}

impl RequestTable {
    /// The number of requests without an answer.
    pub(crate) fn n_open(&self) -> usize {
        self.topics.values().map(ChunkedMap::len).sum()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.answers.memory_bytes() == 0
    }

    /// The open request at this position.
    pub(crate) fn get(&self, TopicOffset { topic, offset }: TopicOffset) -> Option<&Request> {
        self.topics.get(&topic)?.get(offset)
    }

    /// The offset of the open or answered request with this fingerprint, which names the topic.
    pub(crate) fn offset_of(&self, fingerprint: &Fingerprint) -> Option<Offset> {
        self.offsets.get(fingerprint).or_else(|| self.answers.offset_of(fingerprint))
    }

    /// Whether an open or answered request has this fingerprint's ID, with any tag.
    pub(crate) fn has_id(&self, fingerprint: &Fingerprint) -> bool {
        self.offsets.with_id(fingerprint).next().is_some() || self.answers.has_id(fingerprint)
    }

    /// The positions of the forwarded requests with this name. A request that moves away and back has several.
    pub(crate) fn forwarded(&self, name: RequestName) -> Vec<TopicOffset> {
        self.forwarded.get(Offset::new(name.0)).cloned().unwrap_or_default()
    }

    /// Whether a caller has capacity for one more request to a group. `n_added_bytes` counts the requests that were
    /// admitted and are not inserted yet.
    pub(crate) fn admits(
        &self,
        caller: Option<&str>,
        group: GroupId,
        n_added_bytes: &mut usize,
    ) -> bool {
        let n_new = request_bytes(caller);
        let caller = caller.map(Arc::from);
        let of_group = self.open_bytes_by_group.of(&(caller.clone(), group));
        let has_capacity = self.quota(&caller, of_group).admits(*n_added_bytes + n_new);
        *n_added_bytes += if has_capacity { n_new } else { 0 };
        has_capacity
    }

    /// A caller's quota for open requests to one group, which already take `of_group` bytes.
    fn quota(&self, caller: &Caller, of_group: usize) -> FairQuota {
        let of_caller = self.open_bytes.of(caller);
        let capacity_bytes = self.scale.apply(OPEN_BYTES_MAX);
        let caller_quota = FairQuota::new(capacity_bytes, self.open_bytes.sum(), of_caller);
        FairQuota::new(caller_quota.quota_bytes(), of_caller, of_group)
    }

    /// The open requests of each caller to each group. `name_of` gives the name of a group.
    pub(crate) fn loads(&self, name_of: impl Fn(GroupId) -> Option<GroupName>) -> Vec<CallerLoad> {
        let loads = self.open_bytes_by_group.iter().filter_map(|((caller, group), n_bytes)| {
            let each_bytes = request_bytes(caller.as_deref());
            Some(CallerLoad {
                group: name_of(*group)?,
                caller: caller.as_deref().map(str::to_owned),
                n_open: (n_bytes / each_bytes) as u64,
                n_open_max: (self.quota(caller, n_bytes).quota_bytes() / each_bytes) as u64,
            })
        });
        loads.collect()
    }

    /// The unsettled requests for a group among these events.
    pub(crate) fn unsettled_in(
        &self,
        group: GroupId,
        topic: TopicId,
        offsets: Range<Offset>,
    ) -> Vec<Offset> {
        let Some(unsettled) = self.unsettled.get(&(group, topic)) else { return Vec::new() };
        unsettled.range(offsets).map(|(offset, ())| offset).collect()
    }

    /// All unsettled requests for a group.
    pub(crate) fn unsettled_of(&self, group: GroupId) -> impl Iterator<Item = TopicOffset> {
        let topics =
            self.unsettled.range((group, TopicId::new(0))..=(group, TopicId::new(u32::MAX)));
        topics.flat_map(|(&(_, topic), offsets)| {
            offsets.iter().map(move |(offset, ())| TopicOffset { topic, offset })
        })
    }

    /// The open requests of a topic from an offset on that have this identity. It visits all from that offset on.
    pub(crate) fn with_identity(
        &self,
        TopicOffset { topic, offset: from }: TopicOffset,
        identity: u64,
    ) -> impl Iterator<Item = TopicOffset> {
        let requests = self.topics.get(&topic).into_iter();
        let later = requests.flat_map(move |requests| requests.range(from..Offset::new(u64::MAX)));
        let matching = later.filter(move |(_, request)| request.identity == identity);
        matching.map(move |(offset, _)| TopicOffset { topic, offset })
    }

    /// The open requests of these keys and topics.
    pub(crate) fn in_scope(
        &self,
        scope: &ErasureScope,
    ) -> impl Iterator<Item = (TopicOffset, &Request)> {
        let topics = self.topics.iter().filter(move |(topic, _)| scope.has_topic(**topic));
        let requests = topics.flat_map(|(&topic, requests)| {
            requests.iter().map(move |(offset, request)| (TopicOffset { topic, offset }, request))
        });
        requests.filter(move |(_, request)| scope.has_key_hash(request.key_hash))
    }

    /// Adds or replaces an open request.
    pub(crate) fn insert(&mut self, position: TopicOffset, request: Request) {
        self.remove(position);
        self.add_to_index(position, &request);
        self.topics.entry(position.topic).or_default().insert(position.offset, request);
    }

    /// Keeps the answer to a request that is no longer open. Only a caller's answer is kept, for its repeats.
    pub(crate) fn keep_answer(
        &mut self,
        position: TopicOffset,
        request: &Request,
        answer: &Answer,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Asker::Caller { name: ref caller, fingerprint } = request.asker else { return };
        let &Request { group, identity, key_hash, appended_at, .. } = request;
        let new = NewAnswer {
            position,
            group,
            caller,
            fingerprint,
            identity,
            key_hash,
            appended_at,
            answer,
        };
        self.answers.insert(&new, now_ms, effects);
    }

    /// Drops the large fields that a checkpoint does not store. Afterwards, the table can only be encoded.
    pub(crate) fn drop_indexes(&mut self) {
        self.answers.drop_indexes();
        self.offsets = FingerprintIndex::default();
        self.unsettled.clear();
        self.deadlines = Agenda::default();
        self.forwarded = ChunkedMap::new();
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded requests are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        for (topic, requests) in self.topics.clone() {
            for (offset, request) in requests.iter() {
                if let Asker::Caller { fingerprint, .. } = &request.asker
                    && self.offsets.get(fingerprint).is_some()
                {
                    return false;
                }
                self.add_to_index(TopicOffset { topic, offset }, request);
            }
        }
        self.answers.restore()
    }

    pub(crate) fn remove(&mut self, position: TopicOffset) -> Option<Request> {
        let requests = self.topics.get_mut(&position.topic)?;
        let request = requests.remove(position.offset)?;
        if requests.len() == 0 {
            self.topics.remove(&position.topic);
        }
        self.remove_from_index(position, &request);
        Some(request)
    }

    fn add_to_index(&mut self, position: TopicOffset, request: &Request) {
        let group = request.group;
        match request.stage {
            Stage::Unsettled => {
                self.unsettled
                    .entry((group, position.topic))
                    .or_default()
                    .insert(position.offset, ());
            }
            Stage::Forwarded { name, expires_ms, .. } => {
                self.deadlines.insert(expires_ms, position);
                let mut positions = self.forwarded.remove(Offset::new(name.0)).unwrap_or_default();
                positions.push(position);
                positions.sort_unstable();
                self.forwarded.insert(Offset::new(name.0), positions);
            }
            Stage::Deferred { deadline_ms, .. } => {
                self.deadlines.insert(deadline_ms, position);
                self.n_tickets.replace(group, 0, 1);
            }
        }
        let Asker::Caller { name, fingerprint } = &request.asker else { return };
        let earlier = self.offsets.insert(*fingerprint, position.offset);
        assert!(earlier.is_none(), "no two requests have the same fingerprint");
        let n_bytes = request_bytes(name.as_deref());
        self.open_bytes.replace(name.clone(), 0, n_bytes);
        self.open_bytes_by_group.replace((name.clone(), group), 0, n_bytes);
    }

    fn remove_from_index(&mut self, position: TopicOffset, request: &Request) {
        let group = request.group;
        match request.stage {
            Stage::Unsettled => {
                let subscription = (group, position.topic);
                let offsets = self.unsettled.get_mut(&subscription).expect("it is in the index");
                offsets.remove(position.offset);
                if offsets.len() == 0 {
                    self.unsettled.remove(&subscription);
                }
            }
            Stage::Forwarded { name, expires_ms, .. } => {
                self.deadlines.remove(expires_ms, position);
                let mut positions = self.forwarded.remove(Offset::new(name.0)).unwrap_or_default();
                positions.retain(|it| *it != position);
                if !positions.is_empty() {
                    self.forwarded.insert(Offset::new(name.0), positions);
                }
            }
            Stage::Deferred { deadline_ms, .. } => {
                self.deadlines.remove(deadline_ms, position);
                self.n_tickets.replace(group, 1, 0);
            }
        }
        let Asker::Caller { name, fingerprint } = &request.asker else { return };
        self.offsets.remove(fingerprint);
        let n_bytes = request_bytes(name.as_deref());
        self.open_bytes.replace(name.clone(), n_bytes, 0);
        self.open_bytes_by_group.replace((name.clone(), group), n_bytes, 0);
    }
}
