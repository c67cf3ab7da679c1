//! Reads a URL in the form of libpq. The driver knows only some of its parameters, and keeps all servers in one list.

use std::fmt;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use super::error::describe;
use super::tls::Tls;

/// The default parameters of a connection, which those of the URL replace. A server that vanishes is noticed after
/// about 30 seconds.
const DEFAULT_PARAMETERS: [&str; 6] = [
    "application_name=tidings",
    "connect_timeout=10",
    "keepalives_idle=15",
    "keepalives_interval=5",
    "keepalives_retries=3",
    "tcp_user_timeout=30000",
];
/// The parameters that the driver reads as libpq does.
const DRIVER_PARAMETERS: [&str; 15] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "load_balance_hosts",
    "options",
    "password",
    "sslnegotiation",
    "target_session_attrs",
    "tcp_user_timeout",
    "user",
];
const DEFAULT_PORT: u16 = 5432;

#[derive(Clone, Debug)]
pub(super) struct Url {
    /// All parameters but the servers.
    pub(super) config: Config,
    /// At least one.
    pub(super) servers: Vec<Server>,
    pub(super) tls: Tls,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) host: Host,
    /// The address of the host, if it needs no lookup.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

/// The parameters of a URL, sorted by who reads them. Their values are still percent-encoded.
#[derive(Default)]
struct Parameters {
    of_driver: Vec<String>,
    of_servers: Vec<String>,
    tls: Tls,
}

impl Url {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        // SQLAlchemy adds its driver to the scheme, as in `postgresql+psycopg`.
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        if !matches!(scheme.split('+').next(), Some("postgres" | "postgresql")) {
            return Err("it must have the form postgres://user:password@host:5432/database".into());
        }
        // A password may have a question mark, and a parameter may have an at sign.
        let (login, rest) = match rest.split_once('@') {
            Some((login, rest)) if !['/', '?', '='].iter().all(|&sign| login.contains(sign)) => {
                (format!("{login}@"), rest)
            }
            _ => (String::new(), rest),
        };
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, database) = address.split_once('/').unwrap_or((address, ""));
        let mut parameters = Parameters::default();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or("a parameter has no value")?;
            parameters.add(name, &value.replace('@', "%40"))?;
        }
        let Parameters { of_driver, of_servers, tls } = parameters;
        tls.client_config()?;
        let servers =
            servers(&config_of(hosts)?, &config_of(&format!("?{}", of_servers.join("&")))?)?;
        let mut defaults = DEFAULT_PARAMETERS.join("&");
        if servers.len() > 1 {
            // Relays and inboxes write, so a standby is of no use to them.
            defaults += "&target_session_attrs=read-write";
        }
        let query = [vec![defaults], of_driver].concat().join("&");
        Ok(Self { config: config_of(&format!("{login}/{database}?{query}"))?, servers, tls })
    }
}

impl Parameters {
    fn add(&mut self, name: &str, encoded: &str) -> Result<(), String> {
        let value = percent_decode_str(encoded).decode_utf8_lossy();
        let mut pass = |name: &str, value: &str| self.of_driver.push(format!("{name}={value}"));
        match (name, &*value) {
            ("host" | "hostaddr" | "port", _) => {
                let items = encoded.replace("%2c", ",").replace("%2C", ",");
                self.of_servers.extend(items.split(',').map(|item| format!("{name}={item}")));
            }
            ("sslmode", mode) => self.tls.mode = Some(mode.parse()?),
            ("sslrootcert", path) => self.tls.root_certificates = Some(path.to_owned()),
            ("sslcert", path) => self.tls.certificate = Some(path.to_owned()),
            ("sslkey", path) => self.tls.key = Some(path.to_owned()),
            ("sslsni", "0" | "1") => self.tls.hides_name = value == "0",
            ("ssl_min_protocol_version", "TLSv1.3") => self.tls.needs_1_3 = true,
            ("keepalives_count", _) => pass("keepalives_retries", encoded),
            ("target_session_attrs", "primary") => pass(name, "read-write"),
            ("target_session_attrs", "standby") => pass(name, "read-only"),
            ("fallback_application_name", _) => {
                self.of_driver.insert(0, format!("application_name={encoded}"));
            }
            // The driver has neither GSSAPI nor compression, and has the server convert all text to UTF-8.
            ("gssencmode", "disable" | "prefer")
            | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
            | ("sslcertmode", "allow")
            | (
                "client_encoding" | "gssdelegation" | "gsslib" | "krbsrvname" | "sslcompression",
                _,
            ) => {}
            ("gssencmode" | "ssl_min_protocol_version" | "sslcertmode" | "sslsni", _)
            | ("target_session_attrs", "prefer-standby") => {
                return Err(format!("{name}={value:?} is not supported"));
            }
            _ if DRIVER_PARAMETERS.contains(&name) => pass(name, encoded),
            _ if !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_') => {
                return Err("a parameter has an invalid name; percent-encode the password".into());
            }
            _ => {
                return Err(format!(
                    "the parameter {name:?} is not supported; docs/reference/postgres.md lists those that are"
                ));
            }
        }
        Ok(())
    }
}

fn config_of(after_scheme: &str) -> Result<Config, String> {
    format!("postgres://{after_scheme}").parse().map_err(|error| describe(&error))
}

/// Pairs hosts with their ports and addresses. The parameters replace what the start of the URL says.
fn servers(start: &Config, parameters: &Config) -> Result<Vec<Server>, String> {
    let addresses = parameters.get_hostaddrs();
    let hosts = match (parameters.get_hosts(), start.get_hosts()) {
        ([], []) => addresses.iter().map(|address| Host::Tcp(address.to_string())).collect(),
        ([], hosts) | (hosts, _) => hosts.to_vec(),
    };
    let ports = match (parameters.get_ports(), start.get_ports()) {
        ([], ports) | (ports, _) => ports,
    };
    if hosts.is_empty() {
        return Err("it names no host".into());
    }
    if ![0, 1, hosts.len()].contains(&ports.len()) || ![0, hosts.len()].contains(&addresses.len()) {
        return Err(format!("its ports or addresses do not match its {} hosts", hosts.len()));
    }
    let servers = hosts.into_iter().enumerate().map(|(idx, host)| Server {
        host,
        address: addresses.get(idx).copied(),
        port: *ports.get(idx).or(ports.first()).unwrap_or(&DEFAULT_PORT),
    });
    Ok(servers.collect())
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port;
        match &self.host {
            Host::Tcp(host) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Host::Tcp(host) => write!(f, "{host}:{port}"),
            Host::Unix(folder) => write!(f, "{}:{port}", folder.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_postgres::config::TargetSessionAttrs;

    use super::*;

    fn with_query(query: &str) -> Result<Url, String> {
        Url::parse(&format!("postgres://ada:secret@db/shop?{query}"))
    }

    #[test]
    fn the_usual_parameters_of_libpq_are_accepted() {
        for query in [
            "sslmode=allow",
            "gssencmode=disable&krbsrvname=postgres",
            "client_encoding=UTF8",
            "sslsni=1&sslcompression=0&ssl_min_protocol_version=TLSv1.3",
            "options=-c%20search_path%3Dshop&keepalives_count=2",
        ] {
            with_query(query).expect(query);
        }
        let config = with_query("application_name=a&fallback_application_name=b").unwrap().config;
        assert_eq!(config.get_application_name(), Some("a"));
        let config = Url::parse("postgres://ada:a/b?c@db/shop?sslmode=require").unwrap().config;
        assert_eq!(config.get_password(), Some(&b"a/b?c"[..]));
        let config = Url::parse("postgres://db/shop?user=ada@azure").unwrap().config;
        assert_eq!((config.get_user(), config.get_dbname()), (Some("ada@azure"), Some("shop")));
    }

    #[test]
    fn of_several_servers_only_one_that_writes_is_wanted_by_default() {
        for (query, expected) in [
            ("", TargetSessionAttrs::Any),
            ("target_session_attrs=primary", TargetSessionAttrs::ReadWrite),
            ("host=a,b", TargetSessionAttrs::ReadWrite),
            ("host=a,b&target_session_attrs=any", TargetSessionAttrs::Any),
        ] {
            assert_eq!(with_query(query).unwrap().config.get_target_session_attrs(), expected);
        }
    }

    #[test]
    fn parameters_replace_the_hosts_and_ports() {
        for (query, expected) in [
            ("port=6432", "db:6432"),
            ("host=a,b&port=1", "a:1 b:1"),
            ("host=a%2C/run&port=1,2", "a:1 /run:2"),
        ] {
            let servers = with_query(query).unwrap().servers;
            assert_eq!(
                servers.iter().map(Server::to_string).collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }

    #[test]
    fn a_mistake_in_the_url_is_named() {
        for (query, expected) in [
            ("sslmode=on", "verify-full"),
            ("sslmode=verify-full", "need sslrootcert"),
            ("sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
            ("sslrootcert=/no%20such.pem", "/no such.pem"),
            ("sslcert=client.pem", "sslkey"),
            ("sslpassword=secret", "\"sslpassword\" is not supported"),
            ("gssencmode=require", "gssencmode=\"require\" is not supported"),
            ("host=a,b,c&port=1,2", "its 3 hosts"),
        ] {
            let error = with_query(query).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
