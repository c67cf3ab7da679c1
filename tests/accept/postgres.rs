//! A real PostgreSQL server and a real PgBouncer, with SQL sessions that block.
//!
//! `tests/postgres/serve` starts both. A server ends with the thread that has started it, also if the test is killed.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage};

use crate::harness::{
    Folder, Process, RUNTIME, Run, free_port, in_repository, millis, secs, signal, tool, wait_until,
};

const SCHEMA: &str = include_str!("../../runtime/sdk/tidings/src/postgres/schema.sql");
/// The name of the superuser, and of the first database.
const POSTGRES: &str = "postgres";

/// A server that may or may not run. It trusts every role, unless it was started with TLS.
pub(crate) struct Postgres {
    server: Option<Server>,
    settings: Vec<String>,
    pub(crate) port: u16,
    pub(crate) folder: Folder,
}

impl Postgres {
    /// A running server whose database `postgres` has the tables of tidings.
    pub(crate) fn started() -> Self {
        Self::with_settings(&[])
    }

    /// The same with settings such as `autovacuum=off`.
    pub(crate) fn with_settings(settings: &[&str]) -> Self {
        Self::in_folder(Folder::public(), settings)
    }

    /// A server on which every role but `postgres` needs TLS and its password. Its certificate names `localhost`.
    pub(crate) fn with_tls() -> Self {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "test authority");
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap());
        let authority = authority.unwrap();
        let key = KeyPair::generate().unwrap();
        let server = CertificateParams::new(["localhost".to_owned()]).unwrap();

        let folder = Folder::public();
        folder.write("ca.crt", authority.pem());
        folder.write("server.crt", server.signed_by(&key, &authority).unwrap().pem());
        let key = folder.write("server.key", key.serialize_pem());
        fs::set_permissions(key, Permissions::from_mode(0o600)).unwrap();
        let rules = "host all postgres all trust\nhostssl all all all scram-sha-256\n";
        let rules = format!("hba_file={}", folder.write("hba.conf", rules).display());
        let settings =
            ["ssl=on", "ssl_cert_file=../server.crt", "ssl_key_file=../server.key", &rules];
        Self::in_folder(folder, &settings)
    }

    fn in_folder(folder: Folder, settings: &[&str]) -> Self {
        let settings = settings.iter().map(|setting| format!("--{setting}")).collect();
        let mut postgres = Self { server: None, settings, port: free_port(), folder };
        postgres.start();
        postgres.session().create_tables();
        println!("PostgreSQL {}", postgres.version());
        postgres
    }

    /// A running standby, which has each commit before this server confirms it.
    pub(crate) fn standby(&self) -> Self {
        let folder = Folder::public();
        let port = free_port();
        let server = Some(Server::start("standby", &folder, port, &[self.port.to_string()]));
        let session = self.session();
        session.run("alter system set synchronous_standby_names = '*'");
        session.run("select pg_reload_conf()");
        let synchronous = "select from pg_stat_replication where sync_state = 'sync'";
        wait_until(secs(120), || !session.run(synchronous).is_empty());
        Self { server, settings: Vec::new(), port, folder }
    }

    /// Suspends all processes of the server. The system still accepts connections for it.
    pub(crate) fn hang(&self) {
        self.server.as_ref().unwrap().signal_all(Signal::STOP);
    }

    /// Starts the server on its port and its data, and waits until it accepts sessions.
    pub(crate) fn start(&mut self) {
        assert!(self.server.is_none(), "the server already runs");
        self.server = Some(Server::start("postgres", &self.folder, self.port, &self.settings));
    }

    /// Ends all processes of the server at once. They write nothing more, so the next start recovers from the WAL.
    pub(crate) fn crash(&mut self) {
        self.server = None;
    }

    /// Copies the data, like a standby that receives nothing more. All sessions end.
    pub(crate) fn keep_copy(&mut self) {
        self.crash();
        Command::new("cp").args(["-a", "data", "copy"]).current_dir(self.folder.path()).text();
        self.start();
    }

    /// Crashes, and starts again without the commits that have followed `keep_copy`.
    pub(crate) fn fall_back_to_copy(&mut self) {
        self.crash();
        fs::remove_dir_all(self.folder.join("data")).unwrap();
        fs::rename(self.folder.join("copy"), self.folder.join("data")).unwrap();
        self.start();
    }

    /// Creates a database without any table, and returns its URL.
    pub(crate) fn create_database(&self, name: &str) -> String {
        self.session().run(&format!("create database {name} strategy file_copy"));
        self.url_of(POSTGRES, name)
    }

    pub(crate) fn url(&self) -> String {
        self.url_of(POSTGRES, POSTGRES)
    }

    /// A URL that lists this server, and then another.
    pub(crate) fn url_before(&self, other: &Self) -> String {
        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", self.port, other.port);
        format!("postgres://{POSTGRES}@{hosts}/{POSTGRES}?connect_timeout=3")
    }

    /// The URL of a database for a login, which is `role` or `role:password`.
    pub(crate) fn url_of(&self, login: &str, database: &str) -> String {
        url(login, self.port, database)
    }

    /// The certificate of the authority of a server with TLS.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.folder.join("ca.crt")
    }

    #[track_caller]
    pub(crate) fn session(&self) -> Session {
        Session::open(&self.url())
    }

    pub(crate) fn version(&self) -> String {
        self.session().value("show server_version")
    }
}

/// PgBouncer in transaction mode. Its clients take turns on three connections of the superuser.
pub(crate) struct PgBouncer {
    _server: Server,
    _folder: Folder,
    pub(crate) port: u16,
}

impl PgBouncer {
    pub(crate) fn before(postgres: &Postgres) -> Self {
        let folder = Folder::public();
        let port = free_port();
        let server = Server::start("pgbouncer", &folder, port, &[postgres.port.to_string()]);
        print!("{}", tool("pgbouncer", ".ci/install-tools").arg("--version").text());
        Self { _server: server, _folder: folder, port }
    }

    pub(crate) fn url(&self) -> String {
        url(POSTGRES, self.port, POSTGRES)
    }
}

/// A connection without TLS. Each call takes one statement or several, and a transaction may span calls.
pub(crate) struct Session(Client);

impl Session {
    #[track_caller]
    pub(crate) fn open(url: &str) -> Self {
        Self::try_open(url).unwrap()
    }

    pub(crate) fn try_open(url: &str) -> Result<Self, Error> {
        let (client, connection) = RUNTIME.block_on(tokio_postgres::connect(url, NoTls))?;
        RUNTIME.spawn(connection);
        Ok(Self(client))
    }

    #[track_caller]
    pub(crate) fn create_tables(&self) {
        self.run(SCHEMA);
    }

    /// Returns the rows as `psql -At` prints them: with `|` between the columns, and nothing for null.
    pub(crate) fn try_run(&self, sql: &str) -> Result<Vec<String>, Error> {
        let messages = RUNTIME.block_on(self.0.simple_query(sql))?;
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            let columns = (0..row.len()).map(|column| row.get(column).unwrap_or_default());
            Some(columns.collect::<Vec<_>>().join("|"))
        });
        Ok(rows.collect())
    }

    #[track_caller]
    pub(crate) fn run(&self, sql: &str) -> Vec<String> {
        self.try_run(sql).expect(sql)
    }

    /// The only row of the result.
    #[track_caller]
    pub(crate) fn value(&self, sql: &str) -> String {
        let [row] = self.run(sql).try_into().expect(sql);
        row
    }

    #[track_caller]
    pub(crate) fn number(&self, sql: &str) -> i64 {
        self.value(sql).parse().expect(sql)
    }
}

fn url(login: &str, port: u16, database: &str) -> String {
    format!("postgres://{login}@127.0.0.1:{port}/{database}")
}

/// A server that gets SIGQUIT on drop. After SIGKILL, PostgreSQL would leave children and shared memory behind.
struct Server(Process);

impl Server {
    fn start(program: &str, folder: &Folder, port: u16, arguments: &[String]) -> Self {
        let mut command = Command::new(in_repository("tests/postgres/serve"));
        command.arg(program).arg(folder.path()).arg(port.to_string()).args(arguments);
        let mut server = Self(Process::start(command, folder.join(format!("{program}.log"))));
        let url = url(POSTGRES, port, POSTGRES);
        server.0.wait_until(secs(120), || Session::try_open(&url).is_ok());
        server
    }

    fn signal_all(&self, sent: Signal) {
        let pid = self.0.pid();
        signal(pid, sent);
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
        for child in children.unwrap_or_default().split_whitespace() {
            // It may have ended meanwhile.
            let _ = kill_process(Pid::from_raw(child.parse().unwrap()).unwrap(), sent);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // After five seconds, PostgreSQL kills the children that have not ended.
        while self.0.ended().is_none() {
            signal(self.0.pid(), Signal::QUIT);
            self.signal_all(Signal::CONT);
            sleep(millis(10));
        }
    }
}
