//! The `tidings` command, used as scripts use it: with its exit code and its JSON output.

use std::fmt::Display;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;

use serde_json::Value;

use crate::harness::{eventually, secs, tidings};

#[track_caller]
pub(crate) fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a whole number"))
}

/// The exit code and the output of a command.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ended {
    /// The standard output, which must be one value.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Runs a command to its end.
pub(crate) trait Run {
    /// Accepts any exit code.
    fn end(&mut self) -> Ended;

    /// Returns the standard output, or everything that is known about the failure.
    fn try_text(&mut self) -> Result<String, String>;

    #[track_caller]
    fn exits_with(&mut self, code: i32) -> Ended {
        let ended = self.end();
        assert_eq!(ended.code, Some(code), "{}{}", ended.stdout, ended.stderr);
        ended
    }

    /// The standard error of a command that must fail.
    #[track_caller]
    fn error(&mut self) -> String {
        let ended = self.end();
        assert_ne!(ended.code, Some(0), "{}{}", ended.stdout, ended.stderr);
        ended.stderr
    }

    #[track_caller]
    fn text(&mut self) -> String {
        match self.try_text() {
            Ok(text) => text,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// The last line of the standard output.
    #[track_caller]
    fn json(&mut self) -> Value {
        last_json(&self.text())
    }
}

impl Run for Command {
    fn end(&mut self) -> Ended {
        let output = self.output().unwrap_or_else(|error| panic!("{self:?}: {error}"));
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Ended { code: output.status.code(), stdout, stderr }
    }

    fn try_text(&mut self) -> Result<String, String> {
        let output = self.output().unwrap_or_else(|error| panic!("{self:?}: {error}"));
        result_of(self, &output)
    }
}

fn result_of(command: &Command, output: &Output) -> Result<String, String> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    // A command that fails late may have printed a whole topic, so only the end is shown.
    let n_skipped = output.stdout.len().saturating_sub(64 << 10);
    let out = String::from_utf8_lossy(&output.stdout[n_skipped..]);
    let err = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?} ended with {}\n{out}{err}", output.status))
}

fn last_json(text: &str) -> Value {
    text.lines().last().map_or(Value::Null, |line| serde_json::from_str(line).expect(line))
}

/// One node or several nodes, to which the command can talk.
pub(crate) trait Cli {
    /// The command with these arguments, set up so that it finds the nodes.
    fn command(&self, words: &str) -> Command;

    /// The output for people of a command that must succeed.
    #[track_caller]
    fn printed(&self, words: &str) -> String {
        self.command(words).text()
    }

    /// Repeats a command until its output or its error has this part, and returns both with single spaces.
    #[track_caller]
    fn wait_for_text(&self, words: &str, part: &str) -> String {
        eventually(secs(60), || {
            let Ended { stdout, stderr, .. } = self.command(words).end();
            let text = (stdout + &stderr).split_whitespace().collect::<Vec<_>>().join(" ");
            if text.contains(part) { Ok(text) } else { Err(text) }
        })
    }

    fn try_run(&self, words: &str) -> Result<Value, String> {
        Ok(last_json(&self.command(&format!("-o json {words}")).try_text()?))
    }

    #[track_caller]
    fn run(&self, words: &str) -> Value {
        self.command(&format!("-o json {words}")).json()
    }

    fn try_list(&self, words: &str) -> Result<Vec<Value>, String> {
        let text = self.command(&format!("-o jsonl {words}")).try_text()?;
        Ok(text.lines().map(last_json).collect())
    }

    #[track_caller]
    fn list(&self, words: &str) -> Vec<Value> {
        self.try_list(words).unwrap()
    }

    fn try_events(&self, topic: &str) -> Result<Vec<Value>, String> {
        self.try_list(&format!("tail {topic} --from start --no-follow"))
    }

    /// All events of a topic.
    #[track_caller]
    fn events(&self, topic: &str) -> Vec<Value> {
        self.try_events(topic).unwrap()
    }

    /// Publishes one event to the topic `t`.
    fn publish(&self, data: impl Into<Value>) -> Result<Value, String> {
        self.try_run(&format!("publish t {} --type a.v1", data.into()))
    }

    /// Publishes events with one command, which reads them as they come.
    fn publish_all(
        &self,
        topic: &str,
        events: impl IntoIterator<Item: Display>,
    ) -> Result<(), String> {
        let mut command = self.command(&format!("publish {topic} --file - -o none"));
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut lines = events.into_iter().map(|event| format!("{event}\n"));
        let written = lines.try_for_each(|line| input.write_all(line.as_bytes()));
        drop(input);
        result_of(&command, &child.wait_with_output().unwrap())?;
        written.map_err(|error| error.to_string())
    }

    /// Publishes events of one megabyte each to the topic `t`.
    fn publish_megabytes(&self, n: usize) -> Result<(), String> {
        static DATA: LazyLock<String> = LazyLock::new(|| super::noise(1_000_000));
        let event = format!(r#"{{"type":"a.v1","data":"{}"}}"#, *DATA);
        self.publish_all("t", std::iter::repeat_n(&event, n))
    }

    /// The output of `tidings status`, also if the node is not healthy. It is null without an answer.
    fn status(&self) -> Value {
        last_json(&self.command("-o json status").end().stdout)
    }

    /// Whether `tidings status` reports that a node is down.
    fn shows_a_node_down(&self) -> bool {
        self.status()["problems"].as_array().unwrap().iter().any(|it| it["kind"] == "node_down")
    }
}

/// The URLs of nodes, in the order in which they are asked.
pub(crate) struct Servers(pub(crate) Vec<String>);

impl Cli for Servers {
    fn command(&self, words: &str) -> Command {
        tidings(&format!("--server {} {words}", self.0.join(",")))
    }
}
