//! The client of `peers/interfaces.py` in Rust. That script describes its arguments, its input and its output.

use std::fs;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime};

use mimalloc::MiMalloc;
use tidings::prelude::*;
use tidings_benches::Result;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

const N_CALLERS: usize = 64;
const N_BATCH_CALLERS: usize = 4;
const BATCH_ORDERS: usize = 1_000;
const DELAY: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const ORDERS: Map<u64, Order> = Map::new("orders");

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;
static N_OPERATIONS: AtomicU64 = AtomicU64::new(0);
static CENTS: AtomicU64 = AtomicU64::new(0);

#[derive(Serialize, Deserialize)]
struct Item {
    sku: String,
    quantity: u32,
    unit_price_cents: u64,
}

#[derive(Serialize, Deserialize)]
struct Address {
    name: String,
    street: String,
    postal_code: String,
    city: String,
}

#[derive(Serialize, Deserialize)]
struct Order {
    id: String,
    customer: String,
    status: String,
    currency: String,
    items: Vec<Item>,
    address: Address,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "baskets", type = "basket.v1", key = key)]
struct Basket {
    key: String,
    slot: u64,
    orders: Vec<Order>,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "quotes", type = "quote.v1", key = key, reply = u64)]
struct Quote {
    key: String,
    order: Order,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    orders: Vec<Order>,
}

fn cents(order: Option<&Order>) -> u64 {
    order.and_then(|order| order.items.first()).map_or(0, |item| item.unit_price_cents)
}

fn tally(cents: u64) {
    CENTS.fetch_add(cents, SeqCst);
    N_OPERATIONS.fetch_add(1, SeqCst);
}

/// Declares a service with its handlers, and with its state if it has one.
macro_rules! service {
    ($service:ident, $name:literal, [$($handler:ident),+] $(, $state:ty)?) => {
        struct $service;

        impl Service for $service {
            const NAME: &'static str = $name;

            fn plan(plan: Plan<Self>) -> Plan<Self> {
                plan$(.on(Self::$handler))+
            }
        }

        $(impl Stateful for $service {
            type State = $state;
        })?
    };
}

service!(Reader, "stateless", [read]);
service!(Keeper, "stateful", [replace_oldest], Stored);
service!(Maps, "maps", [replace_entries], Stored);
service!(Timers, "timers", [hold, release], Stored);
service!(Asks, "asks", [scatter, gather], Stored);
service!(Prices, "prices", [quote]);

impl Reader {
    async fn read(&mut self, basket: Basket, _: &mut Cx) -> Handled {
        tally(cents(basket.orders.first()));
        Ok(())
    }
}

impl Keeper {
    async fn replace_oldest(&mut self, stored: &mut Stored, basket: Basket, _: &mut Cx) -> Handled {
        tally(cents(stored.orders.first()));
        stored.orders.splice(..stored.orders.len().min(1), []);
        stored.orders.extend(basket.orders);
        Ok(())
    }
}

impl Maps {
    async fn replace_entries(
        &mut self,
        _: &mut Stored,
        basket: Basket,
        cx: &mut StateCx,
    ) -> Handled {
        let mut entries = cx.map(ORDERS);
        let old = entries.get(basket.slot).await?;
        for (slot, order) in (basket.slot..).zip(&basket.orders) {
            entries.insert(slot, order);
        }
        tally(cents(old.as_ref()));
        Ok(())
    }
}

impl Timers {
    async fn hold(&mut self, stored: &mut Stored, basket: Basket, cx: &mut StateCx) -> Handled {
        stored.orders = basket.orders;
        cx.set_timer("due", DELAY);
        Ok(())
    }

    async fn release(&mut self, stored: &mut Stored, _: Timer, cx: &mut StateCx) -> Handled {
        tally(cents(stored.orders.first()));
        cx.delete_state();
        Ok(())
    }
}

impl Asks {
    async fn scatter(&mut self, _: &mut Stored, basket: Basket, cx: &mut StateCx) -> Handled {
        let orders = basket.orders.into_iter();
        let quotes = orders.map(|order| Quote { key: order.customer.clone(), order });
        cx.ask_all(Prices::NAME, quotes, 5.mins());
        Ok(())
    }

    async fn gather(
        &mut self,
        _: &mut Stored,
        answers: Answers<Quote>,
        _: &mut StateCx,
    ) -> Handled {
        tally(answers.all().await?.into_iter().flat_map(|answer| answer.outcome).sum());
        Ok(())
    }
}

impl Prices {
    async fn quote(&mut self, quote: Quote, _: &mut Cx) -> Handled<u64> {
        Ok(cents(Some(&quote.order)))
    }
}

struct Caller {
    publisher: Publisher,
    task: String,
    inputs: Vec<Basket>,
}

impl Caller {
    async fn call(&self, number: usize) -> Result<()> {
        let n_orders = self.inputs.first().ok_or("expected a basket")?.orders.len();
        let size = if self.task == "batches" { BATCH_ORDERS / n_orders } else { 1 };
        let first = number * size % self.inputs.len();
        let baskets = self.inputs.get(first..first + size).ok_or("expected whole batches")?;
        match (self.task.as_str(), baskets) {
            ("stateful", [basket]) => {
                let stored = self.publisher.state::<Keeper>(&basket.key).await?;
                tally(cents(stored.unwrap_or_default().orders.first()));
                return Ok(());
            }
            ("publish", [basket]) => _ = self.publisher.publish(basket).await?,
            ("scheduled", [basket]) => {
                self.publisher.publish_at(SystemTime::now() + DELAY, basket).await?;
            }
            _ => _ = self.publisher.publish_all(baskets).await?,
        }
        for basket in baskets {
            tally(cents(basket.orders.first()));
        }
        Ok(())
    }

    async fn call_all(self: &Arc<Self>, n_calls: usize) -> Result<()> {
        let n_callers = if self.task == "batches" { N_BATCH_CALLERS } else { N_CALLERS };
        let mut callers = JoinSet::new();
        for first in 0..n_callers {
            let caller = Arc::clone(self);
            callers.spawn(async move {
                for number in (first..n_calls).step_by(n_callers) {
                    caller.call(number).await?;
                }
                Ok(())
            });
        }
        callers.join_all().await.into_iter().collect()
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (task, path) =
        arguments.next().zip(arguments.next()).ok_or("expected a task and a file")?;
    let text = fs::read_to_string(path)?;
    let inputs = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let node = Node::from_env()?;
    let node = match task.as_str() {
        Reader::NAME => node.service(|| Reader),
        Keeper::NAME => node.service(|| Keeper),
        Maps::NAME => node.service(|| Maps),
        Timers::NAME => node.service(|| Timers),
        Asks::NAME => node.service(|| Asks).service(|| Prices),
        _ => node,
    };
    let instance = node.start().await?;
    while !instance.is_ready() {
        sleep(POLL_INTERVAL).await;
    }
    let caller = Arc::new(Caller { publisher: instance.publisher(), task, inputs });
    writeln!(io::stdout(), "ready")?;
    while let Some(line) = spawn_blocking(|| io::stdin().lines().next()).await?.transpose()? {
        let (n_calls, n_operations) = line.split_once(' ').ok_or("expected two numbers")?;
        caller.call_all(n_calls.parse()?).await?;
        while N_OPERATIONS.load(SeqCst) < n_operations.parse()? {
            sleep(POLL_INTERVAL).await;
        }
        writeln!(io::stdout(), "{} {}", N_OPERATIONS.load(SeqCst), CENTS.load(SeqCst))?;
    }
    Ok(())
}
