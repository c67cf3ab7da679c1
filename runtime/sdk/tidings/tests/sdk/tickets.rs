//! A ticket keeps its request open until one answer of a service that it names, or until its deadline.

use std::time::Duration;

use tidings::api::DeadLetterReason;
use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tokio::join;
use tokio::time::{Instant, sleep};

const WITHIN: Duration = Duration::from_secs(60);

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "carts", type = "cart.checkout.v1", key = customer, reply = u32)]
struct Checkout {
    customer: String,
    script: Script,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
enum Script {
    /// The cart replies at once.
    Now,
    /// The cart answers the ticket that it returns.
    Itself,
    /// The cart returns a ticket of no request.
    Void,
    /// The ticket waits for a [`Pay`] of the test.
    Wait,
    /// As `Wait`, with a ticket that names no other service.
    Private,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = customer)]
struct Placed {
    customer: String,
    ticket: Ticket<u32>,
}

/// Lets the payments answer a ticket with `cents`. They give up an event with 0 cents.
#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "payments", type = "payment.pay.v1", key = cents)]
struct Pay {
    ticket: Ticket<u32>,
    cents: u32,
}

#[derive(Event, Serialize, Deserialize, Debug, PartialEq)]
#[event(topic = "receipts", type = "payment.paid.v1", unordered)]
struct Paid {
    was_expired: bool,
}

struct Carts;

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::checkout)
    }
}

impl Carts {
    async fn checkout(&mut self, request: Checkout, cx: &mut Cx) -> Handled<Reply<u32>> {
        let ticket = match request.script {
            Script::Now => return Ok(Reply::Now(1)),
            Script::Void => Ticket::default(),
            Script::Itself | Script::Private => cx.ticket(WITHIN),
            Script::Wait => cx.ticket_for(["payments"], WITHIN),
        };
        if request.script == Script::Itself {
            cx.reply_to(ticket, 2);
        }
        cx.emit(Placed { customer: request.customer, ticket });
        Ok(Reply::Later(ticket))
    }
}

struct Payments;

impl Service for Payments {
    const NAME: &'static str = "payments";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.millis()..=1.millis()).attempts(2);
        plan.on(Self::pay.retry(retry)).on_dead_letter(Self::given_up)
    }
}

impl Payments {
    async fn pay(&mut self, Pay { ticket, cents }: Pay, cx: &mut Cx) -> Handled {
        let status = cx.reply_to(ticket, cents);
        cx.emit(Paid { was_expired: status == ReplyStatus::Expired });
        if cents == 0 { Err(Failure::fatal("no money")) } else { Ok(()) }
    }

    async fn given_up(&mut self, pay: Pay, _: &FinalError, cx: &mut Cx) -> Handled {
        cx.reply_to(pay.ticket, u32::MAX);
        Ok(())
    }
}

fn shop() -> TestNodeBuilder {
    TestNode::builder().service(|| Carts).service(|| Payments)
}

/// Asks with the name of the customer as the id.
async fn checkout(
    publisher: &Publisher,
    customer: &str,
    script: Script,
    timeout: Duration,
) -> Result<u32, AskError> {
    let request = Checkout { customer: customer.to_owned(), script }.with_id(customer);
    publisher.ask("carts", &request, timeout).await
}

/// Waits for the ticket of a customer.
async fn ticket_of(node: &TestNode, customer: &str) -> Ticket<u32> {
    for _ in 0..600 {
        if let Some(it) = node.published::<Placed>().await.iter().find(|it| it.customer == customer)
        {
            return it.ticket;
        }
        sleep(100.millis()).await;
    }
    panic!("{customer} has no ticket");
}

/// Asks, and lets the payments answer with these amounts, one after the other.
async fn paid(
    node: &TestNode,
    customer: &str,
    script: Script,
    amounts: &[u32],
) -> Result<u32, AskError> {
    let pay = async {
        let ticket = ticket_of(node, customer).await;
        for &cents in amounts {
            node.publish(Pay { ticket, cents }).await;
            node.wait_until_settled("payments").await;
        }
    };
    join!(checkout(node.publisher(), customer, script, 1.hours()), pay).0
}

#[tokio::test(start_paused = true)]
async fn the_first_answer_counts_also_for_a_repeat() {
    let node = shop().start().await;
    assert_eq!(paid(&node, "ann", Script::Wait, &[7, 8]).await, Ok(7));
    assert_eq!(checkout(node.publisher(), "ann", Script::Wait, 1.secs()).await, Ok(7));
    assert_eq!(node.published::<Placed>().await.len(), 1);
    assert_eq!(node.published::<Paid>().await.len(), 2);
    assert!(node.dead_letters().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_handler_chooses_between_now_and_later_and_returns_only_its_own_ticket() {
    let node = shop().start().await;
    assert_eq!(checkout(node.publisher(), "ann", Script::Now, 1.secs()).await, Ok(1));
    assert_eq!(checkout(node.publisher(), "bob", Script::Itself, 1.secs()).await, Ok(2));
    let error = checkout(node.publisher(), "cid", Script::Void, 1.secs()).await.unwrap_err();
    assert!(error.to_string().contains("does not belong to its request"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_reaction_answers_in_place_of_its_failed_handler() {
    let node = shop().start().await;
    assert_eq!(paid(&node, "ann", Script::Wait, &[0]).await, Ok(u32::MAX));
}

#[tokio::test(start_paused = true)]
async fn an_expired_ticket_ends_its_request_and_fails_no_handler() {
    let node = shop().start().await;
    let began = Instant::now();
    let asked = paid(&node, "ann", Script::Wait, &[]).await;
    assert!(matches!(asked, Err(AskError::Expired { .. })), "{asked:?}");
    assert!((WITHIN - 1.secs()..WITHIN + 10.secs()).contains(&began.elapsed()));

    node.publish(Pay { ticket: ticket_of(&node, "ann").await, cents: 7 }).await;
    node.wait_until_settled("payments").await;
    assert_eq!(node.published::<Paid>().await, [Paid { was_expired: true }]);
}

#[tokio::test(start_paused = true)]
async fn a_service_that_the_ticket_does_not_name_cannot_answer_even_in_a_reaction() {
    let node = shop().start().await;
    let asked = paid(&node, "ann", Script::Private, &[0, 7]).await;
    assert!(matches!(asked, Err(AskError::Expired { .. })), "{asked:?}");
    assert_eq!(node.dead_letters().await.len(), 1, "the payment of 0 cents has had its reaction");
    let paid = node.published::<Paid>().await;
    assert_eq!(paid, [Paid { was_expired: true }], "no attempt counted while the ticket was open");
}

#[tokio::test(start_paused = true)]
async fn a_forged_ticket_is_a_dead_letter_and_leaves_the_request_open() {
    let node = shop().start().await;
    let forge = async {
        let ticket = ticket_of(&node, "ann").await;
        let edited = ticket.to_string().replacen("t1.", "t1.A", 1);
        let payload = format!(r#"{{"ticket":"{edited}","cents":5}}"#);
        let event =
            RawEvent { event_type: Pay::TYPE, payload: payload.as_bytes(), ..RawEvent::default() };
        node.publisher().publish_raw(Pay::TOPIC, &event).await.unwrap();

        let real: tidings_types::ticket::Ticket = ticket.to_string().parse().unwrap();
        let of_other_cell = tidings_types::ticket::Ticket { cell: 2, ..real };
        let of_other_request = tidings_types::ticket::Ticket { identity: 1, ..real };
        for forged in [of_other_cell, of_other_request] {
            node.publish(Pay { ticket: forged.to_string().parse().unwrap(), cents: 6 }).await;
        }
        node.wait_until_settled("payments").await;
        node.publish(Pay { ticket, cents: 7 }).await;
    };
    assert_eq!(join!(checkout(node.publisher(), "ann", Script::Wait, WITHIN), forge).0, Ok(7));
    let dead = node.dead_letters().await;
    assert_eq!(dead.len(), 1, "{dead:?}");
    assert_eq!(dead[0].reason, DeadLetterReason::Undecodable);
    assert!(dead[0].message.contains("is not a ticket"), "{dead:?}");
}

#[tokio::test(start_paused = true)]
async fn without_a_caller_the_ticket_is_void_and_its_answer_does_nothing() {
    let node = shop().start().await;
    node.publish(Checkout { customer: "ann".to_owned(), script: Script::Wait }).await;
    let ticket = ticket_of(&node, "ann").await;
    assert!(ticket.is_void());
    node.publish(Pay { ticket, cents: 7 }).await;
    node.wait_until_settled("payments").await;
    assert_eq!(node.published::<Paid>().await, [Paid { was_expired: false }]);
}

#[tokio::test(start_paused = true)]
async fn an_open_ticket_survives_a_crash() {
    let node = shop().start().await;
    let asked = checkout(node.publisher(), "ann", Script::Wait, 1.secs()).await;
    assert!(matches!(asked, Err(AskError::Timeout { .. })), "{asked:?}");
    let node = shop().start_on(node.crash().await).await;
    assert_eq!(paid(&node, "ann", Script::Wait, &[7]).await, Ok(7));
    assert_eq!(node.published::<Placed>().await.len(), 1);
}

/// Puts off each request of a batch, and answers in batches.
struct Bulk;

impl Service for Bulk {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::checkout).on(Self::placed)
    }
}

impl Bulk {
    async fn checkout(
        &mut self,
        batch: Batch<Checkout>,
        cx: &mut BatchCx,
    ) -> Handled<Vec<Ticket<u32>>> {
        let mut tickets = Vec::new();
        for item in &batch {
            let ticket = cx.ticket(item.idx(), WITHIN);
            cx.emit(item.idx(), Placed { customer: item.event.customer.clone(), ticket });
            tickets.push(ticket);
        }
        Ok(tickets)
    }

    async fn placed(&mut self, batch: Batch<Placed>, cx: &mut BatchCx) -> Handled {
        for item in &batch {
            cx.reply_to(item.idx(), item.event.ticket, item.event.customer.parse::<u32>()?);
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn batches_of_an_instance_take_and_answer_tickets() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential = cluster.create_credential("carts", &["carts=carts,orders"], &["orders"]).await;
    let services = TestNode::builder().service(|| Bulk);
    let _instance = cluster.start_instance(&credential, services).await.unwrap();
    cluster.wait_until_settled("carts").await;
    let ask = |customer| checkout(cluster.node(2).publisher(), customer, Script::Wait, WITHIN);
    assert_eq!(join!(ask("1"), ask("2"), ask("3")), (Ok(1), Ok(2), Ok(3)));
}

/// HTTP publishers get their keys from the schema, which tidings finds out with a made-up event.
#[test]
fn the_schema_of_an_event_with_a_ticket_names_its_key() {
    let schema: serde_json::Value = serde_json::from_str(&Pay::schema().unwrap()).unwrap();
    assert_eq!(schema["properties"]["ticket"]["type"], "string");
    assert!(schema["x-key"].to_string().contains("/cents"), "{schema}");
}

/// By the clock of the node that asks, the ticket would have expired before its handler has started.
#[tokio::test(start_paused = true)]
async fn a_node_that_starts_with_a_wrong_clock_asks_with_the_agreed_time() {
    let mut cluster = shop().start_cluster(3).await;
    cluster.wait_until_settled("carts").await;
    let follower = cluster.leader().await % 3 + 1;
    cluster.node(follower).set_wall_clock(-3_600_000);
    cluster.stop(follower).await;
    cluster.restart(follower).await;
    let publisher = cluster.node(follower).publisher();
    assert_eq!(checkout(publisher, "ann", Script::Itself, WITHIN).await, Ok(2));
}
