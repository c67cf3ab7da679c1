//! A read model in a redb file. Each event is applied once, even if it is delivered twice.
//!
//! Run it with `cargo run -p tidings -F examples --example projection`. It uses the feature `projection`.

use tidings::prelude::*;
use tidings::redb::{ReadableTable, TableDefinition};
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.paid.v1", key = customer)]
struct OrderPaid {
    customer: String,
    cents: u64,
}

const REVENUE: TableDefinition<&str, u64> = TableDefinition::new("revenue");

struct Revenue(Projection);

impl Service for Revenue {
    const NAME: &'static str = "revenue";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // Each process has its own file, so each one must receive every event.
        plan.broadcast().workers(1).on(Self::order_paid)
    }
}

impl Revenue {
    async fn order_paid(&mut self, batch: Batch<OrderPaid>, _: &mut BatchCx) -> Handled {
        let write = self.0.apply(batch, |tables, new_orders| {
            let mut revenue = tables.open_table(REVENUE)?;
            for OrderPaid { customer, cents } in new_orders.into_iter().map(|item| item.event) {
                let before = revenue.get(customer.as_str())?.map_or(0, |row| row.value());
                revenue.insert(customer.as_str(), before + cents)?;
            }
            Ok(())
        });
        write.await
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?; // on a real node: node.services_dir()
    let projection = Projection::at(dir.path().join("revenue.redb")).table(REVENUE);
    let for_worker = projection.clone();
    let node = TestNode::start(move || Revenue(for_worker.clone())).await;
    for cents in [250, 1_000] {
        node.publish(OrderPaid { customer: "ada".to_owned(), cents }).await;
    }

    node.wait_until_settled("revenue").await;
    let ada = projection
        .read(|tables| Ok(tables.open_table(REVENUE)?.get("ada")?.map(|row| row.value())))?;
    assert_eq!(ada, Some(1_250));
    Ok(())
}
