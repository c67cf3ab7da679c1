//! Three real nodes that run the ignored function `program` of a test, and commands for them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

/// The nodes of `tidings up`, which are killed on drop.
pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    pub(crate) urls: Vec<String>,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let mut cluster = Self { dir: tempfile::tempdir().unwrap(), urls: Vec::new() };
        let program = std::env::current_exe().unwrap();
        let program = [program.to_str().unwrap(), "--ignored", "--exact", "program"];
        let up = ["up", "-n", "3", "--port", "0", "-o", "json", "--"];
        let nodes: Vec<Value> =
            serde_json::from_str(&cluster.run(&[&up[..], &program].concat())).unwrap();
        cluster.urls = nodes.iter().map(|node| node["url"].as_str().unwrap().to_owned()).collect();
        cluster
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
        // The environment of the machine must not influence a test.
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.to_string_lossy().starts_with("TIDINGS_")) {
            command.env_remove(name);
        }
        command.env("TIDINGS_REPLICA__TIMEOUTS", "relaxed").args(args).current_dir(self.dir.path());
        command
    }

    /// All output of a command, whether it succeeds or not.
    pub(crate) fn told(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    pub(crate) fn run(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Repeats a command until it prints these words. The width of spaces does not matter.
    pub(crate) fn until(&self, args: &[&str], words: &str) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let told = self.told(args).split_whitespace().collect::<Vec<_>>().join(" ");
            if told.contains(words) {
                return told;
            }
            assert!(Instant::now() < deadline, "{args:?} never prints {words}: {told}");
            std::thread::park_timeout(Duration::from_millis(100));
        }
    }

    pub(crate) fn publish(&self, topic: &str, events: impl IntoIterator<Item = Value>) {
        let lines: Vec<_> = events.into_iter().map(|event| event.to_string()).collect();
        std::fs::write(self.dir.path().join("events.jsonl"), lines.join("\n")).unwrap();
        self.run(&["publish", topic, "--file", "events.jsonl"]);
    }

    pub(crate) fn metrics(&self, url: &str) -> String {
        let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\nhost: localhost\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A drain would wait for the handlers that never end.
        self.told(&["kill", "n1", "n2", "n3"]);
        self.told(&["down", "--wipe"]);
    }
}
