//! Merges the sources, defaults < file < variables < flags, and validates the result.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::config::{Config, Secret, http_port};
use crate::error::{ConfigError, ConfigProblem};
use crate::file::entries_of;
use crate::key::{default_of, is_credential, is_secret, is_setting, variable};
use crate::nodes::split_address;
use crate::origin::Origin;
use crate::source::{FILE_VARIABLE, Setting, from_file, from_text, from_variables};
use crate::validate::{validate, validate_instance, validate_node, validate_server};
use crate::validate_bridges::validate_bridges;
use crate::validate_brokers::validate_brokers;

/// Stands for the node's name in paths.
const NODE_PLACEHOLDER: &str = "{node}";

/// The settings that make a process a service instance.
pub const INSTANCE_KEYS: [&str; 3] = ["connect", "credential", "credential_file"];

/// The configuration file and the flags of a command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    file: Option<PathBuf>,
    flags: Vec<Setting>,
    is_client: bool,
    is_never_instance: bool,
}

impl Options {
    /// Reads this configuration file; without one, `TIDINGS_CONFIG` may name it.
    pub fn with_file(file: Option<PathBuf>) -> Self {
        Self { file, ..Self::default() }
    }

    /// Loads the settings for a process that runs no node. Which node this is does not matter then.
    #[must_use]
    pub fn for_client(self) -> Self {
        Self { is_client: true, ..self }
    }

    /// Loads the settings for a command that always runs a node. It ignores [`INSTANCE_KEYS`], which a shell may export
    /// for services.
    #[must_use]
    pub fn never_instance(self) -> Self {
        Self { is_never_instance: true, ..self }
    }

    /// Sets a key, if there is a value. It overrides all other sources.
    ///
    /// # Panics
    /// If the key does not exist.
    #[must_use]
    pub fn flag(mut self, name: &str, key: &str, value: Option<impl ToString>) -> Self {
        assert!(is_setting(key), "{name} sets {key}, which is not a setting");
        if let Some(value) = value {
            let origin = Origin::Flag(name.to_owned());
            self.flags.push(Setting { key: key.to_owned(), text: value.to_string(), origin });
        }
        self
    }
}

/// A valid configuration, with the origin of each value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    pub config: Config,
    origins: BTreeMap<String, Origin>,
}

/// One line of `tidings config show`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub key: String,
    /// The value as it is written in a file. For a secret, it only says whether the secret is set.
    pub value: String,
    pub default: String,
    pub origin: Origin,
}

impl Loaded {
    /// Origin of this key's value.
    pub fn origin(&self, key: &str) -> Origin {
        self.origins.get(key).cloned().unwrap_or(Origin::Default)
    }

    /// All keys with their values and origins.
    pub fn rows(&self) -> Vec<Row> {
        let row = |(key, value): (String, String)| {
            let default = default_of(&key).expect("every field is a setting").to_owned();
            let value =
                if is_secret(&key) && value != default { "(set)".to_owned() } else { value };
            Row { origin: self.origin(&key), key, value, default }
        };
        entries_of(&self.config).into_iter().map(row).collect()
    }
}

/// Loads the configuration of this process.
///
/// # Errors
/// For the first setting that is unknown or cannot be read, or else for all rules that the settings
/// violate. Each problem has its origin and key.
pub fn load(options: Options) -> Result<Loaded, ConfigError> {
    let variables: Vec<_> = std::env::vars_os().collect();
    load_from(&options, &variables)
}

/// Like [`load`], with the given environment variables.
///
/// # Errors
/// Like [`load`].
pub fn load_from(
    options: &Options,
    variables: &[(OsString, OsString)],
) -> Result<Loaded, ConfigError> {
    let named = variables.iter().find(|(name, _)| name == FILE_VARIABLE);
    let named = named.map(|(_, value)| Path::new(value)).filter(|file| *file != Path::new(""));
    let file = options.file.as_deref().or(named);
    let mut settings = file.map(from_file).transpose()?.unwrap_or_default();
    settings.extend(from_variables(variables)?);
    settings.extend(options.flags.iter().cloned());
    settings.retain(|it| !(options.is_never_instance && INSTANCE_KEYS.contains(&it.key.as_str())));
    settings.iter().try_for_each(check_not_empty)?;
    let mut loaded = merge(settings)?;
    resolve(&mut loaded);

    let mut wrong = validate(&loaded.config);
    if !options.is_client {
        let is_id_set = loaded.origin("node.id") != Origin::Default;
        wrong.extend(validate_server(&loaded.config));
        wrong.extend(validate_node(&loaded.config, is_id_set));
        wrong.extend(validate_instance(&loaded.config));
    }
    let wrong = wrong.into_iter().map(|(key, reason)| (key.to_owned(), reason));
    let wrong = wrong.chain(validate_brokers(&loaded.config, options.is_client));
    let problem = |(key, reason): (String, _)| ConfigProblem::BadValue {
        origin: loaded.origin(&key),
        key,
        reason,
    };
    let problems: Vec<_> = wrong.chain(validate_bridges(&loaded.config)).map(problem).collect();
    if problems.is_empty() { Ok(loaded) } else { Err(ConfigError { problems }) }
}

/// The token in the environment variable of `http.token`, whatever the other settings are. `None` if the variable is
/// missing.
///
/// # Errors
/// If its value is not a valid token.
pub fn token_from_variable() -> Result<Option<Secret>, ConfigError> {
    let name = variable("http.token");
    let Some(value) = std::env::var_os(&name) else { return Ok(None) };
    let loaded = load_from(&Options::default().for_client(), &[(name.into(), value)])?;
    Ok(Some(loaded.config.http.token))
}

/// Loads some tables of a file that also has other content, such as a project file. Returns their settings, and the
/// environment variables that pass them on to a node. Paths are relative to the file.
///
/// # Errors
/// Like [`load`].
pub fn load_tables(
    text: &str,
    file: &Path,
    tables: &[&str],
) -> Result<(Config, BTreeMap<String, String>), ConfigError> {
    let mut settings = from_text(text, file, |name| tables.contains(&name))?;
    for path in settings.iter_mut().filter(|it| it.key.ends_with("_file") && !it.text.is_empty()) {
        path.text = file.with_file_name(&path.text).display().to_string();
    }
    // A file may write an unset secret as "", but a variable may not.
    settings.retain(|setting| !(is_credential(&setting.key) && setting.text.is_empty()));
    let variables = settings.iter().map(|it| (variable(&it.key), it.text.clone())).collect();
    let loaded = load_from(&Options { flags: settings, ..Options::default() }, &[])?;
    Ok((loaded.config, variables))
}

/// Rejects an empty secret, which is what a shell leaves of a missing one. Only in a file does `""` mean "not set",
/// because `reference.toml` and the files of `tidings up` list every setting.
fn check_not_empty(Setting { key, text, origin }: &Setting) -> Result<(), ConfigProblem> {
    let is_unset = text.is_empty() && matches!(origin, Origin::File { .. });
    if is_unset || !is_credential(key) || !text.trim().is_empty() {
        return Ok(());
    }
    let reason = "is empty; give it a value, or remove it if you need none".to_owned();
    Err(ConfigProblem::BadValue { origin: origin.clone(), key: key.clone(), reason })
}

/// Merges the settings into one configuration. A later setting of a key replaces an earlier one.
fn merge(settings: Vec<Setting>) -> Result<Loaded, ConfigProblem> {
    let origins = settings.iter().map(|setting| (setting.key.clone(), setting.origin.clone()));
    let mut origins: BTreeMap<_, _> = origins.collect();
    let merged = ::config::Config::builder().add_source(settings).build();
    let (key, reason) = match merged.and_then(::config::Config::try_deserialize) {
        Ok(config) => return Ok(Loaded { config, origins }),
        Err(::config::ConfigError::At { key: Some(key), error, .. }) => (key, error.to_string()),
        Err(error) => ("configuration".to_owned(), error.to_string()),
    };
    let origin = origins.remove(&key).unwrap_or(Origin::Default);
    Err(ConfigProblem::BadValue { origin, key, reason })
}

/// Fills in the settings that depend on the node, so that all nodes of a cluster can share a file.
fn resolve(loaded: &mut Loaded) {
    let name = loaded.config.node_name();
    let config = &mut loaded.config;
    config.cluster.address = config.cluster.address.trim().to_owned();
    for path in [&mut config.node.data_dir, &mut config.cluster.certs] {
        if let Some(text) = path.to_str().filter(|text| text.contains(NODE_PLACEHOLDER)) {
            *path = text.replace(NODE_PLACEHOLDER, &name).into();
        }
    }
    // An instance needs no disk, and several instances can run on one machine.
    if config.is_instance() && !loaded.origins.contains_key("node.data_dir") {
        config.node.data_dir = PathBuf::new();
    }
    if config.is_instance() && !loaded.origins.contains_key("http.port") {
        config.http.port = 0;
    }
    let own = config.cluster.own_address(config.node.id).and_then(split_address);
    if let Some((_, cluster_port)) = own
        && !loaded.origins.contains_key("http.port")
    {
        config.http.port = http_port(cluster_port);
        let origin = loaded.origin("cluster.nodes");
        loaded.origins.insert("http.port".to_owned(), origin);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::file::file_of;

    fn variables(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        pairs.iter().map(|(name, value)| (name.into(), value.into())).collect()
    }

    fn with_file(text: &str) -> (tempfile::TempDir, Options) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        fs::write(&file, text).unwrap();
        (dir, Options::with_file(Some(file)))
    }

    fn complaint(options: &Options, pairs: &[(&str, &str)]) -> String {
        load_from(options, &variables(pairs)).unwrap_err().to_string()
    }

    #[test]
    fn a_command_that_runs_a_node_ignores_the_settings_of_instances() {
        let exported = variables(&[("TIDINGS_CONNECT", "a:1"), ("TIDINGS_CREDENTIAL", "secret")]);
        let is_instance = |options| load_from(&options, &exported).unwrap().config.is_instance();
        assert!(
            is_instance(Options::default()) && !is_instance(Options::default().never_instance())
        );
    }

    #[test]
    fn a_removed_setting_does_not_stop_a_node() {
        let (_dir, options) = with_file("[retention]\nidle_service = \"7d\"\nbytes = 0\n");
        let exported = variables(&[("TIDINGS_RETENTION__IDLE_SERVICE", "1d")]);
        let loaded = load_from(&options, &exported).unwrap();
        assert_eq!(loaded.config.retention, Config::default().retention);
    }

    /// Later sources override earlier ones, key by key, and the origin is remembered.
    #[test]
    fn flags_win_over_variables_over_file_over_defaults() {
        let text = "[http]\nport = 1\n[node]\nid = 2\n\n[log]\nlevel = \"debug\"\n";
        let (dir, options) = with_file(text);
        let options = options.flag("--port", "http.port", Some(3)).flag(
            "--data",
            "node.data_dir",
            None::<&str>,
        );
        let set = [("TIDINGS_HTTP__PORT", "2"), ("TIDINGS_NODE__ID", "7"), ("PATH", "/bin")];
        let loaded = load_from(&options, &variables(&set)).unwrap();
        assert_eq!(loaded.config.http.port, 3);
        assert_eq!(loaded.origin("http.port"), Origin::Flag("--port".to_owned()));
        assert_eq!(loaded.config.node.id.get(), 7);
        assert_eq!(loaded.origin("node.id").to_string(), "TIDINGS_NODE__ID");
        assert_eq!(loaded.config.log.level, "debug");
        let line = format!("{}:7", dir.path().join("node.toml").display());
        assert_eq!(loaded.origin("log.level").to_string(), line);
        assert_eq!(loaded.origin("node.data_dir"), Origin::Default);
        let rows = loaded.rows();
        let Row { key, value, default, origin } =
            rows.iter().find(|row| row.key == "node.id").unwrap();
        assert_eq!([key, value, default, &origin.to_string()], ["node.id", "7", "1", set[1].0]);
        assert_eq!(rows.len(), 58);
    }

    /// An empty variable must not replace the file's token, which would turn authentication off.
    #[test]
    fn an_empty_secret_is_not_the_same_as_none() {
        let (_dir, options) = with_file("[http]\ntoken = \"0123456789abcdef\"\n");
        for name in [
            "TIDINGS_HTTP__TOKEN",
            "TIDINGS_CLIENT__TOKEN",
            "TIDINGS_CREDENTIAL",
            "TIDINGS_CREDENTIAL_FILE",
            "TIDINGS_CELL__PASSWORD",
            "TIDINGS_BROKER__CREDENTIALS_FILE",
            "TIDINGS_BRIDGE__A__REGISTRY__TOKEN",
        ] {
            for value in ["", " \n"] {
                let text = complaint(&options, &[(name, value)]);
                assert!(text.contains(name) && text.contains("is empty"), "{text}");
            }
        }
        let (_dir, written_by_up) = with_file("credential = \"\"\n[http]\ntoken = \"\"\n");
        assert!(load_from(&written_by_up, &[]).is_ok());
    }

    #[test]
    fn a_secret_file_has_one_line_which_no_error_quotes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let read = |text: &str| {
            fs::write(&file, text).unwrap();
            Secret::read(&file).map(|secret| secret.expose().to_owned())
        };
        assert_eq!(read("\u{feff}sesame\r\n").unwrap(), "sesame");
        assert_eq!(read("\u{feff}\n").unwrap_err(), "it is empty, but must contain a secret");
        assert_eq!(
            read("sesame\nopen").unwrap_err(),
            "it must contain only one line, with the secret"
        );
        let text =
            complaint(&Options::default(), &[("TIDINGS_CREDENTIAL_FILE", "tidings:a:sesame")]);
        assert!(text.contains("is a secret, not a path") && !text.contains("sesame"), "{text}");
    }

    /// Tokens must not reach a terminal: nothing that is printed contains one.
    #[test]
    fn secrets_are_not_shown() {
        let token = ("TIDINGS_HTTP__TOKEN", "open-sesame-open-sesame");
        let loaded = load_from(&Options::default(), &variables(&[token])).unwrap();
        let rows = loaded.rows();
        assert!(!format!("{rows:?} {loaded:?}").contains("sesame"));
        let shown = |key| rows.iter().find(|row| row.key == key).unwrap().value.as_str();
        assert_eq!([shown("http.token"), shown("client.token")], ["(set)", "\"\""]);
    }

    /// Programs pass a configuration on in a file, secrets included.
    #[test]
    fn written_files_read_back() {
        let set = [
            ("TIDINGS_HTTP__TOKEN", "0123456789abcdef\"\\"),
            ("TIDINGS_NODE__ID", "2"),
            ("TIDINGS_CLUSTER__NODES", "n1=a:7271,n2=b:7281,n3=c:7291"),
            ("TIDINGS_CLUSTER__CERTS", "ü/{node}"),
            ("TIDINGS_BRIDGE__ORDERS_IN__URL", "nats://a:4222"),
            ("TIDINGS_BRIDGE__ORDERS_IN__READ", "ORDERS"),
            ("TIDINGS_BRIDGE__ORDERS_IN__TOPIC", "orders"),
            ("TIDINGS_BRIDGE__ORDERS_IN__CREATE", "true"),
        ];
        let loaded = load_from(&Options::default(), &variables(&set)).unwrap();
        let (_dir, options) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&options, &[]).unwrap().config, loaded.config);
    }

    /// Errors name the origin, the key, and the most similar key.
    #[test]
    fn errors_name_place_and_key_and_the_nearest_key() {
        for (file, expected) in [
            (
                "[http]\nprot = 7270",
                "node.toml:2: http.prot is not a setting; did you mean http.port?",
            ),
            (
                "[http]\n\nport = \"no\"",
                "node.toml:3: http.port: \"no\" is not a whole number up to 65535",
            ),
            ("[http.port]\nx = 1", "node.toml:1: http.port: expected a string or a whole number"),
            ("[nod]\nid = 1", "node.toml:1: nod is not a setting; did you mean node.id?"),
            ("retention.age = \"1s\"", "node.toml:1: retention.age: 1s is less than 1m"),
            (
                "[node]\nmemory = \"256MiB\"\nstore_memory = \"8GiB\"",
                "node.toml:3: node.store_memory: must be less than node.memory",
            ),
        ] {
            let (_dir, options) = with_file(file);
            let text = complaint(&options, &[]);
            assert!(text.contains(expected), "no {expected:?} in\n{text}");
        }
        for (name, expected) in [
            (
                "TIDINGS_HTTP_PORT",
                "TIDINGS_HTTP_PORT is not a setting; did you mean TIDINGS_HTTP__PORT?",
            ),
            ("TIDINGS_LOG__FORMAT", "log.format: \"xml\" is not one of text, json"),
        ] {
            let text = complaint(&Options::default(), &[(name, "xml")]);
            assert_eq!(text, format!("{name}: {expected}"));
        }
    }

    #[test]
    fn broken_and_missing_files_are_named() {
        let (_dir, options) = with_file("[http]\nport = = 1\n");
        assert!(complaint(&options, &[]).contains("node.toml:2: "));
        let missing = complaint(&Options::default(), &[("TIDINGS_CONFIG", "/nowhere/x.toml")]);
        assert!(missing.starts_with("/nowhere/x.toml: cannot be read: "), "{missing}");
    }

    /// A node without a token cannot be exposed, whichever source sets the address.
    #[test]
    fn other_than_loopback_needs_a_token() {
        let open = [("TIDINGS_HTTP__ADDRESS", "0.0.0.0")];
        let text = complaint(&Options::default(), &open);
        assert!(text.contains("http.address: 0.0.0.0 is reachable from other machines"), "{text}");
        // The image sets this address, and commands such as `tidings backup` run in it too.
        assert!(load_from(&Options::default().for_client(), &variables(&open)).is_ok());
        let text = complaint(&Options::default(), &[("TIDINGS_HTTP__TOKEN", "short")]);
        assert!(
            text.contains("http.token: needs at least 16") && !text.contains("short"),
            "{text}"
        );
        let token = ("TIDINGS_HTTP__TOKEN", "0123456789abcdef");
        let [open] = open;
        let loaded = load_from(&Options::default(), &variables(&[open, token])).unwrap();
        assert_eq!(loaded.config.server_urls(), ["http://127.0.0.1:7270"]);
        assert_eq!(loaded.config.client_token().expose(), "0123456789abcdef");
    }

    /// The client for Kafka has settings of its own, which are passed on. Some are secret.
    #[test]
    fn bridges_to_kafka_have_options() {
        let text = "[bridge.a]\nurl = \"kafka://a:9092,b:9092\"\nread = \"Orders.eu\"\n\
                    topic = \"orders\"\n[bridge.a.options]\n\"sasl.mechanism\" = \"PLAIN\"\n\
                    fetch.min.bytes = 5\n[broker]\nurl = \"kafka://a:9092\"\ntopics = [\"users\"]\n\
                    options.sasl.mechanism = \"PLAIN\"\noptions.\"fetch.min.bytes\" = 5\n";
        let (_dir, options) = with_file(text);
        let set = ["TIDINGS_BRIDGE__A", "TIDINGS_BROKER"];
        let set = set.map(|table| format!("{table}__OPTIONS__SASL__PASSWORD"));
        let set: Vec<_> = set.iter().map(|name| (name.as_str(), "sesame")).collect();
        let loaded = load_from(&options, &variables(&set)).unwrap();
        let Config { bridges, broker, .. } = &loaded.config;
        for options in [&bridges["a"].connection.options, &broker.connection.options] {
            let options = options.iter().map(|(name, it)| (name.as_str(), it.expose()));
            let expected = [
                ("fetch.min.bytes", "5"),
                ("sasl.mechanism", "PLAIN"),
                ("sasl.password", "sesame"),
            ];
            assert!(options.eq(expected), "{broker:?}");
        }
        assert!(!format!("{loaded:?} {:?}", loaded.rows()).contains("sesame"));
        let (_dir, options) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&options, &[]).unwrap().config, loaded.config);

        // The name of one option can be the start of another name.
        let short = ("TIDINGS_BROKER__OPTIONS__FETCH__MIN", "1");
        let broker = load_from(&options, &variables(&[short])).unwrap().config.broker.connection;
        assert!(["fetch.min", "fetch.min.bytes"].iter().all(|it| broker.options.contains_key(*it)));
    }

    const CELL: &str = r#"
        [cell]
        number = 2
        founders = 2
        url = "kafka://a:9092"
        topics = ["orders=ORDERS"]
    "#;

    #[test]
    fn a_cell_has_its_own_table() {
        let (_dir, options) = with_file(CELL);
        let set = [
            ("TIDINGS_CELL__NUMBER", "3"),
            ("TIDINGS_CELL__PASSWORD", "sesame"),
            ("TIDINGS_CELL__OPTIONS__SASL__PASSWORD", "sesame"),
        ];
        let loaded = load_from(&options, &variables(&set)).unwrap();
        let Config { cell, broker, .. } = &loaded.config;
        let described = format!("{:#}", cell.cell().unwrap());
        assert_eq!(described, "3 (founders: 2, partitions at Kafka: 24)");
        assert_eq!(cell.topics["orders"], "ORDERS");
        assert_eq!(cell.connection.options["sasl.password"].expose(), "sesame");
        assert!(!broker.is_set());
        assert!(!format!("{loaded:?} {:?}", loaded.rows()).contains("sesame"));
        let (_dir, options) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&options, &[]).unwrap().config, loaded.config);
    }

    #[test]
    fn mistakes_in_a_cell_say_what_to_write() {
        let (_dir, options) = with_file(CELL);
        for (name, value, expected) in [
            ("BROKER__URL", "nats://a", "broker.url: [broker] and [cell] exclude each other"),
            ("BROKER__TOPICS", "users", "broker.topics: [broker] and [cell] exclude each other"),
            ("BROKER__PARTITIONS", "24", "has no effect together with [cell]: set cell.partitions"),
            ("BROKER__PASSWORD", "sesame", "has no effect together with [cell]: set cell.password"),
            ("BROKER__CELL", "2/4", "TIDINGS_CELL__NUMBER=2 for the second cell"),
            ("CELL__NUMBER", "2/4", "cell.number: \"2/4\" is not a whole number"),
            ("CELL__NUMBER", "65", "cell.number: 65 is not within 1 to 64"),
            ("CELL__FOUNDERS", "0", "cell.founders: 0 is not a possible number"),
            ("CELL__FOUNDERS", "25", "each needs one of the 24 partitions"),
            ("CELL__NAME", "my.shop", "letters, digits and hyphens"),
            ("CELL__RETENTION", "5s", "cell.retention: must be at least 1m"),
            ("CELL__TOPICS", "a=tidings.packs", "a name that the cells use among themselves"),
            ("CELL__URL", "", "cell.url: must name the broker"),
            ("CELL__URL", "amqp://a", "cell.url: \"amqp\" is not nats, tls or kafka"),
            ("CELL__TOPICS", "", "cell.topics: must name the topics"),
        ] {
            let name = format!("TIDINGS_{name}");
            let text = complaint(&options, &[(&name, value)]);
            assert!(text.starts_with(&name) && text.contains(expected), "{text}");
        }
        for (name, write, expected) in [
            ("out", "ORDERS", "is the ingress topic of this topic"),
            ("cell", "a", "its own bridge"),
        ] {
            let table = format!("[bridge.{name}]\nurl = \"kafka://a:9092\"\ntopic = \"orders\"");
            let (_dir, options) = with_file(&format!("{CELL}\n{table}\nwrite = {write:?}"));
            let text = complaint(&options, &[]);
            assert!(text.contains(expected), "{text}");
        }
        let (_dir, options) = with_file("[broker]\ncell = \"2/4\"");
        let text = complaint(&options, &[]);
        assert!(text.contains("write [cell] in place of [broker]"), "{text}");

        // `tidings up` gives its nodes the numbers, so its own file has none.
        let (_dir, options) = with_file("[cell]\nurl = \"nats://a\"\ntopics = [\"orders\"]");
        assert!(complaint(&options, &[]).contains("cell.number: must be set"));
        assert!(load_from(&options.for_client(), &[]).is_ok());
    }

    /// The user chooses the names of bridges, in files and in variables.
    #[test]
    fn bridges_have_names() {
        let text = "[bridge.orders-in]\nurl = \"nats://a:4222\"\nread = \"ORDERS\"\ntopic = \"orders\"\n\
                    [bridge.mail]\nurl = \"nats://a:4222\"\nwrite = \"mail\"\ntopic = \"mail\"\ncreate = true\n";
        let (dir, options) = with_file(text);
        let set = [("TIDINGS_BRIDGE__ORDERS_IN__PASSWORD", "sesame")];
        let loaded = load_from(&options, &variables(&set)).unwrap();
        let names: Vec<_> = loaded.config.bridges.keys().map(String::as_str).collect();
        assert_eq!(names, ["mail", "orders-in"]);
        assert!(loaded.config.bridges["mail"].create);
        assert_eq!(loaded.config.bridges["orders-in"].connection.password.expose(), "sesame");
        assert!(!format!("{loaded:?} {:?}", loaded.rows()).contains("sesame"));
        let line = format!("{}:3", dir.path().join("node.toml").display());
        assert_eq!(loaded.origin("bridge.orders-in.read").to_string(), line);

        let (_dir, options) = with_file(&text.replace("read", "raed").replace("write", "read"));
        let text = complaint(&options, &[("TIDINGS_BRIDGE__MAIL__WRITE", "mail")]);
        let expected =
            "bridge.orders-in.raed is not a setting; did you mean bridge.orders-in.read?";
        assert!(text.contains(expected), "{text}");
        for (name, value, expected) in [
            ("TIDINGS_BRIDGE__A__URL", "nats://me:sesame@a", "bridge.a.url: set user and password"),
            ("TIDINGS_BRIDGE__A__URL", "http://a", "bridge.a.url: \"http://a\" is not a URL"),
            ("TIDINGS_BRIDGE__A__OPTIONS__ACKS", "1", "bridge.a.options: only bridges to Kafka"),
            ("TIDINGS_BRIDGE__A__URL", "a:4222", "bridge.a.url: \"a:4222\" is not a URL"),
            ("TIDINGS_BRIDGE__A__URL", "nats://a", "bridge.a.read: set either read or write"),
            ("TIDINGS_BRIDGE__A__TOPIC", "A b", "bridge.a.topic: "),
            ("TIDINGS_BRIDGE__A__READ", "a.b", "bridge.a.read: \"a.b\" is not the name"),
            ("TIDINGS_BRIDGE__A__WRITE", "mail.", "bridge.a.write: \"mail.\" is not a subject"),
            ("TIDINGS_BRIDGE__A__TYPE", "my type", "bridge.a.type: "),
            ("TIDINGS_BRIDGE__N2__URL", "nats://a", "bridge.n2.url: \"n2\" is not a name"),
            ("TIDINGS_BRIDGE__A__REPLICAS", "3", "bridge.a.replicas: applies only to a stream"),
            ("TIDINGS_BRIDGE__A__CREATE", "yes", "bridge.a.create: \"yes\" is neither"),
        ] {
            let text = complaint(&Options::default(), &[(name, value)]);
            assert!(text.contains(expected), "{text}");
        }
    }

    /// These URLs are shown in many places, so none may have a secret. The error must not repeat it either.
    #[test]
    fn a_url_that_is_shown_has_no_secret() {
        let text = "[bridge.a]\nurl = \"amqp://a/vhost?heartbeat=5&frame_max=8192\"\nread = \"orders\"\n\
                    topic = \"orders\"\n";
        let (_dir, options) = with_file(text);
        assert!(load_from(&options, &[]).is_ok());
        for (name, value, expected) in [
            (
                "BRIDGE__A__REGISTRY__URL",
                "https://a/?key=sesame",
                "registry.url: must have no query",
            ),
            ("BRIDGE__A__REGISTRY__URL", "https://a/#sesame", "registry.url: must have no query"),
            ("BRIDGE__A__URL", "nats://a,nats://b?token=sesame", "a.url: must have no query"),
            ("BRIDGE__A__URL", "amqps://a?heartbeat=5&password=sesame", "only the parameters"),
            ("BRIDGE__A__URL", "http://a?token=sesame", "is not a URL"),
            ("BROKER__URL", "kafka://a?password=sesame", "broker.url: must have no query"),
            ("CLIENT__SERVER", "http://me:sesame@a", "is not a URL"),
            ("CLIENT__SERVER", "http://a?token=sesame", "is not a URL"),
        ] {
            let text = complaint(&options, &[(&format!("TIDINGS_{name}"), value)]);
            assert!(text.contains(expected), "{text}");
            assert!(!text.contains("sesame"), "{text}");
        }
    }

    #[test]
    fn the_mapping_of_a_bridge_is_checked() {
        let text = "[bridge.a]\nurl = \"kafka://a:9092\"\nread = \"orders\"\ntopic = \"orders\"\n\
                    key_from = [\"/seller\", \"key:/id\"]\n[bridge.a.registry]\nurl = \"http://a\"\n";
        let (_dir, options) = with_file(text);
        let set = [("TIDINGS_BRIDGE__A__REGISTRY__TOKEN", "sesame")];
        let loaded = load_from(&options, &variables(&set)).unwrap();
        assert_eq!(loaded.config.bridges["a"].key_from[1].to_string(), "key:/id");
        assert!(!format!("{loaded:?} {:?}", loaded.rows()).contains("sesame"));
        let (_written, again) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&again, &[]).unwrap().config, loaded.config);

        for (name, value, expected) in [
            ("TYPE_FROM", "$.type", "type_from: \"$.type\" is not a message location"),
            ("ID_FROM", "schema", "id_from: a schema name can only be used as the type"),
            ("KEY_FROM", "/a,/b,/c,/d,/e,/f,/g,/h,/i", "key_from: 9 fields exceed the 8"),
            ("PAYLOAD_FROM", "header:a", "payload_from: must be a JSON pointer"),
            ("FORMAT", "avro", "format: for avro, set only the url"),
            ("WRITE", "orders", "key_from: applies only to bridges that read"),
            ("REGISTRY__URL", "a:8081", "registry.url: must be a URL"),
            ("REGISTRY__URL", "http://me:sesame@a", "registry.url: set user and password"),
            ("REGISTRY__USER", "me", "registry.password: set either"),
            ("REGISTRY__PASSWORD", "sesame", "registry.user: a password needs a user"),
        ] {
            let text = complaint(&options, &[(&format!("TIDINGS_BRIDGE__A__{name}"), value)]);
            assert!(text.contains(&format!("bridge.a.{expected}")), "{text}");
            assert!(!text.contains("sesame"), "{text}");
        }
    }

    #[test]
    fn framework_settings_are_checked() {
        let (_dir, options) = with_file(
            r#"
            [bridge.in]
            url = "nats://a"
            read = "shop"
            topic = "orders"
            create = true
            subjects = ["shop.placed", "shop.*.paid", "billing.>"]
            [bridge.out]
            url = "kafka://a"
            write = "orders"
            topic = "orders"
            type_to = "header:name"
            id_to = "header:uuid"
            key_format = "int64"
            "#,
        );
        let loaded = load_from(&options, &[]).unwrap();
        let (_written, again) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&again, &[]).unwrap().config, loaded.config);

        for (name, value, expected) in [
            ("IN__CREATE", "false", "in.subjects: applies only to a stream"),
            ("IN__URL", "kafka://a", "in.subjects: applies only to a bridge that reads from NATS"),
            ("IN__SUBJECTS", "shop.>.paid", "is not a subject"),
            ("IN__SUBJECTS", "shop.", "is not a subject"),
            ("IN__KEY_FORMAT", "int32", "in.key_format: applies only to Kafka"),
            ("IN__TYPE_TO", "header:name", "in.type_to: applies only to a bridge that writes"),
            ("OUT__KEY_FORMAT", "long", "is not one of text, hex, int32, int64"),
            ("OUT__TYPE_TO", "/type", "out.type_to: must be header:NAME"),
            ("IN__PAYLOAD_TO", "/data", "in.payload_to: applies only to a bridge that writes"),
            ("OUT__PAYLOAD_TO", "/a/b", "out.payload_to: must be a field at the top"),
            ("OUT__TYPE_TO", "header:a b", "is not a valid header name"),
            ("OUT__TYPE_TO", "header:Tidings-Topic", "is reserved"),
            ("OUT__ID_TO", "header:Name", "out.id_to: names the same header"),
        ] {
            let text = complaint(&options, &[(&format!("TIDINGS_BRIDGE__{name}"), value)]);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn rabbitmq_routing_is_checked() {
        let (_dir, options) = with_file(
            r#"
            [bridge.in]
            url = "amqp://a"
            read = "tidings"
            topic = "orders"
            bindings = ["order.* in shop", "billing"]
            [bridge.out]
            url = "amqp://a"
            write = "shop"
            topic = "orders"
            routing_key = "eu.{type}"
            skip_unroutable = true
            "#,
        );
        let loaded = load_from(&options, &[]).unwrap();
        let bindings: Vec<_> = loaded.config.bridges["in"].exchanges_with_patterns().collect();
        assert_eq!(bindings, [("shop", "order.*"), ("billing", "#")]);
        for (name, value, expected) in [
            ("IN__BINDINGS", "order.*", "PATTERN in EXCHANGE"),
            ("IN__WRITE_TO", "queue", "in.write_to: applies only to a bridge that writes"),
            ("OUT__BINDINGS", "shop", "out.bindings: applies only to a bridge that reads"),
            ("OUT__ROUTING_KEY", "{kind}", "only the placeholders"),
            ("OUT__WRITE_TO", "queue", "out.routing_key: applies only"),
            ("OUT__URL", "kafka://a", "out.routing_key: applies only"),
        ] {
            let text = complaint(&options, &[(&format!("TIDINGS_BRIDGE__{name}"), value)]);
            assert!(text.contains(expected), "{text}");
        }
    }

    const OUTBOX_AND_WEBHOOK: &str = r#"
        [outbox.catalog]
        url = "postgres://relay:sesame@db/catalog"
        [webhook.my-crm]
        url = "https://crm.example.com/hooks/sesame"
        topics = ["users", "orders.*"]
        secret = "whsec_sesame"
    "#;

    #[test]
    fn outboxes_and_webhooks_load_and_hide_their_secrets() {
        let (_dir, options) = with_file(OUTBOX_AND_WEBHOOK);
        let set = [
            ("TIDINGS_WEBHOOK__MY_CRM__HEADERS__X_API_KEY", "sesame"),
            ("TIDINGS_WEBHOOK__MY_CRM__RETRY_FOR", "forever"),
            ("TIDINGS_OUTBOX__CATALOG__INBOX_RETENTION", "1m"),
        ];
        let loaded = load_from(&options, &variables(&set)).unwrap();
        let outbox = &loaded.config.outboxes["catalog"];
        let webhook = &loaded.config.webhooks["my-crm"];
        assert_eq!(outbox.topics, ["*"]);
        assert_eq!(outbox.inbox_retention.unwrap().as_secs(), 60);
        assert_eq!(webhook.topics, ["users", "orders.*"]);
        assert_eq!((webhook.headers["x-api-key"].expose(), webhook.retry_for), ("sesame", None));
        assert!(!format!("{loaded:?} {:?}", loaded.rows()).contains("sesame"));
        let (_dir, options) = with_file(&file_of(&loaded.config));
        assert_eq!(load_from(&options, &[]).unwrap().config, loaded.config);
    }

    #[test]
    fn outboxes_and_webhooks_are_checked() {
        let (_dir, options) = with_file(OUTBOX_AND_WEBHOOK);
        for (name, value, expected) in [
            ("OUTBOX__CATALOG__URL_FILE", "url", "set either url or url_file"),
            ("OUTBOX__CATALOG__TOPICS", "a*b", "outbox.catalog.topics: \"a*b\""),
            ("OUTBOX__CATALOG__POLL_INTERVAL", "0s", "0s is not within 1ms to 1m"),
            ("OUTBOX__MY_CRM__URL", "postgres://db", "[outbox.my-crm] has the same name"),
            ("BROKER__URL", "nats://a", "cannot run beside [broker]"),
            ("CONNECT", "a:1", "run only on nodes"),
            ("WEBHOOK__MY_CRM__URL", "crm/sesame", "webhook.my-crm.url: must be a URL"),
            ("WEBHOOK__MY_CRM__TOPICS", "", "needs a topic"),
            ("WEBHOOK__MY_CRM__TOPIC", "a", "did you mean TIDINGS_WEBHOOK__MY_CRM__TOPICS?"),
            ("WEBHOOK__MY_CRM__TYPES", "order.*", "is not an event type"),
            ("WEBHOOK__MY_CRM__SECRET", "", "secret: is empty"),
            ("WEBHOOK__MY_CRM__SECRET_FILE", "a", "set either secret or secret_file"),
            ("WEBHOOK__MY_CRM__CONCURRENCY", "0", "0 is not within 1 to 256"),
        ] {
            let text = complaint(&options, &[(&format!("TIDINGS_{name}"), value)]);
            assert!(text.contains(expected) && !text.contains("sesame"), "{text}");
        }
    }

    #[test]
    fn values_are_checked_together() {
        for (name, value) in [
            ("TIDINGS_NODE__ID", "0"),
            ("TIDINGS_NODE__DATA_DIR", ""),
            ("TIDINGS_NODE__DRAIN_TIMEOUT", "25h"),
            ("TIDINGS_NODE__MEMORY", "255MiB"),
            ("TIDINGS_NODE__STORE_MEMORY", "159MiB"),
            ("TIDINGS_HTTP__PORT", "65536"),
            ("TIDINGS_CLUSTER__NODES", "n1=a:1,n1=b:1"),
            ("TIDINGS_DELIVERY__BYTES", "7MiB"),
            ("TIDINGS_RETENTION__AGE", "1s"),
            ("TIDINGS_RETENTION__BYTES", "1MiB"),
            ("TIDINGS_LOG__LEVEL", " "),
            ("TIDINGS_CLIENT__SERVER", "http://a:1,ftp://example.org"),
            ("TIDINGS_CLIENT__TIMEOUT", "0s"),
        ] {
            let text = complaint(&Options::default(), &[(name, value)]);
            assert!(text.starts_with(name), "{text}");
        }
    }

    /// One file serves all nodes: ports and directories follow from the node's id.
    #[test]
    fn nodes_of_a_cluster_share_a_file() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("three-node.toml");
        let options = |node| Options::with_file(Some(file.clone())).flag("--node", "node.id", node);
        for (node, port, dir) in [("1", 7270, ".tidings/n1"), ("n3", 7290, ".tidings/n3")] {
            let loaded = load_from(&options(Some(node)), &[]).unwrap();
            assert_eq!(loaded.config.http.port, port);
            assert_eq!(loaded.config.node.data_dir, Path::new(dir));
            assert!(loaded.config.cluster.certs.ends_with(Path::new(dir).file_name().unwrap()));
            assert_eq!(loaded.origin("http.port"), loaded.origin("cluster.nodes"));
        }
        // A client asks its own node first.
        let urls = load_from(&options(Some("2")), &[]).unwrap().config.server_urls();
        assert_eq!(urls, [7280, 7270, 7290].map(|port| format!("http://127.0.0.1:{port}")));
        let set = variables(&[("TIDINGS_HTTP__PORT", "8080")]);
        assert_eq!(load_from(&options(Some("2")), &set).unwrap().config.http.port, 8080);
        // Three machines that forget the flag would all be n1. A client is no node.
        let text = load_from(&options(None), &[]).unwrap_err().to_string();
        assert!(text.contains("node.id: must be set"), "{text}");
        assert!(load_from(&options(None).for_client(), &[]).is_ok());
    }

    #[test]
    fn clusters_that_cannot_work_are_refused() {
        let certs = ("TIDINGS_CLUSTER__CERTS", "certs");
        let id = ("TIDINGS_NODE__ID", "4");
        for (nodes, more, expected) in [
            ("n1=a:7,n2=b:7,n3=c:7", vec![id, certs], "node.id: n4 is not in cluster.nodes: n1"),
            ("n3=a:7,n4=b:7", vec![id, certs], "cluster.nodes: 2 nodes tolerate no more failures"),
            ("n4=a:7", vec![id], "cluster.certs: must be set"),
            ("n3=a:6,n4=a:7,n5=a:8", vec![id, certs], "http.port: 6 is the port of n3 in"),
            ("n4=a:7", vec![id, certs, ("TIDINGS_HTTP__PORT", "7")], "http.port: 7 is the port"),
        ] {
            let set = [vec![("TIDINGS_CLUSTER__NODES", nodes)], more].concat();
            let text = complaint(&Options::default(), &set);
            assert!(text.contains(expected), "{nodes}: {text}");
        }
    }

    /// Kubernetes sets such variables for a service named tidings; a node must start all the same.
    /// Other unknown variables are mistakes.
    #[test]
    fn variables_of_kubernetes_are_not_ours() {
        let port = ("TIDINGS_PORT", "tcp://10.0.0.1:7270");
        assert!(load_from(&Options::default(), &variables(&[port])).is_err());
        let here = ("KUBERNETES_SERVICE_HOST", "10.0.0.1");
        assert!(load_from(&Options::default(), &variables(&[port, here])).is_ok());
    }

    /// The repository's configuration files load, and `reference.toml` changes no default.
    #[test]
    fn our_own_files_load() {
        let file = |name| Some(Path::new(env!("CARGO_MANIFEST_DIR")).join(name));
        let of = |name| Options::with_file(file(name));
        let reference = load_from(&of("reference.toml"), &[]).unwrap();
        assert_eq!(reference.config, Config::default());
        let is_set = |row: &Row| row.origin != Origin::Default;
        assert!(reference.rows().iter().all(is_set), "reference.toml lists every key");
        assert!(load_from(&of("dev.toml"), &[]).is_ok());
    }
}
