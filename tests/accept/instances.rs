//! The unchanged program `welcome` as a service instance, with the commands that operators use for it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use tidings_client::JSON;

use tidings_launcher::ports::instances_address;

use crate::harness::*;

const SCALED_OBJECT: &str =
    include_str!("../../cluster-config/helm/tidings-service/templates/keda.yaml");
const PATIENCE: Duration = secs(120);

/// A lone node without services that admits instances.
struct Bus {
    node: Node,
    address: String,
    /// The working directory and `TMPDIR` of the instances.
    read_only: PathBuf,
}

fn serve(address: &str) -> Command {
    let mut serve = tidings("serve");
    serve.env("TIDINGS_INSTANCES__LISTEN", address).env("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
    serve
}

impl Bus {
    fn start() -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let node = Node::started(serve(&address));
        let read_only = node.folder.join("read-only");
        fs::create_dir(&read_only).unwrap();
        fs::set_permissions(&read_only, Permissions::from_mode(0o555)).unwrap();
        Self { node, address, read_only }
    }

    /// The standard output of a command, as `$(…)` captures it.
    fn capture(&self, words: &str) -> String {
        self.node.command(words).text().trim_end().to_owned()
    }

    /// Starts an instance that reads its secret from the file `credential`.
    fn start_welcome(&self, version: &str) -> Process {
        let mut command = Command::new(example("welcome"));
        command.current_dir(&self.read_only).env("TMPDIR", &self.read_only);
        command.env("TIDINGS_CONNECT", &self.address).env("TIDINGS_PROGRAM_VERSION", version);
        command.env("TIDINGS_CREDENTIAL_FILE", self.node.folder.join("credential"));
        Process::start(command, self.node.folder.join(format!("welcome-{version}.log")))
    }

    /// Replaces the file at once, as Kubernetes does.
    fn write_secret(&self, secret: &str) {
        let folder = &self.node.folder;
        fs::rename(folder.write("credential.new", secret), folder.join("credential")).unwrap();
    }

    fn sign_up(&self, number: u32) {
        let user =
            json!({"user_id": format!("{number:032}"), "email": format!("{number}@example.org")});
        let event = json!({"type": "user.signed_up.v1", "key": number.to_string(), "data": user});
        self.node.post_events("users", [event]).unwrap();
    }

    #[track_caller]
    fn assert_greets(&self, instance: &Process, number: u32) {
        self.sign_up(number);
        wait_until(PATIENCE, || instance.log().contains(&format!("welcome {number}@example.org")));
    }

    /// Waits until there is an instance of this version in this state, and returns it.
    #[track_caller]
    fn instance(&self, version: &str, state: &str) -> Value {
        eventually(PATIENCE, || {
            let all = self.node.json("/v1/instances");
            let is_it = |it: &&Value| it["version"] == version && it["state"] == state;
            all.as_array().unwrap().iter().find(is_it).cloned().ok_or(all)
        })
    }

    #[track_caller]
    fn problem(&self, kind: &str) -> Value {
        eventually(PATIENCE, || {
            let all = self.node.json("/v1/status")["problems"].take();
            all.as_array().unwrap().iter().find(|it| it["kind"] == kind).cloned().ok_or(all)
        })
    }

    /// The number that the example for KEDA reads.
    fn runnable(&self) -> Value {
        let url = line_after(SCALED_OBJECT, r#""nodes.url" . }}"#);
        let url = url.replace("{{ .Values.keda.service }}", "welcome");
        let location = line_after(SCALED_OBJECT, "valueLocation: ");
        location.split('.').fold(self.node.json(&url), |mut value, field| value[field].take())
    }
}

#[test]
#[ignore = "acceptance"]
fn an_instance_writes_no_file_shows_in_the_status_and_can_scale_from_zero() {
    let bus = Bus::start();
    let secret = bus.capture("credential create welcome --consume welcome=users");
    bus.write_secret(&secret);
    let began = Instant::now();
    let mut first = bus.start_welcome("1.0");
    let listed = bus.instance("1.0", "ready");
    println!("the node has listed the instance as ready after {:?}", began.elapsed());
    assert_eq!((&listed["program"], number(&listed["pid"])), (&json!("welcome"), first.pid()));
    bus.assert_greets(&first, 1);
    // Permissions do not stop root, for whom the instance creates its temporary directory with only a lock.
    for entry in fs::read_dir(&bus.read_only).unwrap() {
        let files = fs::read_dir(entry.unwrap().path()).unwrap();
        assert_eq!(files.map(|file| file.unwrap().file_name()).collect::<Vec<_>>(), ["LOCK"]);
    }

    becomes(PATIENCE, json!(["running", 8, ["i1"], "1.0"]), || {
        let group = bus.node.run("service show welcome");
        json!([
            group["state"],
            group["workers"],
            group["members"],
            group["workers_by_node"][0]["version"]
        ])
    });
    let status = bus.capture("status");
    assert_contains(line_after(&status, "i1  "), "1.0");
    assert_contains(&status, &format!("instances on {}", bus.address));
    assert_contains(&bus.capture("service tree welcome"), " on i1 ");
    assert_contains(&bus.capture("service restart welcome"), "restarts on i1");
    wait_until(PATIENCE, || first.log().contains("service restarted by an operator"));
    let digits = secret.rsplit(':').next().unwrap();
    for shown in [bus.node.text("/v1/credentials"), bus.node.text("/v1/status"), first.log()] {
        assert!(!shown.contains(digits), "{shown}");
    }

    bus.node.wait_until_settled();
    becomes(PATIENCE, json!(0), || bus.runnable());
    assert_eq!(first.terminate().code(), Some(0));
    becomes(PATIENCE, Vec::new(), || bus.node.list("service instances"));
    (2..5).for_each(|number| bus.sign_up(number));
    becomes(PATIENCE, json!(3), || bus.runnable());
    let gauge = r#"tidings_service_runnable_events{service="welcome"} 3"#;
    wait_until(PATIENCE, || bus.node.text("/metrics").contains(gauge));

    let lag = r#"tidings_service_lag_events{service="welcome"}"#;
    wait_until(PATIENCE, || bus.node.text("/metrics").contains(lag));

    let second = bus.start_welcome("1.1");
    becomes(PATIENCE, json!(0), || bus.runnable());
    bus.instance("1.1", "ready");
    signal(second.pid(), Signal::KILL);
    bus.instance("1.1", "lost");
    assert_eq!(bus.problem("instance_lost")["title"], "welcome has lost 1 instance");

    eventually(PATIENCE, || bus.node.try_run("service rm welcome"));
    wait_until(PATIENCE, || !bus.node.text("/metrics").contains(lag));
}

#[test]
#[ignore = "acceptance"]
fn an_instance_follows_its_permissions_and_its_rotated_secret_until_it_is_revoked() {
    let bus = Bus::start();
    let old_secret = bus.capture("credential create welcome --consume welcome=orders");
    let again = bus.node.post("/v1/credentials", JSON, r#"{"name":"welcome"}"#).unwrap();
    assert_eq!(again.status, 409);
    bus.write_secret(&old_secret);
    let mut instance = bus.start_welcome("1.0");
    let problem = bus.problem("cannot_start");
    assert_eq!(bus.node.list("service ls"), Vec::<Value>::new());
    let advice = line_after(problem["error"].as_str().unwrap(), "`tidings ").trim_end_matches('`');
    assert_eq!(advice, "credential allow welcome --consume welcome=users");
    bus.node.run(advice);
    let denied = bus.node.run("credential deny welcome --consume welcome=orders");
    assert_eq!(denied["consume"], json!({"welcome": ["users"]}));
    let before = bus.instance("1.0", "ready");
    bus.assert_greets(&instance, 1);

    // The instance is suspended until the file has the new secret, so no grace period can end too early.
    signal(instance.pid(), Signal::STOP);
    let secret = bus.capture("credential rotate welcome --keep-old 0s");
    bus.write_secret(&secret);
    signal(instance.pid(), Signal::CONT);
    bus.assert_greets(&instance, 2);
    let after = bus.instance("1.0", "ready");
    assert_eq!(after["id"], before["id"]);

    let rotated = bus.node.run("credential rotate welcome --keep-old 24h");
    assert!(rotated["old_secret_expires_at"].is_string() && rotated["secret"] != secret);
    bus.assert_greets(&instance, 3);

    bus.node.run("credential revoke welcome");
    let revoked_at = Instant::now();
    assert!(!instance.wait(PATIENCE).success());
    println!("the instance has exited {:?} after the revocation", revoked_at.elapsed());
    assert_contains(&instance.log(), "revoked");
    assert_eq!(bus.node.get("/v1/credentials/welcome").unwrap().status, 404);
}

#[test]
#[ignore = "acceptance"]
fn an_instance_exits_when_its_credential_expires_and_starts_again_after_a_rotation() {
    let bus = Bus::start();
    let create = "credential create welcome --consume welcome=users --expires-in 90d";
    bus.write_secret(&bus.capture(create));
    let mut instance = bus.start_welcome("1.0");
    bus.instance("1.0", "ready");
    bus.assert_greets(&instance, 1);

    bus.node.run("credential expire welcome --in 1s");
    assert!(!instance.wait(PATIENCE).success());
    assert_contains(&instance.log(), "expired");

    bus.write_secret(&bus.capture("credential rotate welcome --keep-old 0s"));
    assert!(bus.node.run("credential expire welcome --in never")["expires_at"].is_null());
    bus.assert_greets(&bus.start_welcome("1.1"), 2);
}

/// A database that keeps the highest token would reject all writes of the new service.
#[test]
#[ignore = "acceptance"]
fn fencing_tokens_keep_rising_when_a_service_is_created_again() {
    let bus = Bus::start();
    bus.node.run("topic create users");
    bus.sign_up(1);
    let mut highest = 0;
    for client in ["first", "second", "third"] {
        let request = json!({"topics": ["users"], "client": {"id": client}}).to_string();
        let lease: Value =
            bus.node.post("/v1/services/s/lease", JSON, request).unwrap().json().unwrap();
        let fence = number(&lease["events"][0]["fence"]);
        assert!(fence > highest, "{fence} after {highest}");
        highest = fence;
        bus.node.post(&format!("/v1/clients/{client}"), JSON, r#"{"state":"stopped"}"#).unwrap();
        eventually(PATIENCE, || bus.node.try_run("service rm s"));
    }
}

mod slow {
    use super::*;

    /// Behind a proxy, the instance learns no other address.
    #[test]
    #[ignore = "slow"]
    fn status_and_readiness_show_an_instance_that_cannot_reach_the_leader() {
        let cluster = Cluster::started(&[RELAXED]);
        let leader = cluster.leader();
        let [proxy_port, http_port] = [(); 2].map(|()| free_port());
        let upstream = instances_address(cluster.port(&leader));
        let blocks = format!("server {{ listen 127.0.0.1:{proxy_port}; proxy_pass {upstream}; }}");
        let folder = Folder::new();
        let _proxy = tcp_proxy(&folder, &blocks);
        let created = cluster.run("credential create welcome --consume welcome=users");
        let mut command = isolated(example("welcome"));
        command.env("TIDINGS_CONNECT", format!("127.0.0.1:{proxy_port}"));
        command.env("TIDINGS_CREDENTIAL", created["secret"].as_str().unwrap());
        command.env("TIDINGS_HTTP__PORT", http_port.to_string());
        let _instance = Process::start(command, folder.join("welcome.log"));
        let severity = || {
            let status = cluster.try_run("status").unwrap_or_default();
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let found = problems.find(|problem| problem["kind"] == "node_unreached");
            found.map(|problem| problem["severity"].clone())
        };
        becomes(PATIENCE, Some(json!("warning")), severity);
        assert!(is_ready(http_port));

        cluster.run(&format!("chaos kill {leader}"));
        wait_until(PATIENCE, || cluster.leader() != leader);
        cluster.run(&format!("chaos revive {leader}"));
        becomes(PATIENCE, Some(json!("error")), severity);
        assert!(!is_ready(http_port));
    }

    /// After a restore, a new cluster answers at the old address. The read models of the instance would stay wrong.
    #[test]
    #[ignore = "slow"]
    fn an_instance_that_reaches_only_another_cluster_exits() {
        let mut bus = Bus::start();
        bus.write_secret(&bus.capture("credential create welcome --consume welcome=users"));
        let mut instance = bus.start_welcome("1.0");
        bus.instance("1.0", "ready");
        bus.node.kill();
        let _other = Node::started(serve(&bus.address));
        let began = Instant::now();
        assert!(!instance.wait(PATIENCE).success());
        println!("the instance has exited after {:?}", began.elapsed());
        assert_contains(&instance.log(), "as after a restore");
    }
}
