//! Sends the requests of the OTLP exporter, with the HTTP and TLS libraries that a node has anyway.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use tidings_node::telemetry::spans;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tracing::warn;

/// The default of OTLP.
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Opens one connection for each batch of spans.
pub(super) struct CollectorClient {
    tls: Option<TlsConnector>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl CollectorClient {
    /// With TLS, it trusts the authorities of the system, or the authorities in the file `SSL_CERT_FILE`.
    pub(super) fn new(has_tls: bool) -> Result<Self, String> {
        let tls = has_tls.then(connector).transpose().map_err(|error| error.to_string())?;
        Ok(Self { tls })
    }

    async fn post(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (mut head, body) = request.into_parts();
        let authority = head.uri.authority().ok_or("the endpoint has no host")?.clone();
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let tcp = TcpStream::connect((host, port)).await?;
        tcp.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => Box::new(tls.connect(host.to_owned().try_into()?, tcp).await?),
            None => Box::new(tcp),
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        Handle::current().spawn(connection);
        head.headers.insert(HOST, authority.as_str().parse()?);
        head.uri = head.uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let (head, body) =
            sender.send_request(Request::from_parts(head, Full::new(body))).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok(Response::from_parts(head, body))
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    /// The SDK calls this on a thread of its own, which has no runtime and may block. So spans are also exported
    /// while handlers block their threads.
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(async { timeout(TIMEOUT, self.post(request)).await? });
        // A lookup of the host may still run.
        runtime.shutdown_background();
        let error = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector answers {}", response.status())),
            Err(error) => Some(format!("the collector cannot be reached: {error}")),
        };
        // The SDK logs only that there was a network error.
        if let (None, Some(error)) = (spans::replace_export_error(error.clone()), error) {
            warn!(error, "spans cannot be exported");
        }
        result
    }
}

impl fmt::Debug for CollectorClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CollectorClient").finish_non_exhaustive()
    }
}

fn connector() -> Result<TlsConnector, HttpError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("no certificate authority was found; name a PEM file in SSL_CERT_FILE".into());
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    Ok(TlsConnector::from(Arc::new(builder.with_no_client_auth())))
}
