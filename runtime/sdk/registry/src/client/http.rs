//! Sends requests to a registry, and tells a schema that is missing from a registry that is.

use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Client, StatusCode, Url, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tidings_config::tls::client_config;

use crate::client::settings::{Credentials, Settings};
use crate::error::{InvalidSettings, Unavailable};

/// The most bytes of an answer, and of a schema with all its references.
pub(super) const SCHEMA_BYTES_MAX: usize = 8 << 20;
/// Requests come in short bursts, and a connection that has been idle for longer may have been dropped on the way.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);
const MEDIA_TYPES: &str = "application/vnd.schemaregistry.v1+json, application/json";

pub(super) struct Http {
    client: Client,
    base: Url,
    timeout: Duration,
}

/// What a registry that works has answered.
pub(super) enum Found<T> {
    Yes(T),
    No,
    TooLarge,
}

struct Response {
    status: StatusCode,
    /// `None` if it exceeds [`SCHEMA_BYTES_MAX`].
    body: Option<Vec<u8>>,
}

#[derive(Deserialize)]
struct Problem {
    error_code: u32,
}

impl Http {
    pub(super) fn new(settings: &Settings) -> Result<Self, InvalidSettings> {
        let base = Url::parse(&settings.url).map_err(|error| invalid("url", error))?;
        if !matches!(base.scheme(), "http" | "https") {
            return Err(invalid("url", "it must begin with http:// or https://"));
        }
        let client = Client::builder()
            .tls_backend_preconfigured(
                client_config(settings.ca_pem.as_deref(), base.scheme() == "https")
                    .map_err(|error| invalid("ca_pem", error))?,
            )
            .user_agent(concat!("tidings/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers(settings.credentials.as_ref())?)
            // A redirect usually leads to a login page.
            .redirect(redirect::Policy::none())
            .timeout(settings.timeout)
            .pool_idle_timeout(IDLE_TIME_MAX)
            .build()
            .map_err(|error| invalid("url", causes(error)))?;
        Ok(Self { client, base, timeout: settings.timeout })
    }

    /// The URL of a resource. The segments are escaped, because a subject may contain a slash.
    pub(super) fn url(&self, segments: &[&str]) -> Url {
        let mut url = self.base.clone();
        url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(segments);
        url
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, url: Url) -> Result<Found<T>, Unavailable> {
        self.found(self.send(url).await?).await
    }

    /// As [`Self::get`], but a resource that these credentials may not read counts as missing.
    pub(super) async fn get_if_allowed<T: DeserializeOwned>(
        &self,
        url: Url,
    ) -> Result<Found<T>, Unavailable> {
        match self.send(url).await? {
            Response { status: StatusCode::FORBIDDEN, .. } => Ok(Found::No),
            response => self.found(response).await,
        }
    }

    async fn found<T: DeserializeOwned>(
        &self,
        response: Response,
    ) -> Result<Found<T>, Unavailable> {
        match response.status {
            StatusCode::OK if response.body.is_none() => Ok(Found::TooLarge),
            StatusCode::NOT_FOUND => {
                // Only the codes for a missing subject, version or schema come from the registry for certain. Any
                // other 404 may come from a proxy or a wrong URL, and must not make us refuse every record.
                let code = response.json::<Problem>().map(|problem| problem.error_code);
                if !matches!(code, Some(40401..=40403)) {
                    let types = self.send(self.url(&["schemas", "types"])).await?;
                    self.parse::<Vec<String>>(&types)?;
                }
                Ok(Found::No)
            }
            _ => self.parse(&response).map(Found::Yes),
        }
    }

    async fn send(&self, url: Url) -> Result<Response, Unavailable> {
        let describe = |error| self.describe(error);
        let mut response = self.client.get(url).send().await.map_err(describe)?;
        let status = response.status();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(describe)? {
            if body.len() + chunk.len() > SCHEMA_BYTES_MAX {
                return Ok(Response { status, body: None });
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Response { status, body: Some(body) })
    }

    /// The error quotes nothing of the body, which may repeat the credentials.
    fn parse<T: DeserializeOwned>(&self, response: &Response) -> Result<T, Unavailable> {
        let status = response.status;
        let reason = match status {
            StatusCode::OK => match response.json() {
                Some(parsed) => return Ok(parsed),
                None => "does not answer as a schema registry does; check its URL".to_owned(),
            },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                format!("answers {status}; check the credentials and their permissions")
            }
            StatusCode::NOT_FOUND => format!("answers {status}; check the path of its URL"),
            _ => format!("answers {status}"),
        };
        Err(self.unavailable(reason))
    }

    fn describe(&self, error: reqwest::Error) -> Unavailable {
        if error.is_timeout() {
            return self.unavailable(format!("did not answer within {:?}", self.timeout));
        }
        self.unavailable(format!("cannot be reached: {}", causes(error)))
    }

    fn unavailable(&self, reason: String) -> Unavailable {
        Unavailable { address: self.base.origin().ascii_serialization(), reason }
    }
}

impl Response {
    fn json<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(self.body.as_ref()?).ok()
    }
}

fn headers(credentials: Option<&Credentials>) -> Result<HeaderMap, InvalidSettings> {
    let mut headers = HeaderMap::new();
    headers.insert(ACCEPT, HeaderValue::from_static(MEDIA_TYPES));
    let authorization = match credentials {
        None => return Ok(headers),
        Some(Credentials::Basic { user, password }) => {
            format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
        }
        Some(Credentials::Bearer { token }) => format!("Bearer {}", token.trim()),
    };
    let mut value = HeaderValue::try_from(authorization)
        .map_err(|_| invalid("credentials", "the token has a control character"))?;
    value.set_sensitive(true);
    headers.insert(AUTHORIZATION, value);
    Ok(headers)
}

/// The two innermost causes of an error, without the URL. The outer causes only name the layers of the client.
fn causes(error: reqwest::Error) -> String {
    let error: &dyn Error = &error.without_url();
    let chain = successors(Some(error), |&error| error.source());
    let mut causes: Vec<_> = chain.map(ToString::to_string).collect();
    causes.split_off(causes.len().saturating_sub(2)).join(": ")
}

fn invalid(setting: &'static str, reason: impl ToString) -> InvalidSettings {
    InvalidSettings { setting, reason: reason.to_string() }
}
