//! The secrets with which a webhook signs its requests.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac::{HMAC_SHA256, Key};
use base64::prelude::{BASE64_STANDARD, Engine};
use tidings_config::config::WebhookConfig;
use tidings_config::text_file;

const PREFIX: &str = "whsec_";
/// The sizes that Standard Webhooks allows.
const KEY_BYTES: RangeInclusive<usize> = 24..=64;
/// The most secrets of a webhook. Each secret adds a signature to a header, and receivers limit the size of headers.
const SECRETS_MAX: usize = 8;

/// One secret, or the new and the old secret during a rotation.
pub(super) enum Secrets {
    Fixed(Vec<Key>),
    /// A file with the secrets. It is read for each request, which costs little beside the request.
    File(PathBuf),
}

impl Secrets {
    pub(super) fn new(config: &WebhookConfig) -> Result<Self, String> {
        let WebhookConfig { secret, secret_file: file, .. } = config;
        if file.as_os_str().is_empty() {
            return parse(secret.expose()).map(Self::Fixed).map_err(|why| format!("secret: {why}"));
        }
        parse_file(file, std::fs::read(file))?;
        Ok(Self::File(file.clone()))
    }

    pub(super) async fn keys(&self) -> Result<Vec<Key>, String> {
        match self {
            Self::Fixed(keys) => Ok(keys.clone()),
            Self::File(file) => parse_file(file, tokio::fs::read(file).await),
        }
    }
}

fn parse_file(file: &Path, content: io::Result<Vec<u8>>) -> Result<Vec<Key>, String> {
    let text = content.and_then(|bytes| text_file::read_from(&*bytes));
    let keys = text.map_err(|error| error.to_string()).and_then(|text| parse(&text));
    keys.map_err(|why| format!("secret_file {}: {why}", file.display()))
}

/// Parses secrets that are separated by commas or white space. The error quotes no part of the text.
fn parse(text: &str) -> Result<Vec<Key>, String> {
    let secrets = text.split(',').flat_map(str::split_whitespace);
    let Some(keys) = secrets.map(key_of).collect::<Option<Vec<_>>>() else {
        let (min, max) = KEY_BYTES.into_inner();
        return Err(format!(
            "a secret is {PREFIX} and then {min} to {max} bytes in base64; `tidings bridge webhook-secret` \
             generates one"
        ));
    };
    match keys.len() {
        1..=SECRETS_MAX => Ok(keys),
        n_keys => Err(format!("it has {n_keys} secrets, and needs 1 to {SECRETS_MAX}")),
    }
}

fn key_of(secret: &str) -> Option<Key> {
    let bytes = BASE64_STANDARD.decode(secret.strip_prefix(PREFIX)?).ok()?;
    KEY_BYTES.contains(&bytes.len()).then(|| Key::new(HMAC_SHA256, &bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_of_the_standard_are_taken() {
        let secret = |n_bytes| format!("{PREFIX}{}", BASE64_STANDARD.encode(vec![0; n_bytes]));
        let three = format!("{},{}\r\n{}\n", secret(24), secret(32), secret(64));
        assert_eq!(parse(&three).unwrap().len(), 3);
        for wrong in [
            secret(23),
            secret(65),
            secret(32).replace(PREFIX, ""),
            three.repeat(3),
            "\n".to_owned(),
        ] {
            assert!(!parse(&wrong).unwrap_err().contains("AAAA"));
        }
    }
}
