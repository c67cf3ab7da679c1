//! The secret of a credential, and the proofs that a client and a server know it.
//!
//! The keys and proofs follow section 3 of RFC 5802 with SHA-256. The secret has 256 random bits, so it
//! needs neither salt nor iterations.

use std::fmt::{self, Write};
use std::str::FromStr;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::{hmac, rand};
use tidings_types::credential::Verifier;
use tidings_types::name::CredentialName;

pub(super) type Key = [u8; 32];

/// A credential's name and secret. Its text is `tidings:NAME:` and 64 hexadecimal digits.
#[derive(Clone)]
pub struct Secret {
    name: CredentialName,
    bytes: Key,
    /// Derived once, because a node checks a socket's secret for every frame.
    stored_key: Key,
}

/// The text is not a secret. The error does not quote it, because it may be a corrupted secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a credential has the form `tidings:NAME:` and 64 hexadecimal digits, as `tidings credential create` \
     prints it"
)]
pub struct BadSecret;

impl Secret {
    /// The prefix of the text of every secret, by which the HTTP API and secret scanners recognise a secret.
    pub const PREFIX: &str = "tidings:";

    /// Makes a new secret.
    ///
    /// # Panics
    /// If the system has no random numbers.
    pub fn generate(name: CredentialName) -> Self {
        let mut bytes = Key::default();
        rand::fill(&mut bytes).expect("the system has random numbers");
        Self::new(name, bytes)
    }

    fn new(name: CredentialName, bytes: Key) -> Self {
        Self { name, bytes, stored_key: hash(&client_key(&bytes)) }
    }

    pub const fn name(&self) -> &CredentialName {
        &self.name
    }

    /// The text, which must not be logged.
    pub fn expose(&self) -> String {
        self.bytes.iter().fold(format!("{}{}:", Self::PREFIX, self.name), |mut text, byte| {
            write!(text, "{byte:02x}").expect("a string takes any text");
            text
        })
    }

    /// The keys that the nodes keep.
    pub fn verifier(&self) -> Verifier {
        Verifier { stored_key: self.stored_key, server_key: sign(&self.bytes, b"Server Key") }
    }

    /// Whether this is the secret of a verifier. It takes the same time for every secret.
    pub fn matches(&self, verifier: &Verifier) -> bool {
        is_equal(&self.stored_key, &verifier.stored_key)
    }

    pub(super) fn client_proof(&self, binding: &Key) -> Key {
        xor(client_key(&self.bytes), &sign(&self.stored_key, binding))
    }

    pub(super) fn is_server_proof(&self, binding: &Key, proof: &Key) -> bool {
        is_equal(&server_proof(&self.verifier(), binding), proof)
    }
}

fn client_key(secret: &Key) -> Key {
    sign(secret, b"Client Key")
}

pub(super) fn is_client_proof(verifier: &Verifier, binding: &Key, proof: &Key) -> bool {
    let client_key = xor(*proof, &sign(&verifier.stored_key, binding));
    is_equal(&hash(&client_key), &verifier.stored_key)
}

pub(super) fn server_proof(verifier: &Verifier, binding: &Key) -> Key {
    sign(&verifier.server_key, binding)
}

impl FromStr for Secret {
    type Err = BadSecret;

    /// Parses the text of a secret. White space around the text is ignored.
    fn from_str(text: &str) -> Result<Self, BadSecret> {
        let parts = text.trim().strip_prefix(Self::PREFIX).and_then(|rest| rest.split_once(':'));
        let (name, digits) = parts.ok_or(BadSecret)?;
        let digits: Option<Vec<_>> = digits.chars().map(|digit| digit.to_digit(16)).collect();
        let digits = digits.ok_or(BadSecret)?;
        let (pairs, []) = digits.as_chunks() else { return Err(BadSecret) };
        let bytes: Vec<_> = pairs.iter().map(|[high, low]| (high << 4 | low) as u8).collect();
        let name = CredentialName::new(name).map_err(|_| BadSecret)?;
        Ok(Self::new(name, bytes.try_into().map_err(|_| BadSecret)?))
    }
}

/// The comparison takes the same time for all secrets of one name.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && is_equal(&self.bytes, &other.bytes)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("name", &self.name).finish_non_exhaustive()
    }
}

fn sign(key: &Key, message: &[u8]) -> Key {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn hash(key: &Key) -> Key {
    digest(&SHA256, key).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn xor(mut key: Key, other: &Key) -> Key {
    key.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
    key
}

fn is_equal(a: &Key, b: &Key) -> bool {
    verify_slices_are_equal(a, b).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate() -> Secret {
        Secret::generate(CredentialName::new("billing").unwrap())
    }

    #[test]
    fn the_text_of_a_secret_is_read_back_and_other_texts_are_refused() {
        let secret = generate();
        let text = secret.expose();
        assert!(format!("{text}\n").parse::<Secret>().unwrap().matches(&secret.verifier()));
        assert!(!generate().matches(&secret.verifier()));
        assert!(!format!("{secret:?}").contains(&text[text.len() - 8..]));
        for bad in [
            "",
            &text[1..],
            &text[..text.len() - 1],
            &format!("{text}00"),
            &text.replace("bill", "B"),
        ] {
            assert_eq!(bad.parse::<Secret>().unwrap_err(), BadSecret);
        }
    }

    /// A party in the middle has two connections, and each has another binding.
    #[test]
    fn a_proof_holds_only_for_its_secret_and_its_connection() {
        let secret = generate();
        let stranger = generate();
        let binding = [1; 32];
        let other = [2; 32];
        let verifier = secret.verifier();
        let proof = secret.client_proof(&binding);
        assert!(is_client_proof(&verifier, &binding, &proof));
        assert!(!is_client_proof(&verifier, &other, &proof));
        assert!(!is_client_proof(&stranger.verifier(), &binding, &proof));
        let proof = server_proof(&verifier, &binding);
        assert!(secret.is_server_proof(&binding, &proof));
        assert!(
            !secret.is_server_proof(&other, &proof) && !stranger.is_server_proof(&binding, &proof)
        );
    }
}
