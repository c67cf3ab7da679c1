//! Six typical workflows in Rust: a subscription, an approval, a saga, a fan-out, an agent and a race.

use std::time::Duration;

use tidings::prelude::*;

use super::{NAME, note};

// == subscription
struct Subscription;

impl Service for Subscription {
    const NAME: &'static str = "subscription";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::subscribe.receives::<Unsubscribe>().if_running(IfRunning::Skip))
            .on(Self::reprice)
    }
}

impl Stateful for Subscription {
    /// The price in cents, if it has changed.
    type State = Option<u64>;
}

impl Subscription {
    async fn subscribe(&mut self, start: Subscribe, wf: &mut Workflow) -> Handled {
        perform(wf, "welcome").await?;
        for month in 0..3 {
            let cancel = wf.receive::<Unsubscribe>(format!("cancel {month}"));
            if cancel.timeout(period(&start.key)).await?.is_some() {
                return perform(wf, "goodbye").await.map(drop);
            }
            let cents = wf.once(format!("price {month}"), |cx| Ok(*cx.state::<Self>()?)).await?;
            perform(wf, &format!("charge {month} {}", cents.unwrap_or(900))).await?;
        }
        perform(wf, "over").await.map(drop)
    }

    async fn reprice(&mut self, cents: &mut Option<u64>, event: Reprice, _: &mut Cx) -> Handled {
        *cents = Some(event.value);
        Ok(())
    }
}

// == approval
struct Approval;

impl Service for Approval {
    const NAME: &'static str = "approval";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::claim.receives::<Decide>().if_running(IfRunning::Skip))
    }
}

impl Approval {
    async fn claim(&mut self, claim: Claim, wf: &mut Workflow) -> Handled<String> {
        for n in 0..3 {
            perform(wf, &format!("mail {n}")).await?;
            let decision = wf.receive::<Decide>(format!("decision {n}"));
            if let Some(decision) = decision.timeout(period(&claim.key)).await? {
                return perform(wf, if decision.value { "pay" } else { "reject" }).await;
            }
        }
        perform(wf, "expire").await
    }
}

// == checkout
struct Checkout;

impl Service for Checkout {
    const NAME: &'static str = "checkout";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::buy)
    }
}

impl Checkout {
    async fn buy(&mut self, Buy { key }: Buy, wf: &mut Workflow) -> Handled<bool> {
        if wf.ask("reserve", "parts", Reserve { key: key.clone() }).await? {
            if wf.ask("pay", "parts", Pay { key: key.clone() }).await? {
                if wf.ask("ship", "parts", Ship { key: key.clone() }).await? {
                    return Ok(true);
                }
                wf.emit("refund", Undo { key: key.clone(), what: "refund".into() });
            }
            wf.emit("release", Undo { key, what: "release".into() });
        }
        Ok(false)
    }
}

// == fanout
struct Fanout;

impl Service for Fanout {
    const NAME: &'static str = "fanout";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::split)
    }
}

impl Fanout {
    async fn split(&mut self, job: Job, wf: &mut Workflow) -> Handled<String> {
        let children = (0..10).map(|n| Square { key: format!("{}/{n}", job.key), n });
        let squares = wf.ask_all("squares", "squares", children).await?;
        perform(wf, &format!("sum {}", squares.iter().sum::<u64>())).await
    }
}

// == agent
struct Agent;

impl Service for Agent {
    const NAME: &'static str = "agent";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::answer.receives::<Permit>())
    }
}

impl Agent {
    async fn answer(&mut self, question: Question, wf: &mut Workflow) -> Handled<String> {
        let mut said = Vec::new();
        loop {
            let n = said.len();
            let tool = perform(wf, &format!("model {n}")).await?;
            if tool == "done" {
                return Ok(tool);
            }
            if tool == "refund" {
                perform(wf, &format!("review {n}")).await?;
                let permit = wf.receive::<Permit>(format!("permit {n}")).filter(|it| it.value == n);
                if permit.timeout(period(&question.key)).await?.is_none() {
                    said.extend([tool, "denied".into()]);
                    continue;
                }
            }
            let result = perform(wf, &format!("{tool} {n}")).await?;
            said.extend([tool, result]);
        }
    }
}

// == tender
struct Tender;

impl Service for Tender {
    const NAME: &'static str = "tender";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::invite.receives::<Withdraw>())
    }
}

impl Tender {
    async fn invite(&mut self, Invite { key }: Invite, wf: &mut Workflow) -> Handled<String> {
        perform(wf, "invite").await?;
        let deadline = wf.sleep("deadline", period(&key));
        let bid = wf.ask("bid", "bidders", Bid { key });
        let withdrawn = wf.receive::<Withdraw>("withdrawn");
        let ending = match wf.select("outcome", (&bid, withdrawn, deadline)).await? {
            Winner::First(cents) => return perform(wf, &format!("accept {cents}")).await,
            Winner::Second(_) => "withdraw",
            Winner::Third(()) => "expire",
        };
        bid.cancel().await;
        perform(wf, ending).await
    }
}

// == (the services that the workflows ask)
struct Parts;

impl Service for Parts {
    const NAME: &'static str = "parts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::reserve).on(Self::pay).on(Self::ship).on(Self::undo)
    }
}

impl Parts {
    async fn reserve(&mut self, request: Reserve, cx: &mut Cx) -> Handled<bool> {
        attempt(cx, &request.key, "reserve").await
    }

    async fn pay(&mut self, request: Pay, cx: &mut Cx) -> Handled<bool> {
        attempt(cx, &request.key, "pay").await
    }

    async fn ship(&mut self, request: Ship, cx: &mut Cx) -> Handled<bool> {
        attempt(cx, &request.key, "ship").await
    }

    async fn undo(&mut self, undo: Undo, cx: &mut Cx) -> Handled {
        attempt(cx, &undo.key, &undo.what).await.map(drop)
    }
}

/// Makes a call, which is declined if the key says so.
async fn attempt(cx: &Cx, key: &str, what: &str) -> Handled<bool> {
    cx.step(what, |idempotency_key| call(key, what, idempotency_key)).await?;
    Ok(!key.contains(&format!("no-{what}")))
}

struct Squares;

impl Service for Squares {
    const NAME: &'static str = "squares";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::square)
    }
}

impl Squares {
    async fn square(&mut self, request: Square, wf: &mut Workflow) -> Handled<u64> {
        wf.sleep("think", 10.millis()).await?;
        Ok(request.n * request.n)
    }
}

struct Bidders;

impl Service for Bidders {
    const NAME: &'static str = "bidders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::bid)
    }
}

impl Bidders {
    async fn bid(&mut self, request: Bid, wf: &mut Workflow) -> Handled<u64> {
        wf.sleep("think", if request.key.contains("prompt") { 10.millis() } else { 2.hours() })
            .await?;
        Ok(950)
    }
}

// == (helpers)
pub(super) fn add_to(node: Node) -> Node {
    node.service(|| Subscription)
        .service(|| Approval)
        .service(|| Checkout)
        .service(|| Fanout)
        .service(|| Agent)
        .service(|| Tender)
        .service(|| Bidders)
        .service(|| Parts)
        .service(|| Squares)
}

/// Makes a call in a step. The program's second version adds a step before each call.
async fn perform(wf: &Workflow, what: &str) -> Handled<String> {
    if *NAME == "typical-v2" {
        wf.step(format!("audit {what}"), |_| async { Handled::Ok(()) }).added().await?;
    }
    wf.step(what, |idempotency_key| call(wf.key(), what, idempotency_key)).await
}

/// Stands for every external system, including the agent's model.
async fn call(key: &str, what: &str, idempotency_key: String) -> Handled<String> {
    note(key, &format!("{what} #{idempotency_key}"));
    let response = match what {
        "model 0" | "model 4" => "search",
        "model 2" => "refund",
        "model 6" => "done",
        _ => "ok",
    };
    Ok(response.to_owned())
}

/// Stands for days. A run that expects a signal waits longer, so that a slow machine changes no result.
fn period(key: &str) -> Duration {
    if key.contains("long") { 1.hours() } else { 1.secs() }
}

// == (events)
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "subscription", type = "subscription.start.v1", key = key)]
struct Subscribe {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "subscription", type = "subscription.reprice.v1", key = key)]
struct Reprice {
    key: String,
    value: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "subscription", type = "subscription.cancel.v1", key = key)]
struct Unsubscribe {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "approval", type = "approval.start.v1", key = key, reply = String)]
struct Claim {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "approval", type = "approval.decide.v1", key = key)]
struct Decide {
    key: String,
    value: bool,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "checkout", type = "checkout.start.v1", key = key, reply = bool)]
struct Buy {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parts", type = "parts.reserve.v1", key = key, reply = bool)]
struct Reserve {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parts", type = "parts.pay.v1", key = key, reply = bool)]
struct Pay {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parts", type = "parts.ship.v1", key = key, reply = bool)]
struct Ship {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parts", type = "parts.undo.v1", key = key)]
struct Undo {
    key: String,
    what: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "fanout", type = "fanout.start.v1", key = key, reply = String)]
struct Job {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "squares", type = "squares.start.v1", key = key, reply = u64)]
struct Square {
    key: String,
    n: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "agent", type = "agent.start.v1", key = key, reply = String)]
struct Question {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "agent", type = "agent.permit.v1", key = key)]
struct Permit {
    key: String,
    value: usize,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "tender", type = "tender.start.v1", key = key, reply = String)]
struct Invite {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "tender", type = "tender.withdraw.v1", key = key)]
struct Withdraw {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bidders", type = "bidders.start.v1", key = key, reply = u64)]
struct Bid {
    key: String,
}
