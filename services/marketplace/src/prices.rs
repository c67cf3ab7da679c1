//! A copy of the changed prices in each process, from which the carts read.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use tidings::prelude::*;

use crate::events::{Line, PriceChanged};

/// The last change of each product. All clones share one copy.
#[derive(Clone, Debug, Default)]
pub struct Prices(Arc<RwLock<HashMap<String, PriceChanged>>>);

impl Prices {
    /// Gives these lines the prices of one moment, unless the customer has seen a newer price.
    pub fn update(&self, lines: &mut [Line]) {
        let prices = self.0.read().unwrap_or_else(PoisonError::into_inner);
        for line in lines {
            if let Some(price) = prices.get(&line.sku).filter(|it| it.version > line.version) {
                line.cents = price.cents;
                line.version = price.version;
            }
        }
    }
}

/// The service that fills the copy. A new process gets no checkouts until it has read all changes.
#[derive(Debug)]
pub struct PriceCopy {
    pub prices: Prices,
}

impl Service for PriceCopy {
    const GROUP: &'static str = "price-copy";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::changed)
    }
}

impl PriceCopy {
    async fn changed(&mut self, event: PriceChanged, _: &mut Cx) -> Handled {
        let mut prices = self.prices.0.write().unwrap_or_else(PoisonError::into_inner);
        prices.insert(event.sku.clone(), event);
        Ok(())
    }
}
