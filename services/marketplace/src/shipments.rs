//! The shipments, with one key for each order. Each seller of a paid order sends one parcel.

use tidings::prelude::*;

use crate::events::{
    CustomerServed, ParcelDelivered, ParcelsReady, PaymentEnded, SellerOrderChanged,
    SellerOrderClosed, ShipmentChanged, Status, by_seller, total_cents,
};

/// The number of depots. Each customer belongs to one of them.
pub const DEPOTS: u32 = 8;

/// The parcels of one order.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Shipment {
    pub customer: u32,
    pub open: Vec<Parcel>,
    /// The sellers whose parcels have arrived.
    pub delivered: Vec<u32>,
}

/// The goods of one seller, with their value.
#[derive(Serialize, Deserialize, Debug)]
pub struct Parcel {
    pub seller: u32,
    pub cents: u64,
}

/// The service that follows the parcels.
#[derive(Debug)]
pub struct Shipments;

impl Service for Shipments {
    const NAME: &'static str = "shipments";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::payment_ended).on(Self::delivered)
    }
}

impl Stateful for Shipments {
    type State = Shipment;
}

impl Shipments {
    async fn payment_ended(
        &mut self,
        shipment: &mut Shipment,
        event: PaymentEnded,
        cx: &mut Cx,
    ) -> Handled {
        let PaymentEnded { order, customer, lines, is_paid } = event;
        if !is_paid {
            return Ok(());
        }
        let status = Status::Shipped;
        shipment.customer = customer;
        for (seller, lines) in by_seller(&lines) {
            shipment.open.push(Parcel { seller, cents: total_cents(&lines) });
            cx.emit(SellerOrderChanged { seller, order: order.clone(), status, lines });
        }
        let sellers = shipment.open.iter().map(|parcel| parcel.seller).collect();
        cx.emit(ParcelsReady { shard: customer % DEPOTS, order: order.clone(), sellers });
        cx.emit(ShipmentChanged { order, status });
        Ok(())
    }

    async fn delivered(
        &mut self,
        shipment: &mut Shipment,
        event: ParcelDelivered,
        cx: &mut Cx,
    ) -> Handled {
        let ParcelDelivered { order, seller } = event;
        let idx = shipment.open.iter().position(|parcel| parcel.seller == seller);
        let parcel = shipment.open.remove(idx.ok_or("this parcel is not on its way").fatal()?);
        shipment.delivered.push(seller);
        if shipment.delivered.len() == 1 {
            cx.emit(ShipmentChanged { order: order.clone(), status: Status::InTransit });
        }
        if shipment.open.is_empty() {
            cx.emit(ShipmentChanged { order: order.clone(), status: Status::Delivered });
        }
        cx.emit(SellerOrderClosed { seller, order, cents: parcel.cents, is_delivered: true });
        cx.emit(CustomerServed { customer: shipment.customer });
        Ok(())
    }
}
