//! Reaches the receiver of a webhook over HTTP or HTTPS, through the proxy that the environment names.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::time::{Duration, SystemTime};

use encoding_rs::{Encoding, UTF_8};
use httpdate::parse_http_date;
use mime::Mime;
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, DATE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Client, Response, Url, redirect};
use tidings_cloudevents::percent;
use tidings_config::config::WebhookConfig;
use tidings_config::quantity::show_duration;
use tidings_config::text_file;
use tidings_config::tls::client_config;
use tokio::time::timeout;

use crate::webhook::receiver::{Answer, NoAnswer, Receiver};
use crate::webhook::redaction::Redaction;
use crate::webhook::request::Request;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that are read of an answer's body. The status decides about the event. The body is read only for an
/// excerpt, and to use the connection again.
const BODY_BYTES_MAX: usize = 16 << 10;
const BODY_TIME_MAX: Duration = Duration::from_secs(1);
/// How long an idle connection is kept. Node.js and uvicorn close an idle connection after 5 s, and a request in that
/// moment would fail.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);
/// The headers that the settings cannot replace.
const OWN_HEADERS: [&str; 6] = [
    "content-encoding",
    "content-length",
    "transfer-encoding",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

pub(super) struct HttpReceiver {
    config: WebhookConfig,
    url: Url,
    current: Mutex<TrustingClient>,
    redaction: Redaction,
}

/// A client, and the content of `ca_file` with which it was made. `None` stands for the authorities of the system.
struct TrustingClient {
    client: Client,
    pem: Option<Vec<u8>>,
}

impl HttpReceiver {
    pub(super) fn new(config: &WebhookConfig) -> Result<Self, String> {
        let url = Url::parse(config.url.expose()).map_err(|error| format!("url: {error}"))?;
        let pem = if config.ca_file.as_os_str().is_empty() {
            None
        } else {
            Some(
                text_file::read(&config.ca_file)
                    .map_err(|error| unreadable(config, &error))?
                    .into_bytes(),
            )
        };
        let client = new_client(config, &url, pem.as_deref())?;
        let redaction = Redaction::new(&credentials(&client, &url, config)?);
        let current = Mutex::new(TrustingClient { client, pem });
        Ok(Self { config: config.clone(), url, current, redaction })
    }

    /// The client that trusts the present content of `ca_file`. Like the secrets, the file is read for each request.
    async fn client(&self) -> Result<Client, String> {
        let pem = if self.config.ca_file.as_os_str().is_empty() {
            None
        } else {
            let read = tokio::fs::read(&self.config.ca_file).await;
            let text = read.and_then(|bytes| text_file::read_from(&*bytes));
            Some(text.map_err(|error| unreadable(&self.config, &error))?.into_bytes())
        };
        let mut current = self.current.lock();
        if current.pem != pem {
            let client = new_client(&self.config, &self.url, pem.as_deref())?;
            *current = TrustingClient { client, pem };
        }
        Ok(current.client.clone())
    }

    fn describe(&self, error: reqwest::Error) -> NoAnswer {
        if error.is_connect() {
            NoAnswer::NotSent(format!("the receiver cannot be reached: {}", causes(error)))
        } else if error.is_timeout() {
            let timeout = show_duration(self.config.timeout);
            NoAnswer::Interrupted(format!("the receiver has not answered within {timeout}"))
        } else {
            NoAnswer::Interrupted(format!("the receiver has not answered: {}", causes(error)))
        }
    }
}

impl Receiver for HttpReceiver {
    fn address(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    async fn post(&self, Request { headers, body }: Request) -> Result<Answer, NoAnswer> {
        let client = self.client().await.map_err(NoAnswer::NotSent)?;
        let request = client.post(self.url.clone()).headers(headers).body(body);
        let response = request.send().await.map_err(|error| self.describe(error))?;
        let status = response.status();
        let retry_after = retry_after(response.headers(), SystemTime::now());
        let charset = charset(response.headers()).unwrap_or(UTF_8);
        let mut body = Vec::new();
        let is_complete = timeout(BODY_TIME_MAX, read(response, &mut body)).await == Ok(true);
        Ok(Answer {
            status,
            retry_after,
            excerpt: self.redaction.excerpt(&charset.decode(&body).0, is_complete),
        })
    }
}

fn new_client(config: &WebhookConfig, url: &Url, pem: Option<&[u8]>) -> Result<Client, String> {
    let tls = client_config(pem, url.scheme() == "https").map_err(|error| {
        let file = config.ca_file.display();
        format!("ca_file {file}: {error}; specify a PEM file that contains an authority")
    })?;
    Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent(concat!("tidings/", env!("CARGO_PKG_VERSION")))
        .default_headers(headers(config)?)
        // Only the operator chooses who gets the events.
        .redirect(redirect::Policy::none())
        .timeout(config.timeout)
        // It must end first, so that a silent host is not taken for a slow answer.
        .connect_timeout(CONNECT_TIMEOUT.min(config.timeout * 9 / 10))
        .pool_idle_timeout(IDLE_TIME_MAX)
        .build()
        .map_err(causes)
}

fn unreadable(config: &WebhookConfig, error: &io::Error) -> String {
    format!("ca_file {}: {error}", config.ca_file.display())
}

/// Reads the start of a body, and returns whether that was all of it.
async fn read(mut response: Response, body: &mut Vec<u8>) -> bool {
    while body.len() < BODY_BYTES_MAX {
        match response.chunk().await {
            Ok(Some(chunk)) => body.extend(chunk.iter().take(BODY_BYTES_MAX - body.len())),
            end => return end.is_ok(),
        }
    }
    false
}

/// The character set that an answer declares.
fn charset(headers: &HeaderMap) -> Option<&'static Encoding> {
    let media_type: Mime = headers.get(CONTENT_TYPE)?.to_str().ok()?.parse().ok()?;
    Encoding::for_label(media_type.get_param(mime::CHARSET)?.as_str().as_bytes())
}

/// The delay that the header `retry-after` asks for. The header has seconds or a date. A date is measured against the
/// receiver's own clock, if the answer shows it.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name: HeaderName| headers.get(name)?.to_str().ok();
    let date = |name| parse_http_date(text(name)?).ok();
    match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).ok(),
    }
}

/// The two innermost causes of an error, without the URL. The outer causes only name the layers of the client.
fn causes(error: reqwest::Error) -> String {
    let error: &dyn Error = &error.without_url();
    let chain = successors(Some(error), |&error| error.source());
    let mut causes: Vec<_> = chain.map(ToString::to_string).collect();
    causes.split_off(causes.len().saturating_sub(2)).join(": ")
}

fn headers(config: &WebhookConfig) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    // Many web frameworks do not parse `application/cloudevents+json`.
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    for (key, value) in &config.headers {
        let wrong = |why: &str| format!("headers.{key}: {why}");
        let name: HeaderName = key.parse().map_err(|_| wrong("it is not a valid header name"))?;
        if OWN_HEADERS.contains(&name.as_str()) {
            return Err(wrong("tidings sets this header itself"));
        }
        let value = HeaderValue::from_str(value.expose().trim());
        let mut value = value.map_err(|_| wrong("the value has a control character"))?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(headers)
}

/// Each part of a request that may be a credential, as it is sent and as it is decoded.
fn credentials(client: &Client, url: &Url, config: &WebhookConfig) -> Result<Vec<String>, String> {
    // The client turns the user and the password of the URL into a header.
    let request =
        client.post(url.clone()).build().map_err(|error| format!("url: {}", causes(error)))?;
    let mut parts = vec![url.username(), url.path()];
    parts.extend(url.password().into_iter().chain(url.query()));
    parts.extend(request.headers().values().filter_map(|value| value.to_str().ok()));
    parts.extend(config.headers.values().map(|value| value.expose()));
    let decoded = parts.iter().filter_map(|part| percent::decode(part));
    Ok(decoded.chain(parts.iter().map(ToString::to_string)).collect())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::{fs, thread};

    use tidings_config::config::Secret;

    use super::*;

    #[test]
    fn retry_after_has_seconds_or_a_date() {
        let at = |time| format!("Fri, 01 Jan 2027 {time}:00 GMT");
        let seconds = |value: &str, date: &str| {
            let headers = [(RETRY_AFTER, value.parse().unwrap()), (DATE, date.parse().unwrap())];
            let now = parse_http_date(&at("12:00")).unwrap();
            retry_after(&headers.into_iter().collect(), now).map(|after| after.as_secs())
        };
        assert_eq!(seconds("90", ""), Some(90));
        assert_eq!(seconds(&at("12:02"), ""), Some(120));
        assert_eq!(seconds(&at("09:02"), &at("09:01")), Some(60));
        assert_eq!([&at("11:59"), "-1", "soon"].map(|value| seconds(value, "")), [None; 3]);
    }

    #[tokio::test]
    async fn a_changed_ca_file_applies_to_the_next_request() {
        let folder = tempfile::tempdir().unwrap();
        let ca_file = folder.path().join("ca.pem");
        fs::write(&ca_file, "").unwrap();
        let url = Secret::new("http://127.0.0.1/hooks");
        let config = WebhookConfig { url, ca_file: ca_file.clone(), ..Default::default() };
        let receiver = HttpReceiver::new(&config).unwrap();

        fs::write(&ca_file, "-----BEGIN CERTIFICATE-----\n").unwrap();
        assert!(receiver.client().await.unwrap_err().starts_with("ca_file "));
        fs::write(&ca_file, "\n").unwrap();
        assert!(receiver.client().await.is_ok());
    }

    /// Read as UTF-8, its credential would be shown with a space after each letter.
    #[tokio::test]
    async fn an_answer_is_decoded_as_it_declares() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Secret::new(format!("http://{}/sesame", listener.local_addr().unwrap()));
        let server = thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(&socket).lines();
            assert!(lines.any(|line| line.unwrap().is_empty()));
            let body: Vec<_> = "ü /sesame".encode_utf16().flat_map(u16::to_le_bytes).collect();
            let head = "HTTP/1.1 404 No\r\ncontent-type: text/plain; charset=UTF-16LE\r\n";
            write!(socket, "{head}content-length: {}\r\n\r\n", body.len()).unwrap();
            socket.write_all(&body).unwrap();
        });
        let receiver = HttpReceiver::new(&WebhookConfig { url, ..Default::default() }).unwrap();
        let request = Request { headers: HeaderMap::new(), body: "".into() };
        let Ok(answer) = receiver.post(request).await else { panic!("no answer") };
        assert_eq!(answer.excerpt, "ü /***");
        server.join().unwrap();
    }

    #[test]
    fn a_wrong_header_is_named_without_its_value() {
        for (name, value) in [("a b", "sesame"), ("Webhook-Id", "sesame"), ("a", "open\nsesame")] {
            let wrong = [(name.to_owned(), Secret::new(value))].into();
            let error =
                headers(&WebhookConfig { headers: wrong, ..Default::default() }).unwrap_err();
            assert!(error.starts_with(&format!("headers.{name}: ")) && !error.contains("sesame"));
        }
    }
}
