//! The checks at the end of a round: whether everything has ended, and whether the cells have what the ledger demands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidings_state_machine::{Moves, StateTotals};
use tidings_types::cell::LogPlace;
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entries::keys_of_key;
use tidings_types::layout::records::only_event;
use tidings_types::layout::row::{Row, row_bytes};
use tidings_types::offset::Offset;
use tidings_types::ownership::{CellFilter, Role};
use tidings_types::store::{MoveTable, Table};

use crate::cells::bank::{Account, GUEST, TOPICS};
use crate::cells::cluster::Cluster;
use crate::cells::ledger::Ledger;
use crate::cells::world::World;
use crate::check::jobs::check_step_rows;
use crate::failure::RunFailure;

type Verdict = Result<(), RunFailure>;

fn ensure(holds: bool, invariant: &str, witness: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(RunFailure { what: invariant.to_owned(), witness: witness() }) }
}

/// Checks what may take time: that no cell has work left, and that each event has taken effect.
pub(super) fn check_ended(world: &World) -> Verdict {
    world.clusters.iter().try_for_each(check_idle)?;
    for partition in 0..world.env.plan.n_partitions {
        let has_owner = world.clusters.iter().any(|it| it.owns(partition));
        ensure(has_owner, "I59", || format!("partition {partition} has no owner"))?;
    }
    if world.env.plan.has_read_models {
        check_read_models(world)?;
    }
    let Ledger { owed, consequences, .. } = &world.ledger;
    let done: BTreeSet<_> = world.clusters.iter().flat_map(done_ids).collect();
    let caused = done.iter().filter_map(|id| consequences.get(id)).flatten();
    let missing: Vec<_> = owed.iter().chain(caused).filter(|id| !done.contains(*id)).collect();
    ensure(missing.is_empty(), "I54", || format!("these events have had no effect: {missing:?}"))?;
    for Cluster { number, log, .. } in &world.clusters {
        let callers = log
            .callers
            .values()
            .filter(|it| !world.ledger.may_lose_answer(it.id(), it.key(), &world.env));
        let ids: Vec<_> = callers.map(|request| request.id()).collect();
        ensure(ids.is_empty(), "I57", || format!("cell {number} has no answers for {ids:?}"))?;
    }
    Ok(())
}

/// Checks the data of cells that have no work left.
pub(super) fn check_data(world: &World) -> Verdict {
    let mut done = BTreeSet::new();
    let mut balance = 0;
    for cluster in &world.clusters {
        check_rows(cluster)?;
        // An ask waits for late answers after its deadline.
        let n_asks = cluster.log.state.asks().request_totals(cluster.bank()).n_open_asks;
        let asking_keys = world.ledger.unanswered_asks.values();
        let excused = asking_keys
            .filter(|key| cluster.log.state.cells().check_key(cluster.bank(), key).is_ok());
        ensure(n_asks as usize <= excused.count(), "I57", || {
            format!("cell {} has {n_asks} open asks", cluster.number)
        })?;
        for id in done_ids(cluster) {
            ensure(done.insert(id.clone()), "I54", || format!("{id} has taken effect twice"))?;
        }
        for (key, account) in accounts(cluster) {
            check_order(key, &account, &world.ledger)?;
            balance += account.balance;
        }
    }
    // A restore reports the credits whose transfers it has lost.
    for id in world.ledger.forgiven.difference(&done) {
        if done.contains(&format!("{id}.c")) {
            balance -= world.ledger.transfers.get(id).expect("only a transfer emits a credit");
        }
    }
    let deposits: i64 = done.iter().filter_map(|id| world.ledger.deposits.get(id)).sum();
    ensure(balance == deposits, "I54", || {
        format!("the accounts have {balance}, but the deposits were {deposits}")
    })
}

fn check_idle(cluster: &Cluster) -> Verdict {
    let state = &cluster.log.state;
    let link = state.cells().link();
    let has_ended = |has_ended, what: &str| {
        ensure(has_ended, "I59", || {
            let failures = cluster.link().map(|link| link.status().borrow().failures.clone());
            format!("cell {} {what}; its link reports {failures:?}", cluster.number)
        })
    };
    has_ended(cluster.is_up() && state.cells().is_running(), "does not run")?;
    has_ended(link.recovery.is_none(), "still recovers")?;
    let Moves { outgoing, incoming, .. } = state.moves().table();
    let phases = (outgoing.as_ref().map(|it| it.phase), incoming.as_ref().map(|it| it.phase));
    has_ended(
        state.moves().check_no_move().is_ok(),
        &format!("still moves partitions: {phases:?}"),
    )?;
    let mut tenures = state.cells().ownership().into_iter().flat_map(|it| it.tenures());
    let are_direct = tenures.all(|(_, it)| it.role != Role::Owned || it.is_direct());
    has_ended(are_direct, "has partitions that are not direct")?;
    has_ended(link.notes_after(0).next().is_none(), "has unconfirmed notes")?;
    for group in state.groups().all() {
        let is_settled = group.n_redriven == 0 && group.subscriptions.iter().all(|it| it.lag == 0);
        has_ended(is_settled, &format!("has unsettled events of {}", group.name))?;
    }
    Ok(())
}

/// Checks that the read model of each cell has got the events of each key as its owner has them. Only the events that
/// a restore rolled back may be repeated, reordered or unknown to the owner.
fn check_read_models(world: &World) -> Verdict {
    let mut of_owners = BTreeMap::new();
    world.clusters.iter().for_each(|it| of_owners.append(&mut ids_by_key(it, false)));
    for cluster in &world.clusters {
        let topic = cluster.log.topic(TOPICS[0]);
        ensure(!cluster.log.state.cells().is_mirror_incomplete(topic), "I63", || {
            format!("the read model of cell {} never catches up", cluster.number)
        })?;
        let mut of_model = ids_by_key(cluster, true);
        for (key, expected) in &of_owners {
            let found = of_model.remove(key).unwrap_or_default();
            let is_strict = |id: &&String| !world.ledger.rolled_back.contains(*id);
            let is_right = expected.iter().all(|id| found.contains(id))
                && found.iter().filter(is_strict).eq(expected.iter().filter(is_strict));
            ensure(is_right, "I63", || {
                let number = cluster.number;
                format!(
                    "the read model of cell {number} has {found:?} of {key:?}, and not {expected:?}"
                )
            })?;
        }
    }
    Ok(())
}

/// The events that a cell has for its read models, or else for its other services. Guests are left
/// out, because not all cells erase them.
fn ids_by_key(cluster: &Cluster, is_for_read_model: bool) -> BTreeMap<Bytes, Vec<String>> {
    let log = &cluster.log;
    let ownership = Arc::clone(log.state.cells().ownership().expect("it runs as a cell"));
    let filter = CellFilter { ownership, is_for_read_model };
    let mut ids = BTreeMap::<_, Vec<_>>::new();
    let of_topic = |name: &&str| log.blocks_from(log.topic(name), Offset::ZERO);
    let mut blocks: Vec<_> = TOPICS.iter().flat_map(of_topic).collect();
    blocks.sort_by_key(|block| (block.index, block.at));
    for block in blocks {
        let place = LogPlace { index: block.index, at: block.at };
        for (_, event) in block.events().filter(|(_, event)| filter.accepts(event, place)) {
            if !event.key().starts_with(GUEST.as_bytes()) {
                let key = Bytes::copy_from_slice(event.key());
                ids.entry(key).or_default().push(event.id().to_owned());
            }
        }
    }
    ids
}

fn accounts(cluster: &Cluster) -> impl Iterator<Item = (&Bytes, Account)> {
    cluster.log.rows(Table::State(cluster.bank())).map(|(key, row)| (key, Account::of(row)))
}

/// The key and the id of each dead letter.
fn dead_letters(cluster: &Cluster) -> impl Iterator<Item = (Bytes, String)> {
    cluster.log.rows(Table::DeadLetters(cluster.bank())).map(|(_, row)| {
        let row = DeadLetterRow::parse(row).expect("the state machine has written it");
        let event = only_event(row.records).expect("a dead letter has its event");
        (Bytes::copy_from_slice(event.key()), event.id().to_owned())
    })
}

/// The events that have changed an account, or are dead letters.
fn done_ids(cluster: &Cluster) -> impl Iterator<Item = String> {
    let applied = accounts(cluster).flat_map(|(_, account)| account.history);
    applied.chain(dead_letters(cluster).map(|(_, id)| id))
}

fn check_order(key: &Bytes, account: &Account, ledger: &Ledger) -> Verdict {
    let mut last_of_cell = BTreeMap::new();
    for id in &account.history {
        let Some(sending) = ledger.sendings.get(id) else { continue };
        let Some(cell) = sending.cell else { continue };
        let Some((earlier, number)) = last_of_cell.insert(cell, (id, sending.number)) else {
            continue;
        };
        ensure(number < sending.number, "I55", || {
            format!(
                "cell {cell} has sent {id} before {earlier}, but {key:?} has {:?}",
                account.history
            )
        })?;
    }
    Ok(())
}

/// Checks that a cell has all rows of its own keys, no others, and the right totals.
fn check_rows(cluster: &Cluster) -> Verdict {
    let Cluster { number, log, .. } = cluster;
    let bank = cluster.bank();
    let keys = accounts(cluster).map(|(key, _)| key.clone());
    for key in keys.chain(dead_letters(cluster).map(|(key, _)| key)) {
        let is_own = log.state.cells().check_key(bank, &key).is_ok();
        ensure(is_own, "I56", || format!("cell {number} has a row of the foreign key {key:?}"))?;
    }
    let mut counted =
        StateTotals { n_bytes: log.state.asks().n_bytes(bank), ..StateTotals::default() };
    for (key, row) in log.rows(Table::State(bank)) {
        let entries =
            log.scan(Table::Entries(bank), &keys_of_key(key), usize::MAX, usize::MAX).rows;
        let n_entries = entries.len() as u64;
        ensure(n_entries == Account::of(row).n_entries, "I58", || {
            format!("{key:?} has {n_entries} entries in cell {number}, not one for each deposit")
        })?;
        let entry_bytes: usize = entries.iter().map(|(name, value)| name.len() + value.len()).sum();
        counted.n_keys += 1;
        counted.n_entries += n_entries;
        counted.n_bytes += (key.len() + row_bytes(row) + entry_bytes) as u64;
        counted.n_timers += Row::timers_in(row.clone()).map_or(0, |it| it.len() as u64);
    }
    let n_rows = |table| log.rows(table).count() as u64;
    let has_no_others =
        n_rows(Table::Entries(bank)) == counted.n_entries && n_rows(Table::Timers(bank)) == 0;
    ensure(has_no_others, "I56", || {
        format!("cell {number} has entries or timers without their rows")
    })?;
    for table in [MoveTable::Journal, MoveTable::Taken, MoveTable::Staged] {
        ensure(n_rows(Table::Move(table)) == 0, "I56", || {
            format!("cell {number} has rows in {table:?}")
        })?;
    }
    let step_rows = log.rows(Table::Steps(bank)).map(|(key, row)| (key.clone(), row.clone()));
    let steps = check_step_rows(step_rows, log.state.steps().disk_bytes(bank));
    ensure(steps.is_ok(), "I58", || format!("cell {number} has {steps:?}"))?;
    let group = log.state.group_by_id(bank).expect("each cell has the bank");
    let n_dead = n_rows(Table::DeadLetters(bank));
    ensure(group.state == Some(counted) && group.n_dead as u64 == n_dead, "I58", || {
        format!(
            "cell {number} counts {:?} and {} dead letters, but has {counted:?} and {n_dead}",
            group.state, group.n_dead
        )
    })
}
