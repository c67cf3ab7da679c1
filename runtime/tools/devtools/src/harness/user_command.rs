//! Runs the user's own check, after all events are settled and while the whole system still runs.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use tidings_checker::program::FinalCheck;
use tidings_launcher::process::NodeProcess;

const TIMEOUT: Duration = Duration::from_secs(300);
const QUOTED_LINES: usize = 8;

/// A command line for `sh`.
#[derive(Debug)]
pub struct CheckCommand {
    pub line: String,
    pub work_dir: PathBuf,
    /// The file for its output.
    pub log: PathBuf,
}

impl CheckCommand {
    /// `variables` say where the processes of the run listen.
    pub(super) async fn run(&self, variables: Vec<(String, String)>) -> FinalCheck {
        let failure = self.execute(variables).await.err().map(|why| why + &self.quoted_output());
        FinalCheck { command: self.line.clone(), failure }
    }

    async fn execute(&self, variables: Vec<(String, String)>) -> Result<(), String> {
        let logs = File::create(&self.log).and_then(|log| Ok((log.try_clone()?, log)));
        let (stdout, stderr) =
            logs.map_err(|error| format!("cannot write {}: {error}", self.log.display()))?;
        let mut command = Command::new("sh");
        command.args(["-c", &self.line]).current_dir(&self.work_dir).envs(variables);
        // These secrets belong to another cluster.
        for name in ["TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"] {
            command.env_remove(name);
        }
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        NodeProcess::run(command, TIMEOUT).await
    }

    fn quoted_output(&self) -> String {
        let output = fs::read(&self.log).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let n_skipped = output.lines().count().saturating_sub(QUOTED_LINES);
        output.lines().skip(n_skipped).map(|line| format!("\n          | {line}")).collect()
    }
}
