//! HTTP on a raw socket, for tests in which each connection counts.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::{Value, json};

/// One raw HTTP connection. It can send half a request, and unlike the real client it never
/// connects again, so a test notices when the node closes it.
pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    pub(crate) fn connect(port: u16, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) fn send(&mut self, text: &str) -> io::Result<()> {
        self.0.get_mut().write_all(text.as_bytes())
    }

    /// Status and body of the response.
    pub(crate) fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
    ) -> io::Result<(u16, String)> {
        self.send(&(head(method, path, body.len()) + body))?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        self.0.read_exact(&mut body)?;
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Ok((status, String::from_utf8(body).unwrap()))
    }

    pub(crate) fn get(&mut self, path: &str) -> Value {
        serde_json::from_str(&self.request("GET", path, "").unwrap().1).unwrap()
    }

    /// Publishes an order with this many bytes of padding.
    pub(crate) fn publish(&mut self, what: &str, n_bytes: usize) -> io::Result<(u16, Value)> {
        let data = json!({ "what": what, "padding": crate::harness::noise(n_bytes) });
        let event = json!({ "type": "order.v1", "key": "all", "data": data });
        let (status, body) = self.request("POST", EVENTS, &event.to_string())?;
        Ok((status, serde_json::from_str(&body).unwrap()))
    }

    /// The kinds of all problems in `status`.
    pub(crate) fn problems(&mut self) -> Vec<String> {
        let status = self.get("/v1/status");
        let problems = status["problems"].as_array().unwrap_or_else(|| panic!("{status}"));
        problems.iter().map(|problem| problem["kind"].as_str().unwrap().to_owned()).collect()
    }
}

/// Where orders are published and read.
pub(crate) const EVENTS: &str = "/v1/topics/orders/events";

pub(crate) fn head(method: &str, path: &str, n_body_bytes: usize) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: {n_body_bytes}\r\n\r\n"
    )
}
