//! A service whose keys and tenants wait, and whose new version handles one more type.

use std::time::Duration;

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.booked.v1", key = parcel)]
struct Booked {
    parcel: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.rerouted.v1", key = parcel)]
struct Rerouted {
    parcel: String,
}

pub(crate) struct Dispatch;

impl Service for Dispatch {
    const NAME: &'static str = "dispatch";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.workers(200).limit_per_key_prefix(':', Limit::concurrency(20));
        let plan = plan.on(Self::booked.timeout(Duration::from_secs(3_600)));
        if std::env::var_os("PARCELS_NEW_VERSION").is_some() {
            plan.on(Self::rerouted)
        } else {
            plan
        }
    }
}

impl Dispatch {
    async fn booked(&mut self, Booked { parcel }: Booked, _: &mut Cx) -> Handled {
        match parcel.split(':').next() {
            Some("slow") => std::future::pending().await,
            Some("later") => Err(Failure::retryable_in(Duration::from_secs(600), "not yet")),
            _ => Ok(()),
        }
    }

    async fn rerouted(&mut self, _: Rerouted, _: &mut Cx) -> Handled {
        Ok(())
    }
}
