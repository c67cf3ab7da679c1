//! The sellers, with one key for each. The totals of a seller are its state, and its open orders are a map.
//!
//! Three services send these events. One cluster keeps them in order. Cells keep only the order of each sender, and the
//! sender changes when an order moves to another cell. So the handlers give the same result for any order of events.

use tidings::prelude::*;

use crate::events::{Line, SellerOrderChanged, SellerOrderClosed, Status, total_cents};

/// The open orders of a seller, by their ids.
pub const OPEN: Map<String, OpenOrder> = Map::new("open");
/// Whether each closed order was delivered. Its earlier events may still come.
const CLOSED: Map<String, bool> = Map::new("closed");

/// The part of an order that one seller has yet to deliver.
#[derive(Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct OpenOrder {
    pub status: Status,
    pub lines: Vec<Line>,
}

/// The state of one seller. It is committed together with the entries of [`OPEN`], so it always fits them.
#[derive(Serialize, Deserialize, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub n_open: u64,
    pub open_cents: u64,
    pub delivered_cents: u64,
}

/// The service behind the dashboards of the sellers.
#[derive(Debug)]
pub struct Sellers;

impl Service for Sellers {
    const NAME: &'static str = "sellers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::changed).on(Self::closed)
    }
}

impl Stateful for Sellers {
    type State = Totals;
}

impl Sellers {
    async fn changed(
        &mut self,
        totals: &mut Totals,
        event: SellerOrderChanged,
        cx: &mut StateCx,
    ) -> Handled {
        let SellerOrderChanged { order, status, lines, .. } = event;
        let mut open = cx.map(OPEN);
        match open.get(&order).await? {
            Some(known) if known.status >= status => return Ok(()),
            Some(_) => {}
            None => {
                if cx.map(CLOSED).get(&order).await?.is_some() {
                    return Ok(());
                }
                totals.n_open += 1;
                totals.open_cents += total_cents(&lines);
            }
        }
        open.insert(order, &OpenOrder { status, lines });
        Ok(())
    }

    async fn closed(
        &mut self,
        totals: &mut Totals,
        event: SellerOrderClosed,
        cx: &mut StateCx,
    ) -> Handled {
        let mut open = cx.map(OPEN);
        if open.get(&event.order).await?.is_some() {
            totals.n_open -= 1;
            totals.open_cents -= event.cents;
            open.remove(&event.order);
        }
        if event.is_delivered {
            totals.delivered_cents += event.cents;
        }
        cx.map(CLOSED).insert(event.order, &event.is_delivered);
        Ok(())
    }
}
