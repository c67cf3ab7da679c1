//! `tidings webhook`: makes the secret that a webhook shares with its receiver.

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Subcommand;
use tidings_command::context::Context;
use tidings_command::error::CliError;

const SECRET_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Command {
    /// Print a new secret for the signatures of a webhook
    Secret,
}

pub(crate) fn run(context: &Context, Command::Secret: Command) -> Result<(), CliError> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes).expect("the operating system has random bytes");
    context.output.text(&format!("whsec_{}", BASE64_STANDARD.encode(bytes)))?;
    context.output.hint(
        "give it to the receiver, and set it as `secret` or in the `secret_file` of [webhook.NAME]",
    );
    Ok(())
}
