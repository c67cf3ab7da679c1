//! Runs the user's own commands: a load during the faults, and a check after all events are settled.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io};

use tidings_checker::program::{FinalCheck, ProgramFailure};
use tidings_launcher::hook::BINARY_VARIABLE;
use tidings_launcher::process::NodeProcess;

const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const QUOTED_LINES: usize = 20;

/// A command line for `sh`.
#[derive(Debug)]
pub struct UserCommand {
    pub line: String,
    pub work_dir: PathBuf,
    /// The variables of the project file.
    pub env: BTreeMap<String, String>,
    /// The file for its output.
    pub log: PathBuf,
}

/// A load command that was started. It is killed on drop.
pub(super) struct UserLoad {
    command: UserCommand,
    process: io::Result<NodeProcess>,
}

impl UserCommand {
    /// Runs it as the final check. `addresses` are the variables that say where the processes of the run listen.
    pub(super) async fn check(&self, addresses: Vec<(String, String)>) -> FinalCheck {
        let failure = NodeProcess::succeeds(self.start(addresses), CHECK_TIMEOUT).await.err();
        FinalCheck { command: self.line.clone(), failure, output: quote_log(&self.log) }
    }

    /// Starts it as a load, with the same variables as a check.
    pub(super) fn start_load(self, addresses: Vec<(String, String)>) -> UserLoad {
        UserLoad { process: self.start(addresses), command: self }
    }

    fn start(&self, addresses: Vec<(String, String)>) -> io::Result<NodeProcess> {
        let log = File::create(&self.log)?;
        let mut command = Command::new("sh");
        command.args(["-c", &self.line]).current_dir(&self.work_dir);
        command.env(BINARY_VARIABLE, env::current_exe()?).envs(&self.env).envs(addresses);
        // These secrets belong to another cluster.
        for name in ["TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"] {
            command.env_remove(name);
        }
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        NodeProcess::start_group(command)
    }
}

/// The last lines of a log, each quoted after a line break.
pub(super) fn quote_log(log: &Path) -> String {
    let output = fs::read(log).unwrap_or_default();
    let output = String::from_utf8_lossy(&output);
    let output = output.trim_end();
    let n_skipped = output.lines().count().saturating_sub(QUOTED_LINES);
    output.lines().skip(n_skipped).map(|line| format!("\n          | {line}")).collect()
}

impl UserLoad {
    /// Ends the load. It has failed if it has exited with an error before.
    pub(super) async fn stop(self) -> Option<ProgramFailure> {
        let Self { command, mut process } = self;
        if let Ok(running) = &mut process
            && matches!(running.ended(), Ok(None))
        {
            running.stop_group(STOP_TIMEOUT).await;
            return None;
        }
        let why = NodeProcess::succeeds(process, Duration::ZERO).await.err()?;
        Some(ProgramFailure {
            what: format!("the load `{}` {why}{}", command.line, quote_log(&command.log)),
            help: "it must keep running while a service is down; its full output is next to the history file"
                .to_owned(),
        })
    }
}
