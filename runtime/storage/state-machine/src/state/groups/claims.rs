//! [Claims](tidings_types::claim), and the checks that must hold across leader changes.

use std::collections::BTreeSet;

use tidings_types::claim::{Claim, ClaimKind};
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::fair_quota::FairQuota;
use tidings_types::id::GroupId;
use tidings_types::limits::ALL_CLAIMS_MAX;
use tidings_types::offset::TopicOffset;

use crate::state::StateMachine;
use crate::state::groups::table::{Group, group_mut};

/// Records the valid claims of one client. Each replaces its event's earlier claim.
pub(crate) fn claim(
    state: &mut StateMachine,
    group: GroupId,
    mut claims: Vec<Claim>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let n_everywhere: usize = state.groups.values().map(|it| it.claims.len()).sum();
    let found = group_mut(&mut state.groups, group)?;
    let n_new = claims.iter().filter(|it| !found.claims.contains_key(&it.event)).count();
    // Tokens can be forged, so one service must not be able to crowd out the others.
    let quota = FairQuota::new(ALL_CLAIMS_MAX, n_everywhere, found.claims.len());
    if n_new > 0 && !quota.admits(n_new) {
        return Err(Refused::TooManyClaims);
    }
    // Even a rejected claim proves that its client has been alive since that delivery.
    let taking = claims.iter().filter(|it| it.kind == ClaimKind::Take);
    if let Some(oldest) = taking.min_by_key(|it| it.epoch) {
        found.withdraw_crashes(group, oldest.client, oldest.epoch, &mut state.quota, effects);
    }
    let cancelled: BTreeSet<_> = found.cancellations.latest().map(|it| it.event).collect();
    claims.retain(|claim| {
        if found.members.get(&claim.instance.node) != Some(&claim.instance.incarnation) {
            return false;
        }
        let TopicOffset { topic, offset } = claim.event;
        let is_open = found.check_open(topic, offset, &state.topics).is_ok();
        match claim.kind {
            ClaimKind::Take => is_open && may_take(found, claim),
            ClaimKind::Keep if is_open || cancelled.contains(&claim.event) => {
                // The instance still has the event, so nobody has taken it, and its client knows every step.
                found.kept_events.insert(claim.event);
                found.steps.set_recorder(claim.event, None);
                !has_moved(found, claim)
            }
            ClaimKind::Keep => false,
            ClaimKind::Hold { .. } => is_open && !found.claims.contains_key(&claim.event),
        }
    });
    for &claim in &claims {
        found.claims.insert(claim.event, claim);
    }
    effects.push(Effect::Claimed { group, claims });
    Ok(CommandReply::Done)
}

/// Whether nothing in the log has superseded the claimed attempt.
fn may_take(group: &Group, claim: &Claim) -> bool {
    (group.seek_epoch..=group.epoch).contains(&claim.epoch)
        && group.failures_of(claim.event.topic, claim.event.offset).is_current(claim.attempt)
        && !group.steps.has_unseen_steps(claim)
        && group.claims.get(&claim.event).is_none_or(|other| may_replace(other, claim))
}

/// Only the same client replaces a claim, and a late repeat from its older instance does not.
fn may_replace(earlier: &Claim, claim: &Claim) -> bool {
    earlier.client == claim.client
        && (earlier.kind != ClaimKind::Take
            || earlier.instance.incarnation <= claim.instance.incarnation)
}

/// Whether the client is already taking the event to another instance.
fn has_moved(group: &Group, claim: &Claim) -> bool {
    group.claims.get(&claim.event).is_some_and(|other| {
        other.kind == ClaimKind::Take
            && other.client == claim.client
            && other.instance != claim.instance
    })
}

/// Ends the claims that no later one has replaced.
pub(crate) fn end_claims(
    state: &mut StateMachine,
    group: GroupId,
    claims: Vec<Claim>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let mut events = Vec::new();
    for claim in &claims {
        if found.claims.get(&claim.event) == Some(claim) {
            found.claims.remove(&claim.event);
            found.kept_events.remove(&claim.event);
            found.clients.note_gap(claim.client, found.epoch);
            events.push(claim.event);
        }
    }
    effects.push(Effect::ClaimsEnded { group, claims });
    // No interruption has reached the handlers while their client was away.
    events.retain(|&event| state.cancellations().is_unseen(group, event));
    if !events.is_empty() {
        effects.push(Effect::Cancelling { group, events });
    }
    Ok(CommandReply::Done)
}

/// Starts the next epoch, as a change of members does.
pub(crate) fn fence(
    state: &mut StateMachine,
    group: GroupId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    found.fence();
    effects.push(found.members_changed(group));
    Ok(CommandReply::Done)
}
