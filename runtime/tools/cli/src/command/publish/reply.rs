//! `tidings publish --reply-from`: prints the reply, or says what has become of the event.

use std::time::Duration;

use tidings::api::{PublishQuery, PublishedInfo, RequestOutcome};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::shell_quote;
use tidings_types::seam::millis;

/// A node refuses a longer wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The node ends the wait before the command's own timeout, so that the user learns that the event is stored.
pub(super) fn query(context: &Context, group: &str) -> Result<PublishQuery, CliError> {
    let wait = (context.load()?.config.client.timeout / 4 * 3).min(WAIT_MAX);
    Ok(PublishQuery { reply_from: Some(group.to_owned()), wait_ms: Some(millis(wait)) })
}

pub(super) fn show(
    context: &Context,
    group: &str,
    published: &PublishedInfo,
) -> Result<(), CliError> {
    if let Some(reply) = &published.reply {
        return context.output.one(published, |_| reply.get().to_owned());
    }
    let id = shell_quote(published.id.as_deref().unwrap_or_default());
    let error = published.error.as_deref().unwrap_or_default();
    let inspect = format!("`tidings event {id}` shows how it was handled");
    let (exit, why, help) = match published.outcome {
        Some(RequestOutcome::Pending) => {
            let help = format!("to wait again, repeat the command with `--id {id}`");
            (4, format!("{group} has not answered yet"), help)
        }
        Some(RequestOutcome::NoReply) => {
            (1, format!("{group} has settled it without a reply"), inspect)
        }
        Some(RequestOutcome::DeadLetter) => {
            (1, format!("{group} has given it up: {error}"), inspect)
        }
        _ if error.is_empty() => (1, "its reply is unavailable".to_owned(), inspect),
        _ => (1, error.to_owned(), inspect),
    };
    Err(CliError::Node {
        exit,
        code: "T0640",
        what: format!("the event is stored, but {why}"),
        help,
    })
}
