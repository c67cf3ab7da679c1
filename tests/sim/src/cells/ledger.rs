//! What must have happened in the end, according to the clients and the handlers. No cell can change it.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::erasure::KeyDigest;

use crate::cells::cell_log::CellLog;
use crate::cells::env::Env;

#[derive(Default)]
pub(super) struct Ledger {
    /// The ids of the published events that must take effect.
    pub(super) owed: BTreeSet<String>,
    /// The ids that must take effect if an id does: those of its emitted events, timers and answers.
    pub(super) consequences: BTreeMap<String, BTreeSet<String>>,
    /// The money that each deposit brings into the bank.
    pub(super) deposits: BTreeMap<String, i64>,
    /// The amount of each transfer.
    pub(super) transfers: BTreeMap<String, i64>,
    /// Who has sent each event of a shared topic.
    pub(super) sendings: BTreeMap<String, Sending>,
    /// The events that a log has recorded a step for, since the last restore.
    pub(super) with_step: BTreeSet<String>,
    /// The key of each event of a guest.
    pub(super) guests: BTreeMap<String, KeyDigest>,
    /// For each restored cell, the erased events that the broker had before their erasure.
    pub(super) erased: BTreeMap<u16, BTreeSet<String>>,
    /// The events that a restore removed from a cell's log. Read models may see them again, or in another order.
    pub(super) rolled_back: BTreeSet<String>,
    /// The published events that were neither in a restored cell's backup nor at the broker.
    pub(super) forgiven: BTreeSet<String>,
    /// The requests whose tickets a restored cell issued after its backup.
    pub(super) lost_tickets: BTreeSet<String>,
    /// For each partition that moved to or from a restored cell after its backup, the events published before that
    /// restore. The cell may have had the only copy of their answers or return addresses.
    pub(super) crossed: BTreeMap<u16, BTreeSet<String>>,
    /// For each request that got a ticket, the key whose handler answers that ticket.
    pub(super) approvers: BTreeMap<String, Vec<u8>>,
    /// The asks that lost an answer in such a restore, with the asking key.
    pub(super) unanswered_asks: BTreeMap<String, Vec<u8>>,
    n_sendings: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Sending {
    /// `None` if several cells have sent the event.
    pub(super) cell: Option<u16>,
    /// Its place among the events of all cells.
    pub(super) number: u64,
    /// The time at which it was stored, until it has taken effect.
    pub(super) at_ms: u64,
}

impl Ledger {
    /// Notes that the log of a cell has stored an event that has not come from the broker.
    pub(super) fn sent(&mut self, id: &str, cell: u16, at_ms: u64) {
        self.n_sendings += 1;
        let sending = Sending { cell: Some(cell), number: self.n_sendings, at_ms };
        let first = self.sendings.entry(id.to_owned()).or_insert(sending);
        first.cell.take_if(|other| *other != cell);
    }

    /// Checks an event that the log of a cell has got from the broker.
    pub(super) fn received(&self, id: &str, cell: u16, env: &mut Env) {
        if self.erased.get(&cell).is_some_and(|ids| ids.contains(id)) {
            env.violate(
                "I61",
                format!("the restored cell {cell} has stored the erased event {id}"),
            );
        }
    }

    /// Whether a restore excuses a missing answer to this request or ask, which goes to or comes from `key`.
    pub(super) fn may_lose_answer(&self, id: &str, key: &[u8], env: &Env) -> bool {
        let published = id.strip_suffix(".a").unwrap_or(id);
        let has_crossed = |key: &[u8]| {
            let partition = env.plan.cell(1).partition_of(key);
            self.crossed.get(&partition).is_some_and(|ids| ids.contains(published))
        };
        has_crossed(key) || self.approvers.get(id).is_some_and(|key| has_crossed(key))
    }

    /// Records the events that a restore from `backup` takes out of the `lost` log.
    pub(super) fn roll_back(&mut self, lost: &CellLog, backup: &CellLog) {
        let kept: BTreeSet<_> = backup.events().map(|(position, _)| position).collect();
        for (position, event) in lost.events() {
            if kept.contains(&position) {
                continue;
            }
            self.rolled_back.insert(event.id().to_owned());
            // A ticket commits together with the approval that carries it.
            if !event.is_from_broker()
                && let Some(request) = event.id().strip_suffix(".k")
            {
                self.lost_tickets.insert(request.to_owned());
            }
        }
    }

    pub(super) fn expect(&mut self, cause: &str, consequence: &str) {
        self.consequences.entry(cause.to_owned()).or_default().insert(consequence.to_owned());
    }

    /// Forgives the events that only a lost cell may have had, and returns the number of the published ones.
    pub(super) fn forgive(&mut self, cell: u16, surviving: &BTreeSet<String>) -> u64 {
        let n_before = self.owed.len();
        self.sendings.retain(|id, sending| {
            let is_lost = sending.cell.is_none_or(|it| it == cell) && !surviving.contains(id);
            if is_lost && self.owed.remove(id) {
                self.forgiven.insert(id.clone());
            }
            !is_lost || sending.cell.is_none()
        });
        self.with_step.clear();
        (n_before - self.owed.len()) as u64
    }
}
