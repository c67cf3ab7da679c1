//! Counts the rows of an erasure in the store, and removes them unless it is a dry run.
//!
//! Only state has an index by key. Scheduled events, dead letters, ended journals and the keys of complete asks are
//! searched page by page.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::error::{CallError, CommandError};
use tidings_node::error::ReadError;
use tidings_node_core::StateEdit;
use tidings_state_machine::StateMachine;
use tidings_store::{Page, Read, Store};
use tidings_types::data_kind::DataKind;
use tidings_types::effect::Refused;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::complete_ask::{AskDiscard, KeysRow};
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::entry_change::EntryTotals;
use tidings_types::layout::journal::{EndedJournalRef, JournalKey, RowKind};
use tidings_types::layout::records::only_event;
use tidings_types::layout::row::Row;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::offset::Offset;
use tidings_types::store::{KeyRange, Table, successor};
use tokio::task::JoinSet;

use crate::admin::unreadable;
use crate::erasures::eraser::{Eraser, PATIENCE};
use crate::erasures::selection::{reaches, stateful_groups};
use crate::erasures::tally::Found;
use crate::error::FindError;

/// The most rows in one page. The rows of one page are removed side by side, so that they share their commits.
const PAGE_ROWS: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
/// States that are read at once. Each can be large.
const PAGE_STATES: usize = 32;
/// The size of the rows for which one command discards asks, unless a single row is larger.
const DISCARDED_ASK_BYTES_MAX: usize = 256 << 10;

type Removals = JoinSet<Result<(), FindError>>;

impl Eraser {
    /// Takes the rows of the keys in the stateful groups. A row has the state and the timers of its key, and its
    /// entries leave with it.
    pub(super) async fn take_all_states(
        self: &Arc<Self>,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        for group in stateful_groups(&self.scope, cut) {
            for keys in self.request.keys.chunks(PAGE_STATES) {
                self.take_states(group.id, keys).await?;
            }
        }
        Ok(())
    }

    /// Takes the scheduled events that the keys had at the moment of the state `cut`.
    pub(super) async fn take_all_scheduled(
        self: &Arc<Self>,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        for &topic in cut.scheduled().topics().keys() {
            if self.scope.has_topic(topic) {
                self.take_scheduled(topic, cut).await?;
            }
        }
        Ok(())
    }

    /// Takes the dead letters of the events that the keys had at the moment of the state `cut`.
    pub(super) async fn take_all_dead_letters(&self, cut: &StateMachine) -> Result<(), FindError> {
        let groups: Vec<_> =
            cut.groups().all().filter(|it| it.n_dead > 0).map(|it| it.id).collect();
        for group in groups {
            self.take_dead_letters(group, cut).await?;
        }
        Ok(())
    }

    /// Takes the complete asks of the keys, and the requests to them in other complete asks. The hold lets no further
    /// ask with these keys become complete, so [`Command::Erase`] reaches all others.
    pub(super) async fn take_all_complete_asks(&self, cut: &StateMachine) -> Result<(), FindError> {
        let groups: Vec<_> = cut.asks().groups_with_complete_asks().collect();
        for group in groups {
            self.take_complete_asks(group, cut).await?;
        }
        Ok(())
    }

    /// Takes the step history of the keys, and the step results of their dead letters.
    pub(super) async fn take_all_ended_journals(
        &self,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        let keys: BTreeSet<_> = self.request.keys.iter().map(String::as_bytes).collect();
        for group in cut.steps().ended_loads().into_iter().map(|load| load.group) {
            let is_reached = cut
                .group_by_id(group)
                .is_some_and(|found| reaches(&self.request, &self.scope, &found, cut));
            let mut next = Some(RowKind::all_ended().start);
            while let Some(rows) = self.next_page(Table::Steps(group), &mut next).await? {
                let mut found = Vec::new();
                for (key, _) in rows {
                    let JournalKey { topic, id, .. } =
                        JournalKey::parse(&key).map_err(unreadable)?;
                    // History outlives a removed topic, which an erasure can select only through the service.
                    let has_topic =
                        self.scope.has_topic(topic) || (is_reached && cut.topic(topic).is_none());
                    if has_topic && keys.contains(id.event.key()) {
                        self.count(Found::in_subscription(DataKind::Steps, topic, group), 1);
                        found.push(key);
                    }
                }
                if !found.is_empty() && !self.request.dry_run {
                    self.discard_journals(group, found).await?;
                }
            }
        }
        Ok(())
    }

    /// Discards the ended journals with these row keys, and reads them again after a conflict.
    async fn discard_journals(&self, group: GroupId, keys: Vec<Bytes>) -> Result<(), FindError> {
        let deadline = self.admin.node.now() + PATIENCE;
        loop {
            let Read { applied: read_at, value } =
                self.get(Table::Steps(group), keys.clone()).await?;
            let mut journals = Vec::new();
            for (key, row) in keys.iter().zip(value) {
                let Some(row) = row else { continue };
                journals.extend(EndedJournalRef::of_row(key, &row).map_err(unreadable)?);
            }
            match self.run(Command::DiscardJournals { group, read_at, journals }).await {
                Err(FindError::Command(CommandError::Refused(Refused::JournalsChanged)))
                    if self.admin.node.now() < deadline => {}
                result => return result.map(drop),
            }
        }
    }

    async fn take_states(
        self: &Arc<Self>,
        group: GroupId,
        keys: &[String],
    ) -> Result<(), FindError> {
        let keys: Vec<_> = keys.iter().cloned().map(Bytes::from).collect();
        let rows = self.get(Table::State(group), keys.clone()).await?.value;
        let mut removals = Removals::new();
        for (key, row) in keys.into_iter().zip(rows) {
            let Some(row) = row.map(Row::parse).transpose().map_err(unreadable)? else { continue };
            self.count(
                Found::in_group(DataKind::States, group),
                usize::from(!row.state.is_empty()),
            );
            self.count(Found::in_group(DataKind::Timers, group), row.timers.len());
            let n_entries = EntryTotals::of(&row.maps).n_entries;
            self.count(Found::in_group(DataKind::Entries, group), n_entries as usize);
            let this = Arc::clone(self);
            let edit = StateEdit { key, state: None, is_erasure: true };
            self.start(&mut removals, async move {
                this.insist(|| this.admin.control.edit_state(group, edit.clone())).await.map(drop)
            });
        }
        finish(removals).await
    }

    async fn take_scheduled(
        self: &Arc<Self>,
        topic: TopicId,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        let mut next = Some(Bytes::new());
        while let Some(rows) = self.next_page(Table::Scheduled(topic), &mut next).await? {
            let mut removals = Removals::new();
            for (key, value) in rows {
                let (ScheduledRef { id, key, .. }, event) =
                    ScheduledRef::parse_row(topic, &key, value).map_err(unreadable)?;
                if key.sequence <= cut.scheduled().last_sequence()
                    && self.scope.contains(topic, &event)
                {
                    self.count(Found::in_topic(DataKind::ScheduledEvents, topic), 1);
                    let this = Arc::clone(self);
                    let cancel = LeaderRequest::CancelScheduled {
                        topic,
                        id,
                        key: Some(key),
                        credential: None,
                    };
                    self.start(&mut removals, async move { this.run(cancel).await.map(drop) });
                }
            }
            finish(removals).await?;
        }
        Ok(())
    }

    async fn take_dead_letters(&self, group: GroupId, cut: &StateMachine) -> Result<(), FindError> {
        let mut next = Some(Bytes::new());
        while let Some(rows) = self.next_page(Table::DeadLetters(group), &mut next).await? {
            let mut found = Vec::new();
            for (key, row) in rows {
                let DeadLetterRow { topic, offset, records, .. } =
                    DeadLetterRow::parse(&row).map_err(unreadable)?;
                if !self.scope.has_topic(topic) {
                    let end_of_topic = DeadLetterKey::range_from(topic, Offset::ZERO).end;
                    next = next.zip(end_of_topic).map(|(next, end)| next.max(end));
                } else if only_event(records)
                    .is_some_and(|event| self.scope.contains(topic, &event))
                    && cut.topic(topic).is_some_and(|it| offset < it.end)
                {
                    self.count(Found::in_subscription(DataKind::DeadLetters, topic, group), 1);
                    found.push(key);
                }
            }
            if !found.is_empty() && !self.request.dry_run {
                self.discard(group, found).await?;
            }
        }
        Ok(())
    }

    /// Discards the dead letters with these row keys. After a conflict it reads only its own rows again, so it is
    /// quicker than a redrive that runs beside it. If that redrive has taken a row, the event waits for the hold, and
    /// the last command of the erasure drops it.
    async fn discard(&self, group: GroupId, keys: Vec<Bytes>) -> Result<(), FindError> {
        let deadline = self.admin.node.now() + PATIENCE;
        loop {
            let Read { applied: read_at, value } =
                self.get(Table::DeadLetters(group), keys.clone()).await?;
            let mut dead_letters = Vec::new();
            for row in value.iter().flatten() {
                let row = DeadLetterRow::parse(row).map_err(unreadable)?;
                dead_letters.push((row.key(), row.n_bytes()));
            }
            match self.run(Command::DiscardDeadLetters { group, read_at, dead_letters }).await {
                Err(FindError::Command(CommandError::Refused(Refused::DeadLettersChanged)))
                    if self.admin.node.now() < deadline => {}
                result => return result.map(drop),
            }
        }
    }

    async fn take_complete_asks(
        &self,
        group: GroupId,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        let index = KeysRow::all();
        let mut next = Some(index.start.clone());
        let mut found = Vec::new();
        let mut found_bytes = 0;
        while let Some(rows) = self.next_page(Table::Asks(group), &mut next).await? {
            for (key, value) in rows {
                if !index.contains(&key) {
                    next = None;
                    break;
                }
                let n_found = match self.discard_for(&value, cut)? {
                    Some(AskDiscard::Whole(_)) => 1,
                    Some(AskDiscard::Requests { places, .. }) => places.len(),
                    None => continue,
                };
                self.count(Found::in_group(DataKind::Asks, group), n_found);
                if found_bytes + value.len() > DISCARDED_ASK_BYTES_MAX {
                    self.discard_asks(group, mem::take(&mut found), cut).await?;
                    found_bytes = 0;
                }
                found.push(key);
                found_bytes += value.len();
            }
        }
        self.discard_asks(group, found, cut).await
    }

    /// What has to be deleted because of a [`KeysRow`].
    fn discard_for(&self, row: &[u8], cut: &StateMachine) -> Result<Option<AskDiscard>, ReadError> {
        let row = KeysRow::parse(row).map_err(unreadable)?;
        Ok(row.erase(|key, made_at| made_at <= cut.applied() && self.scope.has_key(key)))
    }

    /// Erases the keys that these rows of complete asks name. After a conflict, it reads the rows again while the
    /// sweeper of the leader pauses.
    async fn discard_asks(
        &self,
        group: GroupId,
        keys: Vec<Bytes>,
        cut: &StateMachine,
    ) -> Result<(), FindError> {
        if keys.is_empty() || self.request.dry_run {
            return Ok(());
        }
        let deadline = self.admin.node.now() + PATIENCE;
        loop {
            let Read { applied: read_at, value } =
                self.get(Table::Asks(group), keys.clone()).await?;
            let mut discards = Vec::new();
            for row in value.iter().flatten() {
                discards.extend(self.discard_for(row, cut)?);
            }
            if discards.is_empty() {
                return Ok(());
            }
            match self.run(Command::DiscardAsks { group, read_at, discards }).await {
                Err(FindError::Command(CommandError::Refused(Refused::AskChanged)))
                    if self.admin.node.now() < deadline => {}
                result => return result.map(drop),
            }
        }
    }

    async fn get(
        &self,
        table: Table,
        keys: Vec<Bytes>,
    ) -> Result<Read<Vec<Option<Bytes>>>, ReadError> {
        self.admin.reader.read_store(move |store| store.get(table, &keys).map_err(unreadable)).await
    }

    /// Reads the rows from the key `next` on, and moves it past them. `None` at the end of the table.
    async fn next_page(
        &self,
        table: Table,
        next: &mut Option<Bytes>,
    ) -> Result<Option<Vec<(Bytes, Bytes)>>, ReadError> {
        let Some(start) = next.take() else { return Ok(None) };
        let keys = KeyRange { start, end: None };
        let scan = move |store: &Store| {
            store.scan(table, &keys, PAGE_ROWS, PAGE_BYTES).map_err(unreadable)
        };
        let Page { rows, has_more } = self.admin.reader.read_store(scan).await?.value;
        *next = rows.last().filter(|_| has_more).map(|(key, _)| successor(key));
        self.count_searched(rows.len());
        Ok(Some(rows))
    }

    fn start(
        &self,
        removals: &mut Removals,
        removal: impl Future<Output = Result<(), FindError>> + Send + 'static,
    ) {
        if !self.request.dry_run {
            removals.spawn_on(removal, self.admin.node.core());
        }
    }
}

async fn finish(mut removals: Removals) -> Result<(), FindError> {
    while let Some(result) = removals.join_next().await {
        result.map_err(|_| CallError::Stopped)??;
    }
    Ok(())
}
