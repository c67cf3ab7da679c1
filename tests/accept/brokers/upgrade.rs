//! Two cells of three nodes are upgraded under load to the trial release, as `docs/operations/upgrade.md` prescribes.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use crate::brokers::cells::{N_PARTITIONS, keys, mark};
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::upgrade::slow::{Mixed, NEXT, OWN};

/// The pause of the client of each cell. Each of its events leads to one for every other key.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

/// One of two founders. Its service `marks` runs in an instance of this release, which is never restarted.
struct Cell {
    number: u16,
    _instance: Process,
    nodes: Mixed,
    servers: Servers,
    ports: [u16; 3],
}

impl Cell {
    fn start(broker: &Broker, number: u16) -> Self {
        let cluster = Cluster::new(&[RELAXED]);
        let mut up = cluster.up("-n 3");
        up.env("TIDINGS_CELL__URL", &broker.url).env("TIDINGS_CELL__TOPICS", "marks");
        up.env("TIDINGS_CELL__PARTITIONS", N_PARTITIONS.to_string());
        up.env("TIDINGS_CELL__NUMBER", number.to_string()).env("TIDINGS_CELL__FOUNDERS", "2");
        up.text();
        cluster.run("topic create marks");

        let secret =
            cluster.printed("credential create marks --publish marks --consume marks=marks");
        let addresses: Vec<String> = eventually(PATIENCE, || {
            let address = |node: &Value| node["instances_address"].as_str().map(str::to_owned);
            cluster.members().iter().map(address).collect::<Option<_>>().ok_or("a node is silent")
        });
        let mut command = test_node("marks", cluster.folder.path());
        command
            .env("TIDINGS_CONNECT", addresses.join(","))
            .env("TIDINGS_CREDENTIAL", secret.trim());
        let mut instance = Process::start(command, cluster.folder.join("instance.log"));
        instance.wait_until(PATIENCE, || cluster.try_run("service show marks").is_ok());

        let servers = cluster.at(&NODES);
        let ports = NODES.map(|node| cluster.port(node));
        Self { number, _instance: instance, nodes: Mixed::of(cluster), servers, ports }
    }

    /// Stops these nodes one at a time, and lets `start` bring each of them back.
    fn restart(&mut self, nodes: &[&str], start: fn(&mut Mixed, &str)) {
        for &node in nodes {
            eventually(PATIENCE, || self.servers.try_run(&format!("node safe-to-stop {node}")));
            self.nodes.stop(node);
            start(&mut self.nodes, node);
            self.nodes.cluster.at(&[node]).printed("status --until-healthy");
        }
    }

    /// All nodes must have the trial release, which pauses a service with its new command: the leader runs the command.
    #[track_caller]
    fn assert_new_command_is_refused(&self) {
        let n1 = self.nodes.cluster.at(&["n1"]);
        n1.wait_for_text("service pause marks", &format!("needs cluster version {NEXT}"));
        self.nodes.wait_for_version(OWN);
    }

    /// Moves a partition to this cell. The cells may still be busy with the move before.
    #[track_caller]
    fn take(&self, partition: u16) {
        let words = format!("cell move --to {} --partitions {partition}", self.number);
        eventually(PATIENCE, || self.servers.try_run(&words));
        eventually(PATIENCE, || {
            let owned = self.servers.status()["cell"]["partitions"].take();
            let is_owned = owned.as_array().is_some_and(|it| it.contains(&json!(partition)));
            is_owned.then_some(()).ok_or(owned)
        });
    }

    /// The numbers that a key has handled, whichever cell owns it. They are sorted, because they have two senders.
    fn numbers_of(&self, key: &str) -> Result<Vec<u64>, String> {
        let row = self.servers.try_run(&format!("state get marks {key}"))?;
        let mut numbers: Vec<_> =
            row["state"].as_array().into_iter().flatten().map(number).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Waits until all keys have handled a number that is yet to be published.
    #[track_caller]
    fn assert_events_flow(&self, next_number: &AtomicU64) {
        let awaited = next_number.load(Ordering::Relaxed);
        for key in keys() {
            becomes(PATIENCE, Ok(true), || self.numbers_of(&key).map(|it| it.contains(&awaited)));
        }
    }

    #[track_caller]
    fn assert_all_keys_have(&self, numbers: Range<u64>) {
        let numbers: Vec<_> = numbers.collect();
        keys().for_each(|key| becomes(PATIENCE, Ok(numbers.clone()), || self.numbers_of(&key)));
    }
}

/// Publishes a number to one key, whose handler passes it to all others. It asks the nodes in turn until one has it.
fn publish_until_acknowledged(ports: [u16; 3], number: u64) {
    let mut others: Vec<_> = keys().collect();
    let key = others.remove(usize::try_from(number).unwrap() % others.len());
    let mut event = mark(&key, number);
    event["id"] = format!("mark-{number}").into();
    event["data"]["pass_to"] = others.into();
    let mut ports = ports.into_iter().cycle();
    eventually(PATIENCE, || post_events(ports.next().unwrap(), "marks", [&event]));
}

/// Cell 1 begins with the even partitions, and cell 2 with the odd ones.
fn upgrade_with_a_rollback(one: &mut Cell, two: &mut Cell, next_number: &AtomicU64) {
    one.assert_events_flow(next_number);

    // The releases differ, but the cluster versions do not.
    one.restart(&NODES, Mixed::hold);
    one.assert_new_command_is_refused();
    two.take(0);
    one.take(1);
    two.assert_events_flow(next_number);

    one.restart(&NODES, Mixed::roll_back);
    one.assert_events_flow(next_number);

    one.restart(&NODES, Mixed::upgrade);
    one.nodes.wait_for_version(NEXT);
    assert_eq!(one.servers.run("service pause marks --this-cell")["state"], "paused");
    one.servers.run("service resume marks");
    let refusal = format!("cluster version {NEXT}, which cell 2 has not reached");
    one.servers.wait_for_text("cell move --to 2 --partitions 2", &refusal);
    one.take(3);
    two.assert_events_flow(next_number);

    two.restart(&["n1", "n2"], Mixed::upgrade);
    two.restart(&["n3"], Mixed::hold);
    two.assert_new_command_is_refused();
    two.restart(&["n3"], Mixed::upgrade);
    two.nodes.wait_for_version(NEXT);
    let paused = eventually(PATIENCE, || two.servers.try_run("service pause marks"));
    assert_eq!(paused["cells"], json!([1, 2]));
    two.servers.run("service resume marks");
    two.take(2);
    one.assert_events_flow(next_number);
}

#[test]
#[ignore = "broker"]
fn cells_are_upgraded_with_a_rollback_and_moves_and_each_event_counts_once() {
    let broker = Broker::own(Kind::Nats, "");
    let [mut one, mut two] = [1, 2].map(|number| Cell::start(&broker, number));
    let next_number = AtomicU64::new(0);
    meanwhile(
        [one.ports, two.ports],
        |ports, is_running| {
            while is_running() {
                publish_until_acknowledged(ports, next_number.fetch_add(1, Ordering::Relaxed));
                sleep(PUBLISH_INTERVAL);
            }
        },
        || upgrade_with_a_rollback(&mut one, &mut two, &next_number),
    );
    let n_published = next_number.into_inner();
    one.assert_all_keys_have(0..n_published);

    // These arrive after any repeat that their cell has sent.
    for (cell, number) in [&one, &two].into_iter().zip(n_published..) {
        cell.servers.publish_all("marks", keys().map(|key| mark(&key, number))).unwrap();
    }
    two.assert_all_keys_have(0..n_published + 2);
}
