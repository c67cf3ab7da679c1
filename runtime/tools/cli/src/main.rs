//! The `tidings` command: runs nodes and talks to them over HTTP.
//!
//! Results go to standard output, messages to standard error. Exit codes: 0 done, 1 failed, 2
//! usage, 3 not healthy, 4 timeout or outcome unknown, 78 bad configuration or data directory.

mod help;

mod command;

mod tips;

#[cfg(all(feature = "devtools", feature = "postgres"))]
#[cfg(test)]
mod command_lines_test;

use std::io::{self, Write};
use std::process::{self, ExitCode};

use clap::FromArgMatches;
use tidings::api::controls_terminal;
use tidings_command::context::Context;
use tidings_command::output::message;

use crate::command::{Tidings, definition};

fn main() -> ExitCode {
    let matches = definition().try_get_matches().unwrap_or_else(|error| {
        let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
        let words: Vec<_> = words.collect();
        let error = tips::with_tips(error, &definition(), &words);
        // clap quotes the words as they are.
        if error.use_stderr() && words.iter().any(|word| word.contains(controls_terminal)) {
            message(error.to_string().trim_end());
            process::exit(error.exit_code());
        }
        error.exit()
    });
    let parsed = Tidings::from_arg_matches(&matches);
    let Tidings { global, command } = parsed.unwrap_or_else(|error| error.exit());
    let done = Context::new(global).and_then(|context| command.run(&context));
    let Err(failure) = done else { return ExitCode::SUCCESS };
    let exit = failure.exit();
    if exit != 0 {
        // If standard error is closed, the exit code still tells.
        let _ = writeln!(io::stderr().lock(), "{}", failure.render());
    }
    ExitCode::from(exit)
}
