//! `tidings consume`: runs a command for each event, as an instance of a service, through the lease and report routes.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{ChildStderr, Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, kill_process_group};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tidings::api::routes::{Lease, Report, StopClient};
use tidings::api::{
    ClientRequest, ClientState, LeaseRequest, OutcomeKind, ProgressInfo, ReportRequest,
    ReportResultInfo, ReportedOutcome, ReportedRunning, Request, StopClientRequest,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_config::quantity::parse_duration;
use tidings_types::layout::acks::cut_message;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

/// The exit code that makes an event a dead letter: `EX_DATAERR` of `sysexits.h`.
const EXIT_DEAD_LETTER: i32 = 65;
/// How long one request waits for an event. A signal takes effect when the request has ended, because a
/// cancelled request could lose a lease that is already on its way.
const WAIT: Duration = Duration::from_secs(1);
/// The pause before a failed request is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long standard error may stay open after the command has ended.
const LAST_LINES_WAIT: Duration = Duration::from_secs(1);
/// The number of heartbeats that fit into one lease.
const HEARTBEATS_PER_LEASE: u32 = 3;
/// The longest time between two heartbeats, which carry progress and learn of a cancellation.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Run a command for each event, as an instance of a service
///
/// The command receives the event as one line of JSON on standard input. Exit code 0 acknowledges the event, and 65
/// dead-letters it. Any other exit code retries it, and the last line of standard error is recorded as the error. Start
/// several instances to handle keys in parallel. On SIGTERM or Ctrl-C, the running command is allowed to finish; a
/// second signal stops it.
///
/// To report progress to operators, write a line such as `progress: 3/10 copying` to standard error. If the event is
/// cancelled, the command receives SIGTERM.
///
/// The credential is read from TIDINGS_CLIENT__TOKEN, TIDINGS_CREDENTIAL or TIDINGS_CREDENTIAL_FILE.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service; created if it does not exist
    #[arg(value_name = "SERVICE")]
    group: String,
    /// Topic to read, or a pattern such as 'orders.*' that also matches future topics; can be repeated
    #[arg(long = "topic", required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Event type to handle; can be repeated. Defaults to all types
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// How long before a crashed instance's event is retried
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = parse_duration)]
    lease: Duration,
    /// Stop after this many events
    #[arg(short, long, value_name = "N")]
    number: Option<u64>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// The fields of a leased event that the consumer itself needs.
#[derive(Deserialize)]
struct Attempt {
    token: String,
    topic: TopicName,
    offset: Offset,
}

struct Consumer<'a> {
    context: &'a Context,
    /// The client for all requests. It is replaced when the secret has been rotated.
    client: Mutex<NodeClient>,
    identity: ClientRequest,
    args: Args,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    let mut n_left = args.number.unwrap_or(u64::MAX);
    let client = Mutex::new(context.client_of_service()?);
    let consumer = Consumer { context, client, identity: identity(), args };
    let mut last_error = String::new();
    let mut is_stopping = false;
    context.output.hint("waiting for events; press Ctrl-C to stop");
    while n_left > 0 && !is_stopping {
        let mut turn = Box::pin(consumer.handle_next(&mut last_error));
        n_left -= loop {
            tokio::select! {
                has_handled = &mut turn => break u64::from(has_handled?),
                signal = next_signal(&mut signals) => if std::mem::replace(&mut is_stopping, true) {
                    context.output.hint("stopped immediately; any unfinished event will be retried");
                    // This signals the command. The runtime would wait for its threads.
                    drop(turn);
                    std::process::exit(128 + signal.as_raw_value());
                } else {
                    context.output.hint("stopping after the current event");
                },
            }
        };
    }
    // Otherwise the node notices the end after a few seconds.
    let stopped = StopClientRequest { state: ClientState::Stopped };
    let announcing = consumer.call(|| StopClient::request(&consumer.identity.id, &stopped));
    let _ = timeout(WAIT, announcing).await;
    Ok(())
}

/// This process, as operators see it among the instances.
fn identity() -> ClientRequest {
    let pid = std::process::id();
    ClientRequest {
        id: format!("{:016x}", RandomState::new().hash_one(pid)),
        program: "tidings consume".to_owned(),
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        pid,
        ..ClientRequest::default()
    }
}

async fn next_signal([terminate, interrupt]: &mut [Signal; 2]) -> SignalKind {
    tokio::select! {
        _ = terminate.recv() => SignalKind::terminate(),
        _ = interrupt.recv() => SignalKind::interrupt(),
    }
}

impl Consumer<'_> {
    /// Asks for one event, and handles it. Returns whether there was one.
    async fn handle_next(&self, last_error: &mut String) -> Result<bool, CliError> {
        let Args { group, topics, types, lease, .. } = &self.args;
        let body = LeaseRequest {
            topics: topics.iter().cloned().collect(),
            types: types.iter().cloned().collect(),
            client: Some(self.identity.clone()),
            plan: None,
            crash: None,
            max_events: None,
            wait_ms: Some(millis(WAIT)),
            lease_ms: Some(millis(*lease)),
            holding: Vec::new(),
            sequence: None,
        };
        let leased = match self.call(|| Lease::request(group, &body)).await {
            Ok(leased) => leased,
            Err(error) if is_temporary(&error) => {
                if std::mem::replace(last_error, error.to_string()) != *last_error {
                    self.context.output.hint(&format!("{error}; trying again"));
                }
                sleep(RETRY_DELAY).await;
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        };
        last_error.clear();
        let Some(event) = leased.events.first() else { return Ok(false) };
        self.handle(event).await?;
        Ok(true)
    }

    async fn handle(&self, event: &RawValue) -> Result<(), CliError> {
        let Attempt { token, topic, offset } =
            serde_json::from_str(event.get()).map_err(|error| {
                let server = self.client.lock().url().to_owned();
                ClientError::NotUnderstood { server, reason: error.to_string() }
            })?;
        // Line breaks in JSON are white space, because strings escape them.
        let line = event.get().replace(['\n', '\r'], " ") + "\n";
        let position = format!("{topic}@{offset}");
        let (progress, seen) = watch::channel(None);
        let (cancel, is_cancelled) = watch::channel(false);
        let ended = tokio::select! {
            ended = run_command(&self.args.command, line, progress, is_cancelled) => ended,
            error = self.keep_lease(&token, &position, seen, &cancel) => {
                self.context.output.hint(&format!("{position} is delivered again, so its command gets SIGTERM: {error}"));
                return Ok(());
            }
        };
        let (outcome, error, delay_ms) = match &ended {
            Ok(_) if *cancel.borrow() => (OutcomeKind::Release, None, None),
            Ok((status, _)) if status.success() => (OutcomeKind::Ack, None, None),
            Ok((status, error)) if status.code() == Some(EXIT_DEAD_LETTER) => {
                (OutcomeKind::DeadLetter, Some(error.clone()), None)
            }
            Ok((_, error)) => (OutcomeKind::Retry, Some(error.clone()), None),
            // The event is not the cause, so it keeps its attempts.
            Err(error) => (OutcomeKind::Retry, Some(error.to_string()), Some(0)),
        };
        let outcome = ReportedOutcome { error, delay_ms, ..ReportedOutcome::new(token, outcome) };
        if let Err(error) = self.report(vec![outcome], Vec::new()).await {
            self.context.output.hint(&format!("{position} may be delivered again: {error}"));
        }
        let program = self.args.command.first().cloned().unwrap_or_default();
        let not_run = |error| format!("the command cannot be run: {error}");
        ended
            .map(drop)
            .map_err(|error| CliError::File { path: program.into(), reason: not_run(error) })
    }

    /// Sends heartbeats with the progress of the command, and passes a cancellation on, until the lease is lost.
    async fn keep_lease(
        &self,
        token: &str,
        position: &str,
        progress: watch::Receiver<Option<ProgressInfo>>,
        cancel: &watch::Sender<bool>,
    ) -> ClientError {
        let began = Instant::now();
        loop {
            sleep(HEARTBEAT_INTERVAL_MAX.min(self.args.lease / HEARTBEATS_PER_LEASE)).await;
            let running = ReportedRunning {
                token: token.to_owned(),
                for_ms: Some(millis(began.elapsed())),
                progress: progress.borrow().clone(),
                step: None,
                step_started_ms: None,
            };
            let state = match self.report(Vec::new(), vec![running]).await {
                Ok(state) => state,
                Err(error) => return error,
            };
            if !state.cancelled.is_empty() && !cancel.send_replace(true) {
                let hint = format!("{position} was cancelled, so its command gets SIGTERM");
                self.context.output.hint(&hint);
            }
        }
    }

    /// Repeats a report until it arrives, or until the lease must have expired.
    async fn report(
        &self,
        outcomes: Vec<ReportedOutcome>,
        running: Vec<ReportedRunning>,
    ) -> Result<ReportResultInfo, ClientError> {
        let body = ReportRequest { outcomes, running };
        let began = Instant::now();
        loop {
            match self.call(|| Report::request(&self.args.group, &body)).await {
                Err(error) if is_temporary(&error) && began.elapsed() < self.args.lease => {
                    sleep(RETRY_DELAY).await;
                }
                reported => return reported,
            }
        }
    }

    /// Sends a request. If the node refuses the secret, it reads the secret again and repeats the request once.
    async fn call<T: DeserializeOwned>(
        &self,
        request: impl Fn() -> Request<T>,
    ) -> Result<T, ClientError> {
        let client = self.client.lock().clone();
        let result = client.call(request()).await;
        if let Err(ClientError::Refused(problem)) = &result
            && problem.status == 401
            && let Ok(renewed) = self.context.client_of_service()
        {
            *self.client.lock() = renewed.clone();
            return renewed.call(request()).await;
        }
        result
    }
}

/// Whether the same request may succeed later, for example after the restart of a node.
fn is_temporary(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(problem) => problem.status == 429 || problem.status >= 500,
        ClientError::NotUnderstood { .. } => false,
        _ => true,
    }
}

/// Returns the exit status, and the last line of standard error or else the status as text. If the future is
/// dropped, the command gets SIGTERM: another consumer may have its event. After a cancellation it gets SIGTERM too, but
/// its end is awaited, because the next event of its key must not run beside it.
async fn run_command(
    words: &[String],
    input: String,
    progress: watch::Sender<Option<ProgressInfo>>,
    mut is_cancelled: watch::Receiver<bool>,
) -> io::Result<(ExitStatus, String)> {
    let (program, arguments) = words.split_first().expect("the command is a required argument");
    let mut command = Command::new(program);
    // In a process group of its own, the command does not get the Ctrl-C that is meant for the consumer.
    command.args(arguments).stdin(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().expect("it is piped");
    // A command need not read its input.
    drop(spawn_blocking(move || stdin.write_all(input.as_bytes())));
    let stderr = child.stderr.take().expect("it is piped");
    let (last_line, mut seen) = watch::channel(None);
    // Not on the blocking pool, which the runtime waits for: a process that the command leaves behind can keep
    // the pipe open.
    thread::Builder::new().spawn(move || copy_errors(stderr, &last_line, &progress))?;
    let mut running = RunningCommand(Some(Pid::from_child(&child)));
    let mut exit = spawn_blocking(move || child.wait());
    let status = tokio::select! {
        status = &mut exit => status??,
        Ok(()) = is_cancelled.changed() => {
            running.terminate();
            exit.await??
        }
    };
    running.0 = None;
    let _ = timeout(LAST_LINES_WAIT, async { while seen.changed().await.is_ok() {} }).await;
    let last_line = seen.borrow().clone();
    Ok((status, last_line.unwrap_or_else(|| format!("the command ended with {status}"))))
}

/// A guard that signals the process group of a command when it is dropped, unless the command has ended.
struct RunningCommand(Option<Pid>);

impl RunningCommand {
    fn terminate(&self) {
        if let Some(group) = self.0 {
            // The command may have ended just now.
            let _ = kill_process_group(group, rustix::process::Signal::TERM);
        }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        self.terminate();
    }
}

/// Copies standard error. Each line is either progress, or the error if the command fails after it.
fn copy_errors(
    stderr: ChildStderr,
    last_line: &watch::Sender<Option<String>>,
    progress: &watch::Sender<Option<ProgressInfo>>,
) {
    for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        // The outcome does not depend on whether anybody reads these lines.
        let _ = writeln!(io::stderr(), "{line}");
        let line = cut_message(line.trim());
        if let Some(reported) = parse_progress(line) {
            progress.send_replace(Some(reported));
        } else if !line.is_empty() {
            last_line.send_replace(Some(line.to_owned()));
        }
    }
}

/// Parses `progress: DONE/TOTAL MESSAGE`, in which the total and the message are optional.
fn parse_progress(line: &str) -> Option<ProgressInfo> {
    let rest = line.strip_prefix("progress: ")?;
    let (numbers, message) = rest.split_once(' ').unwrap_or((rest, ""));
    let (done, total) = match numbers.split_once('/') {
        Some((done, total)) => (done, Some(total.parse().ok()?)),
        None => (numbers, None),
    };
    let message = (!message.is_empty()).then(|| message.to_owned());
    Some(ProgressInfo { done: Some(done.parse().ok()?), total, message })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_line_with_numbers_is_progress() {
        let parsed = |line| json!(parse_progress(line));
        assert_eq!(parsed("progress: 7"), json!({"done": 7}));
        assert_eq!(parsed("progress: 0.5/1"), json!({"done": 0.5, "total": 1}));
        assert_eq!(parsed("progress: 7 of a/b"), json!({"done": 7, "message": "of a/b"}));
        for line in ["progress: none", "progress: 3/", "progress: NaN", "no progress: 3/10"] {
            assert_eq!(parse_progress(line), None, "{line}");
        }
    }
}
