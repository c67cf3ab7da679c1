//! The clients of the bank, which publish to any cell.

use std::time::Duration;

use bytes::Bytes;
use tidings_cells::wire::CallKind;
use tidings_types::cell::Channel;
use tidings_types::codec;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::layout::records::RecordsBuilder;

use crate::cells::bank::{BANK, EVENT_TYPE, GUEST, Order, Section, TOPICS, account_key};
use crate::cells::cluster::Cluster;
use crate::cells::env::Env;
use crate::cells::plan::Round;
use crate::cells::world::{CellParts, Sim, World};

pub(super) const N_GUESTS: u64 = 3;
/// The deadline of a call, which a run without faults must keep.
const CALL_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Events that are published together.
struct Batch {
    topic: &'static str,
    events: Vec<Published>,
    /// If the ids are checked, the batch is published again after an unknown result.
    check: DuplicateCheck,
    time_ms: u64,
}

struct Published {
    id: String,
    key: String,
    order: Order,
}

/// Publishes the events of a round, and makes calls in between.
pub(super) async fn run(sim: &Sim, round: Round, last_id: &mut u64) {
    let end = *last_id + round.n_publishes;
    while *last_id < end {
        let batch = sim.with(|world| Batch::random(round, last_id, world));
        let pause_ms = batch.events.len() as u64 * round.duration_ms / round.n_publishes;
        sim.spawn(publish(sim.clone(), batch));
        if sim.world().env.rng.percent(10) {
            sim.spawn(call(sim.clone()));
        }
        // Bursts let events of one key meet in a pack.
        let is_burst = sim.world().env.rng.percent(50);
        sim.pause(0, if is_burst { 3 } else { 4 * pause_ms }).await;
    }
}

impl Batch {
    fn random(round: Round, last_id: &mut u64, world: &mut World) -> Self {
        let env = &mut world.env;
        let topic = env.rng.pick(&TOPICS).expect("there are topics");
        let mut check = DuplicateCheck::of_id(env.rng.percent(50));
        let mut events = Vec::new();
        for _ in 0..env.rng.pick(&[1, 1, 2, 4]).unwrap_or(1) {
            *last_id += 1;
            let id = format!("e{last_id}");
            let may_be_large = round.has_large_events && events.is_empty();
            let order = random_order(topic, may_be_large, env);
            let mut key = account_key(env.rng.below(env.plan.n_accounts));
            match order {
                Order::Deposit { amount, .. } => {
                    _ = world.ledger.deposits.insert(id.clone(), amount)
                }
                Order::Transfer { amount, .. } => {
                    _ = world.ledger.transfers.insert(id.clone(), amount)
                }
                Order::Query | Order::Application { .. } => check = DuplicateCheck::Id,
                Order::Visit => key = format!("{GUEST}{}", env.rng.below(N_GUESTS)),
                _ => {}
            }
            events.push(Published { id, key, order });
        }
        Self { topic, events, check, time_ms: env.wall_ms() }
    }

    fn section(&self, cluster: &Cluster) -> Section {
        let time_ms = self.time_ms;
        let mut records = RecordsBuilder::with_capacity(0);
        for Published { id, key, order } in &self.events {
            let address = ReplyAddress { group: BANK, caller: None, asked_ms: time_ms, ask: None };
            let is_request = matches!(order, Order::Query | Order::Application { .. });
            let headers = if is_request { &address.before(&[])[..] } else { &[] };
            let payload = &codec::encode(order);
            let event =
                NewEvent { id, kind: EVENT_TYPE, key: key.as_bytes(), time_ms, headers, payload };
            records.push_with(&event, self.check);
        }
        let body = records.finish_compressed(cluster.log.topic(self.topic));
        Section { kind: SectionKind::Records, body }
    }
}

fn random_order(topic: &str, may_be_large: bool, env: &mut Env) -> Order {
    let to = env.rng.below(env.plan.n_accounts);
    let amount = env.rng.between(1, 100) as i64;
    if may_be_large && env.rng.percent(8) {
        env.stats.large_events += 1;
        let n_words = env.rng.pick(&[20_000, 70_000, 130_000]).unwrap_or_default();
        let is_random = env.rng.percent(70);
        let mut padding = Vec::new();
        (0..n_words).for_each(|_| {
            padding.extend(if is_random { env.rng.number() } else { 0 }.to_le_bytes())
        });
        return Order::Deposit { amount, padding: padding.into() };
    }
    match env.rng.below(20) {
        0..=2 => Order::Deposit { amount, padding: Bytes::new() },
        3..=4 => Order::Reminder { to, delay_ms: env.rng.below(3_000) },
        5..=6 if topic == TOPICS[1] => Order::Notice { to },
        7..=8 => Order::Query,
        9 => Order::Application { to },
        10..=11 => {
            let queued = env.rng.percent(30).then(|| env.rng.below(env.plan.n_accounts));
            Order::Survey { direct: to, queued }
        }
        12 => {
            let back_off_ms = env.rng.below(if env.plan.is_calm() { 50 } else { 1_500 });
            Order::Flaky { back_off_ms }
        }
        13 => Order::Poison,
        14..=15 => Order::Visit,
        _ => Order::Transfer { to, amount },
    }
}

/// Whether a cluster takes events: it is a cell, or the plain cluster that will become the first cell.
fn is_open(cluster: &Cluster) -> bool {
    cluster.is_up() && (cluster.log.state.cell().is_some() || !cluster.is_cell)
}

async fn publish(sim: Sim, batch: Batch) {
    for n_earlier in 0..3 {
        let Some(cell) = sim.world().pick(is_open) else { return };
        let result = sim.with_cell(cell, |CellParts { cluster, env, .. }| {
            env.stats.republished += u64::from(n_earlier > 0);
            cluster.propose(batch.section(cluster), env)
        });
        let is_known = result.await.is_ok() && !sim.world().env.rng.percent(10);
        if is_known || batch.check == DuplicateCheck::Off {
            return;
        }
        sim.pause(0, 500).await;
    }
}

/// Asks the owner of an account, as a read of its state does.
async fn call(sim: Sim) {
    let Some(cell) = sim.world().pick(|it| it.link().is_some()) else { return };
    let (link, key, partition) = sim.with_cell(cell, |CellParts { cluster, env, .. }| {
        let key = Bytes::from(account_key(env.rng.below(env.plan.n_accounts)));
        let partition = env.plan.cell(cell).partition_of(&key);
        (cluster.link().expect("it was chosen for that"), key, partition)
    });
    let channel = Channel::Partition(partition);
    let reply = link.call(channel, CallKind::Repeatable, key.clone(), CALL_TIMEOUT).await;
    let env = &mut sim.world().env;
    match reply {
        Ok(reply) if reply == key => env.stats.calls += 1,
        Err(_) if !env.plan.is_calm() => {}
        other => {
            env.violate("I57", format!("the call of cell {cell} for {key:?} has got {other:?}"))
        }
    }
}
