//! Callers that wait until a group has settled or answered an event, a log entry is applied, or a map entry is written.
//!
//! Every node applies the outcomes of all groups, so a caller waits at its own node, whichever node leads. The
//! effects of an entry only tell which callers to look at. Their results always come from the replicated state.
//! A new reply is still in the store's write buffer, so only a late repeat waits for the disk.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::RpcReplyPort;
use tidings_actors::cluster::{Goal, Wait, WaitEnd};
use tidings_actors::messages::address::send_reply;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::answer::{Answer, AnswerRow, AnswerSource};
use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::name::CredentialName;
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::store::{StoreWrite, Table};
use tokio::time::sleep;

use crate::storage::Storage;

/// How often all callers are looked at, to drop the callers that have given up.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed read, while the store catches up or is repaired.
const READ_RETRY_AFTER: Duration = Duration::from_millis(250);

/// The result of a wait that is over.
enum Outcome {
    Ready(WaitEnd),
    InRow(AnswerRow),
}

/// The end of a wait, or else the event for which it goes on.
fn check(wait: &Wait, state: &StateMachine) -> Result<Outcome, TopicOffset> {
    let Some((group, topic)) = state.subscriptions().find(&wait.group, &wait.topic) else {
        return Ok(Outcome::Ready(WaitEnd::NotSubscribed));
    };
    match wait.goal {
        Goal::Subscribed => Ok(Outcome::Ready(WaitEnd::Reached)),
        Goal::Settled(offset) => match state.subscriptions().event_state(group, topic, offset) {
            EventState::Settled => Ok(Outcome::Ready(WaitEnd::Reached)),
            _ => Err(TopicOffset { topic, offset }),
        },
        Goal::Answered { offset, id, ref caller } => {
            let caller = caller.as_ref().map(CredentialName::as_str);
            let request = TopicOffset { topic, offset };
            match state.requests().answer(group, request, id, caller).ok_or(request)? {
                AnswerSource::Known(answer) => Ok(Outcome::Ready(WaitEnd::Answered(answer))),
                AnswerSource::Row(row) => Ok(Outcome::InRow(row)),
            }
        }
    }
}

/// Reads an answer without the disk. `effects` has the newest rows even while the store rejects reads.
fn answer_in_memory(storage: &Storage, row: AnswerRow, effects: &[Effect]) -> Option<Answer> {
    if let Some(mut values) = storage.store.get_in_memory(row.table(), &[row.key()]) {
        return Some(AnswerRow::decode(values.pop()?.as_deref()));
    }
    let row_key = row.key();
    effects.iter().find_map(|effect| match effect {
        Effect::Write(StoreWrite::Put { table, key, value })
            if *table == row.table() && *key == row_key =>
        {
            Some(AnswerRow::decode(Some(value)))
        }
        _ => None,
    })
}

/// Retries until the caller gives up, because an unreadable reply is not lost. The store reports its own errors.
async fn answer_from_disk(storage: Arc<Storage>, row: AnswerRow, port: RpcReplyPort<WaitEnd>) {
    while !port.is_closed() {
        let store = storage.store.clone();
        let read = storage.run_blocking(move || store.get(row.table(), &[row.key()])).await;
        if let Ok(Ok(mut read)) = read {
            let answer = AnswerRow::decode(read.value.pop().flatten().as_deref());
            return send_reply(port, WaitEnd::Answered(answer));
        }
        sleep(READ_RETRY_AFTER).await;
    }
}

/// An event, and a number that tells its callers apart.
type WaiterKey = (TopicOffset, u64);

/// The callers that wait for the progress of groups. The gateway and the links of instances limit the callers of each
/// credential.
pub(crate) struct Waiters {
    storage: Arc<Storage>,
    waiting: BTreeMap<WaiterKey, (Wait, RpcReplyPort<WaitEnd>)>,
    n_added: u64,
    sweep_at: Duration,
    /// Callers that wait until this node has applied a log entry.
    until_applied: Vec<(LogIndex, RpcReplyPort<()>)>,
    /// Callers that wait for a map entry, by its store key.
    until_written: BTreeMap<Bytes, Vec<(GroupId, RpcReplyPort<()>)>>,
}

impl Waiters {
    pub(crate) const fn new(storage: Arc<Storage>) -> Self {
        Self {
            storage,
            waiting: BTreeMap::new(),
            n_added: 0,
            sweep_at: Duration::ZERO,
            until_applied: Vec::new(),
            until_written: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, wait: Wait, port: RpcReplyPort<WaitEnd>, state: &StateMachine) {
        match check(&wait, state) {
            Ok(outcome) => self.respond(port, outcome, &[]),
            Err(event) => {
                self.n_added += 1;
                self.waiting.insert((event, self.n_added), (wait, port));
            }
        }
    }

    pub(crate) fn wait_until_applied(&mut self, index: LogIndex, port: RpcReplyPort<()>) {
        // Callers that have stopped waiting.
        self.until_applied.retain(|(_, port)| !port.is_closed());
        self.until_applied.push((index, port));
    }

    pub(crate) fn wait_until_written(
        &mut self,
        group: GroupId,
        key: Bytes,
        port: RpcReplyPort<()>,
    ) {
        self.until_written.entry(key).or_default().push((group, port));
    }

    /// Whether any caller waits for an outcome or a map entry.
    pub(crate) fn has_callers(&self) -> bool {
        !self.waiting.is_empty() || !self.until_written.is_empty()
    }

    /// Ends the waits for the entries up to this one.
    pub(crate) fn note_applied(&mut self, applied: LogIndex) {
        for (_, port) in self.until_applied.extract_if(.., |(index, _)| *index <= applied) {
            send_reply(port, ());
        }
    }

    /// Ends the waits that these effects have decided. `state` includes the effects.
    pub(crate) fn apply_effects(&mut self, effects: &[Effect], state: &StateMachine) {
        if !self.has_callers() {
            return;
        }
        for effect in effects {
            match *effect {
                Effect::Settled { topic, range, .. } => {
                    let end = range.start.plus(range.len.into());
                    let events = TopicOffset::range(topic, range.start..end);
                    self.wake((events.start, 0)..(events.end, 0), state, effects);
                }
                Effect::TicketClosed { request, .. } | Effect::AnswerArrived { request } => {
                    self.wake((request, 0)..=(request, u64::MAX), state, effects);
                }
                Effect::Write(StoreWrite::Put {
                    table: Table::Entries(group), ref key, ..
                }) => {
                    let Some(callers) = self.until_written.get_mut(key) else { continue };
                    for (_, port) in callers.extract_if(.., |(of, _)| *of == group) {
                        send_reply(port, ());
                    }
                }
                Effect::SeekApplied(_)
                | Effect::GroupRemoved { .. }
                | Effect::Lost { .. }
                | Effect::Erased(_) => {
                    return self.wake(.., state, effects);
                }
                _ => {}
            }
        }
    }

    /// Drops the callers that have given up, if that is due. It also ends the waits that no effect names: after a
    /// snapshot, or when a group has left a topic.
    pub(crate) fn sweep(&mut self, now: Duration, state: &StateMachine) {
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.waiting.retain(|_, (_, port)| !port.is_closed());
            self.until_written.retain(|_, callers| {
                callers.retain(|(_, port)| !port.is_closed());
                !callers.is_empty()
            });
            self.wake(.., state, &[]);
        }
    }

    fn wake(
        &mut self,
        keys: impl RangeBounds<WaiterKey>,
        state: &StateMachine,
        effects: &[Effect],
    ) {
        let waiting = self.waiting.range(keys);
        let ended = waiting.filter_map(|(&key, (wait, _))| Some((key, check(wait, state).ok()?)));
        for (key, outcome) in ended.collect::<Vec<_>>() {
            let (_, port) = self.waiting.remove(&key).expect("it was just found");
            self.respond(port, outcome, effects);
        }
    }

    fn respond(&self, port: RpcReplyPort<WaitEnd>, outcome: Outcome, effects: &[Effect]) {
        let row = match outcome {
            Outcome::Ready(end) => return send_reply(port, end),
            Outcome::InRow(row) => row,
        };
        if let Some(answer) = answer_in_memory(&self.storage, row, effects) {
            return send_reply(port, WaitEnd::Answered(answer));
        }
        self.storage.core.spawn(answer_from_disk(Arc::clone(&self.storage), row, port));
    }
}
