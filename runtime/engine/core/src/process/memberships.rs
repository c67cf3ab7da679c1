//! Joins the groups that this process serves, and leaves them when their services have stopped.
//!
//! Joining is a command in the log. It is repeated until there is a reply, and again after each
//! removal: the leader removes a process that it has not heard from for too long. The command
//! contains the number of removals that the process knows of. So a copy that arrives late cannot
//! undo a later removal.
//!
//! A process leaves a group when the outcomes of all its events are confirmed. Other members take
//! over its keys then, and repeat nothing.
//!
//! Blocked handlers produce no outcomes. Their process leaves without waiting, and joins again when
//! they run.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::credential::Forbidden;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, Token};

use crate::declaration::Declaration;
use crate::message::{CommandFailure, CommandResult};

/// Time between two attempts to join.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a reply after which a command is repeated.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct GroupMemberships<R>(BTreeMap<GroupId, Membership<R>>);

#[derive(Debug)]
struct Membership<R> {
    declaration: Declaration,
    state: State,
    /// Number of removals that the process knows of.
    n_removals: u32,
    /// The caller that waits until the process has joined for the first time.
    reply: Option<R>,
    /// Whether the member has to be told that the service takes events, once the process has joined.
    is_down: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The next attempt is due at this time.
    Outside(Duration),
    /// The command is in flight, and was perhaps repeated because its reply is late.
    Joining {
        /// The token of the first attempt.
        first: Token,
        /// The token of the newest attempt.
        newest: Token,
        /// The time at which the command is repeated.
        repeat_at: Duration,
    },
    Joined,
    /// The service has stopped. The next attempt to leave the group is due at this time.
    Leaving(Duration),
    /// The handlers are blocked. The next attempt to leave the group is due at this time; `None` once
    /// the process has left.
    Blocked(Option<Duration>),
}

/// The result of an attempt to join.
#[derive(Debug)]
pub(crate) enum JoinOutcome<R> {
    /// Joined for the first time, or after its handlers were blocked: its workers may take events.
    Up { declaration: Declaration, reply: Option<R> },
    /// Joined again after a removal.
    Rejoined,
    /// Not joined yet.
    Nothing,
    /// The process was removed without knowing it. Its member must learn of that before it
    /// joins again.
    Removed { n_removals: u32 },
    /// The group cannot be joined.
    Refused(R),
    /// The group was deleted after the process had joined it.
    Deleted,
    /// The credential no longer allows the group. An operator may allow it again.
    Forbidden(Forbidden),
}

impl<R> GroupMemberships<R> {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Joins a group and stays in it. Returns a reply that can be sent at once: the given `reply`
    /// if the process has joined already, or an earlier reply that the given `reply` replaces.
    pub(crate) fn add(
        &mut self,
        group: GroupId,
        declaration: Declaration,
        reply: R,
    ) -> Option<(R, CommandResult)> {
        let state = State::Outside(Duration::ZERO);
        let new = Membership {
            declaration: declaration.clone(),
            state,
            n_removals: 0,
            reply: None,
            is_down: true,
        };
        let membership = self.0.entry(group).or_insert(new);
        if matches!(membership.state, State::Leaving(_)) {
            // The service runs again.
            membership.state = state;
            membership.declaration = declaration;
        }
        if membership.state == State::Joined {
            return Some((reply, Ok(CommandReply::Done)));
        }
        let earlier = membership.reply.replace(reply);
        earlier.map(|reply| (reply, Err(CommandFailure::Unknown)))
    }

    /// The service has stopped: the process leaves the group, and does not join again.
    pub(crate) fn leave(&mut self, group: GroupId) {
        if let Some(membership) = self.0.get_mut(&group) {
            membership.state = State::Leaving(Duration::ZERO);
            membership.reply = None;
        }
    }

    /// Notes that the handlers of a group are blocked. Returns whether the process starts to leave the group.
    pub(crate) fn block(&mut self, group: GroupId) -> bool {
        let Some(membership) = self.0.get_mut(&group) else { return false };
        if matches!(membership.state, State::Leaving(_) | State::Blocked(_)) {
            return false;
        }
        membership.state = State::Blocked(Some(Duration::ZERO));
        membership.is_down = true;
        true
    }

    /// Notes that the handlers of a group run again. A command to leave that is still in flight is a removal like any
    /// other.
    pub(crate) fn unblock(&mut self, group: GroupId) {
        if let Some(state @ State::Blocked(_)) = self.0.get_mut(&group).map(|it| &mut it.state) {
            *state = State::Outside(Duration::ZERO);
        }
    }

    pub(crate) fn is_blocked(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|membership| matches!(membership.state, State::Blocked(_)))
    }

    pub(crate) fn leave_all(&mut self) {
        let groups: Vec<_> = self.0.keys().copied().collect();
        groups.into_iter().for_each(|group| self.leave(group));
    }

    /// Forgets a group that the process has left, or need not leave.
    pub(crate) fn forget(&mut self, group: GroupId) {
        if let Some(State::Blocked(at)) = self.0.get_mut(&group).map(|it| &mut it.state) {
            *at = None;
        }
        self.0.retain(|of, it| *of != group || !matches!(it.state, State::Leaving(_)));
    }

    pub(crate) fn forget_leaving(&mut self) {
        self.0.retain(|_, membership| !matches!(membership.state, State::Leaving(_)));
    }

    /// Whether the process has to join or to leave a group.
    pub(crate) fn is_changing(&self) -> bool {
        self.0.values().any(|it| !matches!(it.state, State::Joined | State::Blocked(None)))
    }

    /// The groups that the process has to leave.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = GroupId> {
        let is_leaving = |membership: &Membership<R>| {
            matches!(membership.state, State::Leaving(_) | State::Blocked(Some(_)))
        };
        self.0.iter().filter(move |(_, it)| is_leaving(it)).map(|(&group, _)| group)
    }

    /// Schedules another attempt to leave the group, after the last one has failed.
    pub(crate) fn retry_to_leave(&mut self, group: GroupId, now: Duration) {
        if let Some(State::Leaving(at) | State::Blocked(Some(at))) =
            self.0.get_mut(&group).map(|it| &mut it.state)
        {
            *at = now + RETRY_INTERVAL;
        }
    }

    /// Whether an attempt to leave the group is due. If so, the next attempt is due after a pause.
    pub(crate) fn tries_to_leave(&mut self, group: GroupId, now: Duration) -> bool {
        let state = self.0.get_mut(&group).map(|membership| &mut membership.state);
        match state {
            Some(State::Leaving(at) | State::Blocked(Some(at))) if *at <= now => {
                *at = now + REPLY_TIMEOUT;
                true
            }
            _ => false,
        }
    }

    /// A group to join now, and the known number of removals.
    pub(crate) fn next_due(&self, now: Duration) -> Option<(GroupId, u32)> {
        let is_due = |membership: &Membership<R>| match membership.state {
            State::Outside(at) | State::Joining { repeat_at: at, .. } => at <= now,
            State::Joined | State::Leaving(_) | State::Blocked(_) => false,
        };
        let due = self.0.iter().find(|(_, membership)| is_due(membership));
        due.map(|(&group, membership)| (group, membership.n_removals))
    }

    pub(crate) fn joining(&mut self, group: GroupId, token: Token, now: Duration) {
        if let Some(membership) = self.0.get_mut(&group) {
            let first = match membership.state {
                State::Joining { first, .. } => first,
                _ => token,
            };
            membership.state =
                State::Joining { first, newest: token, repeat_at: now + REPLY_TIMEOUT };
        }
    }

    /// There is a leader again: the next attempts are due now.
    pub(crate) fn retry_now(&mut self) {
        for membership in self.0.values_mut() {
            if let State::Outside(at) = &mut membership.state {
                *at = Duration::ZERO;
            }
        }
    }

    /// Notes that the process was removed from a group. Returns whether it joins again.
    pub(crate) fn removed(&mut self, group: GroupId, n_removals: u32) -> bool {
        self.forget(group);
        let Some(membership) = self.0.get_mut(&group) else { return false };
        membership.n_removals = membership.n_removals.max(n_removals);
        if matches!(membership.state, State::Blocked(_)) {
            return false;
        }
        membership.state = State::Outside(Duration::ZERO);
        true
    }

    /// Takes the reply to the command with this token.
    pub(crate) fn replied(
        &mut self,
        group: GroupId,
        token: Token,
        result: &CommandResult,
        now: Duration,
    ) -> JoinOutcome<R> {
        let Some(membership) = self.0.get_mut(&group) else { return JoinOutcome::Nothing };
        let State::Joining { first, newest, .. } = membership.state else {
            return JoinOutcome::Nothing;
        };
        // All attempts have the same command, so the leader's decision on any of them counts. Under an overload, every
        // reply may come after the next attempt.
        let counts = match result {
            Ok(_) | Err(CommandFailure::Refused(_)) => token >= first,
            Err(CommandFailure::NotProposed | CommandFailure::Unknown) => token == newest,
        };
        if !counts {
            return JoinOutcome::Nothing;
        }
        membership.state = State::Outside(now + RETRY_INTERVAL);
        match result {
            Ok(_) => {
                membership.state = State::Joined;
                let reply = membership.reply.take();
                if std::mem::take(&mut membership.is_down) || reply.is_some() {
                    JoinOutcome::Up { declaration: membership.declaration.clone(), reply }
                } else {
                    JoinOutcome::Rejoined
                }
            }
            &Err(CommandFailure::Refused(Refused::OutdatedJoin { n_removals }))
                if membership.n_removals < n_removals =>
            {
                JoinOutcome::Removed { n_removals }
            }
            Err(CommandFailure::Refused(_)) if membership.reply.is_some() => {
                let membership = self.0.remove(&group).and_then(|membership| membership.reply);
                membership.map_or(JoinOutcome::Nothing, JoinOutcome::Refused)
            }
            Err(CommandFailure::Refused(Refused::NoSuchGroup { .. })) => {
                self.0.remove(&group);
                JoinOutcome::Deleted
            }
            Err(CommandFailure::Refused(Refused::Forbidden(forbidden))) => {
                JoinOutcome::Forbidden((**forbidden).clone())
            }
            Err(_) => JoinOutcome::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(1);
    const FIRST: Token = Token::new(1);
    const SECOND: Token = Token::new(2);
    const DONE: CommandResult = Ok(CommandReply::Done);

    /// A process that has repeated its command, because the leader takes longer than the timeout for a commit.
    fn after_two_attempts() -> GroupMemberships<()> {
        let mut memberships = GroupMemberships::new();
        memberships.add(GROUP, Declaration::default(), ());
        memberships.joining(GROUP, FIRST, Duration::ZERO);
        assert_eq!(memberships.next_due(REPLY_TIMEOUT), Some((GROUP, 0)));
        memberships.joining(GROUP, SECOND, REPLY_TIMEOUT);
        memberships
    }

    #[test]
    fn a_late_reply_starts_the_service_once() {
        let mut memberships = after_two_attempts();
        let mut reply_to = |token| memberships.replied(GROUP, token, &DONE, REPLY_TIMEOUT);
        assert!(matches!(reply_to(FIRST), JoinOutcome::Up { .. }));
        assert!(matches!(reply_to(SECOND), JoinOutcome::Nothing));
        assert!(!memberships.is_changing());
    }

    #[test]
    fn a_late_refusal_tells_of_a_removal() {
        let refused = Err(CommandFailure::Refused(Refused::OutdatedJoin { n_removals: 1 }));
        let outcome = after_two_attempts().replied(GROUP, FIRST, &refused, REPLY_TIMEOUT);
        assert!(matches!(outcome, JoinOutcome::Removed { n_removals: 1 }));
    }

    #[test]
    fn the_loss_of_an_earlier_attempt_does_not_end_the_newest() {
        let mut memberships = after_two_attempts();
        memberships.replied(GROUP, FIRST, &Err(CommandFailure::Unknown), REPLY_TIMEOUT);
        let outcome = memberships.replied(GROUP, SECOND, &DONE, REPLY_TIMEOUT);
        assert!(matches!(outcome, JoinOutcome::Up { .. }));
    }

    #[test]
    fn a_reply_from_before_a_removal_does_not_count() {
        let mut memberships = after_two_attempts();
        memberships.removed(GROUP, 1);
        memberships.joining(GROUP, Token::new(3), REPLY_TIMEOUT);
        let outcome = memberships.replied(GROUP, SECOND, &DONE, REPLY_TIMEOUT);
        assert!(matches!(outcome, JoinOutcome::Nothing));
        assert!(memberships.is_changing());
    }
}
