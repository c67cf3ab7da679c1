//! The node under test as a child process, killed on drop.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

/// How often [`NodeProcess::wait`] checks the process.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Command line of the node.
#[derive(Debug, Default)]
pub struct NodeCommand {
    pub path: PathBuf,
    pub arguments: Vec<String>,
    /// Variables in addition to the variables of this process.
    pub variables: Vec<(String, String)>,
    /// File for standard error.
    pub log: PathBuf,
}

/// How a node is started and reached.
#[derive(Debug)]
pub struct NodeSetup {
    pub command: NodeCommand,
    /// HTTP port.
    pub port: u16,
    /// The socket of its `log.handlers`.
    pub journal: PathBuf,
    /// The node's data directory.
    pub data: PathBuf,
}

/// One run of the node, from start to exit.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
}

impl NodeCommand {
    pub fn command(&self) -> io::Result<Command> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).envs(self.variables.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(command)
    }
}

impl NodeProcess {
    /// Starts the process. The command is dropped: a socket that it passes on must not stay open
    /// here.
    pub fn start(mut command: Command) -> io::Result<Self> {
        Ok(Self { child: command.spawn()? })
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// SIGSTOP.
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)
    }

    /// SIGCONT.
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// SIGTERM.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// The exit status, if it has exited.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits for the exit. Returns `None` if it still runs after `timeout`.
    pub async fn wait(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + timeout;
        loop {
            let status = self.ended()?;
            if status.is_some() || deadline < Instant::now() {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The kill fails if the process has already exited.
        let _ = self.kill();
    }
}
