//! Asks a person before a command destroys data.

use std::io::{self, IsTerminal};

use tidings_command::error::CliError;
use tidings_command::output::Output;

/// Whether there is a person who can answer a question. A script is never asked.
pub(super) fn can_ask(output: &Output) -> bool {
    output.is_for_people() && io::stdin().is_terminal()
}

/// Asks the user a question.
///
/// # Errors
/// Unless the answer is yes.
pub(super) fn confirm(output: &Output, question: &str) -> Result<(), CliError> {
    output.hint(&format!("{question} [y/N]"));
    // Input that cannot be read is no confirmation.
    let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    let what = "not confirmed; nothing was changed".to_owned();
    Err(CliError::Usage { what, help: "answer y, or add --yes" })
}
