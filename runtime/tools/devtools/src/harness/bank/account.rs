//! The rules of an account, which the service applies and the audit replays.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings::Event;

/// The balance of an account before its first event.
pub(super) const OPENING_CENTS: i64 = 10_000;
/// The most holds of an account. Each hold has a timer, and a key can have only 16 timers.
const HOLDS_MAX: usize = 12;
/// The factor of the hash chain. The hash of an account stays below 2^53 at each step, so that JavaScript can compute
/// it too.
const CHAIN_FACTOR: u64 = 48_271;
const CHAIN_MODULUS: u64 = (1 << 31) - 1;

/// An event of one account. Transfers are numbered, and all events of a transfer have its number.
#[derive(Event, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[event(topic = "bank", type = "bank.posting.v1", key = account)]
pub(super) struct Posting {
    pub(super) account: u32,
    pub(super) transfer: u64,
    pub(super) action: Action,
}

/// What a posting does to an account. Times are wall time in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    /// Takes the money and emits its credit, unless the balance is too low.
    Debit { to: u32, cents: i64 },
    /// Sets the money aside for a time, unless the balance is too low.
    Hold { to: u32, cents: i64, sent_ms: u64, for_ms: u64 },
    /// Emits the credit of a hold and cancels its timer, unless the hold has expired.
    Capture,
    /// Emitted by a debit or a capture.
    Credit { cents: i64 },
    /// Emitted by the timer of a hold.
    Refund { cents: i64, expiry: Expiry },
}

/// The call of a timer's handler. Timers have their own topic, so only this tells their place among the postings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Expiry {
    /// The number of events that the account had applied before.
    pub(super) n_before: u64,
    pub(super) due_ms: u64,
    pub(super) handled_ms: u64,
}

/// One call of a handler in a cell. Its topic is not shared, so it stays where the call was committed.
#[derive(Event, Clone, Copy, Debug, Serialize, Deserialize)]
#[event(topic = "bank-receipts", type = "bank.receipt.v1", key = account)]
pub(super) struct Receipt {
    pub(super) account: u32,
    /// The number of events that the account had applied before.
    pub(super) n_before: u64,
    /// The offset of the handled event in that cell.
    pub(super) offset: u64,
    /// `None` for a timer.
    pub(super) posting: Option<Posting>,
    pub(super) emitted: Option<Posting>,
    /// The time of the machine.
    pub(super) handled_ms: u64,
}

impl Action {
    pub(super) const fn is_emitted(self) -> bool {
        matches!(self, Self::Credit { .. } | Self::Refund { .. })
    }
}

/// The state of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) cents: i64,
    /// The open holds, by the number of their transfer.
    pub(super) holds: BTreeMap<u64, Hold>,
    pub(super) n_events: u64,
    /// A hash of all applied events in their order. The balance alone would hide a transfer that ran twice on
    /// both sides, and most changes of the order.
    pub(super) chain: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hold {
    to: u32,
    pub(super) cents: i64,
    /// The earliest time at which its timer can be due, because the hold was handled after it was sent.
    pub(super) earliest_ms: u64,
}

/// The result of a posting, besides the change of its account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Credited,
    Declined,
    Debited { credit: Posting },
    Held { for_ms: u64 },
    Captured { credit: Posting },
}

impl Effect {
    /// The posting that is emitted.
    pub(super) const fn credit(self) -> Option<Posting> {
        match self {
            Self::Debited { credit } | Self::Captured { credit } => Some(credit),
            Self::Credited | Self::Declined | Self::Held { .. } => None,
        }
    }
}

impl Default for Account {
    fn default() -> Self {
        Self { cents: OPENING_CENTS, holds: BTreeMap::new(), n_events: 0, chain: 0 }
    }
}

impl Account {
    /// Applies the posting that has this offset.
    pub(super) fn apply(&mut self, offset: u64, posting: Posting) -> Effect {
        let Posting { transfer, action, .. } = posting;
        let credit =
            |account, cents| Posting { account, transfer, action: Action::Credit { cents } };
        self.link(2 * offset + 1);
        match action {
            Action::Debit { to, cents } if cents <= self.cents => {
                self.cents -= cents;
                Effect::Debited { credit: credit(to, cents) }
            }
            Action::Hold { to, cents, sent_ms, for_ms }
                if cents <= self.cents && self.holds.len() < HOLDS_MAX =>
            {
                self.cents -= cents;
                self.holds.insert(transfer, Hold { to, cents, earliest_ms: sent_ms + for_ms });
                Effect::Held { for_ms }
            }
            Action::Debit { .. } | Action::Hold { .. } => Effect::Declined,
            Action::Capture => match self.holds.remove(&transfer) {
                Some(Hold { to, cents, .. }) => Effect::Captured { credit: credit(to, cents) },
                None => Effect::Declined,
            },
            Action::Credit { cents } | Action::Refund { cents, .. } => {
                self.cents += cents;
                Effect::Credited
            }
        }
    }

    /// Applies the timer of a hold, and returns the refund. A timer without a hold gets an empty refund, so that
    /// the audit learns of it.
    pub(super) fn expire(&mut self, account: u32, transfer: u64, expiry: Expiry) -> Posting {
        self.link(2 * transfer + 2);
        let cents = self.holds.remove(&transfer).map_or(0, |hold| hold.cents);
        Posting { account, transfer, action: Action::Refund { cents, expiry } }
    }

    /// The balance and the money of all holds.
    pub(super) fn total_cents(&self) -> i64 {
        self.cents + self.holds.values().map(|hold| hold.cents).sum::<i64>()
    }

    fn link(&mut self, event: u64) {
        self.n_events += 1;
        self.chain = (self.chain * CHAIN_FACTOR + event) % CHAIN_MODULUS;
    }
}
