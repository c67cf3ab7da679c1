//! Message check: stops impossible messages of other replicas before they reach raft-rs.
//!
//! raft-rs panics on some of them. A message that no correct peer sends is dropped. A message that
//! a correct leader sends only if this replica has lost acknowledged data is [`Corruption`]: the
//! replica must not vote any more, and halts.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::interface::Corruption;
use crate::wire::{self, Leadership};

/// The state of this replica that messages are compared with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalState {
    pub(crate) node: u64,
    pub(crate) term: u64,
    /// Term and index of the last entry, durable or not.
    pub(crate) last_term: u64,
    pub(crate) last_index: u64,
    pub(crate) committed: u64,
    pub(crate) has_unwritten: bool,
    pub(crate) is_leader: bool,
    pub(crate) is_lone_voter: bool,
    /// Whether it is one of several voters, as of the last applied entry.
    pub(crate) shares_vote: bool,
    /// Whether it is a voter as of the last applied entry, or one of the first voters before that.
    pub(crate) is_voter: bool,
    pub(crate) has_voted: bool,
    /// Whether the replica started less than one minimum election timeout ago.
    pub(crate) is_new: bool,
    pub(crate) last_heartbeat: Option<Heartbeat>,
}

/// A heartbeat that this replica has received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heartbeat {
    pub(crate) leader: Leadership,
    /// The send time, by the clock of the leader.
    pub(crate) sent: Duration,
}

/// Why a message does not reach raft-rs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageRejection {
    /// The message is ignored.
    Drop(&'static str),
    /// The message is ignored, because its sender has committed an entry that this log will never
    /// have.
    Fork,
    /// The vote is ignored, because its sender has committed an entry that this log lacks. If no other candidate wins
    /// either, the two logs have different histories.
    VoterAhead,
    /// The message proves that this replica has lost data, or has another history than its leader.
    Corruption(Corruption),
}

/// Checks that a message of the peer `from` names that sender, and this replica as its receiver.
pub(crate) fn check_addresses(
    local_state: &LocalState,
    from: u64,
    message: &Message,
) -> Result<(), MessageRejection> {
    if message.from != from || message.to != local_state.node || from == local_state.node {
        return Err(MessageRejection::Drop("wrong sender or receiver"));
    }
    Ok(())
}

/// Compares a message with the state of this replica.
pub(crate) fn check(local_state: &LocalState, message: &Message) -> Result<(), MessageRejection> {
    if local_state.last_index == 0 {
        check_empty(local_state, message)?;
    }
    let is_current = local_state.term <= message.term;
    let tail_lost = |known: u64| {
        let leader = wire::node(message.from);
        let known = LogIndex::new(known);
        Err(MessageRejection::Corruption(Corruption::TailLost { leader, known }))
    };
    match message.get_msg_type() {
        // Entries that this replica has acknowledged in this term, and entries that are committed,
        // cannot have left its log.
        MessageType::MsgHeartbeat
            if is_current && local_state.last_index < message.commit.max(message.index) =>
        {
            tail_lost(message.commit.max(message.index))
        }
        MessageType::MsgAppend if is_current && local_state.last_index < message.reject_hint => {
            tail_lost(message.reject_hint)
        }
        // If this log has a later term, the cluster has gone on without the candidate's entries.
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
            if local_state.last_index < message.reject_hint
                && local_state.last_term <= message.log_term =>
        {
            tail_lost(message.reject_hint)
        }
        // Before its restart the replica may have received a heartbeat. That leader relies on it
        // not to vote yet, unless it has offered leadership itself.
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
            if local_state.is_new && message.context != raft::CAMPAIGN_TRANSFER =>
        {
            Err(MessageRejection::Drop("this replica has just started"))
        }
        MessageType::MsgAppendResponse
            if local_state.term == message.term
                && !message.reject
                && local_state.last_index < message.index =>
        {
            Err(MessageRejection::Drop("it acknowledges entries that were never sent"))
        }
        // A replica asks for votes only once its log is durable. raft-rs relies on that.
        MessageType::MsgRequestVoteResponse | MessageType::MsgTimeoutNow
            if local_state.has_unwritten =>
        {
            Err(MessageRejection::Drop("entries are not durable yet"))
        }
        // An offer that its leader has given up must not create a second leader.
        MessageType::MsgTimeoutNow if !is_offer_fresh(local_state, message) => {
            Err(MessageRejection::Drop("the offer is older than the newest heartbeat"))
        }
        _ => Ok(()),
    }
}

/// Checks a part of a snapshot, which is also a message of a leader. `is_to_voter` is whether the leader
/// counts this replica as a voter, and `acked` is the last entry that this replica has acknowledged.
pub(crate) fn check_snapshot(
    local_state: &LocalState,
    peer: NodeId,
    term: u64,
    is_to_voter: bool,
    acked: u64,
) -> Result<(), Corruption> {
    check_wiped(local_state, peer, is_to_voter)?;
    if local_state.term <= term && local_state.last_index < acked {
        return Err(Corruption::TailLost { leader: peer, known: LogIndex::new(acked) });
    }
    Ok(())
}

fn check_wiped(
    local_state: &LocalState,
    peer: NodeId,
    is_to_voter: bool,
) -> Result<(), Corruption> {
    let is_wiped = if local_state.is_voter { !local_state.has_voted } else { is_to_voter };
    if local_state.last_index == 0 && is_wiped { Err(Corruption::Wiped { peer }) } else { Ok(()) }
}

/// Checks a message to a replica with an empty log. If its cluster is new, there is no leader yet, and the first leader
/// needs its vote. If it was added later, it does not vote before it has entries. A peer that expects more of it has
/// known it before its directory was wiped.
fn check_empty(local_state: &LocalState, message: &Message) -> Result<(), MessageRejection> {
    let peer = wire::node(message.from);
    let kind = message.get_msg_type();
    if matches!(
        kind,
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow
    ) {
        let checked = check_wiped(local_state, peer, wire::is_to_voter(message));
        return checked.map_err(MessageRejection::Corruption);
    }
    let is_request = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
    if !local_state.is_voter && is_request {
        return Err(MessageRejection::Drop("this replica has no log to compare with"));
    }
    if !local_state.is_voter || local_state.has_voted {
        return Ok(());
    }
    if is_request && message.index > 0 {
        return Err(MessageRejection::Corruption(Corruption::Wiped { peer }));
    }
    let is_pre_vote = kind == MessageType::MsgRequestPreVoteResponse && !message.reject;
    // Its term is the sign that it has voted.
    if !is_request && !is_pre_vote && local_state.term < message.term {
        return Err(MessageRejection::Drop("only a vote may change the first term"));
    }
    Ok(())
}

fn is_offer_fresh(local_state: &LocalState, message: &Message) -> bool {
    let sender = Leadership { node: message.from, term: message.term };
    let newest = local_state.last_heartbeat.filter(|it| it.leader == sender).map(|it| it.sent);
    newest.zip(wire::stamp(message)).is_some_and(|(newest, sent)| sent >= newest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support_test::{LOCAL_STATE, message};

    #[test]
    fn lost_tail_is_distinguished_from_a_late_message() {
        let mut heartbeat = message(MessageType::MsgHeartbeat);
        heartbeat.commit = 9;
        assert_eq!(check(&LOCAL_STATE, &heartbeat), Ok(()));
        heartbeat.commit = 10;
        let result = check(&LOCAL_STATE, &heartbeat);
        assert!(matches!(result, Err(MessageRejection::Corruption(Corruption::TailLost { .. }))));
        heartbeat.term = 4;
        assert_eq!(check(&LOCAL_STATE, &heartbeat), Ok(()));
    }

    #[test]
    fn new_replica_votes_only_for_a_leaders_successor() {
        let local_state = LocalState { is_new: true, ..LOCAL_STATE };
        let mut request = message(MessageType::MsgRequestVote);
        request.term = 6;
        assert!(check(&local_state, &request).is_err());
        request.context = raft::CAMPAIGN_TRANSFER.to_vec().into();
        assert_eq!(check(&local_state, &request), Ok(()));
    }

    #[test]
    fn impossible_messages_are_dropped() {
        let mut ack = message(MessageType::MsgAppendResponse);
        ack.index = 10;
        assert!(check(&LOCAL_STATE, &ack).is_err());
        ack.index = 9;
        assert_eq!(check(&LOCAL_STATE, &ack), Ok(()));
        assert!(check_addresses(&LOCAL_STATE, 3, &ack).is_err(), "wrong sender");
        ack.to = 3;
        assert!(check_addresses(&LOCAL_STATE, 1, &ack).is_err(), "wrong receiver");
        let vote = message(MessageType::MsgRequestVoteResponse);
        assert!(check(&LOCAL_STATE, &vote).is_err());
        assert_eq!(check(&LocalState { has_unwritten: false, ..LOCAL_STATE }, &vote), Ok(()));
    }
}
