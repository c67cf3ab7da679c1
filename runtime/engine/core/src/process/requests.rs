//! Requests that wait for a reply, or for a leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tidings_types::id::{GroupId, Token};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::CALL_TIMEOUT;

/// Maximum number of requests that wait for a leader. Further requests are refused at once.
const WAITING_MAX: usize = 1_024;

/// The receiver of the reply to a request.
#[derive(Debug)]
pub(crate) enum Requester<R> {
    /// A caller in this process.
    Caller(R),
    /// This process, to join a group.
    Join(GroupId),
    /// This process, to leave a group.
    Leave(GroupId),
    /// This process, to report the crash of the last process.
    CrashReport,
}

/// A request that waits for a leader, and its caller.
#[derive(Debug)]
pub(crate) struct WaitingRequest<R> {
    deadline: Duration,
    pub(crate) request: LeaderRequest,
    pub(crate) reply: R,
}

/// The requests of this process, by their tokens. A token is never used twice.
#[derive(Debug)]
pub(crate) struct Requests<R> {
    n_issued: u64,
    in_flight: BTreeMap<Token, Requester<R>>,
    /// The requests that wait for a leader, oldest first.
    waiting: VecDeque<WaitingRequest<R>>,
}

impl<R> Requests<R> {
    pub(crate) const fn new() -> Self {
        Self { n_issued: 0, in_flight: BTreeMap::new(), waiting: VecDeque::new() }
    }

    pub(crate) fn issue_for(&mut self, requester: Requester<R>) -> Token {
        self.n_issued += 1;
        let token = Token::new(self.n_issued);
        self.in_flight.insert(token, requester);
        token
    }

    /// Takes the requester of a reply. Each request has only one reply.
    pub(crate) fn take(&mut self, token: Token) -> Option<Requester<R>> {
        self.in_flight.remove(&token)
    }

    /// Takes all requests, because the leader that has them is lost.
    pub(crate) fn take_all(&mut self) -> Vec<(Token, Requester<R>)> {
        std::mem::take(&mut self.in_flight).into_iter().collect()
    }

    /// Keeps a request until there is a leader. Returns the caller if too many requests are
    /// waiting.
    pub(crate) fn wait(&mut self, now: Duration, request: LeaderRequest, reply: R) -> Option<R> {
        if self.waiting.len() >= WAITING_MAX {
            return Some(reply);
        }
        self.waiting.push_back(WaitingRequest { deadline: now + CALL_TIMEOUT, request, reply });
        None
    }

    /// Takes a caller that has waited too long for a leader.
    pub(crate) fn take_expired(&mut self, now: Duration) -> Option<R> {
        let is_expired = self.waiting.front().is_some_and(|it| now >= it.deadline);
        if is_expired { self.waiting.pop_front().map(|it| it.reply) } else { None }
    }

    pub(crate) fn take_waiting(&mut self) -> VecDeque<WaitingRequest<R>> {
        std::mem::take(&mut self.waiting)
    }
}
