//! Retires a cell that owns no partition, so that the other cells no longer wait for it.
//!
//! ```text
//!   the cell has nothing left ─▶ the owners have read its packs ─▶ the cell records its end ─▶ the others record it
//! ```
//!
//! Each cell has the retired cells in its log. One that misses a retirement learns it from the others.

use futures_util::future::join_all;
use tidings_api::{AuditRecord, BridgeDirection, RetireRequest, RetirementInfo, ranges_text};
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::handle::cell_rpcs::Barrier;
use tidings_state_machine::StateMachine;
use tidings_types::cell::{Cell, Channel, SENDER_GROUP};
use tidings_types::ownership::Role;

use crate::cell_facts::is_ingress;
use crate::cells::Cells;
use crate::cells::moves::AllHoldings;
use crate::error::{FindError, RetireError};
use crate::problems::text::count;
use crate::rpcs::cells::{CheckRetirement, Retire};

impl Cells<'_> {
    /// Retires a cell, or checks that. Only the leader can do this. The other cells store the `audit` record too.
    ///
    /// # Errors
    /// If the cell is still needed, or a cell that has to say so does not answer. The request can be repeated.
    pub async fn retire(
        self,
        request: RetireRequest,
        audit: Option<AuditRecord>,
    ) -> Result<RetirementInfo, RetireError> {
        let RetireRequest { cell, dry_run, .. } = request;
        let own = self.own_cell().await?;
        let all = self.all_holdings().await?;
        let is_retired =
            self.node.read_state(move |state| state.cells().link().retired.contains(&cell));
        let mut notes = Vec::new();
        if !is_retired.await.map_err(FindError::from)? {
            notes = self.check_retirement(request, own, &all).await?;
        }
        if dry_run {
            return Ok(RetirementInfo { cell, dry_run, notes });
        }
        // Its log refuses that if partitions have begun to move to it meanwhile.
        if all.get(&cell).is_some_and(Result::is_ok) {
            self.tell_retirement(cell, cell, audit.clone()).await?;
        }
        self.tell_retirement(own.number, cell, None).await?;
        let others: Vec<_> = all.into_keys().filter(|&it| it != cell && it != own.number).collect();
        let told: Vec<_> =
            others.iter().map(|&it| self.tell_retirement(it, cell, audit.clone())).collect();
        for (other, result) in others.into_iter().zip(join_all(told).await) {
            notes.extend(result.err().map(|error| {
                format!(
                    "Cell {other} learns of it at its next start, or when you repeat this: {error}."
                )
            }));
        }
        Ok(RetirementInfo { cell, dry_run, notes })
    }

    /// Returns what ends with the cell.
    async fn check_retirement(
        self,
        RetireRequest { cell, force, .. }: RetireRequest,
        own: Cell,
        all: &AllHoldings,
    ) -> Result<Vec<String>, RetireError> {
        let needed = |reasons| RetireError::Needed { cell, reasons };
        let notes = match all.get(&cell) {
            None => return Err(FindError::NotFound { what: format!("cell {cell}") }.into()),
            Some(Ok(_)) if cell == own.number => self.check_own_retirement().await?,
            Some(Ok(_)) => {
                let call = CellCall::repeatable(Channel::Cell(cell));
                self.node.call_cell(call, &CheckRetirement).await.map_err(FindError::Cell)??
            }
            Some(Err(_)) if force => {
                vec!["It does not answer, so any data stored only there is lost.".to_owned()]
            }
            Some(Err(_)) => return Err(RetireError::Silent { cell }),
        };
        if all
            .values()
            .flatten()
            .flat_map(|it| &it.moves)
            .any(|it| it.from == cell || it.to == cell)
        {
            return Err(needed("partitions are moving to or from it".to_owned()));
        }
        // The RPCs come after the packs of the cell, which it could not send again.
        let ask = |it| self.node.call_cell(CellCall::repeatable(Channel::Partition(it)), &Barrier);
        let owners = join_all((0..own.n_partitions).map(ask).collect::<Vec<_>>()).await;
        let is_unowned =
            |(partition, owner)| (!matches!(owner, Ok(it) if it != cell)).then_some(partition);
        let unowned: Vec<u16> = (0..).zip(owners).filter_map(is_unowned).collect();
        if !unowned.is_empty() {
            let unowned = ranges_text(&unowned);
            return Err(needed(format!("no other cell answers for the partitions {unowned}")));
        }
        Ok(notes)
    }

    /// Checks that this cell has nothing left, and returns what ends with it.
    pub(super) async fn check_own_retirement(self) -> Result<Vec<String>, RetireError> {
        let cell = self.node.cell_number();
        let state = self.node.read_state(|state| Box::new(state.clone()));
        let state = state.await.map_err(FindError::from)?;
        let mut reasons = reasons_to_stay(&state);
        if cell == 1 {
            let bridges = self.reports.node().bridges.into_values();
            let readers =
                bridges.filter(|it| it.direction == BridgeDirection::In && !is_ingress(it));
            reasons
                .extend(readers.map(|it| format!("it reads for the outbox or bridge {}", it.name)));
        }
        if !reasons.is_empty() {
            return Err(RetireError::Needed { cell, reasons: reasons.join("; ") });
        }
        let own_topics =
            state.topics().all().filter(|it| it.n_events > 0 && !state.cells().is_shared(it.id));
        let notes = own_topics.filter(|it| !it.name.is_internal()).map(|it| {
            format!(
                "Its topic {} is retired with it, and holds {}.",
                it.name,
                count(it.n_events, "event", "events")
            )
        });
        Ok(notes.collect())
    }

    async fn tell_retirement(
        self,
        receiver: u16,
        cell: u16,
        audit: Option<AuditRecord>,
    ) -> Result<(), FindError> {
        if receiver == self.node.cell_number() {
            return Ok(self.node.retire_cell(cell).await?);
        }
        let call = CellCall::repeatable(Channel::Cell(receiver));
        self.node.call_cell(call, &Retire { cell, audit }).await?
    }
}

/// All that a cell still has or does, each as a clause.
fn reasons_to_stay(state: &StateMachine) -> Vec<String> {
    let owned: Vec<_> =
        state.cells().ownership().into_iter().flat_map(|it| it.with_role(Role::Owned)).collect();
    if !owned.is_empty() {
        return vec![format!("it owns the partitions {}", ranges_text(&owned))];
    } else if state.moves().check_no_move().is_err() {
        return vec!["partitions are moving to or from it".to_owned()];
    } else if state.cells().link().recovery.is_some() {
        return vec!["it was restored, and has not caught up".to_owned()];
    }
    let mut reasons = Vec::new();
    let mut add = |holder: &str, n_things: u64, one: &str, many: &str| {
        reasons
            .extend((n_things > 0).then(|| format!("{holder} has {}", count(n_things, one, many))));
    };
    add(
        "it",
        state.cells().link().notes_after(0).count() as u64,
        "unconfirmed answer",
        "unconfirmed answers",
    );
    add(
        "it",
        state.requests().n_awaited() as u64,
        "open request or ticket",
        "open requests or tickets",
    );
    add("it", state.scheduled().n_events(), "scheduled event", "scheduled events");
    for group in state.groups().all().filter(|it| it.name.owner().is_none()) {
        if group.name.as_str() == SENDER_GROUP {
            add(
                "it",
                group.subscriptions.iter().map(|it| it.lag).sum(),
                "unsent event",
                "unsent events",
            );
            continue;
        }
        let service = format!("its service {}", group.name);
        // The events of shared topics are for their owners.
        let own = group.subscriptions.iter().filter(|it| !state.cells().is_shared(it.topic));
        add(&service, own.map(|it| it.lag).sum(), "unhandled event", "unhandled events");
        add(
            &service,
            group.state.map_or(0, |it| it.n_keys),
            "key with a state",
            "keys with a state",
        );
        add(&service, (group.n_dead + group.n_redriven) as u64, "dead letter", "dead letters");
    }
    let ticking =
        state.cron().schedules().iter().filter(|(_, it)| state.cron().makes_ticks(&it.definition));
    reasons
        .extend(ticking.map(|(name, _)| format!("it publishes the ticks for the schedule {name}")));
    reasons
}
