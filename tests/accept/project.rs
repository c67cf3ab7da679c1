//! A project on one machine: the example services as three programs, which commands scale, restart and kill.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};
use tidings::api::routes::ShowCaller;
use tidings_client::{Connection, JSON, NodeClient};
use tidings_config::config::{Config, Secret};
use tidings_launcher::deployment::provide;
use tidings_launcher::project::Project;

use crate::harness::{
    Cli, Cluster, Node, RELAXED, RUNTIME, Run, assert_contains, becomes, binary, example, number,
    python, secs, text_of, tidings,
};

pub(crate) const FILE: &str = "tidings.project.toml";

/// The repository's project file, with the programs of this build and with free ports.
pub(crate) fn example_project() -> String {
    let text = include_str!("../../services/tidings.project.toml");
    let text = text.lines().filter(|line| !line.starts_with("port ="));
    let text = text.collect::<Vec<_>>().join("\n");
    ["users", "notifications", "analytics"].iter().fold(text, |text, name| {
        let program = example(name);
        text.replace(&format!("../target/release/{name}"), program.to_str().unwrap())
    })
}

/// Each instance is expected as `name state`. A probe of `ps` can time out on a busy machine.
#[track_caller]
fn wait_for_states(cluster: &Cluster, expected: &[impl ToString]) {
    let line =
        |row: &Value| Some(format!("{} {}", row["instance"].as_str()?, row["state"].as_str()?));
    let expected: Vec<_> = expected.iter().map(ToString::to_string).collect();
    becomes(secs(30), expected, || cluster.list("ps").iter().filter_map(line).collect());
}

fn pids(cluster: &Cluster, names: &str) -> Vec<Value> {
    cluster.list(&format!("ps {names}")).iter().map(|row| row["pid"].clone()).collect()
}

fn connect(cluster: &Cluster, instance: &str) -> Connection {
    let url = cluster.list(&format!("ps {instance}")).remove(0)["url"].take();
    Connection::local(url.as_str().unwrap().rsplit(':').next().unwrap().parse().unwrap())
}

/// Returns the path at which `users` shows the new user.
pub(crate) fn sign_up(cluster: &Cluster, instance: &str) -> String {
    let mut users = connect(cluster, instance);
    let user = r#"{"email":"ada@example.org"}"#;
    let response = RUNTIME.block_on(users.post("/users", JSON, user)).unwrap();
    let created: Value = response.success().unwrap().json().unwrap();
    format!("/users/{}", created["user_id"].as_str().unwrap())
}

#[track_caller]
fn wait_until_shown(cluster: &Cluster, instance: &str, user: &str) {
    let mut users = connect(cluster, instance);
    becomes(secs(60), 200, || RUNTIME.block_on(users.get(user)).unwrap().status);
}

/// Waits until `analytics` has counted this many sign-ups, and one mail for each.
#[track_caller]
fn wait_until_counted(cluster: &Cluster, n_users: u64) {
    let mut analytics = connect(cluster, "analytics.1");
    becomes(secs(60), json!([n_users, n_users]), || {
        let totals = RUNTIME.block_on(analytics.get("/analytics/signups")).unwrap();
        let totals: Value = totals.json().unwrap();
        json!([totals["total"], totals["mails"]])
    });
}

#[track_caller]
fn failure(cluster: &Cluster, words: &str) -> String {
    cluster.command(words).try_text().unwrap_err()
}

/// Every sign-up gets one mail and is counted once, whatever the commands do to the instances.
#[test]
#[ignore = "acceptance"]
fn example_programs_are_scaled_restarted_killed_and_stopped() {
    let cluster = Cluster::new(&[RELAXED]);
    cluster.folder.write(FILE, example_project());
    cluster.up("").text();
    let all = ["analytics.1", "notifications.1", "notifications.2", "users.1", "users.2"];
    let all_ready = all.map(|name| format!("{name} ready"));
    wait_for_states(&cluster, &all_ready);
    let secret = fs::metadata(cluster.file("credentials", "users")).unwrap();
    assert_eq!(secret.permissions().mode() & 0o777, 0o600);
    let first = sign_up(&cluster, "users.1");
    wait_until_counted(&cluster, 1);
    let before = pids(&cluster, "");
    cluster.run("up");
    assert_eq!(pids(&cluster, ""), before, "a second `up` changes nothing");

    assert_eq!(cluster.list("scale notifications=0 users=3").len(), 3);
    wait_until_shown(&cluster, "users.3", &first);
    sign_up(&cluster, "users.3");
    let before = pids(&cluster, "users");
    let restarted = cluster.list("restart users");
    assert!(restarted.iter().all(|row| row["pid"].is_number() && !before.contains(&row["pid"])));
    becomes(secs(30), 6, || cluster.command("logs users").text().matches(" | listening: ").count());

    cluster.run("chaos kill users.2");
    cluster.run("chaos pause analytics");
    let expected = ["analytics.1 paused", "users.1 ready", "users.2 stopped", "users.3 ready"];
    wait_for_states(&cluster, &expected);
    let revived = cluster.list("chaos revive analytics users.2");
    assert_eq!([&revived[0]["done"], &revived[1]["done"]], ["resumed", "started"]);
    // `up` returns to the numbers in the file.
    cluster.run("up");
    wait_for_states(&cluster, &all_ready);
    wait_until_counted(&cluster, 2);

    let stopped = cluster.list("down");
    assert!(stopped.iter().all(|row| row["signal"] == "TERM"), "{stopped:?}");
    assert_eq!([&stopped[4]["instance"], &stopped[5]["node"]], ["users.2", "n1"]);
    assert_eq!(cluster.n_running(), 0);
    cluster.run("down --wipe");
    assert!(!cluster.folder.join(".tidings/cluster").exists());
}

/// A consumer over HTTP gets the nodes and its secret from the launcher, and is scaled like an instance.
#[test]
#[ignore = "acceptance"]
fn a_project_runs_clients_of_the_http_api() {
    let cluster = Cluster::new(&[RELAXED]);
    let command =
        "['tidings', 'consume', 'audit', '--topic', 'orders', '--', 'sh', '-c', 'cat >>seen']";
    let service =
        format!("protocol = 'http'\ncommand = {command}\nconsume = {{ audit = ['orders'] }}");
    cluster.folder.write(FILE, format!("nodes = 1\n[services.audit]\n{service}"));
    cluster.up("").text();
    cluster.run("scale audit=2");
    wait_for_states(&cluster, &["audit.1 ready", "audit.2 ready"]);
    cluster.run("restart audit");
    let order = |n| json!({"type": "order.placed.v1", "data": n});
    cluster.publish_all("orders", (0..3).map(order)).unwrap();
    becomes(secs(60), 3, || text_of(cluster.folder.join("seen")).lines().count());
    let before = pids(&cluster, "audit.1");
    cluster.run("up");
    assert_eq!(pids(&cluster, "audit"), before);
}

/// A client that is refused has no instance, so only the node knows why it does not start.
#[test]
#[ignore = "acceptance"]
fn a_client_that_its_credential_does_not_allow_is_told_why_it_cannot_start() {
    let cluster = Cluster::new(&[RELAXED]);
    let consume = format!("{:?} consume other --topic orders -- true", binary());
    let command = format!("['sh', '-c', 'for _ in $(seq 8); do {consume}; sleep 1; done']");
    let service =
        format!("protocol = 'http'\ncommand = {command}\nconsume = {{ audit = ['orders'] }}");
    cluster.folder.write(FILE, format!("nodes = 1\n[services.audit]\n{service}"));
    let printed = cluster.up("").error();
    assert_contains(&printed, "audit.1 cannot start, and keeps trying: ");
    assert_contains(&printed, "may not run the service other");
}

/// The wrapper passes no signal on, and its web server listens only after its consumer has joined. Each version has a
/// single instance, so a restart that stops it first would leave none.
#[test]
#[ignore = "acceptance"]
fn a_wrapped_client_is_ready_once_it_listens_and_outlives_a_broken_version() {
    let cluster = Cluster::new(&[RELAXED]);
    let service = "protocol = 'http'\ncommand = ['./shop', '{port}']\nport = 0\nconsume = { shop = ['orders'] }";
    cluster.folder.write(FILE, format!("nodes = 1\n[services.shop]\n{service}"));
    let consume = format!("{:?} consume shop --topic orders -- true", binary());
    let serve = format!("{:?} -m http.server --bind 127.0.0.1", python("").get_program());
    cluster.folder.write_script("shop", &format!("{consume} &\nsleep 1.2\n{serve} $1"));
    cluster.up("").text();
    let status = || RUNTIME.block_on(connect(&cluster, "shop.1").get("/")).unwrap().status;
    assert_eq!(status(), 200);
    let before = pids(&cluster, "shop");

    cluster.folder.write_script(
        "broken",
        &format!("{serve} $PORT &\nsleep 1.2\nkill $!\necho no database\nexit 3"),
    );
    fs::rename(cluster.folder.join("broken"), cluster.folder.join("shop")).unwrap();
    let told = failure(&cluster, "restart shop");
    assert_contains(&told, "the old instances keep running: shop.2 ended with exit status: 3");
    assert_contains(&told, "| no database");
    assert_eq!((pids(&cluster, "shop"), status()), (before, 200));

    let mut server = connect(&cluster, "shop.1");
    assert_eq!(cluster.list("down")[0]["signal"], "TERM");
    assert!(RUNTIME.block_on(server.get("/")).is_err(), "the children of the wrapper have ended");
}

#[test]
#[ignore = "acceptance"]
fn a_service_can_own_topics_and_name_the_topic_of_its_ticks() {
    let cluster = Cluster::new(&[RELAXED]);
    let service = "protocol = 'http'\ncommand = ['sleep', '600']\nready = ['true']\nown = ['reports.*']\n\
                   consume = { nightly = ['tidings.schedules'] }";
    cluster.folder.write(FILE, format!("nodes = 1\n[services.nightly]\n{service}"));
    cluster.up("").text();
    assert_eq!(cluster.list("credential ls")[0]["own"], json!(["reports.*"]));
}

/// An instance needs a moment to connect again after a restart of its node. Here its probe fails once instead.
#[test]
#[ignore = "acceptance"]
fn up_waits_for_the_instances_that_keep_running() {
    let cluster = Cluster::new(&[RELAXED]);
    let project = "nodes = 1\n[services.cache]\nprotocol = 'http'\ncommand = ['sleep', '600']\n\
                   ready = ['sh', '-c', '! rm cold']";
    cluster.folder.write(FILE, project);
    cluster.up("").text();
    // Only the outbox restarts the node.
    for added in ["", "[outbox.stock]\nurl = 'postgres://nobody@127.0.0.1:1/stock'"] {
        cluster.folder.write(FILE, format!("{project}\n{added}"));
        cluster.folder.write("cold", "");
        let reports = cluster.list("up");
        assert!(reports.iter().all(|report| report["state"] == "ready"), "{reports:?}");
    }
}

/// The file has the secret of a credential that was revoked. The cluster creates the new one, but its response is lost.
#[test]
#[ignore = "acceptance"]
fn a_deploy_gets_a_valid_secret_although_a_response_is_lost() {
    let node = Node::started(tidings("serve --quiet"));
    let service =
        "[services.audit]\nprotocol = 'http'\ncommand = ['true']\nconsume = { audit = ['orders'] }";
    let project = Project::load(&node.folder.write(FILE, service)).unwrap();
    let file = node.folder.write("audit", format!("tidings:audit:{}", "0".repeat(64)));
    let client = |server: &str, token: &str| {
        let mut config = Config::default();
        server.clone_into(&mut config.client.server);
        config.client.token = Secret::new(token);
        NodeClient::new(&config)
    };

    let proxy = proxy_that_loses_a_response(&node, "POST /v1/credentials ");
    let provided = provide(|| Ok(client(&proxy, "")), project.service("audit").unwrap(), &file);
    assert!(RUNTIME.block_on(provided).unwrap().secret, "the second try rotates the secret");
    let audit = client(&node.url(), &text_of(&file));
    let caller = RUNTIME.block_on(audit.call(ShowCaller::request())).unwrap();
    assert_eq!(caller.name.as_deref(), Some("audit"));
}

/// Starts a proxy, and returns its URL. It closes the connection in place of the response to the first request that
/// begins with this text.
fn proxy_that_loses_a_response(node: &Node, request: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = node.url().replace("http://", "");
    let has_chosen = Arc::new(AtomicBool::new(false));
    let relay = move |client: &TcpStream| -> io::Result<()> {
        let server = TcpStream::connect(&address)?;
        let is_chosen = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| copy_while(&server, client, |_| !is_chosen.load(Ordering::SeqCst)));
            copy_while(client, &server, |bytes| {
                if bytes.starts_with(request.as_bytes()) && !has_chosen.swap(true, Ordering::SeqCst)
                {
                    is_chosen.store(true, Ordering::SeqCst);
                }
                true
            })
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            thread::spawn(move || relay(&client));
        }
    });
    url
}

/// Copies until `source` ends or `passes` refuses some bytes, and then closes `target`.
fn copy_while(
    mut source: &TcpStream,
    mut target: &TcpStream,
    passes: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    let mut buffer = [0; 4_096];
    while let Ok(n_bytes @ 1..) = source.read(&mut buffer)
        && passes(&buffer[..n_bytes])
    {
        target.write_all(&buffer[..n_bytes])?;
    }
    target.shutdown(Shutdown::Both)
}

#[test]
#[ignore = "acceptance"]
fn ps_follows_the_probe_of_the_project_file() {
    let cluster = Cluster::new(&[RELAXED]);
    let service = "protocol = 'http'\ncommand = ['sh', '-c', 'touch warm; sleep 600']\nready = ['test', '-e', 'warm']";
    cluster.folder.write(FILE, format!("nodes = 1\n[services.cache]\n{service}"));
    cluster.up("").text();
    fs::remove_file(cluster.folder.join("warm")).unwrap();
    assert_eq!(
        cluster.list("ps cache")[0]["reason"],
        "probe: `test -e warm` ended with exit status: 1"
    );
}

mod slow {
    use super::*;

    /// The new version runs, and never becomes ready.
    #[test]
    #[ignore = "slow"]
    fn a_second_up_does_not_spread_a_broken_version() {
        let cluster = Cluster::new(&[RELAXED]);
        let write = |command: &str| {
            let service =
                format!("instances = 2\ncommand = {command}\nconsume = {{ welcome = ['users'] }}");
            cluster.folder.write(FILE, format!("nodes = 1\n[services.greeter]\n{service}"));
        };
        write(&format!("[{:?}]", example("welcome")));
        cluster.up("").text();
        let before = pids(&cluster, "greeter.2");
        write("['sleep', '600']");
        for _ in 0..2 {
            assert_contains(&failure(&cluster, "up"), "greeter.1 is not ready");
            assert_eq!(pids(&cluster, "greeter.2"), before);
        }
    }

    /// The log no longer has the first sign-up, so only the data directories can know it. The shortest
    /// retention is one minute.
    #[test]
    #[ignore = "slow"]
    fn read_models_survive_a_restart_after_a_trim() {
        let cluster = Cluster::new(&[RELAXED, ("TIDINGS_RETENTION__AGE", "1m")]);
        cluster.folder.write(FILE, example_project());
        cluster.up("-n 1").text();
        let first = sign_up(&cluster, "users.1");
        wait_until_counted(&cluster, 1);
        becomes(secs(180), 1, || number(&cluster.run("topic show users")["start"]));

        cluster.run("restart users");
        cluster.run("chaos kill analytics");
        cluster.run("down");
        cluster.run("up");
        wait_until_shown(&cluster, "users.2", &first);
        sign_up(&cluster, "users.2");
        wait_until_counted(&cluster, 2);
        assert_contains(&failure(&cluster, "scale users=3"), "read model would be incomplete");
    }

    /// Each mistake gets an error with its remedy, and the next `up` follows the corrected file.
    #[test]
    #[ignore = "slow"]
    fn mistakes_are_explained_and_a_changed_file_is_applied() {
        let cluster = Cluster::new(&[RELAXED]);
        let write = |command: &str, topic: &str| {
            let service = format!("command = {command}\nconsume = {{ welcome = ['{topic}'] }}");
            cluster
                .folder
                .write(FILE, format!("nodes = 1\n[services.greeter]\ninstances = 2\n{service}"));
        };
        write("['bin/missing']", "users");
        assert_contains(&failure(&cluster, "up --port 0"), "bin/missing`");
        assert!(!cluster.folder.join(".tidings").exists(), "nothing has started");

        let welcome = format!("[{:?}]", example("welcome"));
        write(&welcome, "orders");
        let told = failure(&cluster, "up --port 0");
        assert_contains(&told, "may not read the topic users");
        assert_contains(&told, "[services.greeter]");
        write(&welcome, "users");
        cluster.run("up");
        let before = pids(&cluster, "greeter");

        write("['sh', '-c', 'echo no database; exit 3']", "users");
        for command in ["restart greeter", "restart greeter", "up"] {
            let told = failure(&cluster, command);
            assert_contains(
                &told,
                "greeter.1 ended with exit status: 3 before it was ready\n  | no database",
            );
            assert_eq!(pids(&cluster, "greeter"), [Value::Null, before[1].clone()]);
        }
        write(&format!("{welcome}\nenv = {{ TIDINGS_PROGRAM_VERSION = '2' }}"), "users");
        cluster.run("up");
        wait_for_states(&cluster, &["greeter.1 ready", "greeter.2 ready"]);
        assert_ne!(pids(&cluster, "greeter.2")[0], before[1], "its variables have changed");

        assert_contains(&failure(&cluster, "scale billing=1"), "its services are: greeter");
        cluster.folder.write(FILE, "");
        assert_contains(
            &String::from_utf8_lossy(&cluster.command("up").output().unwrap().stderr),
            "revoked",
        );
        assert_eq!(cluster.n_running(), 1);
        assert!(!cluster.file("credentials", "greeter").exists());
    }
}
