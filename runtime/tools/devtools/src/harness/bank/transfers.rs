//! The load of the bank: publishes debits, holds and captures, and repeats each until it is acknowledged.

use std::sync::{Arc, Mutex, PoisonError};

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
    /// The acknowledged postings, each with the index of the cell that has acknowledged it, and its offset there.
    acknowledged: Arc<Mutex<Vec<(usize, usize, Posting)>>>,
}

impl Transfers {
    pub(super) fn new(workload: Arc<Workload>, n_accounts: u32, recorder: Recorder) -> Self {
        Self { workload, n_accounts, recorder, acknowledged: Arc::default() }
    }

    /// Starts the load; the receiver reports the acknowledgements.
    ///
    /// A publisher stays in one cell, whoever owns the account. So its repeats meet the window of that cell, and
    /// need not reach the owner before a flood of other ids.
    pub(super) fn start(
        &self,
        addresses: watch::Receiver<Vec<Address>>,
        n_cells: usize,
    ) -> (Load, watch::Receiver<Acks>) {
        let (acks, seen) = watch::channel(Acks::default());
        let size = addresses.borrow().len() / n_cells;
        let run = |number: u32, mut client: LoadClient| {
            let cell = number as usize / size % n_cells;
            client.nodes = Some(cell * size..(cell + 1) * size);
            self.clone().publish(cell, client, acks.clone())
        };
        (Load::start(PUBLISHERS, self.workload.rate(), self.workload.wall, addresses, run), seen)
    }

    /// The postings that the cell with this index has acknowledged so far, each with its offset.
    pub(super) fn acknowledged(&self, cell: usize) -> Vec<(usize, Posting)> {
        let all = self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter()
            .filter(|it| it.0 == cell)
            .map(|&(_, offset, posting)| (offset, posting))
            .collect()
    }

    async fn publish(self, cell: usize, mut client: LoadClient, acks: watch::Sender<Acks>) {
        while let Some(op) = client.next(1).await {
            let posting = self.posting(op);
            let id = id_of(op);
            let key = posting.account.to_string();
            let body = json!({ "id": id, "type": Posting::TYPE, "key": key, "data": posting });
            let stored =
                until_stored(&mut client, op, Posting::TOPIC, &body, &self.recorder, &acks);
            let Some(first) = stored.await else { return };
            let acknowledged = (cell, first as usize, posting);
            self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner).push(acknowledged);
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
