//! `tidings detached` and `attached`: become a program that outlives its parent, or ends with it.
//!
//! Only the launcher starts them.

use std::io;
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
    become_program(args, rustix::process::setsid().map(drop).map_err(Into::into))
}

/// As [`run`], for a program that must not outlive its parent.
pub fn run_attached(args: Args) -> Result<(), CliError> {
    #[cfg(target_os = "linux")]
    let is_attached = set_parent_process_death_signal(Some(Signal::KILL)).map_err(Into::into);
    #[cfg(not(target_os = "linux"))]
    let is_attached = kill_after(std::os::unix::process::parent_id(), std::process::id());
    become_program(args, is_attached)
}

/// Starts a watcher that kills a process once its parent has ended. macOS has no signal for that.
#[cfg(any(test, not(target_os = "linux")))]
fn kill_after(parent: u32, process: u32) -> io::Result<()> {
    use std::process::Stdio;

    // The shell ends at once, so that the watcher is no child of the program.
    let script =
        r#"(while kill -0 "$2"; do kill -0 "$1" || { kill -KILL "$2"; break; }; sleep 1; done) &"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, "sh", &parent.to_string(), &process.to_string()]);
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().map(drop)
}

fn become_program(args: Args, is_prepared: io::Result<()>) -> Result<(), CliError> {
    let (program, arguments) = args.program.split_first().expect("clap requires a program");
    let error = match is_prepared {
        Ok(()) => Command::new(program).args(arguments).exec(),
        Err(error) => error,
    };
    Err(CliError::File { path: PathBuf::from(program), reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn the_watcher_kills_a_program_after_its_parent() {
        let [mut parent, mut program] =
            [(); 2].map(|()| Command::new("sleep").arg("60").spawn().unwrap());
        kill_after(parent.id(), program.id()).unwrap();
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert_eq!(program.wait().unwrap().signal(), Some(9));
    }
}
