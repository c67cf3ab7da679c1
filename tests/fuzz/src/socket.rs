//! A message that a client sends on a socket.

use tidings_gateway::fuzz;

/// Any bytes get a result, and the body of a request is exactly what follows the first newline.
pub fn run(bytes: &[u8]) {
    if let Some(n_body_bytes) = fuzz::read_socket_message(bytes) {
        let newline = bytes.iter().position(|&byte| byte == b'\n');
        assert_eq!(n_body_bytes, newline.map_or(0, |at| bytes.len() - at - 1));
    }
}
