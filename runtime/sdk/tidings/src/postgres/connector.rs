//! Opens connections to PostgreSQL, on the first of its servers that answers in time.

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::{Connect, Manager, ManagerConfig};
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::{Host, LoadBalanceHosts, SslMode};
use tokio_postgres::{Client, Config};
use tracing::debug;

use super::error::{Error, describe};
use super::url::{Server, Url};

/// A client, and the task of its connection.
type Opened = (Client, JoinHandle<()>);

/// Opens connections to one database, with TLS, a deadline and TCP keepalive.
///
/// The URL has the form `postgres://user:password@host:5432/database?sslmode=verify-full&sslrootcert=ca.pem`. For a
/// failover, list several hosts. `docs/reference/postgres.md` in the repository has all parameters.
///
/// The files are read for each connection, so they can be renewed. Unlike libpq, it reads no environment variable and
/// nothing in the home folder.
#[derive(Clone, Debug)]
pub struct Connector {
    url: Url,
    /// The server that answered last. It is tried first, so that one that hangs delays only the first connection.
    current: Arc<Mutex<Option<Server>>>,
}

/// Why a server gave no connection.
struct Refusal {
    server: Server,
    /// `None` if it did not answer in time.
    error: Option<tokio_postgres::Error>,
}

impl Connector {
    /// Checks the URL and the files that it names, but does not connect.
    pub fn new(url: &str) -> Result<Self, Error> {
        Ok(Self { url: Url::parse(url.trim()).map_err(Error::Url)?, current: Arc::default() })
    }

    /// Opens a connection. Its task ends when the client is dropped.
    pub async fn connect(&self) -> Result<Client, Error> {
        let refusals = match Box::pin(self.open()).await {
            Ok((client, _task)) => return Ok(client),
            Err(refusals) => refusals,
        };
        let reasons = refusals.iter().map(|Refusal { server, error }| {
            let silence = || format!("no answer within {:?}", self.server_timeout());
            let reason = error.as_ref().map_or_else(silence, describe);
            if self.url.servers.len() > 1 { format!("{server}: {reason}") } else { reason }
        });
        let mut reasons: Vec<_> = reasons.collect();
        reasons.dedup();
        Err(Error::Connect { address: self.address(), reason: reasons.join("; ") })
    }

    /// The address as `host:port/database`, for messages. It has neither the user nor the password.
    pub fn address(&self) -> String {
        let Url { config, servers, .. } = &self.url;
        let hosts: Vec<_> = servers.iter().map(Server::to_string).collect();
        let database = config.get_dbname().or(config.get_user()).unwrap_or_default();
        format!("{}/{database}", hosts.join(","))
    }

    /// The manager of a pool, which must give up on a connection after [`Self::timeout`].
    pub(super) fn manager(&self) -> Manager {
        Manager::from_connect(
            self.url.config.clone(),
            ForPool(self.clone()),
            ManagerConfig::default(),
        )
    }

    /// The time in which all servers were tried, unless their names have several addresses.
    pub(super) fn timeout(&self) -> Duration {
        let n_steps = u32::try_from(self.url.servers.len() + 1).unwrap_or(u32::MAX);
        self.server_timeout().saturating_mul(n_steps)
    }

    /// As in libpq, `connect_timeout` covers the login, and applies to each address. The driver applies it only to TCP.
    fn server_timeout(&self) -> Duration {
        *self.url.config.get_connect_timeout().expect("it has a default")
    }

    async fn open(&self) -> Result<Opened, Vec<Refusal>> {
        let mut refusals = Vec::new();
        let current = self.current.lock().clone();
        let is_current = |server: &Server| {
            current
                .as_ref()
                .is_some_and(|current| (&current.host, current.port) == (&server.host, server.port))
        };
        for named in self.in_order(self.url.servers.clone(), is_current) {
            let is_current = |server: &Server| Some(server) == current.as_ref();
            for server in self.in_order(self.look_up(named).await, is_current) {
                match timeout(self.server_timeout(), self.open_at(&server)).await {
                    Ok(Ok(opened)) => {
                        *self.current.lock() = Some(server);
                        return Ok(opened);
                    }
                    Ok(Err(error)) => refusals.push(Refusal { server, error: Some(error) }),
                    Err(_) => refusals.push(Refusal { server, error: None }),
                }
            }
        }
        Err(refusals)
    }

    fn in_order(
        &self,
        mut servers: Vec<Server>,
        is_current: impl Fn(&Server) -> bool,
    ) -> Vec<Server> {
        let first_idx = if self.url.config.get_load_balance_hosts() == LoadBalanceHosts::Random {
            (RandomState::new().hash_one(()) as usize).checked_rem(servers.len())
        } else {
            servers.iter().position(is_current)
        };
        servers.rotate_left(first_idx.unwrap_or(0));
        servers
    }

    /// The server once for each of its addresses.
    async fn look_up(&self, server: Server) -> Vec<Server> {
        if let (Host::Tcp(name), None) = (&server.host, server.address)
            && let Ok(Ok(found)) = timeout(self.server_timeout(), lookup_host((&**name, 0))).await
        {
            return found
                .map(|found| Server { address: Some(found.ip()), ..server.clone() })
                .collect();
        }
        // The driver reports a name that cannot be found.
        vec![server]
    }

    async fn open_at(&self, server: &Server) -> Result<Opened, tokio_postgres::Error> {
        let Url { config, tls, .. } = &self.url;
        let mut config = config.clone();
        match &server.host {
            Host::Tcp(name) => config.host(name).ssl_mode(tls.mode_of_driver()),
            // PostgreSQL has no TLS on Unix sockets.
            Host::Unix(folder) => config.host_path(folder).ssl_mode(SslMode::Disable),
        };
        if let Some(address) = server.address {
            config.hostaddr(address);
        }
        let (client, connection) = config.port(server.port).connect(tls.clone()).await?;
        let task = Handle::current().spawn(async move {
            if let Err(error) = connection.await {
                debug!(error = describe(&error), "a connection to PostgreSQL has ended");
            }
        });
        Ok((client, task))
    }
}

struct ForPool(Connector);

impl Connect for ForPool {
    fn connect(
        &self,
        _: &Config,
    ) -> Pin<Box<dyn Future<Output = Result<Opened, tokio_postgres::Error>> + Send + '_>> {
        let connector = self.0.clone();
        Box::pin(async move {
            // A handler may give up before the first server's time is over. The search must still find the next.
            let refusals =
                match Handle::current().spawn(async move { connector.open().await }).await {
                    Ok(Ok(opened)) => return Ok(opened),
                    Ok(Err(refusals)) => refusals,
                    Err(_) => Vec::new(),
                };
            let errors = refusals.into_iter().filter_map(|refusal| refusal.error);
            match errors.max_by_key(|error| error.as_db_error().is_some()) {
                Some(error) => Err(error),
                // Only the driver can make its errors, so the pool's timeout reports this.
                None => pending().await,
            }
        })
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
}
