//! Compares tidings with NATS JetStream, with servers, publisher and consumers as separate processes.
//!
//! ```text
//! cargo bench -p tidings-benches --features nats --bench jetstream -- compare [NODES] | counter | fleet
//! ```
//!
//! `nats-server` must be on the `PATH`. The program starts itself for every other role. `docs/reference/comparison.md`
//! describes the method and has the results.
#![allow(clippy::print_stdout, reason = "the results are its output")]
#![allow(
    clippy::disallowed_methods,
    reason = "the main process has no runtime, and only waits for the others"
)]

mod at_nats;
mod at_tidings;
mod client;
mod nats_counter;
mod orders;
mod process;
mod servers;

use std::thread::sleep;
use std::time::Duration;

use mimalloc::MiMalloc;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::{Result, cpu_time, resident_mib};

use crate::client::Load;
use crate::orders::Orders;
use crate::process::{Line, first_line_of_any};
use crate::servers::{Servers, System};

const N_RUNS: usize = 3;
const N_GROUPS: usize = 2;
const ONE_EVENT: Load = Load { n_keys: 1, n_events: 1, per_second: None };
const COUNTED: Load = Load { n_keys: 100_000, n_events: 300_000, per_second: None };
const THROUGHPUT: Load = Load { n_keys: 10_000, n_events: 200_000, per_second: None };
const LATENCY: Load = Load { n_keys: 10_000, n_events: 5_000, per_second: Some(1_000) };
/// JetStream with a sync for each event would need minutes for the full load.
const SYNCED_EVENTS_MAX: u32 = 20_000;
const N_SERVICES: usize = 12;
const N_INSTANCES: usize = 10;
/// New servers prepare their files, which would show in the latency.
const START_TIME: Duration = Duration::from_secs(4);
const IDLE_FOR: Duration = Duration::from_secs(10);

/// As in the `tidings` binary. The clients of both systems use it too.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> Result<()> {
    // Cargo adds `--bench`.
    let arguments: Vec<_> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Runtime::new;
    match *arguments {
        [] | ["compare"] => [1, 3].into_iter().try_for_each(compare),
        ["compare", n_nodes] => compare(n_nodes.parse()?),
        ["counter"] => counter(),
        ["fleet"] => fleet(),
        ["orders", n] => {
            let orders = Orders::generate();
            (0..n.parse()?).for_each(|number| println!("{}", orders.get(number)));
            Ok(())
        }
        ["node"] => runtime()?.block_on(at_tidings::node()),
        ["tidings", "publish", load] => runtime()?.block_on(at_tidings::publish(load.parse()?)),
        ["tidings", "consume", group, n] => {
            runtime()?.block_on(at_tidings::consume(group.parse()?, n.parse()?))
        }
        ["tidings", "count", n] => runtime()?.block_on(at_tidings::count(n.parse()?)),
        ["tidings", "keep-orders", n] => runtime()?.block_on(at_tidings::keep_orders(n.parse()?)),
        ["tidings", "keep-sessions"] => runtime()?.block_on(at_tidings::keep_sessions()),
        ["nats", servers, "count", load, has_cache] => {
            runtime()?.block_on(nats_counter::count(servers, load.parse()?, has_cache.parse()?))
        }
        ["nats", servers, "create", n_replicas] => {
            runtime()?.block_on(at_nats::create(servers, n_replicas.parse()?))
        }
        ["nats", servers, "publish", load] => {
            runtime()?.block_on(at_nats::publish(servers, load.parse()?))
        }
        ["nats", servers, "consume", group, n] => {
            runtime()?.block_on(at_nats::consume(servers, group, n.parse()?))
        }
        _ => Err("expected `compare`, `counter` or `fleet`".into()),
    }
}

/// The figures of one run.
#[derive(Clone, Copy)]
struct Figures {
    events_per_s: f64,
    p99_ms: f64,
    idle_consumer_mib: f64,
}

/// A row of the table: its name, its load, its number of groups, and its figure.
type Row = (&'static str, Load, usize, fn(Figures) -> f64);

fn compare(n_nodes: u16) -> Result<()> {
    let rows: [Row; 4] = [
        ("publish, events/s", THROUGHPUT, 0, |it| it.events_per_s),
        ("end to end, events/s", THROUGHPUT, N_GROUPS, |it| it.events_per_s),
        ("p99 at 1,000/s, ms", LATENCY, 1, |it| it.p99_ms),
        ("idle consumer, MiB", ONE_EVENT, 1, |it| it.idle_consumer_mib),
    ];
    for (name, load, n_groups, figure) in rows {
        let synced_load = Load { n_events: load.n_events.min(SYNCED_EVENTS_MAX), ..load };
        let turns =
            [(System::Tidings, load), (System::Nats, load), (System::SyncedNats, synced_load)];
        let mut rounds: [Vec<f64>; 3] = Default::default();
        // In turns, so that a change of the machine's speed affects all.
        for _ in 0..N_RUNS {
            for ((system, load), values) in turns.into_iter().zip(&mut rounds) {
                let value = figure(run(&Servers::start(system, n_nodes)?, load, n_groups)?);
                report(&format!("{n_nodes} nodes, {}: {name}", system.name()), value);
                values.push(value);
            }
        }
        let [ours, theirs, synced] = rounds.map(median);
        println!(
            "{n_nodes} nodes  {name:22} tidings {ours:9.1}  JetStream {theirs:9.1}  ratio {:.2}  with sync {synced:9.1}  ratio {:.2}",
            ours / theirs,
            ours / synced
        );
    }
    Ok(())
}

fn run(servers: &Servers, load: Load, n_groups: usize) -> Result<Figures> {
    let consumers = (0..n_groups).map(|group| servers.consumer(group, load.n_events));
    let consumers = consumers.collect::<Result<Vec<_>>>()?;
    let idle_consumer_mib = consumers.first().map_or(Ok(0.0), |it| resident_mib(&it.child))?;
    let mut publisher = servers.publisher(load)?;
    if load.per_second.is_some() {
        sleep(START_TIME);
    }
    let [began_us, mut ended_us] = publisher.ask("go")?.numbers()?;
    let mut p99_us = 0;
    for consumer in &consumers {
        let [last_us, own_p99_us] = consumer.next_line()?.numbers()?;
        ended_us = ended_us.max(last_us);
        p99_us = p99_us.max(own_p99_us);
    }
    let events_per_s = load.rate_between(began_us, ended_us);
    Ok(Figures { events_per_s, p99_ms: p99_us as f64 / 1e3, idle_consumer_mib })
}

/// A counter for each key on three nodes, beside our stateless rate and the key-value store of JetStream.
fn counter() -> Result<()> {
    let mut rates: [Vec<f64>; 4] = Default::default();
    let names = ["tidings, counter", "tidings, stateless", "JetStream, read", "JetStream, cache"];
    for _ in 0..N_RUNS {
        let run = [
            count_at_tidings(true)?,
            count_at_tidings(false)?,
            count_at_nats(false)?,
            count_at_nats(true)?,
        ];
        for (name, rate) in names.into_iter().zip(run) {
            report(&format!("{name}: events/s"), rate);
        }
        rates.iter_mut().zip(run).for_each(|(rates, rate)| rates.push(rate));
    }
    let [ours, stateless, reading, cached] = rates.map(median);
    println!("3 nodes, {} keys; committed events/s, and our counter's ratio", COUNTED.n_keys);
    println!("{:38}{ours:9.0}", "tidings, counter");
    for (name, rate, target) in [
        ("tidings, stateless", stateless, 0.4),
        ("JetStream, read and compare-and-set", reading, 3.0),
        ("JetStream, cache and compare-and-set", cached, 3.0),
    ] {
        println!("{name:38}{rate:9.0}  ratio {:.2} (target {target})", ours / rate);
    }
    Ok(())
}

/// Events per second, from the first publish to the last commit.
fn count_at_tidings(is_stateful: bool) -> Result<f64> {
    let mut servers = Servers::start(System::Tidings, 3)?;
    let consumer = if is_stateful {
        servers.client(&["count", &COUNTED.n_events.to_string()])?
    } else {
        servers.consumer(0, COUNTED.n_events)?
    };
    let [began_us, _] = servers.publisher(COUNTED)?.ask("go")?.numbers()?;
    consumer.next_line()?;
    let [ended_us] = servers.ask("committed")?.numbers()?;
    if is_stateful {
        check_sum(&servers.ask(&format!("sum {}", COUNTED.n_keys))?)?;
    }
    Ok(COUNTED.rate_between(began_us, ended_us))
}

/// Events per second, from the first publish until the last write is confirmed.
fn count_at_nats(has_cache: bool) -> Result<f64> {
    let servers = Servers::start(System::Nats, 3)?;
    let mut consumer = servers.client(&["count", &COUNTED.to_string(), &has_cache.to_string()])?;
    let [began_us, _] = servers.publisher(COUNTED)?.ask("go")?.numbers()?;
    let [ended_us] = consumer.next_line()?.numbers()?;
    check_sum(&consumer.ask("sum")?)?;
    Ok(COUNTED.rate_between(began_us, ended_us))
}

fn check_sum(answer: &Line) -> Result<()> {
    let [sum] = answer.numbers()?;
    let n_events = COUNTED.n_events;
    if sum != u64::from(n_events) {
        return Err(format!("{n_events} events were published, but the counters have {sum}").into());
    }
    Ok(())
}

/// Many idle instances on three nodes: the load of the leader, and the pause after its kill.
fn fleet() -> Result<()> {
    let mut servers = Servers::start(System::Tidings, 3)?;
    let service =
        |group| (0..N_INSTANCES).map(|_| servers.consumer(group, 1)).collect::<Result<Vec<_>>>();
    let services = (0..N_SERVICES).map(service).collect::<Result<Vec<_>>>()?;
    let mut publisher = servers.publisher(ONE_EVENT)?;
    let leader = servers.take_leader()?;
    let cpu_before = cpu_time(&leader.child)?;
    sleep(IDLE_FOR);
    let percent = 100.0 * (cpu_time(&leader.child)? - cpu_before).div_duration_f64(IDLE_FOR);
    let mib = resident_mib(&leader.child)?;
    println!(
        "{N_SERVICES} services with {N_INSTANCES} instances each, idle: the leader uses {percent:.1} % of a core and {mib:.0} MiB"
    );

    let killed_us = now_us();
    drop(leader);
    publisher.ask("go")?;
    let mut resumed_us = killed_us;
    for instances in &services {
        let [handled_us, _] = first_line_of_any(instances)?.numbers()?;
        resumed_us = resumed_us.max(handled_us);
    }
    println!(
        "every service has handled a new event {} ms after the kill of the leader",
        (resumed_us - killed_us) / 1_000
    );
    Ok(())
}

/// Prints the figure of one round in the form that `benches/figures.py` reads.
fn report(name: &str, value: f64) {
    eprintln!("figure {name} = {value}");
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
