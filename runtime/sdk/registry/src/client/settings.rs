//! The settings of the client. They hold secrets, so they do not implement `Debug`.

use std::time::Duration;

use crate::decoded::Options;

/// How a registry is reached.
#[derive(Clone)]
pub struct Settings {
    /// The base of the API: `https://host:8081`, or `https://host/apis/ccompat/v7` for Apicurio. A user and a password
    /// in it are sent as basic authentication, in place of `credentials`.
    pub url: String,
    pub credentials: Option<Credentials>,
    /// The Kafka topic of the records. An id is unique only within a context of the registry, which the topic's subject
    /// selects.
    pub topic: Option<String>,
    /// The certificate authorities to trust, as PEM. `None` stands for those of the system.
    pub ca_pem: Option<Vec<u8>>,
    /// The deadline of one request. The default is 10 s.
    pub timeout: Duration,
    /// The most memory that cached schemas take, by an estimate. The default is 64 MiB.
    pub cache_bytes_max: usize,
    pub options: Options,
}

/// What the client sends in the header `authorization`.
#[derive(Clone)]
pub enum Credentials {
    Basic { user: String, password: String },
    Bearer { token: String },
}

impl Settings {
    /// The default settings for the registry at this URL.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            credentials: None,
            topic: None,
            ca_pem: None,
            timeout: Duration::from_secs(10),
            cache_bytes_max: 64 << 20,
            options: Options::default(),
        }
    }
}
