//! The TLS settings with which a client checks the certificate of a node.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use tidings_config::text_file;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Trusts the authorities in this PEM file, or the authorities of the system if the path is empty.
pub(crate) fn connector(ca_file: &Path) -> Result<TlsConnector, Box<dyn Error + Send + Sync>> {
    let authorities: Vec<_> = if ca_file.as_os_str().is_empty() {
        rustls_native_certs::load_native_certs().certs
    } else {
        let read = text_file::read(ca_file)
            .map_err(pem::Error::Io)
            .and_then(|text| CertificateDer::pem_slice_iter(text.as_bytes()).collect());
        read.map_err(|error| format!("{} (client.ca_file): {error}", ca_file.display()))?
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    if roots.is_empty() {
        return Err("no certificate authority was found; set client.ca_file to a PEM file".into());
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    Ok(TlsConnector::from(Arc::new(builder.with_no_client_auth())))
}
