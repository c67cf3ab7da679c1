//! The search for a good copy of corrupted data: a node asks its peers in turn, with one request in flight.
//!
//! ```text
//!   want ─▶ ask a peer ─┬─ a copy ─▶ the caller checks it ─┬─ good: want the next part, or stop
//!              ▲        └─ no copy, or no reply in time    └─ bad
//!              └─────────────────┴───────────────────────────────┘   after the last peer: a pause, and another round
//! ```
//!
//! The search knows neither files nor Raft, so it also serves a node that cannot open its log. Each kind of repair has
//! its own search.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_types::id::NodeId;

use crate::interface::Output;
use crate::repair_wire::{self, Answer, RepairMessage, RepairReply, RepairRequest, Wanted};

/// The deadline of a request. Each round with a silent peer adds as much again, so that a slow link delivers at last.
const REPLY_WITHIN: Duration = Duration::from_secs(1);
const REPLY_WITHIN_MAX: Duration = Duration::from_secs(8);
/// The pause after a round in which no peer had a good copy. Peers return, and repair their own copies.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// The rate at which one search fetches copies, so that the disks and links of its peers still serve their clients.
const BYTES_PER_SECOND_MAX: u64 = 32 << 20;

/// Asks the peers for one part after another.
#[derive(Debug)]
pub(crate) struct CopySearch {
    next_id: u64,
    wanted: Option<Wanted>,
    in_flight: Option<Asked>,
    /// The peers that were asked in this round.
    asked: BTreeSet<NodeId>,
    /// The peers that have not replied to their latest request. They are asked last.
    silent: BTreeSet<NodeId>,
    /// Whether a whole round has found no good copy of the wanted part.
    has_failed: bool,
    reply_within: Duration,
    paused_until: Duration,
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
struct Asked {
    peer: NodeId,
    id: u64,
    deadline: Duration,
}

impl CopySearch {
    /// `first_id` must be random, and differ between the searches of a node and between its starts. Otherwise a search
    /// could take a reply that is not its own.
    pub(crate) const fn new(first_id: u64) -> Self {
        Self {
            next_id: first_id,
            wanted: None,
            in_flight: None,
            asked: BTreeSet::new(),
            silent: BTreeSet::new(),
            has_failed: false,
            reply_within: REPLY_WITHIN,
            paused_until: Duration::ZERO,
        }
    }

    /// Sets the part to search for; `None` ends the search. The same part again changes nothing.
    pub(crate) fn want(&mut self, wanted: Option<Wanted>) {
        if self.wanted != wanted {
            self.wanted = wanted;
            self.in_flight = None;
            self.asked.clear();
            self.has_failed = false;
        }
    }

    /// Sends the next request, if one is due. `peers` are all nodes that could have a copy. Do not call it while the
    /// copy of a reply is still being checked.
    pub(crate) fn poll(&mut self, now: Duration, peers: &[NodeId], out: &mut Vec<Output>) {
        let Some(wanted) = &self.wanted else { return };
        if let Some(overdue) = self.in_flight.take_if(|asked| now >= asked.deadline) {
            self.silent.insert(overdue.peer);
        }
        if self.in_flight.is_some() || now < self.paused_until {
            return;
        }
        self.silent.retain(|peer| peers.contains(peer));
        let unasked = peers.iter().copied().filter(|peer| !self.asked.contains(peer));
        let Some(peer) = unasked.min_by_key(|peer| self.silent.contains(peer)) else {
            return self.end_round(now);
        };
        let id = self.next_id;
        self.next_id = id.wrapping_add(1);
        self.asked.insert(peer);
        self.in_flight = Some(Asked { peer, id, deadline: now + self.reply_within });
        let request = RepairMessage::Request(RepairRequest { id, wanted: wanted.clone() });
        out.push(Output::Send { to: peer, bytes: repair_wire::encode(&request) });
    }

    /// Returns the copy in a reply to the request in flight. If the copy is good, the caller wants another part or
    /// none. Otherwise the search continues with the next peer.
    pub(crate) fn replied(
        &mut self,
        now: Duration,
        from: NodeId,
        reply: &RepairReply,
    ) -> Option<Answer> {
        self.in_flight.take_if(|asked| asked.peer == from && asked.id == reply.id)?;
        self.silent.remove(&from);
        let pause_us = reply.answer.n_bytes() as u64 * 1_000_000 / BYTES_PER_SECOND_MAX;
        self.paused_until = now + Duration::from_micros(pause_us);
        (reply.answer != Answer::NoCopy).then(|| reply.answer.clone())
    }

    /// `Some` after a whole round has found no good copy, with the peers that have not replied and could still have one.
    /// The search continues nevertheless.
    pub(crate) fn failure(&self) -> Option<Vec<NodeId>> {
        self.has_failed.then(|| self.silent.iter().copied().collect())
    }

    fn end_round(&mut self, now: Duration) {
        self.has_failed = true;
        self.asked.clear();
        self.paused_until = now + ROUND_PAUSE;
        self.reply_within = if self.silent.is_empty() {
            REPLY_WITHIN
        } else {
            REPLY_WITHIN_MAX.min(self.reply_within + REPLY_WITHIN)
        };
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::offset::{LogIndex, Offset};

    use super::*;

    const PEERS: [NodeId; 2] = [NodeId::new(2), NodeId::new(3)];

    fn events_from(first: u64) -> Option<Wanted> {
        let events = Offset::new(first)..Offset::new(99);
        Some(Wanted::Events { topic: TopicId::new(1), events, applied_min: LogIndex::ZERO })
    }

    /// The peer that is asked at this time.
    fn poll(search: &mut CopySearch, now: Duration) -> Option<NodeId> {
        let mut out = Vec::new();
        search.poll(now, &PEERS, &mut out);
        out.pop().map(|output| match output {
            Output::Send { to, .. } => to,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn a_round_without_a_copy_names_the_silent_peers_and_is_repeated() {
        let [first, second] = PEERS;
        let mut search = CopySearch::new(7);
        search.want(events_from(0));
        assert_eq!(poll(&mut search, Duration::ZERO), Some(first));
        assert_eq!(poll(&mut search, REPLY_WITHIN / 2), None);
        assert_eq!(poll(&mut search, REPLY_WITHIN), Some(second));

        let late = RepairReply { id: 7, answer: Answer::Events("late".into()) };
        assert_eq!(search.replied(REPLY_WITHIN, first, &late), None);
        let no_copy = RepairReply { id: 8, answer: Answer::NoCopy };
        assert_eq!(search.replied(REPLY_WITHIN, second, &no_copy), None);
        assert_eq!(search.failure(), None);
        assert_eq!(poll(&mut search, REPLY_WITHIN), None);
        assert_eq!(search.failure(), Some(vec![first]));

        assert_eq!(poll(&mut search, REPLY_WITHIN + ROUND_PAUSE), Some(second));
    }

    #[test]
    fn a_copy_delays_the_next_request_by_its_size() {
        let [first, _] = PEERS;
        let mut search = CopySearch::new(7);
        search.want(events_from(0));
        poll(&mut search, Duration::ZERO);
        let answer = Answer::Events(vec![0; BYTES_PER_SECOND_MAX as usize / 100].into());
        assert!(search.replied(Duration::ZERO, first, &RepairReply { id: 7, answer }).is_some());
        search.want(events_from(5));
        assert_eq!(poll(&mut search, Duration::from_millis(9)), None);
        assert_eq!(poll(&mut search, Duration::from_millis(10)), Some(first));
    }
}
