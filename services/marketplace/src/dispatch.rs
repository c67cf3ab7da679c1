//! The depots, with one key for each. A round of deliveries takes the oldest parcel of ten sellers.

use tidings::prelude::*;

use crate::events::{DeliveryRequested, ParcelDelivered, ParcelsReady};

/// The order of each waiting parcel, by its seller and the number of its arrival.
const WAITING: Map<(u32, u64), String> = Map::new("waiting");
const ROUND_PARCELS_MAX: usize = 10;
const PAGE_PARCELS: usize = 50;

/// The state of one depot. Its parcels are in a map, so any number of them can wait.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Depot {
    n_arrivals: u64,
    /// The sellers take turns, and the next round begins with this one.
    next_seller: u32,
}

/// The service that decides which parcels leave.
#[derive(Debug)]
pub struct Dispatch;

impl Service for Dispatch {
    const NAME: &'static str = "dispatch";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::ready).on(Self::deliver)
    }
}

impl Stateful for Dispatch {
    type State = Depot;
}

impl Dispatch {
    async fn ready(&mut self, depot: &mut Depot, event: ParcelsReady, cx: &mut StateCx) -> Handled {
        depot.n_arrivals += 1;
        let mut waiting = cx.map(WAITING);
        for seller in event.sellers {
            waiting.insert((seller, depot.n_arrivals), &event.order);
        }
        Ok(())
    }

    /// Each page begins after the last seller, so a round never reads through the backlog of a large seller.
    async fn deliver(
        &mut self,
        depot: &mut Depot,
        _: DeliveryRequested,
        cx: &mut StateCx,
    ) -> Handled<Vec<(String, u32)>> {
        let mut waiting = cx.map(WAITING);
        let mut parcels = Vec::new();
        loop {
            let mut page = waiting.range((depot.next_seller, 0_u64)..).limit(PAGE_PARCELS).await?;
            let is_last_page = page.len() < PAGE_PARCELS;
            page.dedup_by_key(|((seller, _), _)| *seller);
            for ((seller, arrival), order) in page {
                waiting.remove((seller, arrival));
                cx.emit(ParcelDelivered { order: order.clone(), seller });
                parcels.push((order, seller));
                depot.next_seller = seller.saturating_add(1);
                if parcels.len() == ROUND_PARCELS_MAX {
                    return Ok(parcels);
                }
            }
            if is_last_page {
                depot.next_seller = 0;
                return Ok(parcels);
            }
        }
    }
}
