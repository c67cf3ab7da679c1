//! Types register their schemas, one handler takes several versions, and a test finds an unsafe change.

use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use tidings::testkit::{check_consumer_schema, check_schema};

use super::*;

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "orders", type = "order.paid.v1", key = id)]
struct PaidV1 {
    id: String,
    euros: u64,
}

/// It has no schema.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.paid.v2", key = id, upgrades = PaidV1)]
struct PaidV2 {
    id: String,
    dimes: u64,
}

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "orders", type = "order.paid.v3", key = id, upgrades = PaidV2)]
struct Paid {
    id: String,
    cents: u64,
}

impl From<PaidV1> for PaidV2 {
    fn from(PaidV1 { id, euros }: PaidV1) -> Self {
        Self { id, dimes: 10 * euros }
    }
}

impl From<PaidV2> for Paid {
    fn from(PaidV2 { id, dimes }: PaidV2) -> Self {
        Self { id, cents: 10 * dimes }
    }
}

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "ledger", type = "booked.v1", unordered)]
struct Booked;

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "ledger", type = "taxed.v1", unordered)]
struct Taxed;

struct Ledger<const IS_BATCHED: bool>(Notes);

impl<const IS_BATCHED: bool> Service for Ledger<IS_BATCHED> {
    const NAME: &'static str = if IS_BATCHED { "batched" } else { "ledger" };

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        if IS_BATCHED {
            plan.on(Self::all)
        } else {
            plan.on(Self::paid).on_dead_letter(Self::given_up)
        }
    }
}

impl<const IS_BATCHED: bool> Ledger<IS_BATCHED> {
    async fn paid(&mut self, paid: Paid, cx: &mut Cx) -> Handled {
        if paid.cents == 0 {
            return Err(Failure::fatal("nothing was paid"));
        }
        self.0.add(paid.cents.to_string());
        cx.emit(Booked.with_header("tenant", "acme"));
        cx.emit(Taxed);
        Ok(())
    }

    async fn given_up(&mut self, paid: Paid, _: &FinalError, _: &mut Cx) -> Handled {
        self.0.add(format!("gave up {}", paid.cents));
        Ok(())
    }

    async fn all(&mut self, batch: Batch<Paid>, _: &mut BatchCx) -> Handled {
        batch.iter().for_each(|item| self.0.add(item.event.cents.to_string()));
        Ok(())
    }
}

fn ledger<const IS_BATCHED: bool>(
    notes: &Notes,
) -> impl Fn() -> Ledger<IS_BATCHED> + use<IS_BATCHED> {
    let notes = notes.clone();
    move || Ledger(notes.clone())
}

#[tokio::test]
async fn one_handler_gets_all_versions_in_their_order() {
    let single = Notes::default();
    let batched = Notes::default();
    let node = TestNode::builder()
        .service(ledger::<false>(&single))
        .service(ledger::<true>(&batched))
        .start()
        .await;
    let id = || "7".to_owned();
    node.publish(Paid { id: id(), cents: 1 }).await;
    node.publish(PaidV1 { id: id(), euros: 2 }).await;
    node.publish(PaidV2 { id: id(), dimes: 3 }).await;
    node.publish(PaidV1 { id: id(), euros: 0 }).await;
    node.wait_until_settled("ledger").await;
    node.wait_until_settled("batched").await;
    assert_eq!(single.all(), ["1", "200", "30", "gave up 0"]);
    assert_eq!(batched.all(), ["1", "200", "30", "0"]);
}

/// The instance calls itself `test` and `ledger`, but its schemas get the name of its credential.
#[tokio::test]
async fn an_instance_registers_the_types_that_it_handles_publishes_and_emits() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("books", &["ledger=orders"], &["orders", "ledger"]).await;
    let service = TestNode::builder().service(ledger::<false>(&Notes::default()));
    let instance =
        cluster.start_instance(&credential, service).await.expect("the credential is valid");
    let paid = Paid { id: "7".to_owned(), cents: 1 };
    instance.publisher().publish(&paid).await.expect("it may publish");

    let expected = [
        "booked.v1 publisher books None",
        "order.paid.v1 consumer ledger Some(\"/id\")",
        "order.paid.v3 consumer ledger Some(\"/id\")",
        "order.paid.v3 publisher books Some(\"/id\")",
        "taxed.v1 publisher books None",
    ];
    let deadline = Instant::now() + 60.secs();
    let mut found = Vec::new();
    while found != expected && Instant::now() < deadline {
        sleep(100.millis()).await;
        let topics =
            cluster.node(1).admin().schemas().topic_types(None).await.expect("the node runs");
        let schemas = topics.iter().flat_map(|topic| &topic.types).flat_map(|of| {
            of.schemas
                .iter()
                .map(|it| format!("{} {} {} {:?}", of.event_type, it.role, it.owner, it.key))
        });
        found = schemas.collect();
        found.sort();
    }
    assert_eq!(found, expected);
}

/// The earlier schema must not refuse the events of code whose own schema is beyond the limits.
#[tokio::test]
async fn a_schema_that_is_too_large_switches_checking_off() {
    #[derive(Event, Serialize, Deserialize, JsonSchema)]
    #[event(topic = "orders", type = "order.paid.v1", key = id)]
    #[schemars(extend("description" = "long ".repeat(30_000)))]
    struct Wordy {
        id: String,
    }

    let node = TestNode::builder().start().await;
    node.publish(Wordy { id: "7".to_owned() }).await;
    let deadline = Instant::now() + 60.secs();
    let mut found = Vec::new();
    while found.is_empty() && Instant::now() < deadline {
        sleep(100.millis()).await;
        let topics = node.admin().schemas().topic_types(None).await.expect("the node runs");
        let schemas = topics.into_iter().flat_map(|it| it.types).flat_map(|it| it.schemas);
        found = schemas.map(|it| it.schema.to_string()).collect();
    }
    assert_eq!(found, ["true"]);
}

macro_rules! version {
    ($name:ident, { $($fields:tt)* }) => {
        #[derive(Event, Serialize, Deserialize, JsonSchema)]
        #[event(topic = "users", type = "user.v1", key = id)]
        struct $name { $($fields)* }
    };
}

/// The message with which a check fails.
fn failure_of(check: fn(PathBuf), dir: &Path) -> String {
    let panic = catch_unwind(|| check(dir.to_owned())).expect_err("the check must fail");
    *panic.downcast::<String>().expect("it has a message")
}

#[test]
fn only_a_safe_change_rewrites_the_committed_schema() {
    version!(First, { id: u64, email: String });
    version!(Optional, { id: u64, email: String, name: Option<String> });
    version!(Required, { id: u64, email: String, name: Option<String>, plan: String });
    version!(Renamed, { id: u64, email: String, nick: Option<String> });
    version!(Smaller, { id: u64 });
    #[derive(Event, Serialize, Deserialize, JsonSchema)]
    #[event(topic = "users", type = "user.v1", key = email)]
    struct Rekeyed {
        id: u64,
        email: String,
        name: Option<String>,
    }

    let dir = tempfile::tempdir().expect("the system has a folder for tests");
    let committed =
        || std::fs::read_to_string(dir.path().join("user.v1.json")).expect("it was written");
    let failure = |check| failure_of(check, dir.path());
    check_schema::<First>(&dir);
    check_schema::<Optional>(&dir);
    let before = committed();
    assert!(before.contains("\"name\""));
    for (message, expected) in [
        (
            failure(check_schema::<Required>),
            "new code reads old events: BREAKING: #/data/plan is required",
        ),
        (
            failure(check_schema::<Smaller>),
            "old code reads new events: BREAKING: #/data/email is required",
        ),
        (failure(check_schema::<Renamed>), "new code reads old events: unknown: "),
        (failure(check_schema::<Rekeyed>), "the field of the key is no longer \"/id\""),
        (failure(check_schema::<PaidV2>), "order.paid.v2 has no schema"),
    ] {
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!(committed(), before);
    check_consumer_schema::<Smaller>(&dir);

    let stored =
        r#"{"offset":0,"id":"e","type":"user.v1","time":"2026-01-02T03:04:05Z","data":{"id":"7"}}"#;
    std::fs::write(dir.path().join("user.v1.jsonl"), stored).expect("the folder is ours");
    assert!(
        failure(check_schema::<Smaller>).contains("user.v1.jsonl:1: content cannot be decoded")
    );
}

/// Each change is safe by itself, but the last code cannot decode the events of the first.
#[test]
fn a_removed_field_cannot_come_back_with_another_type() {
    version!(WithText, { id: u64, age: Option<String> });
    version!(Without, { id: u64 });
    version!(WithNumber, { id: u64, age: Option<u8> });

    let dir = tempfile::tempdir().expect("the system has a folder for tests");
    check_schema::<WithText>(&dir);
    check_schema::<Without>(&dir);
    let message = failure_of(check_schema::<WithNumber>, dir.path());
    assert!(message.contains("new code reads earlier events: BREAKING: #/data/age"), "{message}");
    assert!(message.contains("delete line 1 of "), "{message}");

    // Deleting the current schema to override one check leaves the earlier schemas in force.
    std::fs::remove_file(dir.path().join("user.v1.json")).expect("it was written");
    assert_eq!(failure_of(check_schema::<WithNumber>, dir.path()), message);
    check_schema::<WithText>(&dir);
}

/// In one step, the first sequence would look like a renaming, and the second would break old code.
#[test]
fn changes_in_safe_steps_pass() {
    version!(WithAge, { id: u64, age: Option<u8> });
    version!(Bare, { id: u64 });
    version!(WithNick, { id: u64, nick: Option<String> });
    version!(Required, { id: u64, plan: String });
    version!(Defaulted, { id: u64, #[serde(default)] plan: String });

    let [first, second] =
        [(); 2].map(|()| tempfile::tempdir().expect("there is a folder for tests"));
    check_schema::<WithAge>(&first);
    check_schema::<Bare>(&first);
    check_schema::<WithNick>(&first);

    check_schema::<Required>(&second);
    check_schema::<Defaulted>(&second);
    check_schema::<Bare>(&second);
    let earlier = std::fs::read_to_string(second.path().join("earlier/user.v1.jsonl"));
    assert_eq!(earlier.expect("it was written").lines().count(), 2);
}
