//! The TLS settings with which a client checks the certificate of a node.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use tidings_config::text_file;
use tidings_config::tls::client_config;
use tokio_rustls::TlsConnector;

/// Trusts the authorities in this PEM file, or the authorities of the system if the path is empty.
pub(crate) fn connector(ca_file: &Path) -> Result<TlsConnector, Box<dyn Error + Send + Sync>> {
    let config = if ca_file.as_os_str().is_empty() {
        client_config(None, true)
            .map_err(|error| format!("{error}; set client.ca_file to a PEM file"))?
    } else {
        let in_file =
            |error: &dyn Error| format!("{} (client.ca_file): {error}", ca_file.display());
        let pem = text_file::read(ca_file).map_err(|error| in_file(&error))?;
        client_config(Some(pem.as_bytes()), true).map_err(|error| in_file(&error))?
    };
    Ok(TlsConnector::from(Arc::new(config)))
}
