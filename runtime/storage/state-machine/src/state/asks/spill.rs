//! Spills open asks to the store when their group's memory runs low, and loads them back.
//!
//! ```text
//!   in memory ──spill──▶ page ──an update or a deadline──▶ due ──the leader's LoadAsks──▶ in memory
//! ```
//!
//! Handlers must not wait for memory that only an answer can free, because the request may be behind their own events.
//! The state machine cannot read rows, so it queues [updates](Update) to a page until the leader has put that page into the
//! log. All other rules about asks and requests therefore deal only with records in memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::codec;
use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::layout::ask_page::{PAGE_ROW_BYTES_MAX, PageRow};
use tidings_types::offset::TopicOffset;
use tidings_types::store::{StoreWrite, Table};

use crate::state::asks::kept_ask::KeptAsk;
use crate::state::asks::pages::{Page, PageId, PageRecords, PendingErasure, Role, Update};
use crate::state::asks::queries::{AskQueries, is_asker, open_position, places_in};
use crate::state::requests::remote;
use crate::state::requests::table::{AskId, Stage};
use crate::state::{StateMachine, asks, moves, requests};

/// The memory that one page frees: about 200 small asks.
const PAGE_ASK_BYTES: usize = 128 << 10;
/// The asks that are searched to fill one page.
const SEARCHED_ASKS_MAX: usize = 4_096;
/// An ask that is due within this time stays in memory.
const DUE_SOON_MS: u64 = 1_000;
/// Loading pauses while this many asks or tickets are overdue, because those cannot spill again.
const OVERDUE_MAX: usize = 4_096;

impl AskQueries<'_> {
    /// The next rows that the leader must load at this wall time, each with the group whose table has it.
    pub fn rows_to_load(self, wall_ms: u64, n_rows_max: usize) -> Vec<(GroupId, PageRow)> {
        let table = &self.state.asks;
        let Some((oldest_id, oldest)) = table.pages.iter().next() else { return Vec::new() };
        let mut ids: Vec<_> = table.pages.agenda.due(wall_ms).take(n_rows_max).collect();
        let needed_bytes = table.memory_bytes(oldest.group) + oldest.ask_bytes;
        if ids.is_empty() && needed_bytes < table.quota_bytes(oldest.group, false) / 2 {
            ids.push(oldest_id);
        }
        if ids.is_empty()
            || table.agenda.due(wall_ms).nth(OVERDUE_MAX).is_some()
            || self.state.requests.deadlines.due(wall_ms).nth(OVERDUE_MAX).is_some()
        {
            return Vec::new();
        }
        let rows = ids.into_iter().flat_map(|id| {
            let page = table.pages.get(id).expect("it was just listed");
            let missing = page.loaded.len() as u32..page.n_rows;
            missing.map(move |idx| (page.group, PageRow { page: id.get(), idx }))
        });
        rows.take(n_rows_max).collect()
    }

    /// The wall time at which the next page must be loaded. It may have passed.
    pub fn next_load_ms(self) -> Option<u64> {
        let pages = &self.state.asks.pages;
        Some(pages.get(pages.agenda.due(u64::MAX - 1).next()?)?.due_ms)
    }
}

/// Ends an entry: spills asks until each group is within three quarters of its memory quota.
pub(crate) fn spill(state: &mut StateMachine, effects: &mut Vec<Effect>) {
    // A partition move finds asks only in memory. It starts without pages, and never waits for a handler.
    if state.moves().table().outgoing.is_some() {
        return;
    }
    let is_crowded = |state: &StateMachine, group| {
        state.asks.memory_bytes(group) > state.asks.quota_bytes(group, false) / 4 * 3
    };
    let groups = state.asks.n_bytes.iter().map(|(&group, _)| group);
    let crowded: Vec<_> = groups.filter(|&group| is_crowded(state, group)).collect();
    for group in crowded {
        while is_crowded(state, group) {
            let ids = choose_asks(state, group);
            if ids.is_empty() {
                break;
            }
            write_page(state, group, &ids, effects);
        }
    }
}

/// Chooses the asks for one page. The search goes round like a clock hand, so that idle asks cannot keep the memory
/// while busy ones spill again and again.
fn choose_asks(state: &mut StateMachine, group: GroupId) -> Vec<AskId> {
    let mut hand = state.asks.pages.clock_hands.get(&group).copied().unwrap_or_default();
    let mut ids = Vec::new();
    let mut n_bytes = 0;
    // A request that has compensated must find the asks above it, to finish their cancellation.
    let pending = state.groups.get(&group).into_iter().flat_map(|it| it.cancellations.pending());
    let cancelling: BTreeSet<_> = pending.map(|it| it.event).collect();
    for ask in state.asks.iter_around(hand).take(SEARCHED_ASKS_MAX) {
        hand = ask.id.next();
        if ask.group == group
            && ask.origin.is_none_or(|origin| !cancelling.contains(&origin))
            && idle_until_ms(state, ask) > state.wall_ms.saturating_add(DUE_SOON_MS)
        {
            ids.push(ask.id);
            n_bytes += ask.n_bytes();
            if n_bytes >= PAGE_ASK_BYTES {
                break;
            }
        }
    }
    state.asks.pages.clock_hands.insert(group, hand);
    ids
}

/// The wall time until which an ask need not be in memory, unless it gets an answer.
fn idle_until_ms(state: &StateMachine, ask: &KeptAsk) -> u64 {
    if !ask.queue.is_empty() {
        return 0;
    }
    let mut until_ms = ask.due_ms().unwrap_or(u64::MAX);
    for position in ask.items.iter().filter_map(open_position) {
        let request = state.requests.get(position).filter(|request| request.return_to.is_empty());
        match request.map(|request| &request.stage) {
            Some(Stage::Unsettled) => {}
            Some(&Stage::Deferred { deadline_ms, .. }) => until_ms = until_ms.min(deadline_ms),
            Some(&Stage::Forwarded { expires_ms, .. }) => until_ms = until_ms.min(expires_ms),
            None => return 0,
        }
    }
    until_ms
}

/// Moves idle asks of a group into a new page.
pub(super) fn write_page(
    state: &mut StateMachine,
    group: GroupId,
    ids: &[AskId],
    effects: &mut Vec<Effect>,
) {
    let mut page = Page { group, n_asks: ids.len(), due_ms: u64::MAX, ..Page::default() };
    let mut records = PageRecords::default();
    for &id in ids {
        let ask = state.asks.remove(id).expect("it was just chosen");
        page.due_ms = page.due_ms.min(idle_until_ms(state, &ask));
        page.ask_bytes += ask.n_bytes();
        page.stored_bytes += ask.stored_bytes;
        if let Some(origin) = ask.cancellable_origin() {
            page.mark(group, origin, Role::Origin);
        }
        for position in ask.items.iter().filter_map(open_position) {
            let request = state.requests.remove(position).expect("an idle ask has its requests");
            let role = match request.stage {
                Stage::Unsettled => Role::UnsettledRequest,
                Stage::Deferred { .. } => Role::Ticket,
                Stage::Forwarded { name, .. } => {
                    page.names.push(name);
                    Role::ForwardedRequest
                }
            };
            page.mark(request.group, position, role);
            records.requests.push((position, request));
        }
        records.asks.push(ask);
    }
    for piece in codec::encode(&records).chunks(PAGE_ROW_BYTES_MAX) {
        let key = PageRow { page: state.asks.pages.next_id().get(), idx: page.n_rows }.key();
        page.n_rows += 1;
        page.stored_bytes += key.len() + piece.len();
        let value = Bytes::copy_from_slice(piece);
        effects.push(Effect::Write(StoreWrite::Put { table: Table::Asks(group), key, value }));
    }
    state.asks.pages.insert(page);
}

/// Loads one row; a repeated row is ignored. A page's last row returns its asks to memory, and applies all that they
/// have missed. Returns whether that has erased anything.
pub(crate) fn load_row(
    state: &mut StateMachine,
    row: PageRow,
    value: &[u8],
    effects: &mut Vec<Effect>,
) -> bool {
    let id = PageId::new(row.page);
    let Some(records) = state.asks.pages.add_row(id, row.idx, value) else { return false };
    let erasures: Vec<_> = state.asks.pages.erasures_of(id).cloned().collect();
    let page = state.asks.pages.remove(id).expect("it has accepted the row");
    for idx in 0..page.n_rows {
        let key = PageRow { idx, ..row }.key();
        effects.push(Effect::Write(StoreWrite::Delete { table: Table::Asks(page.group), key }));
    }
    // This comes before the updates, which can clear the hashes of erased keys.
    let mut has_erased = false;
    for PendingErasure { scope, through, .. } in &erasures {
        if records.asks.iter().any(|ask| is_asker(scope, ask) || !places_in(scope, ask).is_empty())
        {
            has_erased = true;
            // A wipe may have run already. Another one must cover the page's rows, and its copy in the log.
            state.erasures.note_late_data(state.applied, |it| it.through == *through);
        }
    }
    let ids: Vec<_> = records.asks.iter().map(|ask| ask.id).collect();
    let positions: Vec<_> = records.requests.iter().map(|&(position, _)| position).collect();
    for ask in records.asks {
        state.asks.adopt(Arc::unwrap_or_clone(ask));
    }
    for (position, request) in records.requests {
        state.requests.insert(position, request);
    }
    for update in page.updates {
        apply_update(state, &ids, update, effects);
    }
    for position in positions {
        answer_if_abandoned(state, position, effects);
    }
    for erasure in erasures {
        asks::erase_among(state, &ids, &erasure.scope, erasure.through, effects);
    }
    has_erased
}

/// Applies pending erasures to a row during a restore, which has no leader to load pages. Returns whether that has erased
/// anything. An ask's other rows are erased with the record or the row that names their keys.
pub(crate) fn erase_row(
    state: &mut StateMachine,
    key: &[u8],
    value: &[u8],
    effects: &mut Vec<Effect>,
) -> bool {
    let Some(row) = PageRow::parse(key) else { return false };
    if state.asks.pages.erasures_of(PageId::new(row.page)).next().is_none() {
        return false;
    }
    let has_erased = load_row(state, row, value, effects);
    spill(state, effects);
    has_erased
}

/// Applies an update to the page whose asks have these IDs.
fn apply_update(
    state: &mut StateMachine,
    ids: &[AskId],
    update: Update,
    effects: &mut Vec<Effect>,
) {
    match update {
        // Only a reply to another cell needs the key hash.
        Update::Reply { group, reply } => requests::apply_reply(state, group, reply, 0, effects),
        Update::Settled { group, topic, offsets, answer } => {
            for offset in state.requests.unsettled_in(group, topic, offsets) {
                let position = TopicOffset::new(topic, offset);
                requests::close_request(state, position, answer.clone(), effects);
            }
        }
        Update::Cancelled(position) => {
            requests::close_request(state, position, Answer::Cancelled, effects);
        }
        Update::Erased(position) => requests::erase_request(state, position, effects),
        Update::Note(note) => remote::apply_note_in_memory(state, note, effects),
        Update::Forwarded { position, name } => _ = moves::forward_request(state, position, name),
        Update::Released(epochs) => moves::forget_asks(state, ids, &epochs, effects),
    }
}

/// Answers a request that its group has skipped, or whose group is gone.
fn answer_if_abandoned(state: &mut StateMachine, position: TopicOffset, effects: &mut Vec<Effect>) {
    let Some(request) = state.requests.get(position) else { return };
    let answer = if request.stage == Stage::Unsettled {
        state.requests().answer_without_handler(request.group, position)
    } else {
        (!state.groups.contains_key(&request.group)).then_some(Answer::Unavailable)
    };
    if let Some(answer) = answer {
        requests::close_request(state, position, answer, effects);
    }
}
