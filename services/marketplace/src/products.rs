//! The catalog, with one key for each product.

use std::mem;

use tidings::prelude::*;

use crate::events::{DeleteRequested, PriceChanged, PriceRequested, ProductDeleted, ProductListed};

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
    const GROUP: &'static str = "products";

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
    ) -> Handled<u32> {
        let PriceRequested { sku, cents } = request;
        product.cents = cents;
        product.version += 1;
        cx.emit(PriceChanged { seller: product.seller, sku, cents, version: product.version });
        Ok(product.version)
    }

    async fn delete(
        &mut self,
        product: &mut Product,
        request: DeleteRequested,
        cx: &mut Cx,
    ) -> Handled<bool> {
        cx.emit(ProductDeleted { sku: request.sku });
        Ok(mem::take(&mut product.is_active))
    }
}
