//! Deletes the rows of the partitions that have moved away, or whose move to this cell has failed.

use std::collections::BTreeSet;

use tidings_types::cell::moves::Catalog;
use tidings_types::cell::partition_key;
use tidings_types::id::GroupId;
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::journal::{EndedJournalRef, JournalKey};
use tidings_types::layout::records::only_event;
use tidings_types::layout::transfer::{
    BATCH_BYTES, CleanStep, MoveCommand, RowChanges, key_of_row,
};
use tidings_types::ownership::Role;
use tidings_types::store::{KeyRange, StoreWrite, Table, successor};
use tokio::time::sleep;

use crate::link::{CellLink, RETRY_PAUSE};
use crate::moves::common::{MoveError, PAGE_ROWS, Pages, run as run_command};
use crate::status::Part;

/// Cleans each partition that is vacated. It never returns.
pub(crate) async fn run(link: &CellLink) {
    loop {
        link.until(|it| it.ownership.with_role(Role::Vacated).next().is_some()).await;
        link.persist(Part::Cleanup, || clean(link)).await;
        // The layout follows the state a little later.
        sleep(RETRY_PAUSE).await;
    }
}

async fn clean(link: &CellLink) -> Result<(), MoveError> {
    let (catalog, partitions, revision) = link
        .read(|state| {
            (
                state.moves().catalog(),
                state.moves().vacated_partitions(),
                state.moves().table().clean_revision,
            )
        })
        .await?;
    if partitions.is_empty() {
        return Ok(());
    }
    let mut cleaning = Cleaning { link, partitions, revision };
    for &group in catalog.groups.keys() {
        for table in [Table::Timers, Table::State, Table::Entries] {
            cleaning.delete_rows(table(group)).await?;
        }
        cleaning.delete_dead_letters(&catalog, group).await?;
        cleaning.delete_steps(&catalog, group).await?;
    }
    cleaning.step(CleanStep::Done(cleaning.partitions.clone())).await
}

struct Cleaning<'a> {
    link: &'a CellLink,
    partitions: BTreeSet<u16>,
    revision: u64,
}

impl Cleaning<'_> {
    fn has_key(&self, key: &[u8]) -> bool {
        self.partitions.contains(&self.link.cell.partition_of(key))
    }

    async fn step(&mut self, step: CleanStep) -> Result<(), MoveError> {
        run_command(self.link, MoveCommand::Clean { revision: self.revision, step }).await?;
        self.revision += 1;
        Ok(())
    }

    async fn delete_rows(&mut self, table: Table) -> Result<(), MoveError> {
        let mut pages = Pages::new(table, KeyRange::ALL);
        while let Some(rows) = pages.next(self.link).await? {
            let mut changes = RowChanges::default();
            for (key, value) in rows {
                if !key_of_row(table, &key).is_some_and(|it| self.has_key(&it)) {
                    continue;
                }
                if let Table::State(group) = table {
                    changes.replaced.entry(group).or_default().add_row(&key, &value);
                }
                changes.writes.push(StoreWrite::Delete { table, key });
            }
            if !changes.writes.is_empty() {
                self.step(CleanStep::Rows(changes)).await?;
            }
        }
        Ok(())
    }

    async fn delete_steps(&mut self, catalog: &Catalog, group: GroupId) -> Result<(), MoveError> {
        let table = Table::Steps(group);
        let mut pages = Pages::new(table, KeyRange::ALL);
        while let Some(rows) = pages.next(self.link).await? {
            let mut changes = RowChanges::default();
            for (key, value) in rows {
                let Ok(JournalKey { topic, id, .. }) = JournalKey::parse(&key) else { continue };
                if !catalog.topics.contains_key(&topic) || !self.has_key(&id.event.partition_key) {
                    continue;
                }
                if let Ok(Some(ended)) = EndedJournalRef::of_row(&key, &value) {
                    changes.replaced_journals.push((group, ended));
                }
                changes.writes.push(StoreWrite::Delete { table, key });
            }
            if !changes.writes.is_empty() {
                self.step(CleanStep::Rows(changes)).await?;
            }
        }
        Ok(())
    }

    async fn delete_dead_letters(
        &mut self,
        catalog: &Catalog,
        group: GroupId,
    ) -> Result<(), MoveError> {
        let table = Table::DeadLetters(group);
        let mut unread = Some(KeyRange::ALL);
        while let Some(keys) = unread {
            let read = self.link.host.read_rows(table, keys, PAGE_ROWS, BATCH_BYTES).await?;
            let page = read.value;
            let last = page.rows.last().filter(|_| page.has_more);
            unread = last.map(|(key, _)| KeyRange { start: successor(key), end: None });
            let is_vacated = |row: &DeadLetterRow| {
                let event = only_event(row.records.clone());
                catalog.topics.contains_key(&row.topic)
                    && event.is_some_and(|it| self.has_key(partition_key(it.key(), it.id())))
            };
            let rows = page.rows.iter().flat_map(|(_, value)| DeadLetterRow::parse(value));
            let rows: Vec<_> =
                rows.filter(is_vacated).map(|row| (row.key(), row.n_bytes())).collect();
            if !rows.is_empty() {
                self.step(CleanStep::DeadLetters { group, read_at: read.applied, rows }).await?;
            }
        }
        Ok(())
    }
}
