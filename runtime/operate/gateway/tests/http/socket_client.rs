//! A client of the socket that writes its frames itself, so that it can break every rule.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::{Answer, Served};

/// The headers of an upgrade. The key is the example of RFC 6455.
pub(crate) const UPGRADE: &str = "connection: keep-alive, Upgrade\r\nupgrade: websocket\r\n\
    sec-websocket-version: 13\r\nsec-websocket-protocol: other, tidings.v1\r\n\
    sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// The first bytes of final frames.
pub(crate) const TEXT: u8 = 0x81;
pub(crate) const BINARY: u8 = 0x82;
pub(crate) const CLOSE: u8 = 0x88;
pub(crate) const PING: u8 = 0x89;
pub(crate) const PONG: u8 = 0x8a;

pub(crate) struct Socket(pub(crate) BufReader<TcpStream>);

/// A message from the node.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) kind: u8,
    pub(crate) head: Value,
    /// `Null` if it is empty.
    pub(crate) body: Value,
}

/// A frame whose mask changes nothing.
pub(crate) fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
    let length = match u16::try_from(payload.len()) {
        Ok(short @ ..126) => vec![0x80 | short as u8],
        Ok(medium) => [&[0xfe][..], &medium.to_be_bytes()].concat(),
        Err(_) => [&[0xff][..], &(payload.len() as u64).to_be_bytes()].concat(),
    };
    [&[first_byte][..], &length, &[0; 4], payload].concat()
}

pub(crate) fn message(head: &Value, body: &str) -> Vec<u8> {
    frame(TEXT, format!("{head}\n{body}").as_bytes())
}

pub(crate) fn post(id: usize, path: &str, body: &str) -> Vec<u8> {
    message(&json!({"id": id, "path": path}), body)
}

pub(crate) fn get(id: usize, path: &str) -> Vec<u8> {
    message(&json!({"id": id, "method": "GET", "path": path}), "")
}

/// A native frame. `name` is the topic of a publish, and otherwise the service.
pub(crate) fn native(id: usize, op: &str, name: &str, body: &str) -> Vec<u8> {
    let field = if op == "publish" { "topic" } else { "service" };
    message(&json!({"id": id, "op": op, field: name}), body)
}

impl Socket {
    /// Opens a socket with further `headers`.
    pub(crate) fn open(node: &Served, headers: &str) -> Self {
        Self::open_with(node, headers, &[])
    }

    /// Opens a socket, and sends `early` together with the upgrade.
    pub(crate) fn open_with(node: &Served, headers: &str, early: &[u8]) -> Self {
        let request =
            format!("GET /v1/socket HTTP/1.1\r\nhost: {}\r\n{UPGRADE}{headers}\r\n", node.addr);
        let mut socket = Self(BufReader::new(node.connect()));
        socket.send(&[request.as_bytes(), early].concat());
        let lines = socket.0.by_ref().lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        for expected in [
            "HTTP/1.1 101 Switching Protocols",
            "sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
            "sec-websocket-protocol: tidings.v1",
        ] {
            assert!(head.iter().any(|line| line == expected), "{head:?}");
        }
        socket
    }

    /// The response to an upgrade that is refused.
    pub(crate) fn refusal(node: &Served, headers: &str) -> Answer {
        node.ask("GET", "/v1/socket", headers, "")
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }

    /// The first byte and the payload of the next frame. It skips the pings that a slow test gets.
    pub(crate) fn read_frame(&mut self) -> (u8, Vec<u8>) {
        loop {
            let (kind, payload) = self.read_any_frame();
            if kind != PING {
                return (kind, payload);
            }
        }
    }

    fn read_any_frame(&mut self) -> (u8, Vec<u8>) {
        let [first_byte, length] = self.read_array();
        let n_bytes = match length {
            126 => u16::from_be_bytes(self.read_array()).into(),
            127 => u64::from_be_bytes(self.read_array()) as usize,
            short => short.into(),
        };
        let mut payload = vec![0; n_bytes];
        self.0.read_exact(&mut payload).unwrap();
        (first_byte, payload)
    }

    #[track_caller]
    pub(crate) fn read(&mut self) -> Message {
        let (kind, payload) = self.read_frame();
        let text = String::from_utf8_lossy(&payload);
        assert!(matches!(kind, TEXT | BINARY), "{kind:x}: {text}");
        let (head, body) = text.split_once('\n').unwrap();
        let body = if body.is_empty() { Value::Null } else { body.parse().unwrap() };
        Message { kind, head: head.parse().unwrap(), body }
    }

    /// Reads the next message, which must be this response, and returns its body.
    #[track_caller]
    pub(crate) fn expect(&mut self, id: usize, status: u16) -> Value {
        let Message { head, body, .. } = self.read();
        assert_eq!(head, json!({"id": id, "status": status}), "{body}");
        body
    }

    /// Reads the next message, which must be a push of this subscription, and returns its body.
    #[track_caller]
    pub(crate) fn pushed(&mut self, id: usize) -> Value {
        let Message { head, body, .. } = self.read();
        assert_eq!(head, json!({"push": id}), "{body}");
        body
    }

    /// Reads a close frame with this code and the end of the connection, and returns the reason.
    #[track_caller]
    pub(crate) fn expect_close(mut self, code: u16) -> String {
        let (kind, payload) = self.read_frame();
        let text = String::from_utf8_lossy(&payload);
        assert_eq!((kind, &payload[..2]), (CLOSE, &code.to_be_bytes()[..]), "{text}");
        assert!(!matches!(self.0.read(&mut [0]), Ok(1)), "nothing follows a close frame");
        String::from_utf8(payload[2..].to_vec()).unwrap()
    }

    /// Waits until the node has read all earlier messages, and checks that it has sent nothing meanwhile.
    #[track_caller]
    pub(crate) fn sync(&mut self) {
        self.send(&frame(PING, b"sync"));
        assert_eq!(self.read_frame(), (PONG, b"sync".to_vec()));
    }

    fn read_array<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes).unwrap();
        bytes
    }
}
