//! TLS for the connections of instances.
//!
//! It encrypts, and gives the connection its binding. It does not tell who the other side is: the certificate
//! of a node is self-signed and new at each start, and the handshake that follows authenticates both sides.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::verify_tls13_signature;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, ConnectionCommon, DigitallySignedStruct, Error, SignatureScheme,
};

use crate::instances::connection::Connection;
use crate::instances::secret::Key;
use crate::tls::{prepare, provider};

/// The label of RFC 9266.
const BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// Connects to the port for instances of a node.
///
/// # Errors
/// If nothing listens there, or something else does. The caller must set a timeout.
pub async fn dial(address: SocketAddr) -> io::Result<Connection> {
    static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate))
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        Arc::new(config)
    });
    let stream = prepare(TcpStream::connect(address).await?)?;
    let connecting = TlsConnector::from(Arc::clone(&CONFIG)).connect(address.ip().into(), stream);
    let stream = connecting.await.map_err(|error| {
        io::Error::other(format!("TLS failed ({error}); is this the port of `instances.listen`?"))
    })?;
    let binding = binding(stream.get_ref().1)?;
    Ok(Connection::new(stream, binding, address.to_string()))
}

/// The key that binds the proofs of a handshake to this connection.
pub(super) fn binding<Side>(tls: &ConnectionCommon<Side>) -> io::Result<Key> {
    tls.export_keying_material(Key::default(), BINDING_LABEL, None).map_err(io::Error::other)
}

/// Accepts any server that has the key of its certificate.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is offered".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
