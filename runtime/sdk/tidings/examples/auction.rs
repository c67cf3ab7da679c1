//! A live auction: an actor for each lot with a history of its bids, updates for browsers, and a leaderboard.
//!
//! ```text
//! cargo run -p tidings -F examples --example auction
//! curl -N localhost:7270/lots/vase/live
//! curl localhost:7270/bids --json '{"lot": "vase", "bidder": "ada", "cents": 500}'
//! tidings state ls bidders
//! ```

use std::time::{Duration, SystemTime};

use tidings::axum::extract::{Path, State};
use tidings::axum::http::{HeaderMap, StatusCode};
use tidings::axum::response::IntoResponse;
use tidings::axum::routing::{get, post};
use tidings::axum::{Json, Router};
use tidings::prelude::*;

/// A lot opens with its first bid, and is sold when its highest bid has stood for this long.
const GOING_TIME: Duration = Duration::from_secs(60);

const BIDS: History<Bid> = History::new().keep(1_000);

/// Its reply says whether it is now the highest bid.
#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "bids", type = "auction.bid.v1", key = lot, reply = bool)]
struct Bid {
    lot: String,
    bidder: String,
    cents: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "sales", type = "auction.sold.v1", key = lot)]
struct Sold {
    lot: String,
    bidder: String,
    cents: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Lot {
    highest: Option<Bid>,
    ends_at: Option<SystemTime>,
    is_sold: bool,
}

struct Auctions;

impl Service for Auctions {
    const NAME: &'static str = "auctions";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::bid).on(Self::close)
    }
}

impl Stateful for Auctions {
    type State = Lot;
}

impl Auctions {
    async fn bid(&mut self, lot: &mut Lot, bid: Bid, cx: &mut StateCx) -> Handled<bool> {
        // Unlike the current time, this is still right if the bid has waited through an outage.
        let placed_at = cx.stored_at().await?;
        let is_late = lot.is_sold || lot.ends_at.is_some_and(|end| placed_at >= end);
        if is_late || lot.highest.as_ref().is_some_and(|highest| bid.cents <= highest.cents) {
            return Ok(false);
        }
        let ends_at = placed_at + GOING_TIME;
        cx.append(BIDS, &bid);
        cx.set_timer_at("close", ends_at);
        *lot = Lot { highest: Some(bid), ends_at: Some(ends_at), is_sold: false };
        Ok(true)
    }

    async fn close(&mut self, lot: &mut Lot, _: Timer, cx: &mut Cx) -> Handled {
        lot.is_sold = true;
        if let Some(Bid { lot, bidder, cents }) = lot.highest.clone() {
            cx.emit(Sold { lot, bidder, cents });
        }
        Ok(())
    }
}

/// The cents that each bidder has spent.
struct Bidders;

impl Service for Bidders {
    const NAME: &'static str = "bidders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sold.key_by(|sale: &Sold| Some(sale.bidder.clone())))
    }
}

impl Stateful for Bidders {
    type State = u64;
}

impl Bidders {
    async fn sold(&mut self, spent: &mut u64, sale: Sold, _: &mut Cx) -> Handled {
        *spent += sale.cents;
        Ok(())
    }
}

async fn place(
    State(publisher): State<Publisher>,
    Json(bid): Json<Bid>,
) -> Result<Json<bool>, StatusCode> {
    let is_highest = publisher.ask(Auctions::NAME, &bid, 5.secs()).await;
    is_highest.map(Json).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

async fn live(
    State(publisher): State<Publisher>,
    Path(lot): Path<String>,
    headers: HeaderMap,
) -> impl IntoResponse {
    publisher.key::<Auctions>(lot).history(BIDS).watch().resume(&headers)
}

#[tokio::main]
async fn main() -> tidings::Result<()> {
    let routes = |publisher| {
        Router::new()
            .route("/bids", post(place))
            .route("/lots/{lot}/live", get(live))
            .with_state(publisher)
    };
    Node::from_env()?.service(|| Auctions).service(|| Bidders).routes(routes).run().await
}
