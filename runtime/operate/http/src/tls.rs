//! TLS for HTTP, with a certificate that can be renewed while the process runs.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_config::text_file;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::version::TLS13;

/// The time after which the next connection reads the files again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The PEM files with which the server serves HTTPS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate, followed by its intermediate certificates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The current certificate of the server.
pub(crate) struct Tls {
    files: TlsFiles,
    /// The acceptor, and the time at which the files were last read.
    current: Mutex<(TlsAcceptor, Instant)>,
}

impl Tls {
    /// Reads the certificate and its key.
    ///
    /// # Errors
    /// The reason, with the names of the files.
    pub(crate) fn load(files: TlsFiles) -> Result<Self, String> {
        Ok(Self { current: Mutex::new((files.acceptor()?, Instant::now())), files })
    }

    /// The acceptor for a new connection. Invalid files, as in the middle of a renewal, change nothing.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let (acceptor, read_at) = &mut *self.current.lock();
        if read_at.elapsed() >= RELOAD_INTERVAL {
            *read_at = Instant::now();
            match self.files.acceptor() {
                Ok(renewed) => *acceptor = renewed,
                Err(error) => tracing::warn!(error, "the HTTP API keeps its earlier certificate"),
            }
        }
        acceptor.clone()
    }
}

impl TlsFiles {
    fn acceptor(&self) -> Result<TlsAcceptor, String> {
        let certificate = self.certificate.display();
        let key = self.key.display();
        let read = |path| text_file::read(path).map_err(pem::Error::Io);
        let chain = read(&self.certificate)
            .and_then(|text| CertificateDer::pem_slice_iter(text.as_bytes()).collect());
        let chain = chain.map_err(|error| format!("{certificate} (http.tls_cert): {error}"))?;
        let secret = read(&self.key)
            .and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()))
            .map_err(|error| format!("{key} (http.tls_key): {error}"))?;
        let config = server_config(chain, secret)
            .map_err(|error| format!("{certificate} with {key}: {error}"))?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    secret: PrivateKeyDer<'static>,
) -> Result<ServerConfig, Box<dyn Error>> {
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_protocol_versions(&[&TLS13])?.with_no_client_auth();
    Ok(builder.with_single_cert(chain, secret)?)
}
