//! Sends the requests of the OTLP exporter, and reports why they fail.

use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use async_trait::async_trait;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use reqwest::{Client, redirect};
use tidings_actors::telemetry::spans;
use tidings_config::tls::client_config;
use tokio::runtime::Builder;
use tracing::warn;

/// The timeout of an export, which is the default of OTLP.
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Opens one connection for each batch of spans, because each batch has its own runtime.
#[derive(Debug)]
pub(super) struct CollectorClient(Client);

impl CollectorClient {
    /// Creates a client. With TLS, it trusts the authorities of the system, or the authorities in the file
    /// `SSL_CERT_FILE`.
    pub(super) fn new(has_tls: bool) -> Result<Self, HttpError> {
        let builder = Client::builder()
            .tls_backend_preconfigured(
                client_config(None, has_tls)
                    .map_err(|error| format!("{error}; name a PEM file in SSL_CERT_FILE"))?,
            )
            .no_proxy()
            .redirect(redirect::Policy::none())
            .pool_max_idle_per_host(0)
            .timeout(TIMEOUT);
        Ok(Self(builder.build()?))
    }

    async fn post(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut answer = self.0.execute(request.try_into()?).await?;
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = answer.chunk().await?
        {
            body.extend(chunk);
        }
        Ok(Response::from(answer).map(|_: reqwest::Body| body.into()))
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    /// Sends one request to the collector. The SDK calls this on a thread of its own, which has no runtime and may
    /// block. So spans are also exported while handlers block their threads.
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(self.post(request));
        // A lookup of the host may still run.
        runtime.shutdown_background();
        let error = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector responded with {}", response.status())),
            Err(error) => {
                Some(format!("the collector cannot be reached: {}", root_cause(&**error)))
            }
        };
        // The SDK logs only that there was a network error.
        if let (None, Some(error)) = (spans::replace_export_error(error.clone()), error) {
            warn!(error, "spans cannot be exported");
        }
        result
    }
}

fn root_cause(error: &dyn Error) -> &dyn Error {
    successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}
