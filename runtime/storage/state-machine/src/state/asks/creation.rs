//! Makes the asks of a key transaction, and opens their requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::ask::AskedRequest;
use tidings_types::codec;
use tidings_types::effect::{Accepted, Effect};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::ask::{Ask, QueuedRequest};
use tidings_types::layout::ask_rows::AskRow;
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::layout::emitted_asks::{DirectRequest, EmittedAsk, asks_in};
use tidings_types::layout::headers::AskPlace;
use tidings_types::layout::key_transactions::KeyTransaction;
use tidings_types::layout::records::{Event, Records};
use tidings_types::offset::TopicOffset;
use tidings_types::workflow::WORKFLOW_ANSWERS_TYPE;

use crate::state::asks::kept_ask::{EventTemplate, Item, ItemStage, KeptAsk, Unsent};
use crate::state::requests::table::{AskId, Asker};
use crate::state::{StateMachine, requests};

/// The checked asks of one key transaction, while its sections are applied.
#[derive(Default)]
pub(crate) struct TransactionAsks {
    /// The asks of the sections that are not applied yet.
    coming: vec::IntoIter<EmittedAsk>,
    /// The latest ask with each number.
    made: BTreeMap<u16, AskId>,
    /// The requests whose service does not read their topic, by ask and index.
    unavailable: BTreeSet<(AskId, u32)>,
}

impl TransactionAsks {
    /// `None` if an ask among the sections of a transaction is invalid or belongs to another key, or if the group has
    /// used up its quota. The leader checks the quota too, but does not count the transactions that are under way.
    pub(crate) fn check(
        state: &StateMachine,
        group: GroupId,
        KeyTransaction { key, events, .. }: &KeyTransaction,
        sections: &[Records],
        effects: &mut Vec<Effect>,
    ) -> Option<Self> {
        if !sections.iter().any(Records::is_ask) {
            return Some(Self::default());
        }
        let asks = asks_in(sections)?;
        if asks.iter().any(|it| key != it.ask.event.key()) {
            return None;
        }
        let is_asked = events.iter().any(|event| state.requests().is_asked(group, event.position));
        if !state.asks.has_capacity(group, is_asked) {
            effects.push(Effect::AskDeferred { group, key_hash: key_hash(key, "") });
            return None;
        }
        Some(Self { coming: asks.into_iter(), ..Self::default() })
    }

    /// Applies the next section of the transaction: an ask here, and any other section with `emit`.
    pub(crate) fn apply_section(
        &mut self,
        state: &mut StateMachine,
        group: GroupId,
        records: &Records,
        effects: &mut Vec<Effect>,
        emit: impl FnOnce(&mut StateMachine, &mut Vec<Effect>),
    ) {
        if records.is_ask() {
            let emitted = self.coming.next().expect("each section of an ask was parsed");
            let id = state.asks.next_id();
            self.made.insert(emitted.ask.number, id);
            let n_direct = emitted.direct.len() as u32;
            make(state, group, emitted, effects);
            for idx in 0..n_direct {
                if !has_receiver(state, id, idx) {
                    state.asks.update(id, |ask| ask.answer(idx, &Answer::Unavailable, effects));
                    self.unavailable.insert((id, idx));
                }
            }
            return;
        }
        // A service that starts later should not act on requests that were given up.
        if !self.unavailable.is_empty()
            && records.events().flatten().all(|event| self.is_unavailable(&event))
        {
            return;
        }
        let n_before = effects.len();
        emit(state, effects);
        if !self.made.is_empty() {
            open_appended(state, n_before, |place| self.made.get(&place.number).copied(), effects);
        }
    }

    fn is_unavailable(&self, event: &Event) -> bool {
        let Some(AskPlace { number, idx, .. }) = place_of(event) else { return false };
        self.made.get(&number).is_some_and(|&ask| self.unavailable.contains(&(ask, idx)))
    }
}

/// Whether the asked group exists and reads the request's topic.
fn has_receiver(state: &StateMachine, ask: AskId, idx: u32) -> bool {
    let Some(item) = state.asks.get(ask).and_then(|ask| ask.item(idx)) else { return false };
    state.groups.get(&item.group).is_some_and(|group| group.subscriptions.contains_key(&item.topic))
}

/// Records an ask of a stateful group, and writes its context and the copies of its requests.
fn make(state: &mut StateMachine, group: GroupId, emitted: EmittedAsk, effects: &mut Vec<Effect>) {
    let EmittedAsk {
        ask: Ask { n_requests, deadline_ms, origin, priority, context, event, queued, .. },
        direct,
    } = emitted;
    let timer_topic = state.groups.get(&group).and_then(|it| it.timer_topic(&state.topics));
    let mut ask = KeptAsk {
        id: state.asks.next_id(),
        group,
        key: HashedKey { topic: timer_topic.unwrap_or_default(), hash: event.key_hash },
        made_at: state.applied,
        origin: None,
        stored_bytes: 0,
        items: Vec::with_capacity(n_requests as usize),
        event: EventTemplate {
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            key: Bytes::copy_from_slice(event.key()),
            headers: Bytes::copy_from_slice(event.headers()),
        },
        events: Vec::new(),
        deadline_ms: state.requests().limit_deadline(deadline_ms),
        n_awaited: n_requests,
        late: None,
        queue: VecDeque::new(),
        queue_bytes: 0,
        priority,
    };
    if !context.is_empty() {
        ask.put(AskRow::Context, context, effects);
    }
    for DirectRequest { topic, event, .. } in direct {
        let request = AskedRequest {
            group: event.reply_address().map_or("", |address| address.group).to_owned(),
            kind: event.kind().to_owned(),
            key: Bytes::copy_from_slice(event.key()),
            payload: event.payload_bytes(),
        };
        add_item(state, &mut ask, topic, &request, effects);
    }
    for run in queued {
        let kind = Arc::<str>::from(run.kind.as_str());
        for QueuedRequest { key, headers, payload } in run.requests {
            // The parts share the memory of the whole entry.
            ask.queue.push_back(Unsent {
                idx: ask.items.len() as u32,
                kind: Arc::clone(&kind),
                key: Bytes::copy_from_slice(&key),
                headers: Bytes::copy_from_slice(&headers),
                payload: Bytes::copy_from_slice(&payload),
            });
            let request =
                AskedRequest { group: run.group.to_string(), kind: run.kind.clone(), key, payload };
            add_item(state, &mut ask, run.topic, &request, effects);
        }
    }
    ask.queue_bytes = ask.queue.iter().map(Unsent::n_bytes).sum();
    if state.groups.get(&group).is_some_and(|it| it.cancellations.n_cancellable() > 0)
        || ask.items.iter().any(|item| item.is_cancellable)
    {
        // A run forwards its own cancellation, unless the ask is part of a compensation.
        ask.origin = origin.filter(|_| !event.is_kind(WORKFLOW_ANSWERS_TYPE));
    }
    state.asks.insert(ask);
}

fn add_item(
    state: &StateMachine,
    ask: &mut KeptAsk,
    topic: TopicId,
    request: &AskedRequest,
    effects: &mut Vec<Effect>,
) {
    let idx = ask.items.len() as u32;
    // No group has the default id, so the request to an unknown group is answered as unavailable.
    let group = state.groups().asked_as(request.group.as_str()).unwrap_or_default();
    ask.items.push(Item {
        group,
        topic,
        key_hash: if request.key.is_empty() { 0 } else { key_hash(&request.key, "") },
        stage: ItemStage::Unsent,
        is_cancellable: state.cancellations().is_cancellable(group, topic, &request.kind),
    });
    ask.put(AskRow::Request { idx }, codec::encode(request).into(), effects);
}

/// Opens the requests of asks among the events that the effects from the index `first` on have appended.
pub(crate) fn open_appended(
    state: &mut StateMachine,
    first: usize,
    ask_of: impl Fn(AskPlace) -> Option<AskId>,
    effects: &mut Vec<Effect>,
) {
    let runs = effects.iter().skip(first).filter_map(|effect| match effect {
        Effect::Accepted(Accepted { offset_range, records, .. }) if records.has_requests() => {
            Some((offset_range.first, records.clone()))
        }
        _ => None,
    });
    for (start, records) in runs.collect::<Vec<_>>() {
        for (n_before, event) in (0..).zip(records.events().flatten()) {
            let Some(place) = place_of(&event) else { continue };
            let Some(ask) = ask_of(place) else { continue };
            let offset = start.plus(n_before);
            let mut group = None;
            state.asks.update(ask, |ask| {
                let item = ask.items.get_mut(place.idx as usize);
                if let Some(item) = item.filter(|item| item.stage == ItemStage::Unsent) {
                    item.stage = ItemStage::Open(offset);
                    group = Some(item.group);
                }
            });
            if let Some(group) = group {
                let asker = Asker::Ask { ask, idx: place.idx };
                let position = TopicOffset::new(records.topic, offset);
                requests::open_request(state, group, asker, position, &event, effects);
            }
        }
    }
}

pub(crate) fn place_of(event: &Event) -> Option<AskPlace> {
    event.reply_address()?.ask
}
