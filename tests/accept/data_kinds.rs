//! Takes every [`DataKind`] through redaction, disk quotas, an erasure, and a restore of an older backup.
//!
//! [`case`] has no wildcard, so a new kind does not compile until it says how its data is made, read and limited.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;
use std::time::Duration;

use serde_json::json;
use tidings_replica::StateExport;
use tidings_state_machine::StateMachine;
use tidings_types::data_kind::DataKind;
use tidings_types::disk_quota::Holder;
use tidings_types::erasure::KeyDigest;

use crate::erase::file_search::places;
use crate::harness::*;
use crate::postgres::Postgres;

const PATIENCE: Duration = secs(120);
/// All keys and data of a customer begin with that customer's marker.
const ERASED: &str = "Zq7Erased";
const KEPT: &str = "Zq7Kept";
/// The events of the keys are in these topics. The erasure has to find all copies of them by itself.
const TOPICS: &str = "--topic customers --topic parcels --topic hooks --topic imports";

/// How the test treats one kind of data.
struct Case {
    plant: fn(&Shop, &Sample),
    /// The command that shows the data.
    read: fn(&Sample) -> String,
    content: Content,
    limit: Limit,
}

/// What a kind has of a sample.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Address,
    OnlyKey,
    /// Only the newest address, and only until the process ends or any key is erased.
    LastAddress,
    Nothing,
}

/// Why a kind cannot fill a disk.
enum Limit {
    /// It counts against the quota of this holder, as [`holder_text`] names it.
    Quota(&'static str),
    /// It is in memory, and has a fixed budget there.
    Memory,
}

fn case(kind: DataKind) -> Case {
    let handled: fn(&Shop, &Sample) = |shop, sample| shop.handle(sample, "done");
    match kind {
        DataKind::Events => Case {
            plant: handled,
            read: |_| tail("parcels"),
            content: Content::Address,
            limit: Limit::Quota("events of parcels"),
        },
        DataKind::TimerEvents => Case {
            plant: handled,
            read: |_| tail("tidings.timers.customers"),
            content: Content::OnlyKey,
            limit: Limit::Quota("events of tidings.timers.customers"),
        },
        DataKind::RefusalReports => Case {
            plant: Shop::insert_invalid_row,
            read: |_| tail("bridge.shop.refused"),
            content: Content::Address,
            limit: Limit::Quota("events of bridge.shop.refused"),
        },
        DataKind::AuditRecords => Case {
            plant: |shop, Sample { key, address }| {
                shop.node.run(&format!(r#"state set customers {key} "{address}""#));
            },
            read: |_| "credential audit".to_owned(),
            content: Content::Nothing,
            limit: Limit::Quota("events of tidings.audit"),
        },
        DataKind::UnhandledEvents => Case {
            plant: Shop::fail,
            read: |sample| format!("event show {}", sample.id()),
            content: Content::Address,
            limit: Limit::Quota("events of customers"),
        },
        DataKind::Schedules => Case {
            plant: Shop::set_schedule,
            read: |_| "schedule ls".to_owned(),
            content: Content::Address,
            limit: Limit::Memory,
        },
        DataKind::ScheduledEvents => Case {
            plant: handled,
            read: |_| "event scheduled".to_owned(),
            content: Content::Address,
            limit: Limit::Quota("scheduled events of parcels"),
        },
        DataKind::DeadLetters => Case {
            plant: Shop::edit_dead_letter,
            read: |_| "dead ls customers".to_owned(),
            content: Content::Address,
            limit: Limit::Quota("dead letters of customers"),
        },
        DataKind::Requests => Case {
            plant: |shop, sample| drop(shop.node.run(&sample.request())),
            read: Sample::request,
            content: Content::Address,
            limit: Limit::Quota("replies of customers"),
        },
        // The key has nothing but its ask. The search of the files finds the address in the rows of that ask.
        DataKind::Asks => Case {
            plant: Shop::ask,
            read: |sample| format!("state get customers {}", sample.key),
            content: Content::OnlyKey,
            limit: Limit::Quota("state of customers"),
        },
        DataKind::States => Case {
            plant: handled,
            read: |_| "state ls customers".to_owned(),
            content: Content::Address,
            limit: Limit::Quota("state of customers"),
        },
        DataKind::Entries => Case {
            plant: |shop, sample| shop.handle(sample, "entry"),
            read: |sample| format!("state entries customers {} addresses", sample.key),
            content: Content::Address,
            limit: Limit::Quota("state of customers"),
        },
        DataKind::Timers => Case {
            plant: handled,
            read: |_| "state ls customers --timers".to_owned(),
            content: Content::OnlyKey,
            limit: Limit::Quota("state of customers"),
        },
        DataKind::ErrorTexts => Case {
            plant: Shop::pause_webhook,
            read: |_| "bridge show crm".to_owned(),
            content: Content::LastAddress,
            limit: Limit::Memory,
        },
        DataKind::Steps => Case {
            plant: Shop::record_step,
            read: |sample| format!("event show {}", sample.id()),
            content: Content::Address,
            limit: Limit::Quota("steps of customers"),
        },
    }
}

fn tail(topic: &str) -> String {
    format!("tail {topic} --from start --no-follow")
}

/// The data of one customer for one kind.
struct Sample {
    key: String,
    address: String,
}

impl Sample {
    fn new(customer: &str, kind: DataKind) -> Self {
        let key = format!("{customer}-{kind}-key");
        Self { key, address: format!("{customer}-{kind}-Street") }
    }

    fn moved(&self, ending: &str) -> String {
        json!({"customer": self.key, "address": self.address, "ending": ending}).to_string()
    }

    /// Stands for the sample where no erasure is meant to reach.
    fn id(&self) -> String {
        format!("id{}", KeyDigest::of(self.key.as_bytes()).hash)
    }

    fn publish(&self, topic: &str, ending: &str) -> String {
        let data = self.moved(ending);
        let id = self.id();
        let key = &self.key;
        format!("publish {topic} {data} --type customer.moved.v1 --id {id} --key {key}")
    }

    /// A repeat of this command gets the stored reply.
    fn request(&self) -> String {
        self.publish("customers", "done") + " --reply-from customers"
    }
}

/// A node with the service `customers`, the outbox `shop` and the webhook `crm`.
struct Shop {
    node: Node,
    postgres: Postgres,
}

impl Shop {
    fn start() -> Self {
        let mut shop = Self { node: Node::new(), postgres: Postgres::started() };
        let secret_file = shop.node.folder.write("secret", tidings("bridge webhook-secret").text());
        let settings = format!(
            "[outbox.shop]\nurl = {:?}\n\
             [webhook.crm]\nurl = {:?}\ntopics = ['hooks']\nstart = 'earliest'\nsecret_file = {secret_file:?}\n",
            shop.postgres.url(),
            quoting_receiver(),
        );
        shop.node.folder.write("node.toml", settings);
        shop.start_node();
        shop.node.run("topic create imports");
        shop
    }

    fn start_node(&mut self) {
        let mut command = relaxed(test_node("customers", self.node.folder.path()));
        command.env("TIDINGS_CONFIG", self.node.folder.join("node.toml"));
        command.env("NO_PROXY", "127.0.0.1");
        self.node.start(command);
    }

    fn handle(&self, sample: &Sample, ending: &str) {
        self.node.run(&sample.publish("customers", ending));
    }

    fn fail(&self, sample: &Sample) {
        self.handle(sample, "fail");
        self.node.wait_for_text(&format!("event show {}", sample.id()), "cannot reach");
    }

    /// Only the result of the step has the address, because the event has it backwards.
    fn record_step(&self, Sample { key, address }: &Sample) {
        self.handle(&Sample { key: key.clone(), address: address.chars().rev().collect() }, "step");
    }

    fn ask(&self, sample: &Sample) {
        let key = &sample.key;
        let data = sample.moved("");
        self.node.run(&format!("publish customers {data} --type customer.doubted.v1 --key {key}"));
        self.node.wait_for_text(&format!("state get customers {key}"), "1 of 2");
    }

    fn insert_invalid_row(&self, Sample { key, address }: &Sample) {
        self.postgres.session().run(&format!(
            r#"insert into tidings.outbox (topic, type, key, data) values ('imports', 'no type', '{key}', '"{address}"')"#
        ));
    }

    fn set_schedule(&self, sample: &Sample) {
        let name = sample.id();
        let Sample { key, address } = sample;
        self.node.run(&format!(
            r#"schedule set {name} @yearly --topic imports --type due.v1 --key {key} --data "{address}""#
        ));
    }

    /// Afterwards only the original event and the error have the address.
    fn edit_dead_letter(&self, sample: &Sample) {
        let offset = number(&self.node.run(&sample.publish("customers", "fatal"))["offset"]);
        eventually(PATIENCE, || {
            self.node.try_run(&format!("dead edit customers customers@{offset} 0"))
        });
    }

    fn pause_webhook(&self, sample: &Sample) {
        self.node.run(&sample.publish("hooks", "done"));
        wait_until(PATIENCE, || self.node.run("service show bridge.crm")["paused_by"].is_string());
    }

    /// Whether the command of a kind shows the data of a customer to the owner of this secret, or to an operator.
    fn shows(&self, kind: DataKind, customer: &str, secret: Option<&str>) -> bool {
        let case = case(kind);
        let sample = Sample::new(customer, kind);
        let mut command = self.node.command(&format!("-o json {}", (case.read)(&sample)));
        command.envs(secret.map(|secret| ("TIDINGS_CLIENT__TOKEN", secret)));
        let output = command.end().stdout;
        match case.content {
            Content::Address | Content::LastAddress => output.contains(&sample.address),
            Content::OnlyKey => output.contains(&sample.key),
            Content::Nothing => output.contains(customer),
        }
    }

    /// The bytes that count against the quota of a holder.
    fn held_bytes(&self, holder: &str) -> u64 {
        let usage = self.disk_usage().into_iter();
        usage.filter(|(name, _)| name == holder).map(|(_, n_bytes)| n_bytes).sum()
    }

    fn disk_usage(&self) -> Vec<(String, u64)> {
        let export = StateExport::decode(self.node.get("/v1/backup/state").unwrap().body).unwrap();
        let state = StateMachine::decode(&export.state).unwrap();
        state
            .disk()
            .usage()
            .map(|(holder, n_bytes)| (holder_text(&state, holder), n_bytes))
            .collect()
    }

    fn plant(&self, kind: DataKind, customer: &str) {
        let Case { plant, content, limit, .. } = case(kind);
        let held_bytes = || match limit {
            Limit::Quota(holder) => Some(self.held_bytes(holder)),
            Limit::Memory => None,
        };
        let before = held_bytes();
        plant(self, &Sample::new(customer, kind));
        eventually(PATIENCE, || {
            if self.shows(kind, customer, None) != (content != Content::Nothing) {
                Err(format!("an operator does not see what {kind} should have"))
            } else if before.is_some() && held_bytes() <= before {
                Err(format!("{kind} do not count against their quota"))
            } else {
                Ok(())
            }
        });
    }

    /// The files come first, because the read of a reply sends its request to the log again.
    #[track_caller]
    fn assert_only_the_kept_customer_is_left(&self) {
        assert_eq!(places(&self.node.data, ERASED), BTreeSet::new());
        for &kind in DataKind::ALL {
            assert!(!self.shows(kind, ERASED, None), "the erased {kind} are there");
            if matches!(case(kind).content, Content::Address | Content::OnlyKey) {
                eventually(PATIENCE, || self.shows(kind, KEPT, None).then_some(()).ok_or(kind));
            }
        }
    }

    fn in_folder(&self, words: &str) -> Command {
        let mut command = self.node.command(&format!("-o json {words}"));
        command.current_dir(self.node.folder.path());
        command
    }
}

fn holder_text(state: &StateMachine, holder: Holder) -> String {
    let group_name = |group| state.groups().all().find(|it| it.id == group).unwrap().name;
    match holder {
        Holder::Events(topic) => format!("events of {}", state.topic_name(topic).unwrap()),
        Holder::Scheduled(topic) => {
            format!("scheduled events of {}", state.topic_name(topic).unwrap())
        }
        Holder::Steps(group) => format!("steps of {}", group_name(group)),
        Holder::State(group) => format!("state of {}", group_name(group)),
        Holder::Replies(group) => format!("replies of {}", group_name(group)),
        Holder::DeadLetters(group) => format!("dead letters of {}", group_name(group)),
    }
}

/// Starts a receiver that answers its first request with 410, and quotes the address in it. Returns its URL.
fn quoting_receiver() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        let mut reader = BufReader::new(&stream);
        let head = reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let lengths: Vec<usize> = head
            .filter_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok())
            .collect();
        let mut body = vec![0; lengths[0]];
        reader.read_exact(&mut body).unwrap();
        let event: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let text = format!("nobody lives at {}", event["data"]["address"]);
        write!(&stream, "HTTP/1.1 410 Gone\r\ncontent-length: {}\r\n\r\n{text}", text.len())
    });
    url
}

#[test]
#[ignore = "needs PostgreSQL"]
fn every_kind_is_redacted_limited_erased_and_restored() {
    let mut shop = Shop::start();
    for &kind in DataKind::ALL {
        if case(kind).content != Content::LastAddress {
            shop.plant(kind, KEPT);
        }
        shop.plant(kind, ERASED);
    }

    let viewer = shop.node.command("credential create ann --role viewer").text();
    for &kind in DataKind::ALL {
        assert!(!shop.shows(kind, ERASED, Some(viewer.trim())), "a viewer sees {kind}");
    }

    shop.in_folder("backup backups").text();
    assert_ne!(places(&shop.node.folder.join("backups"), ERASED), BTreeSet::new());
    let keys = DataKind::ALL.iter().map(|&kind| Sample::new(ERASED, kind).key + "\n");
    shop.node.folder.write("keys", keys.collect::<String>());
    shop.in_folder(&format!("erase --keys-from keys {TOPICS} --discard-unhandled --wait")).text();
    shop.assert_only_the_kept_customer_is_left();
    let kept_row = Sample::new(KEPT, DataKind::RefusalReports).key;
    let session = shop.postgres.session();
    becomes(PATIENCE, vec![kept_row], || session.run("select key from tidings.outbox_log"));

    shop.in_folder("backup export backups").text();
    assert_eq!(places(&shop.node.folder.join("backups/exports"), ERASED), BTreeSet::new());
    shop.node.kill();
    let restored = shop.in_folder("backup restore backups --data restored").json();
    assert_eq!(restored["retracted"]["erasures"], 1);
    shop.node.data = shop.node.folder.join("restored");
    shop.start_node();
    shop.assert_only_the_kept_customer_is_left();
}
