//! Many workers for slow handlers, with limits for the whole service and for each tenant.
//!
//! Run it with `cargo run -p tidings -F examples --example limits`.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "webhooks", type = "webhook.due.v2", key = endpoint)]
struct WebhookDue {
    /// The tenant and its endpoint, such as `acme:17`.
    endpoint: String,
}

/// Each worker has its own value. So all of them share the log of calls, as they would an HTTP client.
#[derive(Clone, Default)]
struct Webhooks {
    calls: Arc<Mutex<Vec<(String, SystemTime)>>>,
}

impl Service for Webhooks {
    const NAME: &'static str = "webhooks";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(256)
            .on(Self::webhook_due.wait_limit(6.hours())) // for `retry_in`
            .ignore("webhook.due.v1") // an earlier version of the service handled it
            .limit(Limit::concurrency(200).per_second(500)) // across all processes
            .limit_per_key_prefix(':', Limit::per_second(10))
    }
}

impl Webhooks {
    async fn webhook_due(&mut self, due: WebhookDue, cx: &mut Cx) -> Handled {
        self.calls.lock().expect("no handler panics").push((due.endpoint, cx.now()));
        sleep(200.millis()).await; // the request
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), PublishError> {
    let webhooks = Webhooks::default();
    let calls = Arc::clone(&webhooks.calls);
    let node = TestNode::start(move || webhooks.clone()).await;
    let flood = (0..100).map(|number| WebhookDue { endpoint: format!("acme:{number}") });
    node.publisher().publish_all(&flood.collect::<Vec<_>>()).await?;
    node.publish(WebhookDue { endpoint: "initech:1".to_owned() }).await;

    node.wait_until_settled("webhooks").await;
    let calls = calls.lock().expect("no handler panics");
    let (_, began) = *calls.first().expect("there were calls");
    let waited = |tenant: &str| {
        let of_tenant = calls.iter().filter(|(endpoint, _)| endpoint.starts_with(tenant));
        let last = of_tenant.map(|(_, at)| *at).max().expect("the tenant was called");
        last.duration_since(began).unwrap_or_default()
    };
    assert!(waited("acme") > 8.secs(), "the flood is spread over about ten seconds");
    assert!(waited("initech") < 1.secs(), "the other tenant does not wait for it");
    Ok(())
}
