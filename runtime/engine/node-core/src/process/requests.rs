//! The requests that the leader has taken, and that wait for their result.

use std::collections::BTreeMap;

use tidings_types::id::{GroupId, NodeId, Token};
use tidings_types::step::Step;

use crate::jobs::job::JobWork;

/// The receiver of the reply to a request.
#[derive(Debug)]
pub(crate) enum Requester<R> {
    /// A caller in this node, with a request that only the leader accepts.
    Caller(R),
    /// A background job of this node.
    Job(JobWork),
    /// A process, which gave the request this token. It can be the process of this node.
    Request(NodeId, Token),
    /// A process, which gave the batch this token.
    Batch(NodeId, Token),
    /// This node, with a step of `n_bytes` for the request with the token `caller`. A `substitute` is recorded
    /// instead of the caller's step.
    Step { caller: Token, group: GroupId, n_bytes: usize, substitute: Option<Box<Step>> },
}

/// Requests by the token of their proposal. A token is never used twice.
#[derive(Debug)]
pub(crate) struct Requests<R> {
    n_issued: u64,
    in_flight: BTreeMap<Token, Requester<R>>,
}

impl<R> Requests<R> {
    pub(crate) const fn new() -> Self {
        Self { n_issued: 0, in_flight: BTreeMap::new() }
    }

    /// A token for a proposal whose result is not needed.
    pub(crate) const fn issue(&mut self) -> Token {
        self.n_issued += 1;
        Token::new(self.n_issued)
    }

    pub(crate) fn issue_for(&mut self, requester: Requester<R>) -> Token {
        let token = self.issue();
        self.in_flight.insert(token, requester);
        token
    }

    /// The process that has sent a request without a reply.
    pub(crate) fn sender_of(&self, token: Token) -> Option<NodeId> {
        let Requester::Request(sender, _) = self.in_flight.get(&token)? else { return None };
        Some(*sender)
    }

    /// Takes the requester of a reply. Each request has only one reply.
    pub(crate) fn take(&mut self, token: Token) -> Option<Requester<R>> {
        self.in_flight.remove(&token)
    }

    /// Takes all requests, because this node no longer leads.
    pub(crate) fn take_all(&mut self) -> Vec<Requester<R>> {
        std::mem::take(&mut self.in_flight).into_values().collect()
    }

    /// Drops the proposals of background jobs whose term has ended.
    pub(crate) fn forget_jobs(&mut self) {
        self.in_flight.retain(|_, requester| !matches!(requester, Requester::Job(_)));
    }

    /// Drops the requests of a process that is no longer connected.
    pub(crate) fn forget_peer(&mut self, peer: NodeId) {
        self.in_flight.retain(|_, requester| match requester {
            Requester::Request(of, _) | Requester::Batch(of, _) => *of != peer,
            Requester::Caller(_) | Requester::Job(_) | Requester::Step { .. } => true,
        });
    }
}
