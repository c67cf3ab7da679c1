//! Nodes with processes of the program in one language, and the ways in which cases look at them.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tidings_client::{Connection, JSON};
use tidings_launcher::ports::instances_address;

use crate::harness::*;

pub(super) const PATIENCE: Duration = secs(40);
/// The keys of [`Deployment::publish_series`].
const N_KEYS: u64 = 5;

pub(super) const PERMISSIONS: &str = "--consume jobs=jobs --consume accounts=accounts --consume audit=orders.* \
    --consume ledger=ledger --consume mirror=rows --publish copies --publish jobs \
    --consume newcomer=news --consume cache=prices --consume limited=calls --publish results --publish accounts \
    --consume trips=trips --consume hotels=hotels --consume shelves=shelves \
    --consume subscription=subscription --consume approval=approval --consume checkout=checkout \
    --consume fanout=fanout --consume agent=agent --consume parts=parts --consume squares=squares \
    --consume tender=tender --consume bidders=bidders --publish bidders \
    --consume scripts=scripts --publish parts --publish squares --publish scripts \
    --publish trips --publish hotels --publish shelves --consume checkouts=checkouts --consume payouts=payouts \
    --consume east=banks --consume west=banks --publish banks \
    --consume exports=exports --consume mails=mails --consume chores=chores --consume metered=metered";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Rust,
    Python,
    TypeScript,
}

impl Language {
    /// The languages follow each other in a ring.
    pub(super) fn next(self) -> Self {
        match self {
            Self::Rust => Self::Python,
            Self::Python => Self::TypeScript,
            Self::TypeScript => Self::Rust,
        }
    }
}

/// A line of the program's journal.
#[derive(Debug, Deserialize)]
pub(crate) struct Line {
    pub(super) process: String,
    /// The id of the event.
    pub(super) id: String,
    /// `start ATTEMPT`, `end`, `cancelled`, the name and the key of a call, or the result of a request.
    pub(super) step: String,
}

/// Keeps the handlers of an event from ending or from succeeding, until it is dropped.
pub(super) struct Hold(PathBuf);

impl Drop for Hold {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}

pub(crate) struct Deployment {
    pub(super) language: Language,
    pub(crate) cluster: Cluster,
    /// The HTTP ports of the nodes.
    ports: Vec<u16>,
    /// The ports that the program calls, in this order.
    pub(super) program_ports: Vec<u16>,
    /// Further variables of the processes that start from now on.
    pub(super) variables: Vec<(&'static str, &'static str)>,
}

impl Deployment {
    pub(super) fn on_one_node(language: Language) -> Self {
        Self::on(&NODES[..1], language)
    }

    pub(super) fn on(nodes: &[&str], language: Language) -> Self {
        Self::in_cluster(Cluster::new(&[RELAXED]), nodes, language)
    }

    pub(crate) fn in_cluster(cluster: Cluster, nodes: &[&str], language: Language) -> Self {
        cluster.up(&format!("-n {}", nodes.len())).text();
        let created = cluster.run(&format!("credential create cases {PERMISSIONS}"));
        let ports: Vec<_> = nodes.iter().map(|node| cluster.port(node)).collect();
        let mut deployment =
            Self { language, cluster, ports, program_ports: Vec::new(), variables: Vec::new() };
        deployment.switch_to(language);
        deployment.write_secret(created["secret"].as_str().unwrap());
        deployment
    }

    /// Sets the language of the processes that start from now on.
    pub(super) fn switch_to(&mut self, language: Language) {
        let port_for = |&port: &u16| match language {
            Language::Rust => instances_address(port).port(),
            Language::Python | Language::TypeScript => port,
        };
        self.program_ports = self.ports.iter().map(port_for).collect();
        self.language = language;
    }

    /// Replaces the file with the secret of the program at once, as Kubernetes does.
    pub(super) fn write_secret(&self, secret: &str) {
        let folder = &self.cluster.folder;
        fs::rename(folder.write("secret.new", secret), folder.join("secret")).unwrap();
    }

    /// Starts a process for each name, and waits until the cluster lists them as ready.
    pub(crate) fn start<const N: usize>(&self, names: [&str; N]) -> [Process; N] {
        names.map(|name| self.spawn(name)).map(|mut process| {
            let pid = process.pid();
            let is_ready = |it: &Value| it["pid"] == pid && it["state"] == "ready";
            let instances = || self.get("/v1/instances");
            process.wait_until(PATIENCE, || items(&instances()).iter().any(is_ready));
            process
        })
    }

    pub(super) fn spawn(&self, name: &str) -> Process {
        self.spawn_with_secret(name, self.cluster.folder.join("secret"))
    }

    pub(super) fn spawn_with_secret(&self, name: &str, secret_file: PathBuf) -> Process {
        let folder = &self.cluster.folder;
        let addresses: Vec<_> =
            self.program_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut command = program(self.language, name, &addresses);
        command.env("TIDINGS_CREDENTIAL_FILE", secret_file);
        command.envs(self.variables.iter().copied());
        command.env("TIDINGS_PROGRAM_VERSION", name);
        command.current_dir(folder.path());
        Process::start(command, folder.join(format!("{name}.log")))
    }

    /// The output of the processes with this name.
    pub(super) fn log(&self, name: &str) -> String {
        text_of(self.cluster.folder.join(format!("{name}.log")))
    }

    /// Asks one node after the other until one of them answers.
    #[track_caller]
    pub(super) fn get(&self, path: &str) -> Value {
        let mut ports = self.ports.iter().cycle();
        eventually(PATIENCE, || {
            RUNTIME.block_on(Connection::local(*ports.next().unwrap()).get(path))?.json()
        })
    }

    /// The cases give each event an id, so a publish can be repeated at the next node.
    #[track_caller]
    pub(super) fn publish(&self, topic: &str, events: impl IntoIterator<Item = Value>) {
        let events = Vec::from_iter(events);
        let mut ports = self.ports.iter().cycle();
        eventually(PATIENCE, || post_events(*ports.next().unwrap(), topic, &events));
    }

    #[track_caller]
    pub(super) fn post(&self, path: &str, body: &Value) -> Value {
        let mut connection = Connection::local(self.ports[0]);
        RUNTIME.block_on(connection.post(path, JSON, body.to_string())).unwrap().json().unwrap()
    }

    /// Sends a GET, or a POST with this body, with a credential's secret. Returns the result or the problem.
    pub(super) fn call_as(&self, secret: &str, path: &str, body: Option<&Value>) -> Value {
        let method = if body.is_some() { "POST" } else { "GET" };
        let body = body.map(Value::to_string).unwrap_or_default();
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", self.ports[0])).unwrap();
        let request = format!(
            "{method} {path} HTTP/1.0\r\nauthorization: Bearer {secret}\r\ncontent-type: {JSON}\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// Sends a request to a group and to the topic of that name. The answer may be `pending`.
    #[track_caller]
    pub(super) fn ask_within(&self, group: &str, request: &Value, wait_ms: u64) -> Value {
        let path = format!("/v1/topics/{group}/events?reply_from={group}&wait_ms={wait_ms}");
        self.post(&path, request)
    }

    /// Repeats a request until it has its answer.
    #[track_caller]
    pub(super) fn ask(&self, group: &str, request: &Value) -> Value {
        eventually(PATIENCE, || match self.ask_within(group, request, 5_000) {
            answer if answer["outcome"] == "pending" => Err(answer),
            answer => Ok(answer),
        })
    }

    pub(super) fn create_topic(&self, name: &str) {
        self.post("/v1/topics", &json!({"name": name}));
    }

    /// Publishes events to a topic, and waits until the group of that name has settled them.
    #[track_caller]
    pub(super) fn handle(&self, topic: &str, events: impl IntoIterator<Item = Value>) {
        self.publish(topic, events);
        self.wait_until_settled(topic);
    }

    /// Waits until the group fulfils a condition.
    #[track_caller]
    pub(super) fn wait_for_group(&self, group: &str, condition: impl Fn(&Value) -> bool) {
        eventually(PATIENCE, || {
            let shown = self.get(&format!("/v1/services/{group}"));
            if condition(&shown) { Ok(()) } else { Err(shown.to_string()) }
        });
    }

    #[track_caller]
    pub(super) fn wait_until_settled(&self, group: &str) {
        self.wait_for_group(group, |it| it["lag"] == 0);
    }

    /// Waits until this many events of the group wait for this reason.
    #[track_caller]
    pub(super) fn wait_for_backlog(&self, group: &str, reason: &str, n_events: u64) {
        let is_it = |it: &Value| it["waits_for"]["reason"] == reason && it["events"] == n_events;
        self.wait_for_group(group, |it| items(&it["backlog"]["reasons"]).iter().any(is_it));
    }

    pub(super) fn dead_letters(&self) -> Vec<Value> {
        self.get("/v1/dead")["dead_letters"].as_array().unwrap().clone()
    }

    pub(super) fn dead_letter(&self, id: &str) -> Option<Value> {
        self.dead_letters().into_iter().find(|it| it["event"]["id"] == id)
    }

    /// Waits until the status reports a paused key, runs the command that it offers to skip the event, and returns the
    /// event's error.
    #[track_caller]
    pub(super) fn skip_paused_event(&self, group: &str) -> String {
        let problem = eventually(PATIENCE, || {
            let status = self.get("/v1/status");
            let is_paused =
                |problem: &&Value| problem["kind"] == "paused_keys" && problem["service"] == group;
            items(&status["problems"]).iter().find(is_paused).cloned().ok_or("no key is paused")
        });
        let mut commands = problem["detail"].as_str().unwrap().split('`');
        let skip = commands.find(|command| command.starts_with("tidings service dead-letter"));
        self.cluster.run(skip.unwrap().strip_prefix("tidings ").unwrap());
        problem["error"].as_str().unwrap().to_owned()
    }

    /// The events with this key that the program has emitted.
    pub(super) fn results(&self, key: &str) -> Vec<Value> {
        let page = self.get("/v1/topics/results/events?from=0");
        items(&page["events"]).iter().filter(|it| it["key"] == key).cloned().collect()
    }

    /// The state, version and timers of a key; null if it has none.
    pub(super) fn account(&self, key: &str) -> Value {
        let page = self.get("/v1/services/accounts/state/keys");
        items(&page["keys"]).iter().find(|it| it["key"] == key).cloned().unwrap_or_default()
    }

    /// Waits for a workflow run to finish, and returns its status with its result or error.
    #[track_caller]
    pub(super) fn finished_run(&self, service: &str, key: &str, id: &str) -> Value {
        let path = format!("/v1/services/{service}/run/result?key={key}&id={id}&wait_ms=2000");
        eventually(4 * PATIENCE, || {
            let run = self.get(&path);
            match run["status"].as_str() {
                Some("completed" | "failed" | "cancelled") => Ok(run),
                _ => Err(format!("{key}: {run}")),
            }
        })
    }

    /// Creates a file that steers the program.
    pub(super) fn flag(&self, name: &str) -> Hold {
        Hold(self.cluster.folder.write(name, ""))
    }

    pub(super) fn hold(&self, id: &str) -> Hold {
        self.flag(&format!("hold-{id}"))
    }

    /// Makes the last step of an export fail.
    pub(super) fn jam(&self, id: &str) -> Hold {
        self.flag(&format!("jam-{id}"))
    }

    /// Cancels events as an operator.
    #[track_caller]
    pub(super) fn cancel(&self, group: &str, target: &Value) -> Value {
        self.post(&format!("/v1/services/{group}/cancellations"), target)
    }

    /// The lines about the events whose ids have this prefix, in the order in which they were written.
    pub(crate) fn journal(&self, prefix: &str) -> Vec<Line> {
        let text = text_of(self.cluster.folder.join("handled"));
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let lines = complete.map(|line| serde_json::from_str::<Line>(line).unwrap());
        lines.filter(|line| line.id.starts_with(prefix)).collect()
    }

    pub(super) fn steps(&self, id: &str) -> Vec<String> {
        self.journal(id).into_iter().filter(|line| line.id == id).map(|line| line.step).collect()
    }

    #[track_caller]
    pub(super) fn wait_for_step(&self, id: &str, step: &str) {
        eventually(PATIENCE, || match self.steps(id) {
            steps if steps.iter().any(|it| it == step) => Ok(()),
            steps => Err(format!("{id} has the steps {steps:?}, but not {step:?}")),
        });
    }

    /// Publishes deposits of 1 to a few accounts in turn, with the ids `series-NUMBER`.
    #[track_caller]
    pub(super) fn publish_series(&self, numbers: Range<u64>) {
        let nth = |n| deposit(&format!("series-{n}"), &format!("series-{}", n % N_KEYS), 1);
        self.publish("accounts", numbers.map(nth));
    }

    /// Checks that each deposit has counted once, and that none has started before its predecessor had ended.
    /// Returns the number of repeated starts.
    #[track_caller]
    pub(super) fn check_series(&self, n_events: u64) -> u64 {
        self.wait_until_settled("accounts");
        for key in (0..N_KEYS).map(|n| format!("series-{n}")) {
            assert_eq!(self.account(&key)["state"]["balance"], n_events / N_KEYS, "{key}");
        }
        let mut ended = Vec::new();
        let mut n_starts = 0;
        for line in self.journal("series-") {
            let n: u64 = line_after(&line.id, "-").parse().unwrap();
            if line.step == "end" {
                ended.push(n);
            } else if line.step.starts_with("start") {
                assert!(n < N_KEYS || ended.contains(&(n - N_KEYS)), "{line:?} is too early");
                n_starts += 1;
            }
        }
        n_starts - n_events
    }
}

/// The items of a list that may be absent.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn event(event_type: &str, id: &str, key: &str) -> Value {
    json!({"type": event_type, "id": id, "key": key, "data": {"key": key}})
}

/// A job whose id is also its key.
pub(super) fn job(id: &str, action: &str) -> Value {
    json!({"type": "job.v1", "id": id, "key": id, "data": {"key": id, "action": action}})
}

pub(super) fn deposit(id: &str, key: &str, amount: i64) -> Value {
    json!({"type": "deposit.v1", "id": id, "key": key, "data": {"key": key, "amount": amount}})
}

/// The command for the process with this name, which connects to these addresses.
pub(super) fn program(language: Language, name: &str, addresses: &[String]) -> Command {
    let file = match name.split('-').next() {
        Some("typical") => "typical_workflows",
        Some("scripted") => "scripted_workflow",
        _ => "program",
    };
    let over_http = |extension| {
        let path = format!("tests/accept/languages/{file}.{extension}");
        (script(&path), "TIDINGS_CLIENT__SERVER", "http://")
    };
    let (mut command, variable, scheme) = match language {
        Language::Rust => (test_node("cases", ".".as_ref()), "TIDINGS_CONNECT", ""),
        Language::Python => over_http("py"),
        Language::TypeScript => over_http("mts"),
    };
    let addresses = addresses.iter().map(|address| format!("{scheme}{address}"));
    command.env(variable, addresses.collect::<Vec<_>>().join(","));
    command
}
