//! Starts, kills and stops the dependencies of a project, such as its database.

use std::time::{Duration, SystemTime};

use tidings_launcher::daemon::StopSignal;
use tidings_launcher::process::{NodeCommand, NodeProcess};
use tidings_launcher::ready_check::{ReadyCheck, Started, first_failure, poll_interval};
use tokio::time::{Instant, sleep};

use super::{Nemesis, NodeFailure, READY_TIMEOUT, TERMINATE_TIMEOUT};
use crate::harness::NoAnswer;

/// A dependency. It has no number in the history, because its end excuses no repeat.
#[derive(Debug)]
pub struct Dependency {
    pub name: String,
    pub command: NodeCommand,
    pub checks: Vec<ReadyCheck>,
    pub stop_signal: StopSignal,
    /// The process, or `None` while it does not run.
    pub process: Option<NodeProcess>,
}

impl Dependency {
    /// Fails if it has exited by itself.
    pub(super) fn check_running(&mut self) -> Result<(), NodeFailure> {
        let status = self.process.as_mut().map(NodeProcess::ended).transpose()?.flatten();
        let Some(status) = status else { return Ok(()) };
        self.process = None;
        let name = format!("{} (see {})", self.name, self.command.log.display());
        Err(NodeFailure::Ended { name, status })
    }
}

impl Nemesis {
    /// Starts the dependencies, and runs the setup of the project.
    pub(in crate::harness) async fn set_up(&mut self) -> Result<(), NoAnswer> {
        self.start_dependencies().await?;
        if let Some(setup) = &self.setup {
            setup.run().await?;
        }
        Ok(())
    }

    /// Starts the dependencies that do not run, and waits until they are ready.
    pub(super) async fn start_dependencies(&mut self) -> Result<(), NodeFailure> {
        let client = self.client();
        let deadline = Instant::now() + READY_TIMEOUT;
        let mut starting = Vec::new();
        for dependency in self.dependencies.iter_mut().filter(|it| it.process.is_none()) {
            let process = NodeProcess::start_group(dependency.command.command()?)?;
            let started = Started { pid: process.id(), at: SystemTime::now() };
            dependency.process = Some(process);
            starting.push((dependency, started));
        }
        for (dependency, started) in starting {
            while let Some(check) = first_failure(&dependency.checks, started, &client).await {
                dependency.check_running()?;
                if Instant::now() > deadline {
                    let name = dependency.name.clone();
                    return Err(NodeFailure::NotReady { name, reason: check.detail });
                }
                sleep(poll_interval(&dependency.checks)).await;
            }
        }
        Ok(())
    }

    /// Kills the dependency whose turn it is, and starts it again with its data. Returns a description for the user.
    pub(super) async fn kill_dependency(
        &mut self,
        turn: usize,
        down: Duration,
    ) -> Result<String, NodeFailure> {
        let began = Instant::now();
        let idx = turn % self.dependencies.len();
        let victim = self.dependencies.get_mut(idx).expect("the index is a remainder");
        let name = victim.name.clone();
        let process = victim.process.take();
        self.record_fault(None, format!("crash of {name}"), None);
        if let Some(mut process) = process {
            process.kill_tree().await?;
        }
        self.idle_until(began + down).await?;
        self.start_dependencies().await?;
        let what = "SIGKILL to all its processes";
        Ok(format!("{name}  {what:<32}  ready again after {:.0?}", began.elapsed()))
    }

    /// Stops the dependencies. Their exit codes do not count, because the dependencies are not under test.
    pub(super) async fn stop_dependencies(&mut self) -> Result<(), NodeFailure> {
        for dependency in &mut self.dependencies {
            let Some(mut process) = dependency.process.take() else { continue };
            process.signal(dependency.stop_signal.into())?;
            process.wait(TERMINATE_TIMEOUT).await?;
            process.kill_tree().await?;
        }
        Ok(())
    }
}
