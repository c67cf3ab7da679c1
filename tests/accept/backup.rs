//! Backups, recoveries, retention and scrubbing, with the commands of `docs/operations/backup.md`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::harness::*;

const PAGE: &str = include_str!("../../docs/operations/backup.md");
const SECTIONS: [&str; 4] =
    ["Back up", "Restore a backup", "Recover from one surviving node", "Keep events"];
const PATIENCE: std::time::Duration = secs(120);

/// The commands in a section of the page.
fn commands(section: &str) -> Vec<&'static str> {
    let text = PAGE.split("\n## ").find(|text| text.starts_with(section)).unwrap();
    text.lines().filter_map(|line| line.strip_prefix("    ")).collect()
}

#[test]
fn every_command_of_the_page_is_in_a_section_that_a_test_runs() {
    let n_commands = PAGE.lines().filter(|line| line.starts_with("    ")).count();
    assert_eq!(SECTIONS.map(commands).concat().len(), n_commands);
}

/// Three nodes with a service, its position and its dead letter, a consumer over HTTP, a scheduled event and a schedule.
struct System {
    cluster: Cluster,
    port: u16,
    secret: String,
    instance: Process,
    consumer: Process,
}

impl System {
    fn start() -> Self {
        let cluster = Cluster::started(&[RELAXED]);
        let port = cluster.port("n1");
        let secret = cluster.command("credential create welcome --consume welcome=users").text();
        cluster.run("topic create users");
        let instance = start_instance(&cluster, &secret, "first.log");
        let mut consume = cluster.at(&NODES).command("consume copy --topic users -- sh -c");
        consume.arg("cat >>copied").current_dir(cluster.folder.path());
        let consumer = Process::start(consume, cluster.folder.join("consumer.log"));
        let system = Self { cluster, port, secret, instance, consumer };
        system.cluster.run("publish users 7 --type user.signed_up.v1");
        system.cluster.run("publish t 0 --type later.v1 --deliver-at 30d");
        system.cluster.run("schedule set report @yearly --topic t --type due.v1");
        system.assert_handled(1);
        becomes(PATIENCE, json!([0, 1]), || system.lag_and_dead_letters());
        system
    }

    fn lag_and_dead_letters(&self) -> Value {
        let group = self.cluster.run("service show welcome");
        json!([group["lag"], group["dead_letters"]])
    }

    /// Both the instance and the consumer handle a new sign-up.
    #[track_caller]
    fn assert_handled(&self, number: u32) {
        let email = format!("{number}@example.org");
        let user = json!({"user_id": format!("{number:032}"), "email": email});
        self.cluster
            .publish_all("users", [json!({"type": "user.signed_up.v1", "data": user})])
            .unwrap();
        wait_until(PATIENCE, || self.instance.log().contains(&format!("welcome {email}")));
        let copied = || text_of(self.cluster.folder.join("copied"));
        eventually(PATIENCE, || {
            copied().contains(&email).then_some(()).ok_or_else(|| self.consumer.log())
        });
    }

    /// Runs a command of the page, and returns its output. New nodes get the ports of the old nodes.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        let line = line.replace("tidings up", &format!("tidings up --port {}", self.port));
        match line.split_once(' ').unwrap() {
            ("tidings", words) => self.cluster.command(words).text(),
            (program, words) => Command::new(program)
                .args(words.split(' '))
                .current_dir(self.cluster.folder.path())
                .text(),
        }
    }

    /// Runs work while events are published, and returns the number of events that were acknowledged before.
    fn under_load(&self, work: impl FnOnce()) -> u64 {
        let n_acknowledged = AtomicU64::new(0);
        let publish = |(), goes_on: &dyn Fn() -> bool| {
            while goes_on() {
                let first = n_acknowledged.load(Ordering::SeqCst);
                let events = (first..first + 500).map(|n| json!({"type": "a.v1", "data": n}));
                self.cluster.publish_all("t", events).unwrap();
                n_acknowledged.fetch_add(500, Ordering::SeqCst);
            }
        };
        let mut n_before = 0;
        meanwhile([()], publish, || {
            wait_until(PATIENCE, || n_acknowledged.load(Ordering::SeqCst) >= sized(1_000, 200_000));
            n_before = n_acknowledged.load(Ordering::SeqCst);
            work();
        });
        n_before
    }

    /// Every node of the new cluster has everything, and the services come back as the page says.
    fn assert_is_back(&mut self, n_events: u64) {
        becomes(PATIENCE, 3, || self.cluster.n_voters());
        for node in NODES {
            let events = self.cluster.at(&[node]).events("t");
            println!("{node} has {} events, and {n_events} were acknowledged before", events.len());
            assert!(events.len() as u64 >= n_events);
            assert!(
                (0..).zip(&events).all(|(n, event)| event["offset"] == n && event["data"] == n)
            );
        }
        assert_eq!(self.lag_and_dead_letters(), json!([0, 1]));
        assert_eq!(self.cluster.list("event scheduled").len(), 1);
        assert_eq!(self.cluster.list("schedule ls").len(), 1);
        wait_until(PATIENCE, || self.instance.log().contains("belongs to another cluster"));
        self.instance = start_instance(&self.cluster, &self.secret, "second.log");
        self.assert_handled(2);
        assert!(!self.instance.log().contains("welcome 1@"), "its position was lost");
    }
}

fn start_instance(cluster: &Cluster, secret: &str, log: &str) -> Process {
    let addresses = NODES.map(|node| format!("127.0.0.1:{}", cluster.port(node) + 2));
    let mut command = Command::new(example("welcome"));
    command.env("TIDINGS_CONNECT", addresses.join(",")).env("TIDINGS_CREDENTIAL", secret.trim());
    Process::start(command, cluster.folder.join(log))
}

/// The content of all files below a directory.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                [(path.clone(), fs::read(path).unwrap())].into()
            }
        })
        .collect()
}

pub(crate) fn flip_byte(path: &Path, at: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[!byte[0]], at).and_then(|()| file.sync_all()).unwrap();
}

#[track_caller]
fn problem(nodes: &impl Cli, kind: &str) -> Value {
    eventually(PATIENCE, || {
        let all = nodes.status()["problems"].take();
        all.as_array().into_iter().flatten().find(|it| it["kind"] == kind).cloned().ok_or(all)
    })
}

#[test]
#[ignore = "acceptance"]
fn a_backup_under_load_brings_back_a_destroyed_cluster() {
    let mut system = System::start();
    let n_events =
        system.under_load(|| commands("Back up").iter().for_each(|line| drop(system.run(line))));
    system.cluster.run("chaos kill n1 n2 n3");
    NODES.iter().for_each(|node| fs::remove_dir_all(system.cluster.file(node, "data")).unwrap());
    commands("Restore a backup").iter().for_each(|line| drop(system.run(line)));
    system.assert_is_back(n_events);

    let failure = |words| system.cluster.command(words).try_text().unwrap_err();
    assert_contains(&failure("backup backups"), "has backups or exports of cluster");
    assert_contains(&failure("backup restore backups --data lost"), "lost is not empty");
    let (file, _) = files(&system.cluster.folder.join("backups/events")).pop_last().unwrap();
    flip_byte(&file, 99);
    for words in ["backup check backups", "backup restore backups --data other"] {
        assert_contains(&failure(words), file.file_name().unwrap().to_str().unwrap());
    }
    assert_eq!(files(&system.cluster.folder.join("other")).len(), 2, "LOCK and .gitignore");
}

/// The first backup is restored. The second backup knows an erasure and a revocation, and an export knows the rest.
#[test]
#[ignore = "acceptance"]
fn a_restore_keeps_later_erasures_and_revocations_in_force() {
    let mut old = Node::started(tidings("serve"));
    let mut new = Node::new();
    let backups = old.folder.join("backups");
    let exports = old.folder.join("exports");
    let publish =
        |node: &Node, key: &str| node.run(&format!("publish t 0 --type a.v1 --key {key}"));
    let secret_of = |words: &str| old.command(&format!("credential {words}")).text();
    old.run("topic create t");
    for key in ["ann", "bob", "eve"] {
        publish(&old, key);
    }
    let [revoked, replaced, narrowed, unchanged] = ["revoked", "rotated", "narrowed", "unchanged"]
        .map(|name| secret_of(&format!("create {name} --role admin")));
    secret_of("create prolonged --role admin --expires-in 1d");
    old.command("backup").arg(&backups).text();
    old.run("erase --topic * --key ann");
    old.run("credential revoke revoked");
    let second = old.command("-o json backup").arg(&backups).json();
    old.run("erase --key bob --topic t");
    let rotated = secret_of("rotate rotated --keep-old 0s");
    old.run("credential role narrowed viewer");
    old.run("credential expire prolonged --in never");
    let intruder = secret_of("create intruder --role admin");
    let export = old.command("-o json backup export").arg(&exports).json();
    old.stop();

    let restore = |data: &Path| {
        let mut command = tidings("backup restore --backup 1 --data");
        command.arg(data).arg(&backups);
        command
    };
    let text = restore(&old.folder.join("without-export")).text();
    let known = format!(
        "has no record of erasures or revocations after {}",
        second["time"].as_str().unwrap()
    );
    for part in ["Applied 1 later erasure, and removed: events 1.", "left out: revoked.", &known] {
        assert_contains(&text, part);
    }
    let misplaced = restore(&new.data).arg("--exports").arg(new.folder.path()).error();
    assert_contains(&misplaced, "contains no export or backup of cluster");

    let text = restore(&new.data).arg("--exports").arg(&exports).text();
    for part in
        ["the later secret: rotated (of 20", "with that expiry: prolonged (never).", "intruder may"]
    {
        assert_contains(&text, part);
    }
    new.start(tidings("serve"));
    // The new cluster uses the log indexes of the erasures again.
    publish(&new, "ann");
    let keys: Vec<_> = new.events("t").iter().map(|event| event["key"].clone()).collect();
    assert_eq!(keys, ["eve", "ann"]);
    let role_of = |secret: String| {
        let mut whoami = new.command("-o json credential whoami");
        let ended = whoami.env("TIDINGS_CLIENT__TOKEN", secret.trim()).end();
        (ended.code == Some(0)).then(|| ended.json()["role"].as_str().unwrap().to_owned())
    };
    let roles = [revoked, replaced, intruder, rotated, narrowed, unchanged].map(role_of);
    assert_eq!(
        roles.each_ref().map(Option::as_deref),
        [None, None, None, Some("admin"), Some("viewer"), Some("admin")]
    );
    let known = format!(
        "has no record of erasures or revocations after {}",
        export["time"].as_str().unwrap()
    );
    assert_contains(&new.printed("status"), &known);
}

/// The backup has three passed-over events. Ann is erased after it, and Eve's key has moved on.
#[test]
#[ignore = "acceptance"]
fn a_handler_that_is_deployed_after_a_restore_gets_the_earlier_events() {
    let post = |node: &Node, path: &str, body: Value| -> Value {
        let path = format!("/v1/services/worker/{path}");
        node.post(&path, "application/json", body.to_string()).unwrap().json().unwrap()
    };
    let handle_next = |node: &Node, types: &[&str]| {
        let handlers: Value =
            types.iter().map(|kind| json!({"topic": "t", "type": kind})).collect();
        let grant = post(node, "lease", json!({"plan": {"handlers": handlers}, "wait_ms": 30_000}));
        let event = &grant["events"][0];
        post(node, "report", json!({"outcomes": [{"token": event["token"], "outcome": "ack"}]}));
        becomes(PATIENCE, json!(0), || node.run("service show worker")["lag"].take());
        event["key"].clone()
    };
    let mut old = Node::started(tidings("serve"));
    let mut new = Node::new();
    let backups = old.folder.join("backups");
    old.run("topic create t");
    let events = [("ann", "new.v1"), ("bob", "new.v1"), ("eve", "new.v1"), ("eve", "old.v1")];
    old.post_events("t", events.map(|(key, kind)| json!({"type": kind, "key": key, "data": 0})))
        .unwrap();
    assert_eq!(handle_next(&old, &["old.v1"]), "eve");
    old.command("backup").arg(&backups).text();
    old.run("erase --topic t --key ann");
    old.command("backup").arg(&backups).text();
    old.stop();

    tidings("backup restore --backup 1 --data").arg(&new.data).arg(&backups).text();
    new.start(tidings("serve"));
    assert_eq!(handle_next(&new, &["old.v1", "new.v1"]), "bob");
    let dead = new.list("dead ls worker");
    assert_eq!(Vec::from_iter(dead.iter().map(|dead| &dead["reason"])), ["waited_too_long"]);
    assert!(!new.printed("status").contains("missed"));
}

/// One reader has seen only events that the backup has. The other reader has seen 100 more.
#[test]
#[ignore = "acceptance"]
fn a_reader_learns_that_a_restore_has_undone_its_events() {
    let publish = |node: &Node, n_events| {
        node.post_events("t", (0..n_events).map(|n| json!({"type": "a.v1", "data": n}))).unwrap();
    };
    let mut old = Node::started(tidings("serve"));
    let mut new = Node::new();
    let backups = old.folder.join("backups");
    old.run("topic create t");
    publish(&old, 100);
    old.command("backup").arg(&backups).text();
    publish(&old, 100);
    let lost = old.json("/v1/topics/t/events")["cluster"].as_str().unwrap().to_owned();
    old.stop();

    tidings("backup restore").arg(&backups).arg("--data").arg(&new.data).text();
    new.start(tidings("serve"));
    assert_eq!(new.get("/v1/topics/t/events?from=200").unwrap().status, 409);
    publish(&new, 150);
    let page = |from| format!("/v1/topics/t/events?from={from}&cluster={lost}&limit=999");
    let refused: Value = serde_json::from_slice(&new.get(&page(200)).unwrap().body).unwrap();
    assert_eq!((&refused["code"], &refused["start"]), (&json!("T0146"), &json!(100)));
    assert_eq!(new.json(&page(100))["events"].as_array().unwrap().len(), 150);
    assert_eq!(new.events("t").len(), 250);
}

#[test]
#[ignore = "acceptance"]
fn retention_is_set_for_each_topic_and_a_group_holds_back_only_its_own() {
    let node = Node::started(tidings("serve"));
    for topic in ["audit", "clicks", "orders"] {
        node.run(&format!("topic create {topic}"));
        node.post_events(topic, (0..10).map(|n| json!({"type": "a.v1", "data": n}))).unwrap();
    }
    commands("Keep events")
        .iter()
        .for_each(|line| drop(node.command(&line["tidings ".len()..]).text()));
    let clicks = node.run("topic show clicks")["retention"].take();
    assert_eq!((&clicks["age"], number(&clicks["bytes"])), (&json!("30d"), 10 << 30));
    for (flags, error) in
        [("--age 3mo", "months"), ("--age 0s", "at least 1s"), ("--bytes 10", "at least 1 MiB")]
    {
        assert_contains(&node.try_run(&format!("topic set clicks {flags}")).unwrap_err(), error);
    }

    let mut stuck = node.command("consume billing --topic orders -- sleep 600");
    stuck.current_dir(node.folder.path());
    let mut stuck = Process::start(stuck, node.folder.join("consumer.log"));
    stuck.wait_until(PATIENCE, || node.try_run("service show billing").is_ok());
    becomes(PATIENCE, 10, || {
        number(&node.run("topic set clicks --age 1s --dry-run")["expired_events"])
    });
    assert_eq!(node.events("clicks").len(), 10);
    node.run("topic set orders --age 1s");
    node.run("topic set clicks --age 1s");
    becomes(PATIENCE, 10, || number(&node.run("topic show clicks")["start"]));
    assert_eq!(problem(&node, "retention_held_back")["command"], "tidings event show orders@0");
    assert_eq!([node.events("orders").len(), node.events("audit").len()], [10, 10]);
    assert_eq!(node.get("/v1/topics/clicks/events?from=0").unwrap().status, 410);
}

#[test]
#[ignore = "acceptance"]
fn a_node_finds_corruption_that_nobody_reads() {
    let mut serve = tidings("serve");
    serve.env("TIDINGS_NODE__SCRUB_INTERVAL", "1s");
    let node = Node::started(serve);
    node.run("topic create t");
    node.publish_megabytes(2).unwrap();
    wait_until(PATIENCE, || {
        !node.text("/metrics").contains("tidings_scrub_timestamp_seconds{node=\"n1\"} 0")
    });
    assert_eq!(node.status()["problems"], json!([]));
    let segment = "log/0000000000000000.seg";
    flip_byte(&node.data.join(segment), 500_000);
    // The events are still in memory, so even a lone node has a good copy.
    assert_contains(&problem(&node, "repaired")["error"].to_string(), segment);
    wait_until(PATIENCE, || !node.data.join(segment).exists());
    assert_eq!(node.events("t").len(), 2);
}

mod release {
    use super::*;

    fn disk_bytes(dir: &Path) -> u64 {
        let entries = fs::read_dir(dir)
            .unwrap()
            .flatten()
            .filter_map(|it| Some((it.path(), it.metadata().ok()?)));
        entries.map(|(path, it)| if it.is_dir() { disk_bytes(&path) } else { it.len() }).sum()
    }

    /// An event of the quiet topic is in every part of the log.
    #[test]
    #[ignore = "release"]
    fn ten_events_outlive_a_busy_topic_a_restart_and_every_node() {
        const NEWEST_SEGMENTS_BYTES: u64 = 512 << 20;
        let cluster = Cluster::started(&[RELAXED, ("TIDINGS_RETENTION__BYTES", "512MiB")]);
        cluster.run("topic create settings");
        cluster.run("topic set settings --age forever");
        for number in 0..10 {
            cluster.run(&format!("publish settings {number} --type a.v1"));
            cluster.publish_megabytes(sized(100, 540)).unwrap();
        }
        let expected = cluster.events("settings");
        assert!(
            expected.len() == 10
                && (0..).zip(&expected).all(|(n, it)| it["offset"] == n && it["data"] == n)
        );
        let assert_small = |node: &str| {
            eventually(PATIENCE, || {
                let retained = number(&cluster.run("topic show t")["bytes"]);
                let on_disk = disk_bytes(&cluster.file(node, "data"));
                println!("{node}: {} MiB on disk, {} MiB retained", on_disk >> 20, retained >> 20);
                (on_disk <= retained * 3 / 2 + NEWEST_SEGMENTS_BYTES && retained < 600 << 20)
                    .then_some(())
                    .ok_or(on_disk)
            });
        };
        NODES.into_iter().for_each(assert_small);
        cluster.run("down");
        cluster.run("up");
        for old in NODES {
            let new = cluster.add_node();
            cluster.run(&format!("chaos revive {new}"));
            cluster.run(&format!("node replace {old} --with {new} --timeout 60s"));
            assert_eq!(cluster.at(&[&new]).events("settings"), expected);
            assert_small(&new);
        }
        println!("n4, n5 and n6 have the ten events at their offsets");
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn one_survivor_brings_back_a_cluster_that_has_lost_two_disks() {
        let mut system = System::start();
        system.under_load(|| ());
        // A read waits until the node has every acknowledged event.
        let n_events = system.cluster.at(&["n1"]).events("t").len() as u64;
        system.cluster.run("chaos kill n2 n3");
        ["n2", "n3"]
            .iter()
            .for_each(|node| fs::remove_dir_all(system.cluster.file(node, "data")).unwrap());
        wait_until(PATIENCE, || {
            problem(&system.cluster, "unavailable").to_string().contains("tidings node recover")
        });
        system.cluster.run("chaos kill n1");
        let old = system.cluster.folder.join("lost/cluster/n1");
        let mut before = None;
        for line in commands("Recover from one surviving node") {
            if line.contains("node recover") {
                before.get_or_insert_with(|| files(&old));
                assert_contains(&system.run(line), &n_events.to_string());
            } else {
                system.run(line);
            }
        }
        system.assert_is_back(n_events);
        assert!(before == Some(files(&old)), "the survivor's directory was changed");

        system.cluster.run("chaos kill n1");
        let mut serve = system.cluster.serve("n1");
        serve.env("TIDINGS_NODE__DATA_DIR", old.join("data"));
        assert_contains(&serve.try_text().unwrap_err(), "the data directory belongs to cluster");
        serve.env("TIDINGS_CLUSTER__CERTS", &old);
        let _old_node = Process::start(serve, system.cluster.folder.join("old.log"));
        eventually(PATIENCE, || {
            let nodes = system.cluster.at(&["n2"]).try_run("node ls")?;
            let is_refused = nodes[0]["state"] != "up"
                && nodes[0]["link_error"].to_string().contains("certificate");
            is_refused.then_some(()).ok_or(nodes[0].to_string())
        });
    }
}

/// Otherwise the location would reject the exports of its own cluster, and a restore would undo their erasures.
#[test]
#[ignore = "acceptance"]
fn a_location_takes_no_export_of_another_cluster() {
    let [owner, other] = [(); 2].map(|()| Node::started(tidings("serve")));
    let backups = owner.folder.join("backups");
    owner.command("backup").arg(&backups).text();
    let told = other.command("backup export").arg(&backups).error();
    assert_contains(&told, "has backups or exports of cluster");
    owner.command("backup export").arg(&backups).text();

    let exported_first = owner.folder.join("exported-first");
    other.command("backup export").arg(&exported_first).text();
    owner.command("backup").arg(&exported_first).text();
    let told = tidings("backup check").arg(&exported_first).error();
    assert_contains(&told, "belongs to another cluster");
}
