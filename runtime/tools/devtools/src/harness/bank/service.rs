//! The stateful service that keeps the accounts, and the route that reads them.

use std::time::{Duration, SystemTime};

use tidings::axum::extract::State;
use tidings::axum::http::StatusCode;
use tidings::axum::routing::post;
use tidings::axum::{Json, Router};
use tidings::prelude::{Cx, Event, Failure, FailureExt, Handled, HandlerExt, Node, Plan};
use tidings::prelude::{Publisher, Retry, Service, StateCx, Stateful, Timer, Units};
use tidings_types::seam::millis;
use tokio::task::JoinSet;

use crate::harness::bank::account::{Account, Effect, Expiry, Posting, Receipt};
use crate::harness::bank::books::wall_ms;

/// The group of the service.
pub const GROUP: &str = "verify-bank";
/// The topic that it reads, and to which it emits.
pub const TOPIC: &str = Posting::TOPIC;
/// One event in this many fails at first, after its handler has made all changes.
const FAIL_EVERY: u64 = 101;

/// Adds the service to a node or an instance.
pub fn add_service(node: Node, has_receipts: bool) -> Node {
    node.service(move || Bank { has_receipts })
}

/// Adds `POST /accounts`, which takes a list of numbers, and answers from the store of this node.
pub fn add_route(node: Node) -> Node {
    node.routes(|publisher| Router::new().route("/accounts", post(accounts)).with_state(publisher))
}

async fn accounts(
    State(publisher): State<Publisher>,
    Json(numbers): Json<Vec<u32>>,
) -> Result<Json<Vec<Account>>, (StatusCode, String)> {
    let read = |number| {
        let publisher = publisher.clone();
        async move { (number, publisher.state::<Bank>(number).await) }
    };
    let mut found = numbers.into_iter().map(read).collect::<JoinSet<_>>().join_all().await;
    found.sort_by_key(|(number, _)| *number);
    let found = found.into_iter().map(|(_, state)| state.map(Option::unwrap_or_default));
    let found = found.collect::<Result<_, _>>();
    found.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

struct Bank {
    /// Whether each call emits a [`Receipt`], which the audit of cells needs.
    has_receipts: bool,
}

impl Service for Bank {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(20.millis()..=200.millis());
        plan.on(Self::posting.retry(retry)).on(Self::timer.retry(retry))
    }
}

impl Stateful for Bank {
    type State = Account;
}

impl Bank {
    async fn posting(
        &mut self,
        account: &mut Account,
        posting: Posting,
        cx: &mut StateCx,
    ) -> Handled {
        let timer = posting.transfer.to_string();
        let n_before = account.n_events;
        let effect = account.apply(cx.offset().get(), posting);
        match effect {
            Effect::Credited | Effect::Declined => {}
            Effect::Debited { credit } => cx.emit(credit),
            Effect::Held { for_ms } => cx.set_timer(timer, Duration::from_millis(for_ms)),
            Effect::Captured { credit } => {
                cx.cancel_timer(timer);
                cx.emit(credit);
            }
        }
        self.emit_receipt(cx, posting.account, n_before, Some(posting), effect.credit());
        fail_sometimes(cx)
    }

    async fn timer(&mut self, account: &mut Account, timer: Timer, cx: &mut Cx) -> Handled {
        let ms = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, millis);
        let due_ms = ms(timer.due());
        let handled_ms = ms(cx.now());
        let expiry = Expiry { n_before: account.n_events, due_ms, handled_ms };
        let number = timer.key().parse::<u32>();
        let transfer = timer.name().parse::<u64>();
        let refund = account.expire(number.fatal()?, transfer.fatal()?, expiry);
        cx.emit(refund);
        self.emit_receipt(cx, refund.account, expiry.n_before, None, Some(refund));
        fail_sometimes(cx)
    }

    fn emit_receipt(
        &self,
        cx: &mut Cx,
        account: u32,
        n_before: u64,
        posting: Option<Posting>,
        emitted: Option<Posting>,
    ) {
        if self.has_receipts {
            let offset = cx.offset().get();
            cx.emit(Receipt { account, n_before, offset, posting, emitted, handled_ms: wall_ms() });
        }
    }
}

/// Fails the first attempt of some events. A failed call must leave neither state nor timers nor events behind.
fn fail_sometimes(cx: &Cx) -> Handled {
    let fails = cx.attempt() == 1 && cx.offset().get().is_multiple_of(FAIL_EVERY);
    if fails { Err(Failure::retryable("failed on purpose")) } else { Ok(()) }
}
