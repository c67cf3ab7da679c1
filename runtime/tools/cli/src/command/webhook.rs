//! `tidings bridge webhook-secret`: makes the secret that a webhook shares with its receiver.

use base64::prelude::{BASE64_STANDARD, Engine};
use tidings_command::context::Context;
use tidings_command::error::CliError;

const SECRET_BYTES: usize = 32;

pub(crate) fn print_secret(context: &Context) -> Result<(), CliError> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes).expect("the operating system has random bytes");
    context.output.text(&format!("whsec_{}", BASE64_STANDARD.encode(bytes)))?;
    context.output.hint(
        "give it to the receiver, and set it as `secret` or in the `secret_file` of [webhook.NAME]",
    );
    Ok(())
}
