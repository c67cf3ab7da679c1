//! An auction site: a history for each lot, its watchers, and a leaderboard by bidder.
#![expect(clippy::unwrap_used, reason = "a test's helper may panic")]

mod history;
mod key_by;
mod watch;

use std::time::SystemTime;

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_types::name::GroupName;

#[derive(Event, Serialize, Deserialize, Clone)]
#[event(topic = "bids", type = "bid.placed.v1", key = lot, reply = bool)]
struct Bid {
    lot: String,
    bidder: String,
    cents: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bids", type = "lot.withdrawn.v1", key = lot)]
struct Withdraw {
    lot: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "sales", type = "lot.sold.v1", key = lot)]
struct Sold {
    lot: String,
    bidder: Option<String>,
    cents: u64,
}

#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
struct Raised {
    bidder: String,
    cents: u64,
}

#[derive(Default, Serialize, Deserialize, Debug, PartialEq)]
struct Lot {
    highest: Option<Raised>,
    ends_at: Option<SystemTime>,
}

const BIDS: History<Raised> = History::new();

/// A lot closes a minute after its last accepted bid.
struct Auctions {
    bids: History<Raised>,
}

impl Service for Auctions {
    const NAME: &'static str = "auctions";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::bid).on(Self::withdraw).on(Self::close)
    }
}

impl Stateful for Auctions {
    type State = Lot;
}

impl Auctions {
    async fn bid(&mut self, lot: &mut Lot, bid: Bid, cx: &mut StateCx) -> Handled<bool> {
        let placed_at = cx.stored_at().await?;
        let is_late = lot.ends_at.is_some_and(|end| placed_at > end);
        if is_late || lot.highest.as_ref().is_some_and(|highest| bid.cents <= highest.cents) {
            return Ok(false);
        }
        cx.append(self.bids, lot.highest.insert(Raised { bidder: bid.bidder, cents: bid.cents }));
        cx.set_timer_at("close", *lot.ends_at.insert(placed_at + 1.mins()));
        Ok(true)
    }

    async fn withdraw(&mut self, _: &mut Lot, _: Withdraw, cx: &mut StateCx) -> Handled {
        cx.delete_state();
        Ok(())
    }

    async fn close(&mut self, lot: &mut Lot, timer: Timer, cx: &mut StateCx) -> Handled {
        if let Some(Raised { bidder, cents }) = lot.highest.clone() {
            cx.emit(Sold { lot: timer.key().to_owned(), bidder: Some(bidder), cents });
        }
        Ok(())
    }
}

/// The cents that each bidder has spent.
struct Bidders;

impl Service for Bidders {
    const NAME: &'static str = "bidders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sold.key_by(|sale: &Sold| sale.bidder.clone()))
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

fn auctions(bids: History<Raised>) -> TestNodeBuilder {
    TestNode::builder().service(move || Auctions { bids })
}

fn bid(lot: &str, cents: u64) -> Bid {
    Bid { lot: lot.to_owned(), bidder: format!("bidder-{}", cents % 3), cents }
}

/// Publishes bids as one batch, and waits until they are handled.
async fn raise(publisher: &Publisher, lot: &str, cents: impl IntoIterator<Item = u64>) {
    let bids: Vec<_> = cents.into_iter().map(|cents| bid(lot, cents)).collect();
    let published = publisher.publish_all(&bids).await.unwrap();
    publisher.wait_for(Auctions::NAME, published.last().unwrap(), 1.mins()).await.unwrap();
}

fn price(lot: Option<Lot>) -> Option<u64> {
    Some(lot?.highest?.cents)
}

fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}
