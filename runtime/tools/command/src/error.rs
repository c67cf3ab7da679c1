//! Errors of the command line: code, message, and advice.
//!
//! Scripts read the exit code: 1 failed, 2 usage, 3 not healthy, 4 timeout or outcome unknown,
//! 78 configuration or data directory.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use tidings::api::RetryAdvice;
use tidings::api::printable_lines;
use tidings_client::{ClientError, Problem};
use tidings_config::error::ConfigError;
use tidings_launcher::cluster::command_for;
use tidings_launcher::error::LaunchError;
use tidings_link::cluster::certs::CertsError;

/// Why a command failed.
#[derive(Debug, Error)]
pub enum CliError {
    /// A request to a node failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// Invalid arguments.
    #[error("{what}")]
    Usage { what: String, help: &'static str },
    /// A file was stored in part or not at all; `stored` says which lines are.
    #[error("{stored}; {cause}")]
    Partly { stored: String, is_any_stored: bool, cause: Box<CliError> },
    #[error(transparent)]
    Certificates(#[from] CertsError),
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
    /// A node failed to start or to pass a check.
    #[error("{what}")]
    Node { exit: u8, code: &'static str, what: String, help: String },
}

impl CliError {
    /// The error of a test or an injected fault that has proved nothing.
    pub fn inconclusive(why: &str, help: &str) -> Self {
        let what = format!("inconclusive: {why}");
        Self::Node { exit: 4, code: "T0631", what, help: help.to_owned() }
    }

    /// Stable error code.
    pub fn code(&self) -> &str {
        match self {
            Self::Client(error) => match error {
                ClientError::Refused(problem) if !problem.code.is_empty() => &problem.code,
                ClientError::Refused(_) | ClientError::NotUnderstood { .. } => "T0603",
                ClientError::Unreachable { .. } => "T0601",
                ClientError::TimedOut { .. } | ClientError::Lost { .. } => "T0602",
            },
            Self::Config(_) => ConfigError::CODE,
            Self::File { .. } => "T0604",
            Self::Usage { .. } => "T0605",
            Self::Output(_) => "T0606",
            Self::Certificates(_) => "T0612",
            Self::Partly { cause, .. } => cause.code(),
            Self::Node { code, .. } => code,
        }
    }

    /// Exit code of the process.
    pub fn exit(&self) -> u8 {
        match self {
            Self::Usage { .. } => 2,
            Self::Client(error) if error.is_outcome_unknown() => 4,
            Self::Config(_) => ConfigError::EXIT,
            Self::Node { exit, .. } => *exit,
            Self::Partly { cause, .. } => cause.exit(),
            // The reader closed the pipe because it has all it needs.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            _ => 1,
        }
    }

    fn help(&self) -> Option<String> {
        let help = match self {
            Self::Client(error) => request_help(error)?,
            Self::Config(_) => "`tidings config reference` lists every setting",
            Self::Usage { help, .. } => help,
            // "Nothing was stored" is true of the failed request, not of the whole file.
            Self::Partly { is_any_stored: true, cause, .. }
                if (matches!(&**cause, Self::Client(ClientError::Refused(it)) if it.retry != RetryAdvice::Same)
                    || matches!(**cause, Self::File { .. }))
                    && self.exit() != 4 =>
            {
                "fix the file, then publish only the lines that were not stored"
            }
            Self::Partly { cause, .. } => return cause.help(),
            Self::Node { help, .. } => help,
            Self::File { .. } | Self::Certificates(_) | Self::Output(_) => return None,
        };
        Some(help.to_owned())
    }

    /// The text for standard error.
    pub fn render(&self) -> String {
        let help = self.help().map(|help| format!("\n  help: {help}"));
        printable_lines(&format!("error[{}]: {self}{}", self.code(), help.unwrap_or_default()))
    }
}

impl From<LaunchError> for CliError {
    fn from(error: LaunchError) -> Self {
        let what = error.to_string();
        let (code, help) = match error {
            LaunchError::File { path, reason } => return Self::File { path, reason },
            LaunchError::Config(error) => return error.into(),
            LaunchError::Certificates(error) => return error.into(),
            LaunchError::Client(error) => return error.into(),
            LaunchError::NoProgram { .. } => {
                let help = "give the path of a program that runs Node::from_env()";
                return Self::Usage { what, help };
            }
            LaunchError::DataInUse { .. } => {
                let help =
                    "stop it, and `tidings up` continues with its data; or choose another --dir";
                return Self::Usage { what, help };
            }
            LaunchError::NeedsMigration { .. } => (
                "T0108",
                "start it with that release and run `tidings backup DIR`, then convert the backup with this release: \
                 `tidings migrate DIR --data NEW`; docs/operations/migrate.md has all steps"
                    .into(),
            ),
            LaunchError::TooFewPorts { .. } => {
                return Self::Usage { what, help: "choose a lower --port" };
            }
            LaunchError::PortInUse { .. } => {
                ("T0616", "stop the process that uses it, or choose other ports with --port".into())
            }
            LaunchError::NoFreePorts { .. } => ("T0616", "choose ports with --port".into()),
            LaunchError::NotSignalled { .. } => ("T0615", "it may belong to another user".into()),
            LaunchError::ChildLeft { log, .. } => {
                ("T0615", format!("`fuser {}` shows the process; stop it", log.display()))
            }
            LaunchError::NotKilled { .. } => {
                ("T0615", "its disk may be unresponsive; try again later".into())
            }
            LaunchError::NotStarted { dir, status, .. } if status.success() => {
                let up = command_for(&dir, "tidings up");
                let rule = "the program must run Node::from_env()?…run().await";
                ("T0614", format!("{rule}; choose another one with `{up} -- PROGRAM`"))
            }
            LaunchError::NotStarted { dir, node, .. } => {
                let logs = command_for(&dir, &format!("tidings logs {node}"));
                let down = command_for(&dir, "tidings down");
                ("T0614", format!("`{logs}` shows more, `{down}` stops the others"))
            }
            LaunchError::NotReady { dir, node, .. } => {
                let logs = command_for(&dir, &format!("tidings logs {node}"));
                let down = command_for(&dir, "tidings down");
                ("T0607", format!("see `{logs}`; `{down}` stops all nodes"))
            }
            LaunchError::Project { .. } => {
                return Self::Usage {
                    what,
                    help: "docs/reference/project.md describes the project file",
                };
            }
            LaunchError::NoService { .. } => {
                return Self::Usage { what, help: "`tidings ps` lists the instances" };
            }
            LaunchError::NoServiceProgram { .. } => {
                let help = "build it, or correct `command` in the project file; a path is relative to that file";
                return Self::Usage { what, help };
            }
            LaunchError::HookFailed { key, .. } => {
                ("T0614", format!("its output is above; it is `{key}` in the project file"))
            }
            LaunchError::InstancePortInUse { .. } => (
                "T0616",
                "stop the process that uses it, or change `port` in the project file".into(),
            ),
            LaunchError::InstanceEnded { dir, instance, .. } => {
                let logs = command_for(&dir, &format!("tidings logs {instance}"));
                let up = command_for(&dir, "tidings up");
                ("T0614", format!("`{logs}` shows more; after the fix, `{up}` starts it"))
            }
            LaunchError::InstanceRefused { dir, instance, .. } => {
                let service = instance.service;
                let up = command_for(&dir, "tidings up");
                let source = "permissions come from `consume` and `publish`";
                (
                    "T0614",
                    format!(
                        "{source} under [services.{service}] in the project file; after the fix, run `{up}`"
                    ),
                )
            }
            LaunchError::InstanceNotReady { dir, instance, .. } => {
                let logs = command_for(&dir, &format!("tidings logs {instance}"));
                let kill = command_for(&dir, &format!("tidings chaos kill {instance}"));
                ("T0607", format!("it keeps running: see `{logs}`; `{kill}` ends it"))
            }
            LaunchError::SurgeFailed { log, .. } => {
                let remedy = "if the program cannot run alongside its old instances, give it a `port` or `surge = false` in the project file";
                ("T0614", format!("{} has its output; {remedy}", log.display()))
            }
            LaunchError::NotVoting { .. } => {
                ("T0619", "they continue; `tidings status -w` shows their progress".into())
            }
        };
        Self::Node { exit: 1, code, what, help }
    }
}

/// The advice after a request has failed.
fn request_help(error: &ClientError) -> Option<&str> {
    match error {
        ClientError::Unreachable { .. } => Some(
            "start a node with `tidings up`, `tidings demo` or `tidings serve`, or pass another \
             --server URL",
        ),
        ClientError::TimedOut { .. } | ClientError::Lost { .. } => {
            Some("a change may have been applied: check before you retry")
        }
        ClientError::Refused(problem) => problem.help.as_deref().or_else(|| retry_help(problem)),
        ClientError::NotUnderstood { .. } => {
            Some("check that the server is a tidings node of the same version")
        }
    }
}

fn retry_help(problem: &Problem) -> Option<&'static str> {
    match problem.retry {
        RetryAdvice::Same => Some("nothing was changed; try again later"),
        RetryAdvice::AfterRefresh => {
            Some("nothing was changed; check the current state, then try again")
        }
        RetryAdvice::Unknown => Some("the change may have been applied: check before you retry"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(problem: Problem) -> CliError {
        ClientError::Refused(Box::new(problem)).into()
    }

    /// Scripts use the exit code, so an unknown outcome must not look like a plain failure.
    #[test]
    fn unknown_outcomes_have_their_own_exit_code() {
        let server = || "http://x".to_owned();
        let lost =
            CliError::from(ClientError::Lost { server: server(), reason: "reset".to_owned() });
        assert_eq!(lost.exit(), 4);
        let told = Problem { status: 503, retry: RetryAdvice::Same, ..Problem::default() };
        assert_eq!(refused(told).exit(), 1);
        let unknown = Problem { status: 504, ..Problem::default() };
        let unknown = refused(unknown);
        assert_eq!(unknown.exit(), 4);
        let stored = "lines 1 to 3".to_owned();
        let cause = Box::new(unknown);
        let partly = CliError::Partly { stored, is_any_stored: true, cause };
        assert_eq!(partly.exit(), 4);
    }

    #[test]
    fn errors_have_one_shape() {
        let problem = r#"{"title":"unknown topic","status":404,"detail":"topic x does not exist",
            "code":"T0102","retry":"after_refresh","help":"create it"}"#;
        let problem: Problem = serde_json::from_str(problem).unwrap();
        let told = refused(problem).render();
        assert_eq!(told, "error[T0102]: topic x does not exist\n  help: create it");
        assert_eq!(refused(Problem { status: 502, ..Problem::default() }).code(), "T0603");
    }
}
