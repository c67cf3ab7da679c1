//! A process of `tidings serve --test`, and a client of its HTTP API.

use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tidings_api::{Problem, Request};
use tidings_config::test_node::variables;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long the node may take to start, or to respond. It exceeds every wait of the node itself.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running node. It ends with its standard input, and so also if the test is killed.
#[derive(Debug)]
pub(super) struct ChildNode {
    process: Child,
    pub(super) ready: Ready,
}

/// The line that the node prints once it listens.
#[derive(Debug, Deserialize)]
pub(super) struct Ready {
    /// The URL of its HTTP API.
    pub(super) url: String,
    /// The address of its port for instances.
    pub(super) connect: String,
    /// The file of its clock.
    pub(super) clock: PathBuf,
}

impl ChildNode {
    /// Starts a node, and waits until it listens.
    pub(super) async fn start(binary: &Path) -> Self {
        let shown = binary.display();
        let mut command = Command::new(binary);
        command.args(["serve", "--test"]).env_clear().envs(variables());
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.unwrap_or_else(|error| {
            panic!("cannot run {shown}: {error}; put tidings on the PATH, or set TIDINGS_BIN")
        });
        let output = BufReader::new(process.stdout.take().expect("the output is piped"));
        let first_line = timeout(NODE_TIMEOUT, spawn_blocking(|| output.lines().next())).await;
        let ready = match first_line {
            Ok(Ok(Some(Ok(line)))) => serde_json::from_str(&line)
                .map_err(|error| format!("printed {line:?} ({error}); is it a different version?")),
            Ok(_) => Err("has ended".to_owned()),
            Err(_) => Err(format!("did not start within {NODE_TIMEOUT:?}")),
        };
        match ready {
            Ok(ready) => Self { process, ready },
            Err(reason) => {
                // This fails only if the process has ended already.
                let _ = process.kill().and_then(|()| process.wait());
                panic!("`{shown} serve --test` {reason}");
            }
        }
    }

    /// Sends a request that must succeed.
    pub(super) async fn send<T: DeserializeOwned>(&self, request: Request<T>) -> T {
        self.try_send(request).await.unwrap_or_else(|problem| panic!("{}", problem.detail))
    }

    /// Sends a request that the node may refuse.
    pub(super) async fn try_send<T: DeserializeOwned>(
        &self,
        request: Request<T>,
    ) -> Result<T, Box<Problem>> {
        let exchanged = timeout(NODE_TIMEOUT, self.exchange(&request)).await;
        let response = exchanged.map_err(io::Error::from).and_then(|response| parse(&response?));
        response.unwrap_or_else(|error| panic!("{} {}: {error}", request.method, request.path))
    }

    /// Returns the whole response to a request. In HTTP/1.0 it has no chunks and ends with its connection, so that a
    /// test needs to compile no HTTP client.
    async fn exchange<T>(&self, request: &Request<T>) -> io::Result<String> {
        let Request { method, path, body, .. } = request;
        let mut head = format!("{method} {path} HTTP/1.0\r\n");
        if let Some((content_type, content)) = body {
            head +=
                &format!("content-type: {content_type}\r\ncontent-length: {}\r\n", content.len());
        }
        let content = body.as_ref().map(|(_, content)| content.as_ref()).unwrap_or_default();
        let mut stream = TcpStream::connect(self.ready.url.trim_start_matches("http://")).await?;
        stream.write_all(&[head.as_bytes(), b"\r\n", content].concat()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

/// Parses the body of a response, which is a problem unless the status is 2xx.
fn parse<T: DeserializeOwned>(response: &str) -> io::Result<Result<T, Box<Problem>>> {
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    if head.split(' ').nth(1).is_some_and(|status| status.starts_with('2')) {
        Ok(Ok(serde_json::from_str(body)?))
    } else {
        Ok(Err(serde_json::from_str(body)?))
    }
}

impl Drop for ChildNode {
    /// Closes the standard input, and waits until the node has deleted its data.
    fn drop(&mut self) {
        // A test that ends can do nothing about an error.
        let _ = self.process.wait();
    }
}
