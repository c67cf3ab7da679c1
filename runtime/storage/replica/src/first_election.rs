//! First election: in a new cluster, every voter must vote for the first leader.
//!
//! A replica with an empty log would vote for any candidate, whatever was committed. In a new
//! cluster all logs are empty. So the first leader needs the votes of all voters, and from then on
//! each of them has a vote on its disk. A voter without a vote was wiped.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfState, Message, MessageType};

/// Votes of one round, held back from raft-rs until all of them have arrived.
#[derive(Default)]
pub(crate) struct FirstElection {
    round: Option<(u64, MessageType)>,
    grants: BTreeMap<u64, Message>,
}

impl FirstElection {
    /// Takes a vote or pre-vote for this replica, whose log is empty. Returns all votes once none
    /// is missing.
    pub(crate) fn grant(&mut self, grant: Message, conf: &ConfState) -> Vec<Message> {
        let round = Some((grant.term, grant.get_msg_type()));
        if self.round != round {
            self.round = round;
            self.grants.clear();
        }
        let node = grant.to;
        self.grants.insert(grant.from, grant);
        let mut others = conf.voters.iter().chain(&conf.voters_outgoing).filter(|&&it| it != node);
        if others.all(|voter| self.grants.contains_key(voter)) {
            std::mem::take(&mut self.grants).into_values().collect()
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A missing vote, or one of another round, must delay the election.
    #[test]
    fn all_voters_must_grant_in_one_round() {
        let conf = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
        let grant = |from, term| {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgRequestVoteResponse);
            message.from = from;
            message.to = 1;
            message.term = term;
            message
        };
        let mut first = FirstElection::default();
        assert!(first.grant(grant(2, 5), &conf).is_empty());
        assert!(first.grant(grant(2, 5), &conf).is_empty(), "the same vote again");
        assert!(first.grant(grant(3, 6), &conf).is_empty());
        assert_eq!(first.grant(grant(2, 6), &conf).len(), 2);
    }
}
