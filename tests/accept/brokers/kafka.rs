//! Apache Kafka on loopback, with one or three brokers. `tests/kafka/kafka.py` fetches and configures it.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::*;

/// The ids of three brokers.
pub(super) const BROKERS: [u32; 3] = [1, 2, 3];
/// Three ports for each of three brokers and a separate controller.
const N_PORTS: usize = 12;
const START_MAX: Duration = secs(180);
const STARTED: &str = "Kafka Server started";
/// How long a broker stays away. The controller replaces a silent broker after 9 s.
const OUTAGE: Duration = secs(12);
/// The time between two outages, in which a broker catches up and leads its partitions again.
const RECOVERY: Duration = secs(10);

pub(super) struct KafkaCluster {
    /// The URL with all brokers.
    pub(super) url: String,
    /// The processes that run or are frozen, by their ids.
    servers: BTreeMap<u32, Process>,
    folder: Folder,
}

impl KafkaCluster {
    /// Starts a cluster with these options and settings of `kafka.py create`, which are separated by spaces. By
    /// default it has one broker.
    pub(super) fn start(words: &str) -> Self {
        let folder = Folder::new();
        let ports = [(); N_PORTS].map(|()| free_port().to_string()).join(",");
        let mut create = kafka("create");
        create.arg(folder.path()).args(["--ports", &ports]).args(words.split_whitespace());
        let url = format!("kafka://{}", create.text().trim());
        let mut cluster = Self { url, servers: BTreeMap::new(), folder };
        let exists = |id: &u32| cluster.folder.join(format!("{id}.properties")).exists();
        let ids: Vec<_> = (0..=3).filter(exists).collect();
        cluster.revive(&ids);
        cluster
    }

    /// Starts three brokers, whose topics have three replicas by default. Each broker is also a controller, so two
    /// must run. With `--separate-controller`, the server 0 is the only controller.
    pub(super) fn of_three(words: &str) -> Self {
        Self::start(&format!("--brokers 3 leader.imbalance.check.interval.seconds=5 {words}"))
    }

    /// The addresses of all brokers, as Kafka's clients take them.
    pub(super) fn bootstrap(&self) -> &str {
        self.url.trim_start_matches("kafka://")
    }

    /// The URL of the listeners that the option `--tls` adds.
    pub(super) fn tls_url(&self) -> String {
        format!("kafka://{}", text_of(self.folder.join("bootstrap-tls")))
    }

    /// Starts these servers on the data that they had, and waits until they serve.
    pub(super) fn revive(&mut self, ids: &[u32]) {
        // A server waits for a majority of the controllers, so all are started before any is awaited.
        let n_starts_before: Vec<_> = ids.iter().map(|&id| self.spawn(id)).collect();
        for (id, n_before) in ids.iter().zip(n_starts_before) {
            let log = self.folder.join(format!("{id}.log"));
            let has_started = || text_of(&log).matches(STARTED).count() > n_before;
            self.servers.get_mut(id).unwrap().wait_until(START_MAX, has_started);
        }
    }

    pub(super) fn kill(&mut self, id: u32) {
        self.servers.remove(&id).unwrap();
    }

    pub(super) fn freeze(&self, id: u32) {
        signal(self.servers[&id].pid(), Signal::STOP);
    }

    pub(super) fn thaw(&self, id: u32) {
        signal(self.servers[&id].pid(), Signal::CONT);
    }

    /// The command for a tool of Kafka that talks to this cluster, such as `topics --list`.
    pub(super) fn tool(&self, words: &str) -> Command {
        let (name, arguments) = words.split_once(' ').unwrap();
        let mut command = kafka("tool");
        command.args([name, "--bootstrap-server", self.bootstrap()]);
        command.args(arguments.split_whitespace());
        command
    }

    /// Runs `work`, and meanwhile freezes and kills the three brokers in turn. Returns the number of outages.
    ///
    /// `work` gets the seconds for its load. No outage starts near their end, because `verify` then expects a recovery.
    /// So a machine that restarts brokers slowly has fewer outages; in full size, each broker is still frozen and killed.
    pub(super) fn fail_in_turn_during(&mut self, work: impl FnOnce(u64)) -> u64 {
        let seconds = sized(80, 300);
        let last_start = Instant::now() + secs(seconds) - OUTAGE - 2 * RECOVERY;
        let fail = |cluster: &mut Self, is_working: &dyn Fn() -> bool| {
            cluster.fail_in_turn(last_start, is_working)
        };
        let [n_outages] = meanwhile([self], fail, || work(seconds));
        println!("{n_outages} outages of a broker in {seconds} s");
        assert!(n_outages >= sized(2, 6), "the load has met only {n_outages} outages");
        n_outages
    }

    /// Returns the number of outages.
    fn fail_in_turn(&mut self, last_start: Instant, is_working: &dyn Fn() -> bool) -> u64 {
        let let_pass = |time: Duration| {
            let due = Instant::now() + time;
            wait_until(2 * time, || Instant::now() > due || !is_working());
        };
        let n_outages_max: u64 = sized(2, 10);
        for (outage_idx, id) in (0..n_outages_max).zip(BROKERS.into_iter().cycle()) {
            let_pass(RECOVERY);
            if !is_working() || Instant::now() > last_start {
                return outage_idx;
            }
            if outage_idx.is_multiple_of(2) {
                self.freeze(id);
                let_pass(OUTAGE);
                self.thaw(id);
            } else {
                self.kill(id);
                let_pass(OUTAGE);
                self.revive(&[id]);
            }
        }
        n_outages_max
    }

    /// Returns how often the server has started before.
    fn spawn(&mut self, id: u32) -> usize {
        let log = self.folder.join(format!("{id}.log"));
        let n_starts = text_of(&log).matches(STARTED).count();
        let mut serve = kafka("serve");
        serve.arg(self.folder.path()).arg(id.to_string());
        let running = self.servers.insert(id, Process::start(serve, log));
        assert!(running.is_none(), "the server {id} runs already");
        n_starts
    }
}

/// The command for an action of `kafka.py`.
pub(super) fn kafka(action: &str) -> Command {
    let mut command = python("");
    command.arg(in_repository("tests/kafka/kafka.py")).arg(action);
    command
}
