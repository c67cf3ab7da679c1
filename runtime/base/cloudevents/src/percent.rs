//! Percent-encoding, for text in places that take only visible ASCII.

/// Writes `%XX` for `%`, for each byte that is not visible ASCII, and for each byte that `is_allowed` refuses.
pub fn encode(text: &str, is_allowed: impl Fn(u8) -> bool) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && byte != b'%' && is_allowed(byte) {
            encoded.push(byte.into());
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Decodes once. A `%` without two hexadecimal digits stays, because some senders encode nothing.
/// Returns `None` if the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).and_then(|it| u8::try_from(it).ok());
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        if let [b'%', high, low, after @ ..] = rest
            && let Some((high, low)) = digit(high).zip(digit(low))
        {
            decoded.push(high * 16 + low);
            rest = after;
        } else {
            decoded.push(byte);
            rest = after;
        }
    }
    String::from_utf8(decoded).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_once() {
        assert_eq!(encode("Euro € %41*", |byte| byte != b'*'), "Euro%20%E2%82%AC%20%2541%2A");
        assert_eq!(decode("Euro%20%e2%82%AC%20%2541").as_deref(), Some("Euro € %41"));
        assert_eq!(decode("50% %+1 %4").as_deref(), Some("50% %+1 %4"));
        assert_eq!(decode("%C0%A0"), None);
    }
}
