//! The nodes and the clients of tidings. Clients are service instances with the default settings.

use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;
use tidings::node::Running;
use tidings::prelude::*;
use tidings_actors::instance::Secret;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_admin::NodeInternals;
use tidings_benches::Result;
use tidings_devtools::bench::counter::sum_counters;
use tidings_types::credential::{Credential, Permissions};
use tidings_types::layout::command::{Command, CredentialChange};
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tokio::time::sleep;

use crate::client::{self, Load, Meter, next_question};
use crate::orders::Orders;

const GROUPS: [&str; 12] =
    ["g0", "g1", "g2", "g3", "g4", "g5", "g6", "g7", "g8", "g9", "g10", "g11"];

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench", type = "bench.sent.v1", key = key)]
struct Sent {
    key: u32,
    sent_us: u64,
    order: Box<RawValue>,
}

struct Sink<const IDX: usize>(Arc<Meter>);

impl<const IDX: usize> Service for Sink<IDX> {
    #[allow(clippy::indexing_slicing, reason = "a wrong index is a compile error")]
    const NAME: &'static str = GROUPS[IDX];

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sent)
    }
}

impl<const IDX: usize> Sink<IDX> {
    async fn sent(&mut self, event: Sent, _: &mut Cx) -> Handled {
        self.0.received(event.sent_us);
        Ok(())
    }
}

/// Counts the events of each key, in the first group.
struct Counter(Arc<Meter>);

impl Service for Counter {
    const NAME: &'static str = Sink::<0>::NAME;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sent)
    }
}

impl Stateful for Counter {
    type State = u64;
}

impl Counter {
    async fn sent(&mut self, n_events: &mut u64, event: Sent, _: &mut Cx) -> Handled {
        *n_events += 1;
        self.0.received(event.sent_us);
        Ok(())
    }
}

/// Keeps three orders for each key, which make a row of about 1 KiB.
struct Customers {
    meter: Arc<Meter>,
    orders: Arc<Orders>,
}

impl Service for Customers {
    const NAME: &'static str = Sink::<0>::NAME;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sent)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Customer {
    changed_us: u64,
    orders: Vec<Box<RawValue>>,
}

impl Stateful for Customers {
    type State = Customer;
}

impl Customers {
    async fn sent(&mut self, customer: &mut Customer, event: Sent, _: &mut Cx) -> Handled {
        let earlier = |age: u32| self.orders.get(2 * event.key + age).to_owned();
        customer.orders = vec![earlier(1), earlier(0), event.order];
        customer.changed_us = event.sent_us;
        self.meter.received(event.sent_us);
        Ok(())
    }
}

/// Keeps 200 bytes of state and a timer for each key. Each event changes both.
struct Sessions;

impl Service for Sessions {
    const NAME: &'static str = Sink::<0>::NAME;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sent).on(Self::ended)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Session {
    n_events: u64,
    last_order: String,
}

impl Stateful for Sessions {
    type State = Session;
}

impl Sessions {
    async fn sent(&mut self, session: &mut Session, event: Sent, cx: &mut StateCx) -> Handled {
        session.n_events += 1;
        session.last_order = event.order.get().chars().take(140).collect();
        cx.set_timer("idle", Duration::from_secs(3_600));
        Ok(())
    }

    async fn ended(&mut self, _: &mut Session, _: Timer, cx: &mut StateCx) -> Handled {
        cx.delete_state();
        Ok(())
    }
}

/// Runs a node, and answers the questions `credential`, `leads`, `committed` and `sum KEYS`.
pub(crate) async fn node() -> Result<()> {
    let node = Node::from_env()?.start().await?;
    loop {
        match next_question().await?.as_str() {
            "credential" => println!("{}", create_credential(&node).await?.expose()),
            "leads" => println!("{}", node.handle().is_leader()),
            "committed" => println!("{}", wait_until_committed(&node).await?),
            question => match question.strip_prefix("sum ") {
                Some(n_keys) => {
                    let keys = 0..n_keys.parse()?;
                    println!("{}", sum_counters::<Counter>(&node.publisher(), keys).await?);
                }
                None => return Ok(()),
            },
        }
    }
}

/// Returns the time at which the first group has settled all events that are stored.
async fn wait_until_committed(node: &Running) -> Result<u64> {
    let subscription = (GroupName::new(Counter::NAME)?, TopicName::new(Sent::TOPIC)?);
    node.handle().catch_up().await?;
    loop {
        let progress = node.handle().progress(vec![subscription.clone()]).await?;
        if progress.into_iter().flatten().any(|progress| progress.unsettled.is_empty()) {
            return Ok(now_us());
        }
        sleep(Duration::from_millis(1)).await;
    }
}

async fn create_credential(node: &Running) -> Result<Secret> {
    let name = CredentialName::new("bench")?;
    let mut permissions = Permissions::default();
    permissions.publish.insert(Sent::TOPIC.parse()?);
    for group in GROUPS {
        permissions.consume.insert(GroupName::new(group)?, permissions.publish.clone());
    }
    let secret = Secret::generate(name.clone());
    let credential = Credential::new(permissions, secret.verifier(), 0);
    node.handle()
        .run(Command::ChangeCredential {
            name,
            change: CredentialChange::Create(Box::new(credential)),
        })
        .await?;
    Ok(secret)
}

async fn start_when_ready(node: Node) -> Result<Running> {
    let instance = node.start().await?;
    while !instance.is_ready() {
        sleep(Duration::from_millis(5)).await;
    }
    Ok(instance)
}

pub(crate) async fn publish(load: Load) -> Result<()> {
    let instance = start_when_ready(Node::from_env()?).await?;
    let publisher = instance.publisher();
    let orders = Orders::generate();
    let submit = async |number| {
        let key = load.key_of(number);
        let order = orders.get(number).to_owned();
        let receipt = publisher.submit(&Sent { key, sent_us: now_us(), order }).await?;
        Ok(async { Ok(receipt.await.map(drop)?) })
    };
    client::publish(load, submit).await
}

pub(crate) async fn count(n_events: usize) -> Result<()> {
    let meter = Arc::new(Meter::new(n_events));
    serve(Node::from_env()?.service(move || Counter(Arc::clone(&meter)))).await
}

pub(crate) async fn keep_orders(n_events: usize) -> Result<()> {
    let meter = Arc::new(Meter::new(n_events));
    let orders = Arc::new(Orders::generate());
    let customers = move || Customers { meter: Arc::clone(&meter), orders: Arc::clone(&orders) };
    serve(Node::from_env()?.service(customers)).await
}

pub(crate) async fn keep_sessions() -> Result<()> {
    serve(Node::from_env()?.service(|| Sessions)).await
}

pub(crate) async fn consume(group: usize, n_events: usize) -> Result<()> {
    let node = Node::from_env()?;
    let meter = Arc::new(Meter::new(n_events));
    macro_rules! with_sink {
        ($($idx:literal)*) => {
            match group {
                $($idx => node.service(move || Sink::<$idx>(Arc::clone(&meter))),)*
                _ => return Err(format!("there are {} groups", GROUPS.len()).into()),
            }
        };
    }
    serve(with_sink!(0 1 2 3 4 5 6 7 8 9 10 11)).await
}

async fn serve(node: Node) -> Result<()> {
    let _instance = start_when_ready(node).await?;
    println!("ready");
    next_question().await.map(drop)
}
