//! The TLS settings with which a client checks the certificate of a server.

use std::sync::Arc;

use thiserror::Error;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Why no server could be trusted.
#[derive(Debug, Error)]
pub enum TrustError {
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error("no certificate authority was found")]
    NoAuthority,
}

/// Trusts the authorities in a PEM text, or else those of the system. An HTTP client needs such settings even if it
/// uses no TLS, and then it needs no authority.
///
/// # Errors
/// If the text is not PEM, or if there is no authority although one is needed.
pub fn client_config(pem: Option<&[u8]>, uses_tls: bool) -> Result<ClientConfig, TrustError> {
    let authorities = match pem {
        Some(pem) => CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    if uses_tls && roots.is_empty() {
        return Err(TrustError::NoAuthority);
    }
    Ok(ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider has the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth())
}
