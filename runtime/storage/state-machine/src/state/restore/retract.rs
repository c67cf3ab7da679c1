//! Applies [missed](Missed) erasures and revocations to the first state of a new cluster.
//!
//! No entry carries these changes, because the cluster has no log yet. The caller reads the events and the rows, and
//! writes the effects to the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::credential::{Credential, Expiry};
use tidings_types::data_kind::DataKind;
use tidings_types::effect::{Effect, Refused};
use tidings_types::erasure::erased_by;
use tidings_types::id::GroupId;
use tidings_types::layout::complete_ask::{HashedKey, KeysRow};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::journal::{EndedJournalRef, JournalKey};
use tidings_types::layout::key_transactions::RowWrite;
use tidings_types::layout::records::only_event;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::name::CredentialName;
use tidings_types::offset::TopicOffset;
use tidings_types::store::{StoreWrite, Table};

use crate::state::asks::{self, complete, spill};
use crate::state::groups::table::group_mut;
use crate::state::restore::retractions::Missed;
use crate::state::{
    StateMachine, access, cancellations, cron, dead_letters, erasures, keyed_state, patterns,
    requests, scheduled, steps,
};

/// The credentials that have changed after a state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations {
    pub revoked: Vec<CredentialName>,
    /// The credentials that were rotated. Only their later secrets are valid. Each has the wall time of its last
    /// rotation, in milliseconds since 1970.
    pub rotated: BTreeMap<CredentialName, u64>,
    /// The credentials that have lost permissions.
    pub narrowed: Vec<CredentialName>,
    /// The credentials whose expiry has changed. Their later expiry applies, whether it is earlier, later or lifted.
    pub expiries: BTreeMap<CredentialName, Option<Expiry>>,
}

impl StateMachine {
    /// Takes away from each credential what it has lost later. It adds no credential and no permission, because the
    /// restore may be meant to undo the work of an intruder.
    pub fn revoke_missed(&mut self, missed: &Missed, effects: &mut Vec<Effect>) -> Revocations {
        let mut revocations = Revocations::default();
        for (name, old) in Arc::clone(&self.credentials).iter() {
            let credentials = Arc::make_mut(&mut self.credentials);
            if let Some(later) = missed.credentials.get(name) {
                let permissions = old.permissions.intersection(&later.permissions);
                if later.verifier != old.verifier {
                    revocations.rotated.insert(name.clone(), later.issued_ms);
                }
                if later.expiry != old.expiry {
                    revocations.expiries.insert(name.clone(), later.expiry);
                }
                if permissions != old.permissions {
                    revocations.narrowed.push(name.clone());
                }
                let restricted = Credential { permissions, ..Credential::clone(later) };
                credentials.insert(name.clone(), Arc::new(restricted));
            } else {
                credentials.remove(name);
                revocations.revoked.push(name.clone());
            }
        }
        for name in revocations.revoked.iter().chain(&revocations.narrowed) {
            access::remove_forbidden_schemas(self, name, effects);
        }
        if revocations != Revocations::default() {
            let last_topic = self.topics.last_id();
            let n_before = effects.len();
            patterns::follow(self, last_topic, |_| true, effects);
            requests::follow_effects(self, n_before, effects);
        }
        revocations
    }

    /// Erases the data that the state itself has, counts it by kind, and remembers how far the erasures are known.
    ///
    /// # Panics
    /// Unless this is the result of [`StateMachine::for_new_cluster`].
    pub fn erase_missed(
        &mut self,
        missed: &Missed,
        effects: &mut Vec<Effect>,
    ) -> BTreeMap<DataKind, u64> {
        let mut counts = BTreeMap::new();
        let n_before = effects.len();
        for &kind in DataKind::ALL {
            let erasures = missed.erasures.iter();
            let n_erased: usize = match kind {
                DataKind::UnhandledEvents => {
                    for erasure in &missed.erasures {
                        cancellations::erase(self, &erasure.scope);
                    }
                    erasures.map(|it| erasures::drop_redriven(self, &it.scope, effects)).sum()
                }
                DataKind::Requests => erasures
                    .map(|it| erasures::drop_requests(self, &it.scope, it.through, effects))
                    .sum(),
                // The caller passes the rows of complete asks to `erase_row`.
                DataKind::Asks => {
                    erasures.map(|it| asks::erase_asks(self, &it.scope, it.through, effects)).sum()
                }
                // The caller passes the rows of ended journals to `erase_row`.
                DataKind::Steps => erase_steps(self, missed, effects),
                DataKind::Schedules => erase_schedules(self, missed, effects),
                // The caller leaves them out of the archive, and calls `skip_erased`.
                DataKind::Events | DataKind::TimerEvents | DataKind::RefusalReports => 0,
                // The caller passes their rows to `erase_row`.
                DataKind::ScheduledEvents
                | DataKind::DeadLetters
                | DataKind::States
                | DataKind::Entries
                | DataKind::Timers => 0,
                // The first have no keys, and the second have ended with their processes.
                DataKind::AuditRecords | DataKind::ErrorTexts => 0,
            };
            if n_erased > 0 {
                counts.insert(kind, n_erased as u64);
            }
        }
        requests::follow_effects(self, n_before, effects);
        let ancestry = Arc::make_mut(self.ancestry.as_mut().expect("the cluster is new"));
        ancestry.known_until = missed.known_until;
        ancestry.erased_keys = missed.erased_keys.clone();
        counts
    }

    /// Settles erased events in all groups, which deletes the errors of their attempts.
    pub fn skip_erased(&mut self, events: &[TopicOffset]) {
        // The requests, asks and steps of these events are erased already, so no effect changes a row.
        let mut effects = Vec::new();
        erasures::skip(self, events, &mut effects);
        requests::follow_effects(self, 0, &mut effects);
    }

    /// Deletes a row of the store if one of the erasures covers it, and returns whether that is so.
    ///
    /// # Errors
    /// If the row is malformed, or does not belong to this state.
    pub fn erase_row(
        &mut self,
        missed: &Missed,
        table: Table,
        key: Bytes,
        value: Bytes,
        effects: &mut Vec<Effect>,
    ) -> Result<bool, Refused> {
        let read_at = self.applied;
        match table {
            Table::State(group) => erase_state(self, missed, group, key, value, effects),
            // The entries of a key are deleted with its row.
            Table::Entries(_) => Ok(false),
            // `erase_missed` finds them through the answer index.
            Table::Replies(_) => Ok(false),
            Table::DeadLetters(group) => {
                let row = DeadLetterRow::parse(&value).map_err(|_| Refused::Malformed)?;
                let event = only_event(row.records.clone()).ok_or(Refused::Malformed)?;
                let keys = erased_by(&event).map(|hash| HashedKey { topic: row.topic, hash });
                let is_erased = keys.flat_map(|key| missed.erasures_of_hash(key)).any(|erasure| {
                    row.added_at <= erasure.through && erasure.scope.contains(row.topic, &event)
                });
                if is_erased {
                    let rows = [(row.key(), row.n_bytes())];
                    dead_letters::discard(self, group, read_at, &rows, effects)?;
                }
                Ok(is_erased)
            }
            Table::Steps(group) => {
                let JournalKey { topic, id, .. } =
                    JournalKey::parse(&key).map_err(|_| Refused::Malformed)?;
                if missed.erasures_of(topic, id.event.key()).next().is_none() {
                    return Ok(false);
                }
                let ended =
                    EndedJournalRef::of_row(&key, &value).map_err(|_| Refused::Malformed)?;
                let Some(ended) = ended else {
                    // Its journal is counted instead, but may be on its way to another cell.
                    effects.push(Effect::Write(StoreWrite::Delete { table, key }));
                    return Ok(false);
                };
                steps::discard_journals(self, group, read_at, &[ended], effects).map(|_| true)
            }
            Table::Scheduled(topic) => {
                let (row, event) =
                    ScheduledRef::parse_row(topic, &key, value).map_err(|_| Refused::Malformed)?;
                let is_erased = missed
                    .erasures_of(topic, event.key())
                    .any(|it| row.key.sequence <= it.cut.last_scheduled);
                if is_erased {
                    scheduled::remove(self, read_at, &[row], Vec::new(), effects)?;
                }
                Ok(is_erased)
            }
            Table::Asks(group) if KeysRow::all().contains(&key) => {
                let row = KeysRow::parse(&value).map_err(|_| Refused::Malformed)?;
                let discard = row.erase(|key, made_at| {
                    missed.erasures_of_hash(key).any(|it| made_at <= it.through)
                });
                let Some(discard) = discard else { return Ok(false) };
                complete::discard_asks(self, group, read_at, vec![discard], effects).map(|_| true)
            }
            Table::Asks(_) => Ok(spill::erase_row(self, &key, &value, effects)),
            // A move leaves out the records of erased keys when it reads them.
            Table::Move(_) => Ok(false),
            // These are indexes, whose rows are deleted with the rows that they point to.
            Table::Timers(_) | Table::ScheduledIds(_) => Ok(false),
        }
    }
}

/// Deletes the row, entries and timers of a key if an erasure covers it, and returns whether that is so. A key is on
/// hold until its erasure is recorded, so a state that has missed that record has no newer row.
fn erase_state(
    state: &mut StateMachine,
    missed: &Missed,
    group: GroupId,
    key: Bytes,
    row: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<bool, Refused> {
    let timer_topic = state.groups.get(&group).and_then(|it| it.timer_topic(&state.topics));
    let timer_topic = timer_topic.ok_or(Refused::NotStateful)?;
    if missed.erasures_of(timer_topic, &key).next().is_none() {
        return Ok(false);
    }
    let write = RowWrite::new(&row, Bytes::new()).map_err(|_| Refused::Malformed)?;
    let found = group_mut(&mut state.groups, group)?;
    found.large_states.note(&key, &write.row);
    if let Some(totals) = &mut found.state {
        totals.count(&key, &write, 0);
    }
    keyed_state::write_row(group, key, write, &[], effects);
    Ok(true)
}

fn erase_steps(state: &mut StateMachine, missed: &Missed, effects: &mut Vec<Effect>) -> usize {
    let mut n_erased = 0;
    for erasure in &missed.erasures {
        for (group, event) in state.steps().with_steps_in(&erasure.scope) {
            steps::erase(state, group, event, effects);
            n_erased += 1;
        }
    }
    n_erased
}

fn erase_schedules(state: &mut StateMachine, missed: &Missed, effects: &mut Vec<Effect>) -> usize {
    let mut names = Vec::new();
    for (name, schedule) in state.cron.all() {
        let definition = &schedule.definition;
        let key = definition.event.key.as_bytes();
        // The schedule of a service is a part of its code.
        if definition.group.is_none() && missed.erasures_of(definition.topic, key).next().is_some()
        {
            names.push(name.clone());
        }
    }
    let n_erased = names.len();
    for name in names {
        cron::remove(state, name, effects).expect("it was just listed");
    }
    n_erased
}
