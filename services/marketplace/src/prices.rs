//! The price lists, with one key for each seller. Carts read them, and so get the prices of a seller at one moment.
//!
//! A read model in each process would be cheaper to read. But it falls behind while the broker between cells is down,
//! and no order may have a price that was replaced two seconds ago.

use std::collections::BTreeMap;

use tidings::prelude::*;

use crate::events::{Line, PriceChanged, by_seller};

/// The last change of each product.
const CHANGED: Map<String, Price> = Map::new("changed");

#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
struct Price {
    cents: u64,
    version: u32,
}

/// The service that collects the changes of each seller, and confirms them.
#[derive(Debug)]
pub struct PriceLists;

impl Service for PriceLists {
    const NAME: &'static str = "price-lists";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::changed)
    }
}

impl Stateful for PriceLists {
    /// The number of changes.
    type State = u64;
}

impl PriceLists {
    /// A seller learns of its change only from here, so its next change cannot overtake this one.
    async fn changed(
        &mut self,
        n_changes: &mut u64,
        event: PriceChanged,
        cx: &mut StateCx,
    ) -> Handled {
        let PriceChanged { sku, cents, version, ticket, .. } = event;
        let mut changed = cx.map(CHANGED);
        if changed.get(&sku).await?.is_none_or(|known| known.version < version) {
            changed.insert(sku, &Price { cents, version });
        }
        *n_changes += 1;
        cx.reply_to(ticket, version);
        Ok(())
    }
}

/// Gives these lines their current prices, unless the customer has seen a newer price.
///
/// # Errors
/// If the list of a seller cannot be read.
pub async fn update(lines: &mut [Line], publisher: Publisher) -> Result<(), StateError> {
    let mut prices = BTreeMap::new();
    for seller in by_seller(lines).into_keys() {
        let list = publisher.key::<PriceLists>(seller).map(CHANGED);
        let (_, changed) = list.range(..).with_state().await?;
        prices.extend(changed);
    }
    for line in lines {
        if let Some(price) = prices.get(&line.sku).filter(|it| it.version > line.version) {
            line.cents = price.cents;
            line.version = price.version;
        }
    }
    Ok(())
}
