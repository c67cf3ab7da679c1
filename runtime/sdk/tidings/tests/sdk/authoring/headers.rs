//! Headers must reach handlers, and the chosen ones must pass on to emitted events.

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "invoices", type = "invoice.sent.v1", key = id)]
struct Invoiced {
    id: String,
}

/// Emits an invoice for each order, and notes the headers of each invoice.
struct Billing(Notes);

impl Service for Billing {
    const NAME: &'static str = "billing";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed).on(Self::invoiced).propagate("tenant")
    }
}

impl Billing {
    async fn placed(&mut self, Placed { id }: Placed, cx: &mut Cx) -> Handled {
        match cx.header("SET").and_then(|header| header.split_once('=')) {
            Some((name, value)) => cx.emit(Invoiced { id }.with_header(name, value)),
            None => cx.emit(Invoiced { id }),
        }
        Ok(())
    }

    async fn invoiced(&mut self, invoices: Batch<Invoiced>, _: &mut BatchCx) -> Handled {
        for invoice in &invoices {
            assert!(invoice.header("causationid").is_some());
            let headers = invoice.headers().filter(|(name, _)| *name != "causationid");
            let headers: Vec<_> = headers.map(|(name, value)| format!("{name}={value}")).collect();
            self.0.add(headers.join(" "));
        }
        Ok(())
    }
}

async fn start() -> (TestNode, Notes) {
    let notes = Notes::default();
    let shared = notes.clone();
    (TestNode::start(move || Billing(shared.clone())).await, notes)
}

#[tokio::test(start_paused = true)]
async fn trace_context_and_listed_headers_pass_on_and_no_others() {
    let (node, notes) = start().await;
    let order = placed("1").with_header("Traceparent", "00-1").with_header("authorization", "x");
    node.publish(order.with_header("tenant", "acme").with_header("correlationid", "c")).await;
    node.wait_until_settled("billing").await;
    assert_eq!(notes.all(), ["source=billing Traceparent=00-1 tenant=acme correlationid=c"]);
}

#[tokio::test(start_paused = true)]
async fn a_header_of_the_emitted_event_replaces_the_inherited_one() {
    let (node, notes) = start().await;
    node.publish(placed("1").with_header("Tenant", "acme").with_header("set", "tenant=own")).await;
    node.wait_until_settled("billing").await;
    assert_eq!(notes.all(), ["source=billing tenant=own"]);
}

/// The buffers of one event are used again for the next one.
#[tokio::test(start_paused = true)]
async fn an_event_does_not_get_the_headers_of_the_previous_one() {
    let (node, notes) = start().await;
    node.publish(placed("1").with_header("tenant", "acme")).await;
    node.publish(placed("1")).await;
    node.wait_until_settled("billing").await;
    assert_eq!(notes.all(), ["source=billing tenant=acme", "source=billing"]);
}

#[tokio::test(start_paused = true)]
async fn bad_headers_are_refused_with_their_reason() {
    let (node, notes) = start().await;
    let large = placed("1").with_header("note", "x".repeat(16 << 10));
    let error = node.publisher().publish(&large).await.unwrap_err();
    assert_eq!(error.retry(), tidings::RetryClass::Never, "{error}");
    assert!(error.to_string().contains("headers"), "{error}");

    node.publish(placed("2").with_header("set", "source=forged")).await;
    node.wait_until_settled("billing").await;
    let dead_letters = node.dead_letters().await;
    assert!(dead_letters[0].message.contains("the header source is set by tidings"));
    assert_eq!(notes.all(), [""; 0]);
}
