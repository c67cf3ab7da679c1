//! The requests that the leader has taken, and that wait for their result.

use std::collections::BTreeMap;

use tidings_types::id::{NodeId, Token};

use crate::process::answerer::Job;

/// The receiver of the reply to a request.
#[derive(Debug)]
pub(crate) enum Requester<R> {
    /// A caller in this node, with a request that only the leader accepts.
    Caller(R),
    /// This node, to remove scheduled events.
    Releaser,
    /// This node, to append a tick or to change a cron schedule.
    Ticker,
    /// This node, for tickets and asks.
    Answerer(Job),
    /// This node, to discard complete asks.
    Sweeper,
    /// A process, which gave the request this token. It can be the process of this node.
    Request(NodeId, Token),
    /// A process, which gave the batch this token.
    Batch(NodeId, Token),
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

    /// Takes the requester of a reply. Each request has only one reply.
    pub(crate) fn take(&mut self, token: Token) -> Option<Requester<R>> {
        self.in_flight.remove(&token)
    }

    /// Takes all requests, because this node no longer leads.
    pub(crate) fn take_all(&mut self) -> Vec<Requester<R>> {
        std::mem::take(&mut self.in_flight).into_values().collect()
    }

    /// Drops the requests of a process that is no longer connected.
    pub(crate) fn forget_peer(&mut self, peer: NodeId) {
        self.in_flight.retain(|_, requester| match requester {
            Requester::Request(of, _) | Requester::Batch(of, _) => *of != peer,
            Requester::Caller(_)
            | Requester::Releaser
            | Requester::Ticker
            | Requester::Sweeper
            | Requester::Answerer(_) => true,
        });
    }
}
