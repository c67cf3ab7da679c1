//! After an erasure, a marker is in no response, in no file of any node, and in no new backup.

pub(crate) mod file_search;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use crate::erase::file_search::places;
use crate::harness::{
    Cli, Cluster, NODES, Process, RELAXED, Run, assert_contains, eventually, millis, secs,
    wait_until,
};

const PATIENCE: Duration = secs(120);
/// All keys, ids, headers and payloads of the erased customers have it.
const MARKER: &str = "Zq7Marker";
const ERASE: &str = "erase --topic * --key Zq7Marker-1 --key Zq7Marker-2";
const REQUEST: &str = r#"publish customers {"customer":"Zq7Marker-2","address":"Zq7Marker-Road","ending":"done"}
    --type customer.moved.v1 --key Zq7Marker-2 --reply-from customers"#;
/// The commands that show data of customers.
const READS: [&str; 8] = [
    "tail customers --from start --no-follow",
    "tail parcels --from start --no-follow",
    "dead export customers",
    "event scheduled --limit 1000",
    "state ls customers",
    "state ls customers --timers --limit 1000",
    "tail tidings.timers.customers --from start --no-follow",
    "service show customers",
];

struct Shop {
    cluster: Cluster,
    n_published: u64,
}

impl Shop {
    fn start(variables: &[(&'static str, &'static str)]) -> Self {
        Self { cluster: Cluster::of_test_nodes("customers", variables), n_published: 0 }
    }

    /// The leader can change at any time, and every command of these tests may be repeated.
    #[track_caller]
    fn run(&self, words: &str) -> Vec<Value> {
        eventually(PATIENCE, || self.cluster.try_list(words))
    }

    /// Publishes one batch. It is compressed if it is large enough.
    fn publish(&mut self, customers: impl IntoIterator<Item = String>, ending: &str) {
        let event = |customer: String| {
            self.n_published += 1;
            let id = format!("{customer}-{}", self.n_published);
            let data = moved(&customer, ending);
            json!({"id": id, "type": "customer.moved.v1", "key": customer, "headers": [["user", customer]], "data": data})
        };
        let events: Vec<_> = customers.into_iter().map(event).collect();
        eventually(PATIENCE, || self.cluster.publish_all("customers", &events));
    }

    /// Gives the marked customers and `n_others` events, state, timers and scheduled events, and some of them a
    /// dead letter and a reply.
    fn fill(&mut self, n_others: u64) {
        let others = || (0..n_others / 2).map(|number| format!("customer-{number}"));
        self.publish(others().chain([marked(1), marked(2)]).chain(others()), "done");
        self.publish([marked(1), "customer-0".to_owned()], "fatal");
        assert!(has_marker(&self.run(REQUEST)[0]));
        wait_until(PATIENCE, || self.run("service show customers")[0]["lag"] == 0);
    }

    fn places(&self, node: &str) -> BTreeSet<String> {
        places(&self.cluster.file(node, "data"), MARKER)
    }

    /// The events with their offsets, the dead letters and the scheduled events of the other customers.
    fn data_of_others(&self) -> Vec<Value> {
        let items = READS[..4].iter().flat_map(|words| self.run(words));
        items.filter(|item| !has_marker(item)).collect()
    }

    fn reads_with_marker(&self) -> Vec<&'static str> {
        READS.into_iter().filter(|words| self.run(words).iter().any(has_marker)).collect()
    }

    fn back_up(&self, dir: &str) -> BTreeSet<String> {
        self.run(&format!("backup {dir} --keep 1"));
        places(&self.cluster.folder.join(dir), MARKER)
    }

    /// Puts the marker into every kind of file, and shows that the search finds it there.
    fn prepare(&mut self, n_others: u64) {
        self.fill(n_others);
        // Schedules are in memory, and so in each checkpoint.
        self.run("schedule set due @yearly --topic parcels --type due.v1 --key Zq7Marker-1");
        // A wipe moves the events to the archive, and writes a checkpoint and the store.
        self.run("erase --topic * --key nobody --wait");
        self.fill(n_others);
        self.publish([marked(1), marked(1)], "fail");
        self.cluster.wait_for_text("service show customers", "cannot reach");
        assert_eq!(self.reads_with_marker(), READS);
        assert!(self.back_up("backups").iter().any(|place| place.ends_with("zstd")));
        let found = self.places(&self.cluster.leader());
        for place in ["archive zstd", "ckpt raw", "log lz4", "log raw", "store lz4", "store raw"] {
            assert!(found.contains(place), "{place} is not among {found:?}");
        }
    }

    /// A follower is down all the time, and the leader is killed after each of these pauses.
    fn erase_under_kills(&self, pauses: &[Duration]) {
        let cluster = &self.cluster;
        let before = self.data_of_others();
        cluster.wait_for_text(ERASE, "T0315");
        let absent = cluster.with_role("follower");
        cluster.run(&format!("chaos kill {absent}"));
        let command = cluster.command(&format!("{ERASE} --discard-unhandled --wait"));
        let mut victim = cluster.leader();
        let mut erasure =
            Process::start(command, cluster.folder.join(format!("erase-{}.txt", self.n_published)));
        for &pause in pauses {
            sleep(pause);
            cluster.run(&format!("chaos kill {victim}"));
            cluster.run(&format!("chaos revive {victim}"));
            victim = cluster.leader();
        }
        eventually(PATIENCE, || {
            let log = erasure.log();
            if log.contains(&format!("{absent} (down")) { Ok(()) } else { Err(log) }
        });
        assert_eq!(self.reads_with_marker(), [""; 0]);
        assert_contains(
            &self.run("erase --pending")[0]["erasures"][0]["waiting_for"].to_string(),
            &absent,
        );
        for dir in ["backups", &format!("new-{}", self.n_published)] {
            assert_eq!(self.back_up(dir), BTreeSet::new(), "{dir}");
        }

        cluster.run(&format!("chaos revive {absent}"));
        assert!(erasure.wait(PATIENCE).success(), "{}", erasure.log());
        assert!(!erasure.log().contains(MARKER));
        for node in NODES {
            assert_eq!(self.places(node), BTreeSet::new(), "{node}");
        }
        assert_eq!(self.data_of_others(), before);
    }
}

fn marked(number: u64) -> String {
    format!("{MARKER}-{number}")
}

fn moved(customer: &str, ending: &str) -> Value {
    json!({"customer": customer, "address": format!("{customer}-Street"), "ending": ending})
}

fn has_marker(item: &Value) -> bool {
    item.to_string().contains(MARKER)
}

#[test]
#[ignore = "three processes"]
fn erased_keys_leave_every_file() {
    let mut shop = Shop::start(&[RELAXED]);
    shop.prepare(30);
    shop.erase_under_kills(&[millis(20)]);
}

mod slow {
    use super::*;

    /// The kills move through the command and through the wipe. The same keys get new data in each round.
    #[test]
    #[ignore = "slow"]
    fn erased_keys_leave_every_file_whenever_the_leader_dies() {
        let mut shop = Shop::start(&[RELAXED]);
        for pause_ms in [0, 5, 10, 20, 40, 80, 300, 1_100] {
            shop.prepare(40);
            shop.erase_under_kills(&[millis(pause_ms), millis(1_200 - pause_ms)]);
        }
    }

    /// No wipe is due, so all files still have the data. One node learns of the erasure only when it returns.
    #[test]
    #[ignore = "slow"]
    fn no_node_returns_the_data_before_its_wipe() {
        let mut shop = Shop::start(&[RELAXED]);
        let repeat = format!("{REQUEST} --id first");
        assert!(has_marker(&shop.run(&repeat)[0]));
        shop.prepare(30);
        assert!(has_marker(&shop.run(&repeat)[0]));
        shop.cluster.run("chaos kill n3");
        shop.run(&format!("{ERASE} --discard-unhandled"));
        shop.cluster.run("chaos revive n3");
        for node in NODES.into_iter().rev() {
            let server = shop.cluster.at(&[node]);
            for words in READS {
                let items = eventually(PATIENCE, || server.try_list(words));
                assert!(!items.iter().any(has_marker), "{words} at {node}");
            }
            for words in [
                &repeat,
                "status",
                "event show first",
                "event show customers@0",
                "event show --key Zq7Marker-2",
            ] {
                let ended = server.command(&format!("-o json {words}")).end();
                assert!(!ended.stdout.contains(MARKER), "{words} at {node}: {ended:?}");
            }
            assert!(shop.places(node).contains("archive zstd"));
        }
        assert_eq!(shop.back_up("backups"), BTreeSet::new());
    }

    /// Once the store has flushed the removal of the rows, only its free pages can have the marker.
    #[test]
    #[ignore = "slow"]
    fn free_pages_keep_the_marker_until_the_wipe() {
        let mut shop = Shop::start(&[RELAXED, ("TIDINGS_RETENTION__ARCHIVE_AFTER", "1s")]);
        shop.publish((0..1_100).map(marked), "done");
        wait_until(PATIENCE, || shop.places("n1").contains("store lz4"));
        shop.cluster
            .folder
            .write("keys", (0..1_100).map(|it| marked(it) + "\n").collect::<String>());
        assert_eq!(
            shop.run("erase --topic * --keys-from keys --discard-unhandled")[0]["keys"],
            1_100
        );
        shop.publish(["latecomer".to_owned()], "done");
        wait_until(PATIENCE, || {
            places(&shop.cluster.file("n1", "data"), "latecomer").contains("store raw")
        });
        assert!(shop.places("n1").contains("store lz4"));
        shop.run("erase --topic * --keys-from keys --wait");
        assert_eq!(shop.places("n1"), BTreeSet::new());
    }

    #[test]
    #[ignore = "slow"]
    fn a_late_wipe_is_a_problem_until_its_node_returns() {
        let shop = Shop::start(&[RELAXED, ("TIDINGS_RETENTION__WIPE_WITHIN", "2s")]);
        shop.cluster.run("chaos kill n3");
        shop.cluster.command(ERASE).text();
        shop.cluster.wait_for_text("status", "Erased data is still in the files of n3");
        shop.cluster.wait_for_metric("n1", "tidings_erasures_overdue 1");
        shop.cluster.run("chaos revive n3");
        shop.cluster.wait_for_metric("n1", "tidings_erasures_pending 0");
    }
}
