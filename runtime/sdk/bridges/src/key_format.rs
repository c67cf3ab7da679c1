//! The setting `key_format`: converts between Kafka's binary keys and text. No I/O.
//!
//! Errors never quote a key, because they are logged, and erasures do not reach logs.

use std::borrow::Cow;

use tidings_config::mapping::KeyFormat;
use tidings_types::layout::headers::{HEX, KEY_ENCODING};

use crate::message::Message;

/// Whether a key can stay as it is. Numbers can be valid text by chance, but with characters that keys cannot have. An
/// empty key cannot, because unlike no key, it always goes to the same partition.
pub(crate) fn is_text(key: &[u8]) -> bool {
    !key.is_empty() && !key.iter().any(u8::is_ascii_control) && str::from_utf8(key).is_ok()
}

/// The bytes for which a key stands, if it is spelled as bridges spell binary keys.
pub(crate) fn from_hex(key: &str) -> Option<Vec<u8>> {
    const_hex::decode(key).ok().filter(|bytes| const_hex::encode(bytes) == key)
}

/// The key as its producer wrote it.
pub(crate) fn key_bytes(message: &Message) -> Vec<u8> {
    let is_hex = message.header(KEY_ENCODING) == Some(HEX);
    let binary = is_hex.then(|| from_hex(&message.key)).flatten();
    binary.unwrap_or_else(|| message.key.clone().into_bytes())
}

/// A received message with its key as the format shows it. Fails if an integer key has the wrong length.
pub(crate) fn decode(format: KeyFormat, message: &Message) -> Result<Cow<'_, Message>, String> {
    if message.key.is_empty() {
        return Ok(Cow::Borrowed(message));
    }
    let number = match format {
        KeyFormat::Text => return Ok(Cow::Borrowed(message)),
        KeyFormat::Hex => {
            let mut decoded =
                Message { key: const_hex::encode(key_bytes(message)), ..message.clone() };
            decoded.headers.retain(|(name, _)| name != KEY_ENCODING);
            decoded.headers.push((KEY_ENCODING.to_owned(), HEX.to_owned()));
            return Ok(Cow::Owned(decoded));
        }
        KeyFormat::Int32 => key_bytes(message).try_into().map(i32::from_be_bytes).map(i64::from),
        KeyFormat::Int64 => key_bytes(message).try_into().map(i64::from_be_bytes),
    };
    let number = number.map_err(|bytes: Vec<u8>| {
        format!(
            "key_format is {format}, but the key has {} bytes; check the producer's key serializer",
            bytes.len()
        )
    })?;
    let mut decoded = message.clone();
    decoded.key = number.to_string();
    decoded.headers.retain(|(name, _)| name != KEY_ENCODING);
    Ok(Cow::Owned(decoded))
}

/// The bytes to write for a text key. Rejects spellings such as `016`, which would merge two keys into one.
#[cfg(any(test, feature = "kafka"))]
pub(crate) fn encode(format: KeyFormat, key: &str) -> Result<Vec<u8>, String> {
    let number = || key.parse::<i64>().ok().filter(|number| number.to_string() == key);
    let bytes = match format {
        KeyFormat::Text => Some(key.as_bytes().to_vec()),
        KeyFormat::Hex => {
            let reason =
                "key_format is hex, but the event's key is not pairs of lowercase hex digits";
            return from_hex(key).ok_or_else(|| reason.to_owned());
        }
        KeyFormat::Int32 => {
            number().and_then(|it| i32::try_from(it).ok()).map(|it| it.to_be_bytes().to_vec())
        }
        KeyFormat::Int64 => number().map(|it| it.to_be_bytes().to_vec()),
    };
    bytes.ok_or_else(|| {
        format!("key_format is {format}, but the event's key is not a plain decimal integer in that range")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_binary_key(hex: &str) -> Message {
        let headers = vec![(KEY_ENCODING.to_owned(), HEX.to_owned())];
        Message { key: hex.to_owned(), headers, ..Message::default() }
    }

    #[test]
    fn integer_keys_round_trip_as_decimal_text() {
        let printable = Message { key: "1234".to_owned(), ..Message::default() };
        for (format, message, text) in [
            (KeyFormat::Int64, with_binary_key("0000000000000010"), "16"),
            (KeyFormat::Int64, with_binary_key("8000000000000000"), "-9223372036854775808"),
            (KeyFormat::Int32, with_binary_key("ffffffff"), "-1"),
            (KeyFormat::Int32, printable, "825373492"),
        ] {
            let decoded = decode(format, &message).unwrap();
            assert_eq!(decoded.key, text);
            assert!(decoded.headers.is_empty());
            assert_eq!(encode(format, text).unwrap(), key_bytes(&message));
        }
    }

    #[test]
    fn hex_keeps_a_text_key_apart_from_the_bytes_that_it_spells() {
        let text = Message { key: "ff00".to_owned(), ..Message::default() };
        for (message, key) in [(with_binary_key("ff00"), "ff00"), (text, "66663030")] {
            assert_eq!(*decode(KeyFormat::Hex, &message).unwrap(), with_binary_key(key));
            assert_eq!(encode(KeyFormat::Hex, key).unwrap(), key_bytes(&message));
        }
        for key in ["FF00", "0xff", "f"] {
            assert!(encode(KeyFormat::Hex, key).is_err(), "{key}");
        }
    }

    #[test]
    fn a_key_of_another_format_is_rejected_but_a_missing_key_is_not() {
        let reason = decode(KeyFormat::Int64, &with_binary_key("00000010")).unwrap_err();
        assert!(reason.contains("the key has 4 bytes"), "{reason}");
        for key in ["ada", "016", "+16", "2147483648"] {
            assert!(encode(KeyFormat::Int32, key).is_err(), "{key}");
        }
        assert_eq!(decode(KeyFormat::Int64, &Message::default()).unwrap().key, "");
    }
}
