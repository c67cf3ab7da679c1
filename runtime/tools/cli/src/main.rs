//! The `tidings` command: runs nodes and talks to them over HTTP.
//!
//! Results go to standard output, messages to standard error. Exit codes: 0 done, 1 failed, 2
//! usage, 3 not healthy, 4 timeout or outcome unknown, 78 bad configuration or data directory.

mod command;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use tidings_command::context::{Context, Global};

use crate::command::Command;

const EXIT_CODES: &str = "\
Exit codes:
  0   ok
  1   failed
  2   bad usage
  3   the answer is no (status --until-healthy, node safe-to-stop)
  4   timeout, or the outcome is unknown
  78  the configuration or the data directory cannot be used";

/// Event-driven microservices as supervised actors on one durable log.
#[derive(Debug, Parser)]
#[command(name = "tidings", version, propagate_version = true, max_term_width = 100)]
#[command(after_help = EXIT_CODES)]
struct Tidings {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    let Tidings { global, command } = Tidings::parse();
    let done = Context::new(global).and_then(|context| command.run(&context));
    let Err(failure) = done else { return ExitCode::SUCCESS };
    let exit = failure.exit();
    if exit != 0 {
        // If standard error is closed, the exit code still tells.
        let _ = writeln!(io::stderr().lock(), "{}", failure.render());
    }
    ExitCode::from(exit)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::Tidings;

    /// Some mistakes in the arguments, such as two flags with one name, show only at run time. clap
    /// can check the whole tree.
    #[test]
    fn command_tree_is_sound() {
        Tidings::command().debug_assert();
    }

    /// The help separates a command's own flags from global ones, and lists the exit codes.
    #[test]
    fn help_sets_global_flags_apart_and_tells_the_exit_codes() {
        let help = Tidings::command().render_long_help().to_string();
        let (_, global) = help.split_once("\nGlobal options:").unwrap();
        for flag in ["--server", "--token-file", "--timeout", "--config", "--output", "--quiet"] {
            assert!(global.contains(flag), "{flag} is not in\n{global}");
        }
        for code in ["0", "1", "2", "3", "4", "78"] {
            assert!(help.contains(&format!("\n  {code} ")), "{code} is not in\n{help}");
        }
    }
}
