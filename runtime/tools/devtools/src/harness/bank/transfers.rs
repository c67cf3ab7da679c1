//! The load of the bank: publishes debits, holds and captures, and repeats each until it is acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tidings::Event;
use tidings_types::seam::{Rng, SplitMix};
use tokio::sync::watch;

use crate::harness::bank::account::{Action, OPENING_CENTS, Posting};
use crate::harness::bank::books::wall_ms;
use crate::harness::load::{Address, Load, LoadClient};
use crate::harness::publish::{Acks, until_stored};
use crate::harness::recorder::Recorder;
use crate::harness::workload::{Workload, id_of};

/// The longest hold. Each capture comes after half of it, so some captures race their timers.
pub(super) const HOLD_MS_MAX: u64 = 2_000;
/// The length of the cycle of publishes. Of this many publishes, the first is a hold, the second is a capture, and the
/// rest are debits.
const CYCLE: u64 = 5;
/// The number of hot accounts. The first accounts are hot: together they are a quarter of all payers and payees.
const N_HOT: u64 = 4;
const PUBLISHERS: u32 = 48;

/// The publishes of a run. Cheap to clone; all clones share the acknowledgements.
#[derive(Clone)]
pub(super) struct Transfers {
    workload: Arc<Workload>,
    n_accounts: u32,
    recorder: Recorder,
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
}

#[derive(Clone, Copy)]
struct Acknowledged {
    posting: Posting,
    /// The index of the cell that has stored it.
    cell: usize,
    offset: usize,
    /// The time of its first try.
    sent_ms: u64,
}

impl Transfers {
    pub(super) fn new(workload: Arc<Workload>, n_accounts: u32, recorder: Recorder) -> Self {
        Self { workload, n_accounts, recorder, acknowledged: Arc::default() }
    }

    /// Starts the load; the receiver reports the acknowledgements.
    ///
    /// A posting goes to any cell that has started, whoever owns the account. Its repeats go to the same cell.
    pub(super) fn start(
        &self,
        addresses: watch::Receiver<Vec<Address>>,
        n_cells: usize,
    ) -> (Load, watch::Receiver<Acks>) {
        let (acks, seen) = watch::channel(Acks::default());
        let size = addresses.borrow().len() / n_cells;
        let watched = addresses.clone();
        let run = |_, client| self.clone().publish(client, watched.clone(), size, acks.clone());
        (Load::start(PUBLISHERS, self.workload.rate(), self.workload.wall, addresses, run), seen)
    }

    /// The postings that the cell with this index has acknowledged so far, each with its offset.
    pub(super) fn acknowledged(&self, cell: usize) -> Vec<(usize, Posting)> {
        self.of_cell(cell).into_iter().map(|it| (it.offset, it.posting)).collect()
    }

    /// When these postings were first sent, by their offsets.
    pub(super) fn sent_ms(&self, cell: usize) -> BTreeMap<usize, u64> {
        self.of_cell(cell).into_iter().map(|it| (it.offset, it.sent_ms)).collect()
    }

    fn of_cell(&self, cell: usize) -> Vec<Acknowledged> {
        let all = self.acknowledged.lock();
        all.iter().filter(|it| it.cell == cell).copied().collect()
    }

    /// Each cell has `size` adjacent addresses.
    async fn publish(
        self,
        mut client: LoadClient,
        addresses: watch::Receiver<Vec<Address>>,
        size: usize,
        acks: watch::Sender<Acks>,
    ) {
        while let Some(op) = client.wait_for_next(1).await {
            let has_started = |nodes: &&[Address]| nodes.iter().any(|it| it.incarnation > 0);
            let n_cells = addresses.borrow().chunks(size).take_while(has_started).count();
            // The postings of one cycle go to the same cell, so each cell gets all kinds of them.
            let cell = (op / CYCLE) as usize % n_cells.max(1);
            client.nodes = Some(cell * size..(cell + 1) * size);
            let sent_ms = wall_ms();
            if !client.connect().await {
                return;
            }
            let posting = self.posting(op);
            let id = id_of(op);
            let key = posting.account.to_string();
            let body = json!({ "id": id, "type": Posting::TYPE, "key": key, "data": posting });
            let stored =
                until_stored(&mut client, op, Posting::TOPIC, &body, &self.recorder, &acks);
            let Some(first) = stored.await else { return };
            let acknowledged = Acknowledged { posting, cell, offset: first as usize, sent_ms };
            self.acknowledged.lock().push(acknowledged);
        }
    }

    /// The posting with this number. Only its time does not follow from the seed.
    fn posting(&self, number: u64) -> Posting {
        let n_since_hold = self.workload.rate() * HOLD_MS_MAX / 2_000 / CYCLE * CYCLE + 1;
        if number % CYCLE == 1 && number >= n_since_hold {
            return Posting { action: Action::Capture, ..self.posting(number - n_since_hold) };
        }
        let mut rng =
            SplitMix::new(self.workload.seed ^ number.wrapping_mul(0xA24B_AED4_963E_E407));
        let [account, to] = [(); 2].map(|()| {
            let n_candidates = if rng.below(4) == 0 { N_HOT } else { self.n_accounts.into() };
            rng.below(n_candidates) as u32
        });
        let cents = 1 + rng.below(OPENING_CENTS as u64 / 2) as i64;
        let action = match number % CYCLE {
            0 => Action::Hold { to, cents, sent_ms: wall_ms(), for_ms: rng.below(HOLD_MS_MAX) },
            _ => Action::Debit { to, cents },
        };
        Posting { account, transfer: number, action }
    }
}
