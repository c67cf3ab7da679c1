//! The catalog, with one key for each product.

use std::mem;

use tidings::prelude::*;

use crate::events::{DeleteRequested, PriceChanged, PriceRequested, ProductListed};
use crate::prices::PriceLists;

/// The state of one product.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Product {
    pub seller: u32,
    pub cents: u64,
    pub version: u32,
    pub is_active: bool,
}

/// The service that owns the prices.
#[derive(Debug)]
pub struct Products;

impl Service for Products {
    const NAME: &'static str = "products";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::listed).on(Self::change_price).on(Self::delete)
    }
}

impl Stateful for Products {
    type State = Product;
}

impl Products {
    async fn listed(&mut self, product: &mut Product, event: ProductListed, _: &mut Cx) -> Handled {
        product.seller = event.seller;
        product.cents = event.cents;
        product.is_active = true;
        Ok(())
    }

    async fn change_price(
        &mut self,
        product: &mut Product,
        request: PriceRequested,
        cx: &mut Cx,
    ) -> Handled<Ticket<u32>> {
        let PriceRequested { sku, cents } = request;
        product.cents = cents;
        product.version += 1;
        let Product { seller, version, .. } = *product;
        let ticket = cx.ticket_for([PriceLists::NAME], 1.hours());
        cx.emit(PriceChanged { seller, sku, cents, version, ticket });
        Ok(ticket)
    }

    /// The stock gets the same request, so after this reply no reservation can overtake it.
    async fn delete(
        &mut self,
        product: &mut Product,
        _: DeleteRequested,
        _: &mut Cx,
    ) -> Handled<bool> {
        Ok(mem::take(&mut product.is_active))
    }
}
