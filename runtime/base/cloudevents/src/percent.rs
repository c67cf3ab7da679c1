//! Percent-encoding, for text in places that take only visible ASCII.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// The ASCII characters that are always escaped: `%`, and the invisible characters.
pub const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// Writes `%XX` for each byte that is not ASCII or is in `escaped`, which extends [`ESCAPED`].
pub fn encode(text: &str, escaped: &'static AsciiSet) -> String {
    utf8_percent_encode(text, escaped).collect()
}

/// Replaces each `%XX` with its byte, once. A `%` without two hexadecimal digits stays, because some senders encode
/// nothing. Returns `None` if the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    percent_decode_str(text).decode_utf8().ok().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_once() {
        assert_eq!(
            encode("Euro € %41*", &const { ESCAPED.add(b'*') }),
            "Euro%20%E2%82%AC%20%2541%2A"
        );
        assert_eq!(decode("Euro%20%e2%82%AC%20%2541").as_deref(), Some("Euro € %41"));
        assert_eq!(decode("50% %+1 %4").as_deref(), Some("50% %+1 %4"));
        assert_eq!(decode("%C0%A0"), None);
    }
}
