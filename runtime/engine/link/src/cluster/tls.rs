//! TLS between nodes: version 1.3, and both sides show a certificate of the cluster.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use tidings_types::id::NodeId;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{
    NoServerSessionStorage, ParsedCertificate, ResolvesServerCertUsingSni, WebPkiClientVerifier,
    danger::ClientCertVerifier,
};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, RootCertStore, ServerConfig,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;

use crate::cluster::certs::{AUTHORITY, CERTIFICATE, CertsError, KEY, read};
use crate::cluster::tls::client_verifier::ClientVerifier;
use crate::tls::provider;

mod client_verifier;

/// The result of one reading of the certificate files.
pub(crate) struct Tls {
    client: Arc<ClientConfig>,
    identity: Arc<SingleCertAndKey>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    pub(crate) expiry: Expiry,
}

/// When certificates expire, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// The earliest time in this node's chain.
    pub(crate) own_ms: u64,
    /// The expiry of the authority that has issued the chain.
    pub(crate) authority_ms: u64,
}

impl Tls {
    /// Reads and checks the certificate files of a node.
    ///
    /// # Errors
    /// If a file is missing or invalid, or if peers would refuse the certificate.
    pub(crate) fn load(node: NodeId, dir: &Path) -> Result<Self, CertsError> {
        let authority = dir.join(AUTHORITY);
        let certificate = dir.join(CERTIFICATE);
        let key = dir.join(KEY);
        let mut roots = RootCertStore::empty();
        let authorities = certificates(&authority)?;
        for root in &authorities {
            roots.add(root.clone()).map_err(|error| invalid(&authority, &error))?;
        }
        let roots = Arc::new(roots);
        let chain = certificates(&certificate)?;
        let secret = PrivateKeyDer::from_pem_slice(read(&key)?.as_bytes())
            .map_err(|error| invalid(&key, &error))?;
        let provider = provider();
        let identity = CertifiedKey::from_der(chain.clone(), secret, &provider)
            .map_err(|error| invalid(&key, &error))?;
        let identity = Arc::new(SingleCertAndKey::from(identity));

        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|error| invalid(&authority, &error))?;
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
                .build()
                .map_err(|error| invalid(&authority, &error))?;
        check_own(node, &chain, &*client_verifier, &*server_verifier)
            .map_err(|problem| CertsError::Invalid { path: certificate.clone(), problem })?;
        let expiry = expiry(&parse(&chain, &certificate)?, &parse(&authorities, &authority)?);

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .with_webpki_verifier(server_verifier)
            .with_client_cert_resolver(Arc::clone(&identity) as _);
        // A resumed session would skip the certificates.
        client.resumption = Resumption::disabled();
        Ok(Self { client: Arc::new(client), identity, client_verifier, expiry })
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }

    /// The server settings for one connection. `shown` receives the certificate of the client, also
    /// if it is refused.
    pub(crate) fn server(
        &self,
        shown: Arc<OnceLock<CertificateDer<'static>>>,
    ) -> Arc<ServerConfig> {
        let verifier = ClientVerifier { inner: Arc::clone(&self.client_verifier), shown };
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::clone(&self.identity) as _);
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Arc::new(server)
    }
}

/// The name of a node as certificates have it.
pub(crate) fn server_name(node: NodeId) -> ServerName<'static> {
    ServerName::try_from(node.to_string()).expect("n2 is a valid name")
}

/// Whether the certificate has this node's name. Does not check which authority issued it.
pub(crate) fn is_named(certificate: &CertificateDer<'_>, node: NodeId) -> bool {
    ParsedCertificate::try_from(certificate)
        .and_then(|parsed| {
            tokio_rustls::rustls::client::verify_server_name(&parsed, &server_name(node))
        })
        .is_ok()
}

/// Describes the error in words that say how to repair it.
pub(crate) fn explain(error: &io::Error) -> String {
    let source = error.get_ref().and_then(|source| source.downcast_ref::<Error>());
    match source {
        Some(Error::InvalidCertificate(error)) => explain_certificate(error),
        Some(Error::NoCertificatesPresented) => "peer sent no certificate".to_owned(),
        Some(Error::AlertReceived(alert)) => match alert {
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "peer rejected this node's certificate: issued by another cluster's CA".to_owned()
            }
            AlertDescription::CertificateExpired => {
                "peer rejected this node's certificate: it has expired".to_owned()
            }
            other => format!("peer ended the TLS handshake: {other:?}"),
        },
        Some(Error::InvalidMessage(_) | Error::InappropriateMessage { .. }) => {
            "peer does not speak TLS: not a tidings node".to_owned()
        }
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "peer closed the connection during the handshake".to_owned()
        }
        Some(Error::PeerIncompatible(why)) => format!("peer does not speak TLS 1.3: {why:?}"),
        _ => error.to_string(),
    }
}

fn explain_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "certificate was issued by another cluster's CA (different ca.crt)".to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "certificate has expired; issue a new one".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "certificate is not valid yet; compare the clocks of both machines".to_owned()
        }
        CertificateError::NotValidForNameContext { presented, .. } => {
            format!("certificate is for {}", presented.join(", "))
        }
        other => format!("certificate is not accepted: {other}"),
    }
}

/// Checks the certificate of this node as its peers would. Peers would refuse a certificate that fails here. It is
/// better to say so at the start.
fn check_own(
    node: NodeId,
    chain: &[CertificateDer<'static>],
    as_client: &dyn ClientCertVerifier,
    as_server: &dyn ServerCertVerifier,
) -> Result<(), String> {
    let (own, rest) = chain.split_first().ok_or("it is empty")?;
    let now = UnixTime::now();
    let verified = as_server.verify_server_cert(own, rest, &server_name(node), &[], now);
    let verified = verified.and_then(|_| as_client.verify_client_cert(own, rest, now));
    verified.map(drop).map_err(|error| match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("it was not issued by the {AUTHORITY} in the same directory")
        }
        Error::InvalidCertificate(error) => explain_certificate(&error),
        error => error.to_string(),
    })
}

/// Finds out when the chain and its authority expire. While the authority changes, `ca.crt` has several certificates.
/// Only an issuer of the chain counts.
fn expiry(chain: &[X509Certificate<'_>], authorities: &[X509Certificate<'_>]) -> Expiry {
    let end_ms = |certificate: &X509Certificate<'_>| {
        u64::try_from(certificate.validity().not_after.timestamp()).map_or(0, |end| end * 1_000)
    };
    let is_issuer = |authority: &&X509Certificate<'_>| {
        chain.iter().any(|issued| issued.issuer().as_raw() == authority.subject().as_raw())
    };
    let own_ms = chain.iter().map(end_ms).min().expect("the chain was verified");
    let authority_ms = authorities.iter().filter(is_issuer).map(end_ms).max().unwrap_or(own_ms);
    Expiry { own_ms, authority_ms }
}

fn parse<'a>(
    certificates: &'a [CertificateDer<'static>],
    path: &Path,
) -> Result<Vec<X509Certificate<'a>>, CertsError> {
    let parsed = certificates.iter().map(|der| parse_x509_certificate(der).map(|(_, it)| it));
    parsed.collect::<Result<_, _>>().map_err(|error| invalid(path, &error))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    let found = found.map_err(|error| invalid(path, &error))?;
    if found.is_empty() {
        return Err(invalid(path, &"it has no certificate"));
    }
    Ok(found)
}

fn invalid(path: &Path, problem: &dyn std::fmt::Display) -> CertsError {
    CertsError::Invalid { path: path.to_owned(), problem: problem.to_string() }
}

/// An acceptor for a listener that no client may use: every handshake ends with the client's first
/// message.
pub(crate) fn refuse_everybody() -> TlsAcceptor {
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has cipher suites of TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    Arc::new(config).into()
}
