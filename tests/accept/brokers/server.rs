//! The server of a broker on loopback, and the program `broker-load`, which fills and reads it.
//!
//! NATS is `nats-server`, which `.ci/install-nats` takes from Debian. RabbitMQ is the package
//! `rabbitmq-server`. Kafka is a [`KafkaCluster`] with one broker.

use std::env::var_os;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};

use crate::brokers::kafka::KafkaCluster;
use crate::harness::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Nats,
    Kafka,
    RabbitMq,
}

impl Kind {
    /// The broker that `ACCEPT_BROKER` names.
    pub(super) fn chosen() -> Self {
        match choice().split("://").next().unwrap() {
            "nats" => Self::Nats,
            "kafka" => Self::Kafka,
            "rabbitmq" | "amqp" => Self::RabbitMq,
            other => panic!("ACCEPT_BROKER is {other}, and not nats, kafka, rabbitmq or a URL"),
        }
    }

    /// The chosen broker if it keeps a log. RabbitMQ keeps none, so NATS takes its place.
    pub(super) fn chosen_with_log() -> Self {
        if Self::chosen() == Self::Kafka { Self::Kafka } else { Self::Nats }
    }

    const fn scheme(self) -> &'static str {
        match self {
            Self::Nats => "nats",
            Self::Kafka => "kafka",
            Self::RabbitMq => "amqp",
        }
    }

    /// Whether the broker replays acknowledged messages, and whether it drops repeated messages.
    pub(super) fn replays_and_deduplicates(self) -> (bool, bool) {
        let flags = broker_load().args(["properties", self.scheme()]).text();
        (flags.starts_with('1'), flags.trim_end().ends_with('1'))
    }
}

fn rabbitmq_server() -> PathBuf {
    var_os("ACCEPT_RABBITMQ").map_or("/usr/lib/rabbitmq/bin/rabbitmq-server".into(), PathBuf::from)
}

fn choice() -> String {
    var_os("ACCEPT_BROKER").map_or("nats".to_owned(), |it| it.into_string().unwrap())
}

fn broker_load() -> Command {
    match option_env!("CARGO_BIN_EXE_broker-load") {
        Some(program) if cfg!(feature = "_broker") => Command::new(program),
        _ => panic!("this test needs `--features tidings-cli/brokers`"),
    }
}

/// A name for a stream, topic or queue that no other test uses.
pub(super) fn new_place() -> String {
    static N_PLACES: AtomicU32 = AtomicU32::new(0);
    format!("tidings-test-{}-{}", std::process::id(), N_PLACES.fetch_add(1, Ordering::Relaxed))
}

pub(super) struct Broker {
    pub(super) kind: Kind,
    pub(super) url: String,
    port: u16,
    server: Option<Process>,
    kafka: Option<KafkaCluster>,
    /// Erlang's port mapper, for RabbitMQ.
    port_mapper: Option<Process>,
    /// The ports of Erlang's port mapper and of Erlang's distribution.
    erlang_ports: [u16; 2],
    folder: Folder,
}

/// How a bridge reaches a protected server.
pub(super) struct TlsAccess {
    pub(super) url: String,
    /// The settings of the bridge, except for the password.
    pub(super) settings: String,
}

impl Broker {
    /// The broker at the URL in `ACCEPT_BROKER`, or else a server of this test.
    pub(super) fn any(kind: Kind) -> Self {
        if kind != Kind::chosen() || !choice().contains("://") {
            return Self::own(kind, "");
        }
        Self::at(kind, &choice())
    }

    /// A broker that runs already, such as a [`KafkaCluster`].
    pub(super) fn at(kind: Kind, url: &str) -> Self {
        let mut broker = Self::new(kind);
        broker.url = url.to_owned();
        broker
    }

    /// Starts a server with these settings.
    pub(super) fn own(kind: Kind, settings: &str) -> Self {
        let mut broker = Self::new(kind);
        broker.start_first(settings);
        broker
    }

    /// Like `own`, for a server that also accepts TLS, where it requires a password.
    pub(super) fn protected(kind: Kind) -> (Self, TlsAccess) {
        let mut broker = Self::new(kind);
        let tls_port = free_port();
        let [ca, cert, key] = write_certificates(&broker.folder);
        let settings = match kind {
            Kind::Nats => format!(
                "tls {{ cert_file: {cert:?}, key_file: {key:?} }}
                allow_non_tls: true
                authorization {{ users: [
                    {{ user: other, password: other }}, {{ user: guest, password: guest }}
                ] }}
                no_auth_user: other"
            ),
            Kind::RabbitMq => format!(
                "listeners.ssl.1 = 127.0.0.1:{tls_port}\nssl_options.cacertfile = {ca}\n\
                 ssl_options.certfile = {cert}\nssl_options.keyfile = {key}\n"
            ),
            Kind::Kafka => {
                let both = broker.folder.write("tls.pem", text_of(&key) + &text_of(&cert));
                format!("--tls {} --scram guest:guest", both.display())
            }
        };
        broker.start_first(&settings);
        let mut access = format!("user = \"guest\"\nca_file = {ca:?}\n");
        let url = match kind {
            Kind::Nats => format!("tls://127.0.0.1:{}", broker.port),
            Kind::RabbitMq => format!("amqps://127.0.0.1:{tls_port}"),
            Kind::Kafka => {
                access += "options = { \"sasl.mechanism\" = \"SCRAM-SHA-512\" }\n";
                broker.kafka.as_ref().unwrap().tls_url()
            }
        };
        (broker, TlsAccess { url, settings: access })
    }

    /// Starts the server on the data that it had, and waits until it accepts connections.
    pub(super) fn start(&mut self) {
        let port = self.port;
        let command = match self.kind {
            Kind::Nats => self.prepare_nats(),
            Kind::RabbitMq => self.prepare_rabbitmq(),
            Kind::Kafka => return self.kafka.as_mut().unwrap().revive(&[1]),
        };
        let server = self.server.insert(Process::start(command, self.folder.join("server.log")));
        server.wait_until(secs(180), || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Kills the server. RabbitMQ is shut down instead, because it can lose a quorum queue for good
    /// when it is killed: seen with 3.10 (rabbitmq-server#12635), and with 4.2.5 when it is killed
    /// again while it starts.
    pub(super) fn crash(&mut self) {
        if let Some(kafka) = &mut self.kafka {
            return kafka.kill(1);
        }
        let mut server = self.server.take().unwrap();
        if self.signal_rabbitmq(Signal::TERM) {
            server.wait(secs(180));
        }
    }

    /// Restarts a server of NATS, and meanwhile copies its data.
    pub(super) fn save_data(&mut self) {
        self.signal(Signal::TERM);
        self.server.take().unwrap().wait(secs(60));
        Command::new("cp").args(["-R", "data", "saved"]).current_dir(self.folder.path()).text();
        self.start();
    }

    /// Kills a server of NATS, and starts it without the messages that have come after `save_data`.
    pub(super) fn go_back_to_saved_data(&mut self) {
        self.crash();
        fs::remove_dir_all(self.folder.join("data")).unwrap();
        fs::rename(self.folder.join("saved"), self.folder.join("data")).unwrap();
        self.start();
    }

    /// Starts a server of NATS that takes over these data.
    pub(super) fn nats_with_data(data: &Path) -> Self {
        let mut broker = Self::new(Kind::Nats);
        fs::rename(data, broker.folder.join("data")).unwrap();
        broker.start_first("");
        broker
    }

    pub(super) fn log(&self) -> String {
        text_of(self.folder.join("server.log"))
    }

    /// Sends a signal to a server of NATS.
    pub(super) fn signal(&self, sent: Signal) {
        signal(self.server.as_ref().unwrap().pid(), sent);
    }

    /// Gives a running server of NATS other settings.
    pub(super) fn reload(&self, settings: &str) {
        self.folder.write("server.conf", settings);
        self.signal(Signal::HUP);
    }

    /// The command `broker-load ACTION URL PLACE N`.
    pub(super) fn load(&self, action: &str, place: &str, n_messages: u64) -> Command {
        let mut command = broker_load();
        command.args([action, &self.url, place, &n_messages.to_string()]);
        command
    }

    /// Creates the place if it does not exist, and publishes numbered messages to it.
    pub(super) fn fill(&self, place: &str, n_messages: u64) {
        self.load("fill", place, n_messages).text();
    }

    /// Evaluates an Erlang expression in RabbitMQ.
    pub(super) fn evaluate(&self, expression: &str) {
        let mut command = Command::new(rabbitmq_server().with_file_name("rabbitmqctl"));
        command.env("ERL_EPMD_PORT", self.erlang_ports[0].to_string());
        command.env("HOME", self.folder.path());
        command.args(["-n", &format!("t{}@localhost", self.port), "eval", expression]).text();
    }

    fn new(kind: Kind) -> Self {
        let port = free_port();
        let erlang_ports = [free_port(), free_port()];
        let folder = Folder::new();
        let url = format!("{}://127.0.0.1:{port}", kind.scheme());
        Self { kind, url, port, server: None, kafka: None, port_mapper: None, erlang_ports, folder }
    }

    fn start_first(&mut self, settings: &str) {
        if self.kind == Kind::Kafka {
            // A topic that nobody has created must be missing, as it is at the other brokers.
            let kafka = KafkaCluster::start(&format!("auto.create.topics.enable=false {settings}"));
            self.url.clone_from(&kafka.url);
            self.kafka = Some(kafka);
            return;
        }
        self.folder.write("server.conf", settings);
        self.start();
    }

    fn prepare_nats(&self) -> Command {
        let mut command = tool("nats-server", ".ci/install-tools");
        command.args(["-a", "127.0.0.1", "-p", &self.port.to_string(), "-js"]);
        command.arg("-sd").arg(self.folder.join("data"));
        command.arg("-c").arg(self.folder.join("server.conf"));
        command
    }

    fn prepare_rabbitmq(&mut self) -> Command {
        let mut command = tool(rabbitmq_server(), "apt-get install rabbitmq-server");
        let [mapper, distribution] = self.erlang_ports.map(|port| port.to_string());
        self.port_mapper.get_or_insert_with(|| {
            let mut epmd = Command::new("epmd");
            epmd.args(["-port", &mapper, "-address", "127.0.0.1"]);
            Process::start(epmd, self.folder.join("epmd.log"))
        });
        let erlang_flags = "+S 2:2 +sbwt none -kernel inet_dist_use_interface {127,0,0,1}";
        command.envs([
            ("ERL_EPMD_PORT", &*mapper),
            ("ERL_EPMD_ADDRESS", "127.0.0.1"),
            ("RABBITMQ_CONF_ENV_FILE", "/dev/null"),
            ("RABBITMQ_NODENAME", &format!("t{}@localhost", self.port)),
            ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1"),
            ("RABBITMQ_NODE_PORT", &self.port.to_string()),
            ("RABBITMQ_DIST_PORT", &distribution),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang_flags),
        ]);
        command.envs([
            ("HOME", self.folder.path().to_owned()),
            ("RABBITMQ_MNESIA_BASE", self.folder.join("data")),
            ("RABBITMQ_LOG_BASE", self.folder.join("log")),
            ("RABBITMQ_PID_FILE", self.folder.write("pid", "")),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", self.folder.write("plugins", "")),
            ("RABBITMQ_CONFIG_FILE", self.folder.join("server.conf")),
        ]);
        command
    }

    /// The child of the test is only a script. Returns whether there was a RabbitMQ to signal.
    fn signal_rabbitmq(&self, signal: Signal) -> bool {
        let pid = text_of(self.folder.join("pid")).trim().parse().ok().and_then(Pid::from_raw);
        let _ = fs::remove_file(self.folder.join("pid"));
        pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.signal_rabbitmq(Signal::KILL);
    }
}

/// Returns the paths of the authority's certificate, the server's certificate and the server's key.
pub(super) fn write_certificates(folder: &Folder) -> [String; 3] {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "tests");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let server = CertificateParams::new(["127.0.0.1".to_owned()]);
    let key = KeyPair::generate().unwrap();
    let server = server.unwrap().signed_by(&key, &authority).unwrap();
    [("ca.crt", authority.pem()), ("tls.crt", server.pem()), ("tls.key", key.serialize_pem())]
        .map(|(name, pem)| folder.write(name, pem).display().to_string())
}
