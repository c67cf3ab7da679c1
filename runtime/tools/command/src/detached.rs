//! `tidings detached` and `attached`: become a program that outlives its parent, or ends with it.
//!
//! Only the launcher starts them.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

#[cfg(target_os = "linux")]
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::error::CliError;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(last = true, required = true)]
    program: Vec<String>,
}

/// Returns only if the program cannot be started.
pub fn run(args: Args) -> Result<(), CliError> {
    // A session of its own has no terminal, so closing a terminal cannot end the program.
    become_program(args, rustix::process::setsid().map(drop))
}

/// As [`run`], for a program that must not outlive its parent.
pub fn run_attached(args: Args) -> Result<(), CliError> {
    #[cfg(target_os = "linux")]
    let is_attached = set_parent_process_death_signal(Some(Signal::KILL));
    // macOS has no such signal. There, the program outlives a parent that gets SIGKILL.
    #[cfg(not(target_os = "linux"))]
    let is_attached = Ok(());
    become_program(args, is_attached)
}

fn become_program(args: Args, is_prepared: rustix::io::Result<()>) -> Result<(), CliError> {
    let (program, arguments) = args.program.split_first().expect("clap requires a program");
    let error = match is_prepared {
        Ok(()) => Command::new(program).args(arguments).exec(),
        Err(error) => error.into(),
    };
    Err(CliError::File { path: PathBuf::from(program), reason: error.to_string() })
}
