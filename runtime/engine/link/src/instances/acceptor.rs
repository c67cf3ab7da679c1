//! The server side of TLS for the connections of instances.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::version::TLS13;

use crate::instances::connection::Connection;
use crate::instances::tls::binding;
use crate::tls::{prepare, provider};

/// The server side of TLS. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor(TlsAcceptor);

impl Acceptor {
    /// Generates a key and its certificate.
    ///
    /// # Panics
    /// If the system has no random numbers.
    pub fn generate() -> Self {
        let generated = rcgen::generate_simple_self_signed(["tidings".to_owned()]);
        let generated = generated.expect("the system has random numbers");
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key.into())
            .expect("the key belongs to the certificate");
        config.send_tls13_tickets = 0;
        Self(Arc::new(config).into())
    }

    /// Runs the server's side of the TLS handshake.
    ///
    /// # Errors
    /// If the client does not complete a handshake of TLS 1.3. The caller must set a timeout.
    pub async fn accept(&self, stream: TcpStream, address: SocketAddr) -> io::Result<Connection> {
        let stream = self.0.accept(prepare(stream)?).await?;
        let binding = binding(stream.get_ref().1)?;
        Ok(Connection::new(stream, binding, address.to_string()))
    }
}

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}
