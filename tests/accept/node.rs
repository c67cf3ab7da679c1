//! A node as a child process, killed on drop.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use tidings_client::Connection;
use tidings_client::launcher::process::{NodeCommand, NodeProcess};
use tokio::time::sleep;

use crate::Failed;

/// Interval at which conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct Process {
    pub(crate) port: u16,
    pub(crate) data: PathBuf,
    command: NodeCommand,
    process: Option<NodeProcess>,
}

impl Process {
    /// Does not start the process yet: `program arguments… --port P --data D`.
    pub(crate) fn new(command: &Path, arguments: &[&str], data: &Path) -> Result<Self, Failed> {
        let command = NodeCommand::new(command, arguments, data.with_extension("log"));
        Ok(Self { port: free_port()?, data: data.to_owned(), command, process: None })
    }

    /// Changes the program for the next start.
    pub(crate) fn become_program(&mut self, program: &Path, arguments: Vec<String>) {
        self.command = NodeCommand::new(program, arguments, &self.command.log);
    }

    pub(crate) fn start(&mut self) -> Result<(), Failed> {
        assert!(self.process.is_none(), "a node is started once at a time");
        let mut command = self.command.command()?;
        command.args(["--port", &self.port.to_string()]).arg("--data").arg(&self.data);
        self.process = Some(NodeProcess::start(command)?);
        Ok(())
    }

    /// Waits until the node is ready. Returns how long that took.
    pub(crate) async fn ready(&mut self) -> Result<Duration, Failed> {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(60) {
            let answer = Connection::local(self.port).get("/readyz").await;
            if answer.is_ok_and(|answer| answer.status == 200) {
                return Ok(began.elapsed());
            }
            let process = self.process.as_mut().ok_or("the node was not started")?;
            if let Some(status) = process.ended()? {
                return Err(format!("the node ended with {status}").into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err("the node was not ready within 60 s".into())
    }

    /// Waits for an unexpected exit; returns its status and time.
    pub(crate) async fn ended(
        &mut self,
        within: Duration,
    ) -> Result<(ExitStatus, SystemTime), Failed> {
        let status = self.take()?.wait(within).await?;
        let status = status.ok_or_else(|| format!("the node did not end within {within:?}"))?;
        Ok((status, SystemTime::now()))
    }

    /// Starts the process again if it has ended. Returns whether it had.
    pub(crate) fn restart_if_ended(&mut self) -> Result<bool, Failed> {
        let process = self.process.as_mut().ok_or("the node was not started")?;
        if process.ended()?.is_none() {
            return Ok(false);
        }
        self.process = None;
        self.start()?;
        Ok(true)
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) -> Result<(), Failed> {
        Ok(self.take()?.kill()?)
    }

    /// SIGTERM; returns the exit status.
    pub(crate) async fn terminate(&mut self) -> Result<ExitStatus, Failed> {
        let mut process = self.take()?;
        process.terminate()?;
        let status = process.wait(Duration::from_secs(30)).await?;
        Ok(status.ok_or("the node did not end within 30 s of SIGTERM")?)
    }

    /// Waits until every group has settled all events.
    pub(crate) async fn settled(&mut self) -> Result<(), Failed> {
        let mut client = Connection::local(self.port);
        let began = Instant::now();
        let mut seen = String::new();
        while began.elapsed() < Duration::from_secs(120) {
            let groups: Value = client.get("/v1/groups").await?.json()?;
            let groups = groups.get("groups").cloned().unwrap_or(groups);
            let lags: Vec<_> = groups.as_array().into_iter().flatten().collect();
            let is_settled = |group: &&Value| group["lag"] == 0 && group["redriven"] == 0;
            if !lags.is_empty() && lags.iter().all(is_settled) {
                return Ok(());
            }
            seen = groups.to_string();
            sleep(Duration::from_millis(20)).await;
        }
        Err(format!("events are not settled after 120 s: {seen}").into())
    }

    fn take(&mut self) -> Result<NodeProcess, &'static str> {
        self.process.take().ok_or("the node was not started")
    }
}

fn free_port() -> Result<u16, Failed> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}
