//! The host's side of [claims](tidings_types::claim): decides a client's tokens that are not open here.
//!
//! At most one event per key is reclaimed. Later events of its run depend on its outcome, so they are fenced.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::id::ProcessId;
use tidings_types::limits::GROUP_CLAIMS_MAX;
use tidings_types::offset::TopicOffset;

use crate::http_consumers::token::{Token, TokenClient};

/// How many dropped tokens, and how many decided ones, a task remembers.
const REMEMBERED_MAX: usize = 2 * GROUP_CLAIMS_MAX;
/// How often an undecided claim is repeated, in case its rejection was lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a token that lacks its row waits for the previous host to record it.
const ROW_WAIT: Duration = Duration::from_secs(1);
/// How long a key waits for a fenced handler after the client last named its token.
const FENCED_WAIT: Duration = Duration::from_secs(5);

/// What a host knows about a token that is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Claimable,
    Undecided,
    Stale,
}

/// The instance that claims events for a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claimant {
    pub(super) client: ClientKey,
    pub(super) instance: ProcessId,
}

/// What to commit, so that the replicated claims match the client's tokens.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ClaimChanges {
    pub(super) start: Vec<Claim>,
    pub(super) end: Vec<Claim>,
}

#[derive(Debug)]
pub(super) struct Claims {
    client: TokenClient,
    task: u32,
    undecided: BTreeMap<TopicOffset, Undecided>,
    /// The tokens that were open here and ended without the client's knowledge, with their row hashes.
    dropped: HashMap<Token, Option<u64>>,
    /// Other tasks' tokens that were already claimed or released. This task's own tokens need no entry.
    seen: HashSet<Token>,
    /// The claimed events whose handlers may still be running, and when their tokens were last named.
    named_at: BTreeMap<TopicOffset, Duration>,
    /// Whether the client has listed all its tokens, so that its other claims are obsolete.
    has_list: bool,
    /// A token that was blamed for a crash although the client may never have read it.
    unread: Option<Token>,
    /// That token, once the client has returned. It is claimed only to withdraw the crash.
    alibi: Option<Token>,
    /// Whether the replicated claims may have to change.
    is_dirty: bool,
}

#[derive(Debug)]
struct Undecided {
    token: Token,
    row_hash: Option<u64>,
    since: Duration,
    committed_at: Option<Duration>,
}

impl Claimant {
    pub(super) const fn claim(
        self,
        kind: ClaimKind,
        token: &Token,
        row_hash: Option<u64>,
    ) -> Claim {
        let Self { client, instance } = self;
        let &Token { event, key_hash, attempt, epoch, .. } = token;
        Claim { event, key_hash, attempt, epoch, row_hash, client, instance, kind }
    }
}

impl Claims {
    pub(super) fn new(client: TokenClient, task: u32) -> Self {
        Self {
            client,
            task,
            undecided: BTreeMap::new(),
            dropped: HashMap::new(),
            seen: HashSet::new(),
            named_at: BTreeMap::new(),
            has_list: false,
            unread: None,
            alibi: None,
            is_dirty: false,
        }
    }

    pub(super) fn has_undecided(&self) -> bool {
        !self.undecided.is_empty()
    }

    /// Whether the client has presented a token that was not open here.
    pub(super) fn has_seen_tokens(&self) -> bool {
        !self.seen.is_empty()
    }

    /// Whether [`Self::reconcile`] has work.
    pub(super) const fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    pub(super) fn standing(&self, token: &Token) -> Standing {
        if !self.client.can_claim || token.client != self.client {
            Standing::Stale
        } else if self.undecided.get(&token.event).is_some_and(|it| it.token == *token) {
            Standing::Undecided
        } else if self.dropped.contains_key(token) {
            Standing::Claimable
        } else if token.place.lease.task == self.task || self.seen.contains(token) {
            Standing::Stale
        } else {
            Standing::Claimable
        }
    }

    /// Makes an open token claimable, because its event returns to the leader.
    pub(super) fn note_dropped(&mut self, token: Token, row_hash: Option<u64>) {
        if self.dropped.len() >= REMEMBERED_MAX {
            self.dropped.clear();
        }
        if self.client.can_claim {
            self.dropped.insert(token, row_hash);
        }
    }

    /// Notes an expired grant that either crashed the client at once, or was lost, or lies behind a blocked event loop.
    pub(super) fn note_unread(&mut self, token: Token) {
        self.unread.get_or_insert(token);
    }

    /// Notes that the client still has a token, whose handler may therefore still be running.
    pub(super) fn note_named(&mut self, token: &Token, now: Duration) {
        if let Some(at) = self.named_at.get_mut(&token.event) {
            *at = now;
        }
    }

    /// Claims a claimable token. Of two tokens for one event, the later one wins.
    pub(super) fn start(&mut self, token: Token, now: Duration) {
        let row_hash = self.dropped.remove(&token).flatten();
        self.note_seen(token);
        let age = |it: &Token| (it.epoch, it.attempt, it.place);
        let is_admitted = match self.undecided.get(&token.event) {
            Some(other) => age(&other.token) < age(&token),
            None => self.named_at.len() < GROUP_CLAIMS_MAX,
        };
        if is_admitted {
            let undecided = Undecided { token, row_hash, since: now, committed_at: None };
            self.undecided.insert(token.event, undecided);
            self.named_at.insert(token.event, now);
            self.is_dirty = true;
        }
    }

    /// Makes a token stale, because its handler is not running.
    pub(super) fn release(&mut self, token: &Token) {
        match self.standing(token) {
            Standing::Claimable => {
                self.dropped.remove(token);
                self.note_seen(*token);
            }
            Standing::Undecided => {
                self.undecided.remove(&token.event);
            }
            Standing::Stale => {}
        }
        if !self.undecided.contains_key(&token.event) {
            self.named_at.remove(&token.event);
        }
    }

    /// Forgets everything that is not in the client's complete list.
    pub(super) fn keep_listed(&mut self, listed: &HashSet<Token>) {
        self.alibi = self.alibi.or(self.unread.take());
        self.is_dirty |= !self.has_list || self.alibi.is_some();
        self.has_list = true;
        self.fence(|token| !listed.contains(token));
        if !self.named_at.is_empty() {
            let events: HashSet<_> = listed.iter().map(|token| token.event).collect();
            self.named_at.retain(|event, _| events.contains(event));
        }
    }

    /// Makes the chosen dropped and undecided tokens stale.
    pub(super) fn fence(&mut self, is_chosen: impl Fn(&Token) -> bool) {
        self.dropped.retain(|token, _| !is_chosen(token));
        self.undecided.retain(|_, it| !is_chosen(&it.token));
    }

    /// Fences the undecided tokens of a key, because one of its events is now open.
    pub(super) fn fence_key(&mut self, key_hash: u64) {
        if self.has_undecided() {
            self.undecided.retain(|_, it| it.token.key_hash != key_hash);
        }
    }

    /// Decides the claim of an event that has arrived. Returns its token if the handler saw the same input.
    pub(super) fn decide(&mut self, event: TopicOffset, fingerprint: Option<u64>) -> Option<Token> {
        self.is_dirty = true;
        self.named_at.remove(&event);
        let Undecided { token, row_hash, .. } = self.undecided.remove(&event)?;
        (token.full_fingerprint(row_hash)? == fingerprint?).then_some(token)
    }

    /// Notes that this node has applied the command with these claims.
    pub(super) fn note_committed(&mut self, claimant: Claimant, claims: &[Claim], now: Duration) {
        for claim in claims {
            if let Some(it) = self.undecided.get_mut(&claim.event)
                && claimant.claim(ClaimKind::Take, &it.token, it.row_hash) == *claim
            {
                it.committed_at = Some(now);
            }
        }
    }

    /// Notes that the instance was removed from its group, so that a missing claim is not a rejection.
    pub(super) fn note_removal(&mut self) {
        for it in self.undecided.values_mut() {
            it.committed_at = None;
        }
    }

    /// Compares the client's replicated claims with its tokens. A committed claim that is missing was rejected.
    pub(super) fn reconcile(
        &mut self,
        claimant: Claimant,
        replicated: &BTreeMap<TopicOffset, Claim>,
        now: Duration,
    ) -> ClaimChanges {
        let mut changes = ClaimChanges::default();
        self.undecided.retain(|event, it| {
            let found = replicated.get(event);
            self.named_at.insert(*event, now);
            if it.committed_at.is_none() && it.row_hash.is_none() {
                it.row_hash = found.and_then(|claim| claim.row_hash);
            }
            let claim = claimant.claim(ClaimKind::Take, &it.token, it.row_hash);
            let awaits_row = it.token.lacks_row && it.row_hash.is_none() && found.is_none();
            let is_due = match it.committed_at {
                Some(_) if found != Some(&claim) => return false,
                Some(at) => now >= at + REPEAT_INTERVAL,
                None => !awaits_row || now >= it.since + ROW_WAIT,
            };
            if is_due {
                changes.start.push(claim);
            }
            true
        });
        self.named_at.retain(|_, at| now < *at + FENCED_WAIT);
        for (event, claim) in replicated {
            let may_run = !self.has_list || self.named_at.contains_key(event);
            // This instance may rejoin before its client has listed its tokens again.
            let holds_key = if claim.instance == claimant.instance {
                matches!(claim.kind, ClaimKind::Hold { .. })
            } else {
                may_run
            };
            if !holds_key && !self.undecided.contains_key(event) {
                changes.end.push(*claim);
            }
        }
        if let Some(token) = self.alibi.take().filter(|it| !self.undecided.contains_key(&it.event))
        {
            changes.start.push(claimant.claim(ClaimKind::Take, &token, None));
        }
        self.is_dirty = !self.named_at.is_empty() || changes != ClaimChanges::default();
        changes
    }

    fn note_seen(&mut self, token: Token) {
        if self.seen.len() >= REMEMBERED_MAX {
            self.seen.clear();
        }
        self.seen.insert(token);
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{Incarnation, NodeId, TopicId};
    use tidings_types::offset::{GroupEpoch, Offset};

    use super::*;
    use crate::http_consumers::token::{GrantPlace, LeaseKey};

    const CLIENT: TokenClient = TokenClient { id: 7, can_claim: true, is_broadcast: false };
    const OLD: u32 = 1;
    const OWN: u32 = 2;
    const START: Duration = Duration::ZERO;

    fn token(task: u32, offset: u64) -> Token {
        let lease = LeaseKey { node: NodeId::new(1), task, number: 0 };
        Token {
            client: CLIENT,
            place: GrantPlace { lease, run: 0, idx: 0 },
            event: TopicOffset::new(TopicId::new(1), Offset::new(offset)),
            key_hash: offset,
            attempt: 1,
            epoch: GroupEpoch::new(1),
            fingerprint: 8,
            lacks_row: false,
        }
    }

    fn claimant(task: u32) -> Claimant {
        let instance = ProcessId { node: NodeId::instance(task), incarnation: Incarnation::new(1) };
        Claimant { client: ClientKey::new(None, CLIENT.id), instance }
    }

    fn reconcile(claims: &mut Claims, replicated: &[Claim], now: Duration) -> ClaimChanges {
        let replicated = replicated.iter().map(|it| (it.event, *it)).collect();
        let changes = claims.reconcile(claimant(OWN), &replicated, now);
        claims.note_committed(claimant(OWN), &changes.start, now);
        changes
    }

    #[test]
    fn a_reported_or_released_token_is_never_claimed() {
        let mut claims = Claims::new(CLIENT, OWN);
        assert_eq!(claims.standing(&token(OWN, 0)), Standing::Stale);
        claims.note_dropped(token(OWN, 0), None);
        for token in [token(OWN, 0), token(OLD, 1)] {
            assert_eq!(claims.standing(&token), Standing::Claimable);
            claims.release(&token);
            assert_eq!(claims.standing(&token), Standing::Stale);
        }
        let stolen = Token { client: TokenClient { id: 8, ..CLIENT }, ..token(OLD, 2) };
        assert_eq!(claims.standing(&stolen), Standing::Stale);
    }

    #[test]
    fn a_claim_is_repeated_until_its_event_arrives_and_is_then_ended() {
        let mut claims = Claims::new(CLIENT, OWN);
        let token = token(OLD, 0);
        claims.start(token, START);
        let taken = reconcile(&mut claims, &[], START).start;
        assert_eq!(reconcile(&mut claims, &taken, START), ClaimChanges::default());
        assert_eq!(reconcile(&mut claims, &taken, REPEAT_INTERVAL).start, taken);
        assert_eq!(claims.decide(token.event, Some(8)), Some(token));
        assert_eq!(reconcile(&mut claims, &taken, REPEAT_INTERVAL).end, taken);
        reconcile(&mut claims, &[], REPEAT_INTERVAL);
        assert!(!claims.is_dirty());
    }

    #[test]
    fn an_unread_token_is_claimed_once_but_only_if_its_client_returns() {
        let mut claims = Claims::new(CLIENT, OWN);
        claims.note_unread(token(OWN, 0));
        assert_eq!(reconcile(&mut claims, &[], START).start, []);
        claims.keep_listed(&HashSet::new());
        let taken = reconcile(&mut claims, &[], START).start;
        assert!(taken.len() == 1 && claims.is_dirty());
        assert_eq!(claims.decide(taken[0].event, Some(8)), None);
        let changes = reconcile(&mut claims, &taken, START);
        assert_eq!(changes, ClaimChanges { start: Vec::new(), end: taken });
    }

    #[test]
    fn a_kept_key_waits_only_for_a_handler_that_may_be_running() {
        let mut claims = Claims::new(CLIENT, OWN);
        let tokens = [0, 1, 2].map(|offset| token(OLD, offset));
        let kept = tokens.map(|it| claimant(OLD).claim(ClaimKind::Keep, &it, None));
        assert_eq!(reconcile(&mut claims, &kept, START).end, []);
        claims.keep_listed(&tokens[1..].iter().copied().collect());
        claims.start(tokens[1], START);
        claims.start(tokens[2], START);
        assert_eq!(reconcile(&mut claims, &kept, START).end, kept[..1]);
        assert_eq!(reconcile(&mut claims, &kept[1..], START).end, []);
        assert_eq!(claims.standing(&tokens[1]), Standing::Stale);
        claims.release(&tokens[1]);
        assert_eq!(reconcile(&mut claims, &kept[1..], START).end, kept[1..2]);
        assert_eq!(reconcile(&mut claims, &kept[2..], FENCED_WAIT).end, kept[2..]);
    }

    #[test]
    fn a_token_without_its_row_needs_the_previous_host() {
        let token = Token { lacks_row: true, ..token(OLD, 0) };
        for (row_hash, expected) in [(Some(1), Some(token)), (Some(2), None), (None, None)] {
            let mut claims = Claims::new(CLIENT, OWN);
            claims.start(token, START);
            assert_eq!(reconcile(&mut claims, &[], START).start, []);
            let kept = claimant(OLD).claim(ClaimKind::Keep, &token, row_hash);
            assert_eq!(reconcile(&mut claims, &[kept], START).start.len(), 1);
            assert_eq!(claims.decide(token.event, Some(token.fingerprint ^ 1)), expected);
        }
    }

    #[test]
    fn forged_tokens_take_bounded_memory() {
        let mut claims = Claims::new(CLIENT, OWN);
        for offset in 0..=REMEMBERED_MAX as u64 {
            claims.start(token(OLD, offset), START);
        }
        assert_eq!(claims.undecided.len(), GROUP_CLAIMS_MAX);
        assert!(claims.seen.len() <= REMEMBERED_MAX);
    }
}
