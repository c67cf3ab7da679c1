//! A command that prepares a project and then ends: its `build`, or its `setup`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io};

use crate::error::LaunchError;
use crate::process::NodeProcess;

/// The variable with the path of the running `tidings`, which need not be in `PATH`.
pub const BINARY_VARIABLE: &str = "TIDINGS_BIN";
/// The time limit of a hook. A first build can take long, and the user sees its output meanwhile.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// A command line for `sh`.
#[derive(Clone, Debug)]
pub struct Hook {
    /// Its key in the project file.
    pub key: &'static str,
    pub line: String,
    pub work_dir: PathBuf,
    pub env: BTreeMap<String, String>,
}

impl Hook {
    /// Runs the command to its end. Its output goes to standard error, and Ctrl-C reaches it.
    ///
    /// # Errors
    /// [`LaunchError::HookFailed`], unless it exits with 0.
    pub async fn run(&self) -> Result<(), LaunchError> {
        let ended = NodeProcess::succeeds(self.start(), TIMEOUT).await;
        ended.map_err(|reason| LaunchError::HookFailed {
            key: self.key,
            line: self.line.clone(),
            reason,
        })
    }

    fn start(&self) -> io::Result<NodeProcess> {
        let mut command = Command::new("sh");
        command.args(["-c", &self.line]).current_dir(&self.work_dir);
        command.env(BINARY_VARIABLE, env::current_exe()?).envs(&self.env);
        command.stdin(Stdio::null()).stdout(io::stderr());
        NodeProcess::start(command)
    }
}
