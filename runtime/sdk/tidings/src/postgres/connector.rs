//! Opens connections to PostgreSQL from a URL in the form of libpq.

use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config};
use tracing::debug;

use super::error::{Error, describe};
use super::tls::Tls;

/// The default parameters of a connection, which those of the URL replace. A server that vanishes is noticed after
/// about 30 seconds.
const DEFAULT_PARAMETERS: [&str; 6] = [
    "application_name=tidings",
    "connect_timeout=5",
    "keepalives_idle=15",
    "keepalives_interval=5",
    "keepalives_retries=3",
    "tcp_user_timeout=30000",
];
const DEFAULT_PORT: u16 = 5432;

/// Opens connections to one database, with TLS, a deadline and TCP keepalive.
///
/// The URL has the form `postgres://user:password@host:5432/database?sslmode=verify-full&sslrootcert=ca.pem`.
///
/// | parameter | meaning |
/// |---|---|
/// | `sslmode` | `disable`, `prefer` (the default), `require`, `verify-ca` or `verify-full`. Only the last one checks the name of the server. |
/// | `sslrootcert` | A PEM file with the authorities that may sign the certificate of the server, or `system`, which implies `verify-full`. Without it, any certificate is accepted. |
/// | `sslcert`, `sslkey` | The PEM files of the client's certificate and key. |
///
/// [`Config`] lists the other parameters. The files are read for each connection, so they can be renewed. Unlike libpq,
/// it reads no environment variable and nothing in the home folder.
#[derive(Clone, Debug)]
pub struct Connector {
    pub(super) config: Config,
    pub(super) tls: Tls,
}

impl Connector {
    /// Checks the URL and the files that it names, but does not connect.
    pub fn new(url: &str) -> Result<Self, Error> {
        Self::parse(url.trim()).map_err(Error::Url)
    }

    fn parse(url: &str) -> Result<Self, String> {
        // SQLAlchemy adds its driver to the scheme, as in `postgresql+psycopg`.
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let url = format!("postgres://{rest}");
        if !matches!(scheme.split('+').next(), Some("postgres" | "postgresql")) {
            return Err("it must have the form postgres://user:password@host:5432/database".into());
        }
        // A password may have a question mark.
        let (user, rest) = url.split_at(url.find('@').unwrap_or(0));
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut tls = Tls::default();
        let mut for_driver = DEFAULT_PARAMETERS.map(String::from).to_vec();
        for parameter in query.split('&').filter(|it| !it.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or("a parameter has no value")?;
            let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
            match name {
                "sslmode" => tls.mode = Some(value.parse()?),
                "sslrootcert" => tls.root_certificates = Some(value),
                "sslcert" => tls.certificate = Some(value),
                "sslkey" => tls.key = Some(value),
                "keepalives_count" => for_driver.push(format!("keepalives_retries={value}")),
                _ => for_driver.push(parameter.to_owned()),
            }
        }
        tls.client_config()?;
        let url = format!("{user}{address}?{}", for_driver.join("&"));
        let mut config: Config = url.parse().map_err(|error| describe(&error))?;
        if config.get_hosts().is_empty() {
            return Err("it names no host".into());
        }
        // PostgreSQL has no TLS on Unix sockets.
        let has_tcp = config.get_hosts().iter().any(|host| matches!(host, Host::Tcp(_)));
        config.ssl_mode(if has_tcp { tls.mode_of_driver() } else { SslMode::Disable });
        Ok(Self { config, tls })
    }

    /// Opens a connection. Its task ends when the client is dropped.
    pub async fn connect(&self) -> Result<Client, Error> {
        let failed = |reason| Error::Connect { address: self.address(), reason };
        let connecting = Box::pin(self.config.connect(self.tls.clone()));
        let (client, connection) = timeout(self.timeout(), connecting)
            .await
            .map_err(|_| failed(format!("no answer within {:?}", self.timeout())))?
            .map_err(|error| failed(describe(&error)))?;
        Handle::current().spawn(async move {
            if let Err(error) = connection.await {
                debug!(error = describe(&error), "a connection to PostgreSQL has ended");
            }
        });
        Ok(client)
    }

    /// The address as `host:port/database`, for messages. It has neither the user nor the password.
    pub fn address(&self) -> String {
        let ports = self.config.get_ports();
        let hosts = self.config.get_hosts().iter().enumerate().map(|(idx, host)| {
            let port = ports.get(idx).or(ports.first()).unwrap_or(&DEFAULT_PORT);
            match host {
                Host::Tcp(host) if host.contains(':') => format!("[{host}]:{port}"),
                Host::Tcp(host) => format!("{host}:{port}"),
                Host::Unix(folder) => format!("{}:{port}", folder.display()),
            }
        });
        let database = self.config.get_dbname().or(self.config.get_user()).unwrap_or_default();
        format!("{}/{database}", hosts.collect::<Vec<_>>().join(","))
    }

    /// The longest time that opening a connection may take. The driver applies `connect_timeout` only to TCP. This
    /// allows it once for each host, and once for the login.
    pub(super) fn timeout(&self) -> Duration {
        let n_steps = u32::try_from(self.config.get_hosts().len() + 1).unwrap_or(u32::MAX);
        self.config.get_connect_timeout().expect("it has a default").saturating_mul(n_steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_has_no_password() {
        for (url, address) in [
            ("postgres://ada:se?cret@db/shop\n", "db:5432/shop"),
            ("postgresql://ada@a:1,[::1]:2?password=secret&sslmode=require", "a:1,[::1]:2/ada"),
            ("postgres:///shop?host=/run/postgresql", "/run/postgresql:5432/shop"),
        ] {
            let connector = Connector::new(url).unwrap();
            assert_eq!(connector.address(), address);
            assert!(!format!("{connector:?}").contains("cret"));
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
            ("ssl=true", "unknown option `ssl`"),
        ] {
            let error = Connector::new(&format!("postgres://ada:secret@db/shop?{query}"));
            let error = error.unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
