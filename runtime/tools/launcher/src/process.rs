//! A node or an instance as a child process, which is killed on drop.

use std::ffi::OsString;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tidings_client::Connection;
use tidings_config::key::variable;
use tokio::time::{Instant, sleep};

use crate::node_lock::has_ended;
use crate::process_tree;

/// How often a process is checked while a caller waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long the system may take to end a killed process.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The command line of a node or an instance, from which it can be started any number of times.
#[derive(Clone, Debug, Default)]
pub struct NodeCommand {
    pub path: PathBuf,
    pub arguments: Vec<OsString>,
    /// Variables in addition to the variables of this process.
    pub variables: Vec<(String, String)>,
    /// Variables of this process that the program does not inherit.
    pub hidden_variables: Vec<String>,
    /// The directory in which the program starts; by default the current directory.
    pub work_dir: Option<PathBuf>,
    /// The file to which standard error is appended.
    pub log: PathBuf,
}

/// One run of a node, from start to exit.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    /// Whether it leads a process group, whose members are killed and suspended with it.
    has_group: bool,
}

impl NodeCommand {
    pub fn new(
        program: impl Into<PathBuf>,
        arguments: impl IntoIterator<Item = impl Into<OsString>>,
        log: impl Into<PathBuf>,
    ) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self { path: program.into(), arguments, log: log.into(), ..Self::default() }
    }

    /// Passes a setting, such as `http.port`, in its variable.
    #[must_use]
    pub fn setting(mut self, key: &str, value: impl Display) -> Self {
        self.variables.push((variable(key), value.to_string()));
        self
    }

    /// Starts the program through this `tidings` binary, so that Linux kills it when the thread that
    /// has started it ends. That also works if this process gets SIGKILL.
    #[must_use]
    pub fn attached(self, tidings: &Path) -> Self {
        self.through(tidings, "attached")
    }

    /// Starts the program through this `tidings` binary, so that it survives this process and its
    /// terminal.
    #[must_use]
    pub(crate) fn detached(self, tidings: &Path) -> Self {
        self.through(tidings, "detached")
    }

    /// Starts the program `new` in the place of `old`, through the same `tidings` binary.
    pub fn replace_program(&mut self, old: &Path, new: &Path) {
        if let Some(program) = self.arguments.iter_mut().find(|argument| *argument == old) {
            *program = new.into();
        }
    }

    fn through(self, tidings: &Path, command: &str) -> Self {
        let mut arguments = vec![command.into(), "--".into(), self.path.into()];
        arguments.extend(self.arguments);
        Self { path: tidings.to_owned(), arguments, ..self }
    }

    pub fn start(&self) -> io::Result<NodeProcess> {
        NodeProcess::start(self.command()?)
    }

    /// The command, for a caller that changes it before [`NodeProcess::start`].
    pub fn command(&self) -> io::Result<Command> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.path);
        for name in &self.hidden_variables {
            command.env_remove(name);
        }
        if let Some(dir) = &self.work_dir {
            command.current_dir(dir);
        }
        command.args(&self.arguments).envs(self.variables.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(command)
    }
}

impl NodeProcess {
    /// Starts the process. The command is dropped: a socket or pipe that it passes on must not stay
    /// open here.
    pub fn start(mut command: Command) -> io::Result<Self> {
        Ok(Self { child: command.spawn()?, has_group: false })
    }

    /// Starts the process in a group of its own. So Ctrl-C does not reach it, and it may be a wrapper such as `npm start`.
    pub fn start_group(mut command: Command) -> io::Result<Self> {
        Ok(Self { child: command.process_group(0).spawn()?, has_group: true })
    }

    /// Runs a command to its end. The error completes a sentence that begins with the command.
    pub async fn run(command: Command, timeout: Duration) -> Result<(), String> {
        Self::succeeds(Self::start_group(command), timeout).await
    }

    /// As [`Self::run`], for a process that the caller has started.
    pub async fn succeeds(started: io::Result<Self>, timeout: Duration) -> Result<(), String> {
        match async { started?.wait(timeout).await }.await {
            Ok(Some(status)) if status.success() => Ok(()),
            Ok(Some(status)) => Err(format!("ended with {status}")),
            Ok(None) => Err(format!("did not finish within {timeout:?}")),
            Err(error) => Err(format!("cannot be started: {error}")),
        }
    }

    /// Waits until the node says at this HTTP port that it is ready. Fails if the process ends first,
    /// and with [`io::ErrorKind::TimedOut`] after `timeout`.
    pub async fn wait_until_ready(&mut self, port: u16, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        let mut connection = Connection::local(port);
        while !connection.is_node_ready().await {
            if let Some(status) = self.ended()? {
                return Err(io::Error::other(format!("the node ended with {status}")));
            }
            if Instant::now() > deadline {
                let text = format!("the node was not ready within {timeout:?}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) -> io::Result<()> {
        self.signal_group(Signal::KILL);
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// As [`Self::kill`], also for the descendants that have left its process group.
    pub async fn kill_tree(&mut self) -> io::Result<()> {
        if self.ended()?.is_none() {
            let tree = process_tree::kill(Pid::from_child(&self.child));
            let deadline = Instant::now() + KILL_TIMEOUT;
            while !tree.iter().copied().all(has_ended) && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.kill()
    }

    /// Sends SIGSTOP.
    pub fn suspend(&self) -> io::Result<()> {
        self.signal_group(Signal::STOP);
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> io::Result<()> {
        self.signal_group(Signal::CONT);
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGTERM to the processes that an ended wrapper has left behind.
    pub fn terminate_orphans(&self) {
        self.signal_group(Signal::TERM);
    }

    /// Sends SIGTERM and waits for the exit. Returns `None` if it still runs after `timeout`.
    pub async fn stop(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        self.terminate()?;
        self.wait(timeout).await
    }

    /// Sends SIGTERM to its whole group, and waits until the group is empty, for at most `timeout`.
    pub async fn stop_group(&mut self, timeout: Duration) {
        self.signal_group(Signal::TERM);
        let group = Pid::from_child(&self.child);
        let deadline = Instant::now() + timeout;
        // The leader stays in its group until its status has been read.
        while self.ended().is_ok()
            && test_kill_process_group(group).is_ok()
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL).await;
        }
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
            if status.is_some() || Instant::now() > deadline {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn signal_group(&self, signal: Signal) {
        if self.has_group {
            // This fails if the group is empty.
            let _ = kill_process_group(Pid::from_child(&self.child), signal);
        }
    }

    /// Sends a signal to the process alone.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The kill fails if the process has already exited.
        let _ = self.kill();
    }
}
