//! Fork check: keeps a replica from working with a replica whose log has another history.
//!
//! Every message says how far its sender has committed, and on which timeline. So replicas with
//! different committed entries never elect each other, and a leader does not count such a follower.
//! The follower halts as soon as it or its leader sees the fork: the cluster continues with the
//! history of the majority that elected the leader.
//!
//! A lone voter is the exception, because no other node has elected it. If another node is a voter
//! too, the lone voter is a copy from before the cluster grew, and the lone voter halts.

use raft::eraftpb::{Message, MessageType};
use tidings_types::offset::LogIndex;

use crate::history::{History, checksum_after, is_chained};
use crate::interface::Corruption;
use crate::message_check::{LocalState, MessageRejection};
use crate::wire::{self, Lineage};

/// Compares a message's description of its sender's log with the log of this replica.
pub(crate) fn check(
    local_state: &LocalState,
    history: &History,
    message: &Message,
    lineage: &Lineage,
) -> Result<(), MessageRejection> {
    let index = lineage.committed;
    let differs = history.differs(index, lineage.committed_timeline);
    let is_forked = differs && index <= local_state.committed;
    let lacks_entries = history.lacks(index, lineage.committed_timeline);
    match message.get_msg_type() {
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow => {
            if lineage.is_lone && local_state.shares_vote {
                Err(MessageRejection::Drop("its sender takes itself for the only voter"))
            } else if message.term < local_state.term {
                // The reply tells the sender that it no longer leads.
                Ok(())
            } else if is_forked {
                Err(forked(message, index))
            } else {
                check_leader(local_state, history, message, lineage)
            }
        }
        // A leader has every entry that was committed in its term or before.
        MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
            let is_follower = local_state.is_leader && local_state.term == message.term;
            if is_follower && lacks_entries { Err(MessageRejection::Fork) } else { Ok(()) }
        }
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
            if local_state.is_lone_voter && lacks_entries && index > 0 =>
        {
            Err(forked(message, index))
        }
        _ if is_forked => Err(MessageRejection::Fork),
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
            if !message.reject && lacks_entries =>
        {
            Err(MessageRejection::VoterAhead)
        }
        _ => Ok(()),
    }
}

fn forked(message: &Message, index: u64) -> MessageRejection {
    let peer = wire::node(message.from);
    let index = LogIndex::new(index);
    MessageRejection::Corruption(Corruption::Forked { peer, index })
}

/// Checks a message of the current leader.
fn check_leader(
    local_state: &LocalState,
    history: &History,
    message: &Message,
    lineage: &Lineage,
) -> Result<(), MessageRejection> {
    let index = message.index;
    let differs = history.differs(index, lineage.index_timeline);
    if lineage.is_forked || differs && index <= local_state.committed {
        return Err(forked(message, index));
    }
    match message.get_msg_type() {
        // This replica has acknowledged the leader's entry, and now it has an older entry there.
        MessageType::MsgHeartbeat if differs => {
            let leader = wire::node(message.from);
            let known = LogIndex::new(index);
            Err(MessageRejection::Corruption(Corruption::TailLost { leader, known }))
        }
        // raft-rs takes entries with the same term for equal, and would append to this entry.
        MessageType::MsgAppend if history.term(index).unwrap_or(0) == message.log_term => {
            if differs { Err(forked(message, index)) } else { check_chain(history, message) }
        }
        _ => Ok(()),
    }
}

/// Checks that the entries continue the chain, and equal the entries that the log already has.
fn check_chain(history: &History, append: &Message) -> Result<(), MessageRejection> {
    // raft-rs ignores an append that begins before the committed entries end.
    let Some(mut checksum) = history.checksum(append.index) else { return Ok(()) };
    for entry in &append.entries {
        if !is_chained(checksum, entry) {
            return Err(forked(append, entry.index));
        }
        checksum = checksum_after(checksum, entry);
        let is_kept = history.term(entry.index) == Some(entry.term);
        if is_kept && history.checksum(entry.index) != Some(checksum) {
            return Err(forked(append, entry.index));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support_test::{LOCAL_STATE, history_of, message, next_entry};

    /// Two logs of four entries. Term 5 was led twice, so that their last entries differ.
    fn forked_histories() -> (History, History) {
        let with = |ts_ms| history_of(&[(2, None), (2, Some(1)), (5, None), (5, Some(ts_ms))]);
        (with(7), with(8))
    }

    fn committed(committed: u64) -> LocalState {
        LocalState { last_index: 4, committed, ..LOCAL_STATE }
    }

    fn halts(result: Result<(), MessageRejection>) -> bool {
        matches!(result, Err(MessageRejection::Corruption(Corruption::Forked { .. })))
    }

    /// Index and term match, so raft-rs alone would accept each of these appends.
    #[test]
    fn entries_are_not_appended_to_another_history() {
        let (own, leader) = forked_histories();
        let append = |index, entries| {
            let mut append = message(MessageType::MsgAppend);
            append.index = index;
            append.log_term = 5;
            append.set_entries(Vec::into(entries));
            append
        };
        let common = history_of(&[(2, None), (2, Some(1)), (5, None)]);
        let empty = next_entry(&leader, 5, None);
        let data = next_entry(&leader, 5, Some(9));
        let overlapping = append(3, vec![next_entry(&common, 5, Some(8))]);
        for append in [append(4, vec![empty]), append(4, vec![data.clone()]), overlapping] {
            let lineage = leader.lineage(2, &append);
            assert!(halts(check(&committed(2), &own, &append, &lineage)), "{append:?}");
            assert_eq!(check(&committed(2), &leader, &append, &lineage), Ok(()));
        }
        // The chain alone is enough.
        assert!(halts(check(&committed(2), &own, &append(4, vec![data]), &Lineage::default())));
    }

    /// An uncommitted entry of an earlier term is replaced as usual, but not a committed entry.
    #[test]
    fn only_a_committed_entry_conflicts_with_a_later_term() {
        let own = history_of(&[(2, None), (2, Some(1)), (2, Some(2)), (2, Some(3))]);
        let (leader, _) = forked_histories();
        let mut append = message(MessageType::MsgAppend);
        append.index = 4;
        append.log_term = 5;
        let lineage = leader.lineage(2, &append);
        assert_eq!(check(&committed(2), &own, &append, &lineage), Ok(()));
        assert!(halts(check(&committed(4), &own, &append, &lineage)));
    }

    #[test]
    fn leader_does_not_count_a_follower_with_another_history() {
        let (own, follower) = forked_histories();
        let leading = LocalState { is_leader: true, ..committed(2) };
        let ack = message(MessageType::MsgAppendResponse);
        assert_eq!(check(&leading, &own, &ack, &follower.lineage(3, &ack)), Ok(()));
        for index in [4, 9] {
            let result = check(&leading, &own, &ack, &follower.lineage(index, &ack));
            assert_eq!(result, Err(MessageRejection::Fork));
        }
    }

    #[test]
    fn replicas_with_different_histories_do_not_elect_each_other() {
        let (own, other) = forked_histories();
        for kind in [MessageType::MsgRequestPreVote, MessageType::MsgRequestVoteResponse] {
            let vote = message(kind);
            assert_eq!(check(&committed(4), &own, &vote, &other.lineage(3, &vote)), Ok(()));
            let result = check(&committed(4), &own, &vote, &other.lineage(4, &vote));
            assert_eq!(result, Err(MessageRejection::Fork));
        }
        let grant = message(MessageType::MsgRequestVoteResponse);
        assert!(check(&committed(2), &own, &grant, &other.lineage(4, &grant)).is_err());
    }
}
