//! A message that a client sends on a socket, and the tokens in it.

use tidings_gateway::fuzz;

/// Any bytes get a result, and the body of a request is exactly what follows the first newline. A token has only
/// one spelling, because clients compare tokens as text.
pub fn run(bytes: &[u8]) {
    for text in String::from_utf8_lossy(bytes).split('"') {
        assert!(fuzz::reprint_token(text).is_none_or(|printed| printed == text), "{text}");
    }
    if let Some(n_body_bytes) = fuzz::read_socket_message(bytes) {
        let newline = bytes.iter().position(|&byte| byte == b'\n');
        assert_eq!(n_body_bytes, newline.map_or(0, |at| bytes.len() - at - 1));
    }
}
