//! The parts of TLS that the connections of nodes and of instances share.

use std::io;
use std::sync::{Arc, OnceLock};

use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};

/// The size of the buffer between the socket and TLS. rustls reads 4 KiB at a time. With a buffer below it, a busy link
/// needs far fewer system calls. A node has such a buffer for each instance.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Prepares a new TCP connection for TLS.
pub(crate) fn prepare(stream: TcpStream) -> io::Result<BufReader<TcpStream>> {
    stream.set_nodelay(true)?;
    Ok(BufReader::with_capacity(READ_BUFFER_BYTES, stream))
}

/// The cryptography of all connections.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(aws_lc_rs::default_provider())))
}
