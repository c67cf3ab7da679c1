//! The customers, with one key for each.

use tidings::prelude::*;

use crate::events::{CustomerCharged, CustomerServed};

/// The payments and parcels of one customer.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Customer {
    pub n_paid: u32,
    pub n_failed: u32,
    pub n_parcels: u32,
}

/// The service that counts them.
#[derive(Debug)]
pub struct Customers;

impl Service for Customers {
    const NAME: &'static str = "customers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::charged).on(Self::served)
    }
}

impl Stateful for Customers {
    type State = Customer;
}

impl Customers {
    async fn charged(
        &mut self,
        customer: &mut Customer,
        event: CustomerCharged,
        _: &mut Cx,
    ) -> Handled {
        if event.is_paid {
            customer.n_paid += 1;
        } else {
            customer.n_failed += 1;
        }
        Ok(())
    }

    async fn served(&mut self, customer: &mut Customer, _: CustomerServed, _: &mut Cx) -> Handled {
        customer.n_parcels += 1;
        Ok(())
    }
}
