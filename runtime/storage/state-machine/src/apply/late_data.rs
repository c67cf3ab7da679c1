//! Finds data of an erasure that reaches the log after it, in a section that is repeated or refused.
//!
//! Such data gets no offset, so no read returns it. But it is in the segments, and a wipe may have begun already.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::erasure::KeyDigest;
use tidings_types::layout::acks::Acks;
use tidings_types::layout::cell_command::{CellCommand, Received};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::key_transactions::KeyTransactions;
use tidings_types::layout::merged_transaction::MergedTransaction;
use tidings_types::layout::records::Records;

use crate::apply::command;
use crate::state::StateMachine;

/// The time after an erasure for which sections that store nothing are searched for its keys.
const KEYS_WATCHED_MS: u64 = 600_000;
/// The time after an erasure for which every refused outcome of its topics counts, because an outcome does not name its
/// key.
const OUTCOMES_WATCHED_MS: u64 = 60_000;

/// Whether an erasure is so new that [`find`] must see each section.
pub(super) fn is_watching(state: &StateMachine) -> bool {
    state.erasures.remembered().next().is_some()
        && state.ts_ms.saturating_sub(state.erasures.newest_ms) < KEYS_WATCHED_MS
}

/// Notes the erasures whose data may be in a section that was applied with these effects.
pub(super) fn find(state: &mut StateMachine, kind: SectionKind, body: Bytes, effects: &[Effect]) {
    let mut keys = dropped_keys(state, kind, body.clone(), effects).unwrap_or_default();
    let mut refused_topics = BTreeSet::new();
    for effect in effects {
        match effect {
            Effect::DuplicateEmitted { event, .. } => keys.insert(KeyDigest::of(event.key())),
            Effect::OutcomeRefused { topic, .. } => refused_topics.insert(*topic),
            _ => continue,
        };
    }
    if kind == SectionKind::MergedTransaction
        && effects.is_empty()
        && let Ok(refused) = MergedTransaction::parse(body.clone())
    {
        keys.extend(refused.writes.iter().map(|(key, _)| KeyDigest::of(key)));
        refused_topics.extend(refused.events.iter().map(|event| event.position.topic));
    }
    let step_key = dropped_step_key(state, kind, &body, effects);
    let has_only_offsets = || {
        kind == SectionKind::Acks && Acks::parse(body).is_ok_and(|it| it.failed_attempts.is_empty())
    };
    if keys.is_empty() && step_key.is_none() && (refused_topics.is_empty() || has_only_offsets()) {
        return;
    }
    let now_ms = state.ts_ms;
    state.erasures.note_late_data(state.applied, |erasure| {
        let age_ms = now_ms.saturating_sub(erasure.ts_ms);
        let scope = &erasure.scope;
        let has_key =
            !scope.keys.is_disjoint(&keys) || step_key.is_some_and(|it| scope.has_key_hash(it));
        age_ms < KEYS_WATCHED_MS && has_key
            || age_ms < OUTCOMES_WATCHED_MS && refused_topics.iter().any(|&it| scope.has_topic(it))
    });
}

/// The keys whose data a section has, but may not have stored.
fn dropped_keys(
    state: &StateMachine,
    kind: SectionKind,
    body: Bytes,
    effects: &[Effect],
) -> Option<BTreeSet<KeyDigest>> {
    let sections = match (kind, effects) {
        (SectionKind::Records, [Effect::BatchReply(_)]) => vec![body],
        (SectionKind::Records, [.., Effect::BatchReply(reply)]) if !reply.duplicates.is_empty() => {
            let mut events = (0..).zip(Records::parse(body).ok()?.events().flatten());
            let dropped =
                reply.duplicates.iter().filter_map(|it| events.find(|(idx, _)| *idx == it.idx));
            return Some(dropped.map(|(_, event)| KeyDigest::of(event.key())).collect());
        }
        (SectionKind::KeyTransactions, []) => {
            let transactions = KeyTransactions::parse(body).ok()?.transactions;
            return Some(transactions.iter().map(|it| KeyDigest::of(&it.key)).collect());
        }
        (
            SectionKind::Command,
            [Effect::CommandApplied { reply: Ok(CommandReply::Cancelled(_)), .. }],
        ) => {
            let Ok(Command::Cancel(cancel)) = command::parse(state, 0, &body) else { return None };
            let key = cancel.timer_key;
            return (!key.is_empty()).then(|| BTreeSet::from([KeyDigest::of(&key)]));
        }
        (SectionKind::Command, [.., Effect::CommandApplied { reply, .. }])
            if reply.as_ref().map_or(true, has_duplicates) =>
        {
            published_by(command::parse(state, 0, &body).ok()?)
        }
        _ => return None,
    };
    let events = sections.into_iter().flat_map(Records::parse).flat_map(|it| it.events().flatten());
    Some(events.map(|event| KeyDigest::of(event.key())).collect())
}

/// The hash of the key whose step a section has, if that step was refused.
fn dropped_step_key(
    state: &StateMachine,
    kind: SectionKind,
    body: &Bytes,
    effects: &[Effect],
) -> Option<u64> {
    let is_refused = matches!(effects, [Effect::CommandApplied { reply: Err(_), .. }]);
    if kind != SectionKind::Command || !is_refused {
        return None;
    }
    let Ok(Command::RecordStep(record)) = command::parse(state, 0, body) else { return None };
    Some(record.key_hash)
}

fn has_duplicates(reply: &CommandReply) -> bool {
    match reply {
        CommandReply::Scheduled(duplicates) => !duplicates.is_empty(),
        CommandReply::Appended { n_duplicates } => *n_duplicates > 0,
        _ => false,
    }
}

/// The records sections of a command that publishers repeat.
fn published_by(command: Command) -> Vec<Bytes> {
    match command {
        Command::Schedule { records } => vec![records.body],
        Command::AppendFromSource { sections, .. }
        | Command::Cell(CellCommand::Receive(Received { sections, .. })) => {
            sections.into_iter().map(|it| it.body).collect()
        }
        _ => Vec::new(),
    }
}
