//! `tidings event reply`: waits for the reply to a stored request. `tidings publish --reply-from` prints its result in the same way.

use tidings::api::{EventRef, PublishedInfo, RequestOutcome};
use tidings_client::StoredRequest;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{shell_option, show_event_command};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Position of the request, such as orders@41
    #[arg(value_name = "TOPIC@OFFSET")]
    event: EventRef,
    /// ID of the request
    #[arg(long)]
    id: String,
    /// The service that was asked
    #[arg(long, value_name = "SERVICE")]
    from: String,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let Args { event: EventRef { topic, offset, .. }, id, from } = args;
    let request = StoredRequest { group: from, topic, offset, id };
    let answer = context.client()?.wait_for_reply(&request).await?;
    // Unlike a publish, this command does not know that the event is stored.
    if matches!(answer.outcome, Some(RequestOutcome::Unavailable | RequestOutcome::Other(_))) {
        let StoredRequest { group, topic, offset, id } = &request;
        return Err(CliError::Node {
            exit: 1,
            code: "T0640",
            what: format!(
                "the reply is unavailable: it is no longer kept, or {topic}@{offset} is not a request from this \
                 caller to {group} with this ID"
            ),
            help: format!(
                "`{}` shows whether the event is stored, and how it was handled",
                show_event_command(id)
            ),
        });
    }
    show(context, &request.group, &answer)
}

/// Prints the reply, or says what has become of the event.
pub(super) fn show(
    context: &Context,
    group: &str,
    published: &PublishedInfo,
) -> Result<(), CliError> {
    if let Some(reply) = &published.reply {
        return context.output.one(published, |_| reply.get().to_owned());
    }
    let id = published.id.as_deref().unwrap_or_default();
    let error = published.error.as_deref().unwrap_or_default();
    let inspect = format!("`{}` shows how it was handled", show_event_command(id));
    let (exit, why, help) = match published.outcome {
        Some(RequestOutcome::Pending) => {
            let event =
                EventRef::new(&published.topic, 0, published.result.offset.unwrap_or_default());
            let id = shell_option("--id", id);
            let help = format!("`tidings event reply {event} {id} --from {group}` waits again");
            match error {
                "" => (4, format!("{group} has not answered yet"), help),
                _ => (4, format!("waiting for its reply failed: {error}"), help),
            }
        }
        Some(RequestOutcome::NoReply) => {
            (1, format!("{group} settled it without a reply"), inspect)
        }
        Some(RequestOutcome::Expired) => {
            (1, format!("{group} took a ticket, which expired without a reply"), inspect)
        }
        Some(RequestOutcome::Cancelled) => (1, format!("it was cancelled in {group}"), inspect),
        Some(RequestOutcome::Failed) => (1, format!("it failed in {group}: {error}"), inspect),
        Some(RequestOutcome::DeadLetter) => (1, format!("{group} gave up on it: {error}"), inspect),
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
