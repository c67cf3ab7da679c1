//! `tidings event cancel`: cancel an event or a key in one service, or a scheduled event.

use tidings::api::routes::{CancelEvents, CancelScheduled, ShowEvent};
use tidings::api::{
    CancelQuery, CancellationOutcome, CancellationRequest, CancelledInfo, EventRef, IdQuery,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count_noun, shell_option, show_event_command};
use tidings_types::name::TopicName;

const OUTBOX_BEHIND: &str = "\nan outbox is behind, and its rows were not cancelled; repeat this once `tidings bridge ls` shows that it has caught up";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Event ID; with --service, TOPIC@OFFSET also works
    #[arg(required_unless_present = "key")]
    id: Option<String>,
    /// Service to cancel the event in; omit for a scheduled event
    #[arg(long)]
    service: Option<String>,
    /// Cancel all events with this key that the service has not settled
    #[arg(long, conflicts_with = "id", requires = "service")]
    key: Option<String>,
    /// Settle events with steps immediately, skipping their compensation
    #[arg(long, requires = "service")]
    force: bool,
    /// Look only in this topic; the same ID can occur in other topics
    #[arg(long)]
    topic: Option<String>,
    /// A scheduled event's `source` header, if several sources used this ID in the topic; '' for none
    #[arg(long, conflicts_with = "service")]
    source: Option<String>,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    let Args { id, service, key, force, topic, source } = args;
    let id = id.unwrap_or_default();
    let Some(service) = service else {
        return cancel_scheduled(context, &server, &id, &CancelQuery { topic, source }).await;
    };
    let (request, shown) = match key {
        Some(key) => {
            let shown = format!("tidings event show {}", shell_option("--key", &key));
            (CancellationRequest { topic, key: Some(key), ..CancellationRequest::default() }, shown)
        }
        None => (request_for(&server, &id, topic).await?, show_event_command(&id)),
    };
    let request = CancellationRequest { force: force.then_some(true), ..request };
    let done = server.call(CancelEvents::request(&service, &request)).await?;
    output.one(&done, |done| describe(&service, done, request.key.is_some()))?;
    output.next(&[&shown]);
    Ok(())
}

async fn cancel_scheduled(
    context: &Context,
    server: &NodeClient,
    id: &str,
    query: &CancelQuery,
) -> Result<(), CliError> {
    let output = &context.output;
    let result = server.call(CancelScheduled::request(id, query)).await;
    if matches!(&result, Err(ClientError::Refused(problem)) if problem.status == 404) {
        output
            .hint("to cancel an event that is already published, name its service with --service");
    }
    output.one(&result?, |done| {
        let behind = if done.is_outbox_behind { OUTBOX_BEHIND } else { "" };
        format!("{} cancelled{behind}", count_noun(done.cancelled, "event"))
    })?;
    output.next(&["tidings event scheduled"]);
    Ok(())
}

/// The request for one event. With a topic, the text is always an id, because an id can look like a position.
async fn request_for(
    server: &NodeClient,
    id: &str,
    topic: Option<String>,
) -> Result<CancellationRequest, CliError> {
    let empty = CancellationRequest::default();
    if topic.is_some() {
        return Ok(CancellationRequest { topic, id: Some(id.to_owned()), ..empty });
    }
    if let Ok(EventRef { topic, partition: 0, offset }) = id.parse()
        && TopicName::new(&topic).is_ok()
    {
        return Ok(CancellationRequest { topic: Some(topic), offset: Some(offset), ..empty });
    }
    let found =
        server.call(ShowEvent::request(id, &IdQuery { topic: None, related: None })).await?;
    Ok(CancellationRequest { topic: Some(found.topic), id: Some(id.to_owned()), ..empty })
}

fn describe(service: &str, done: &CancelledInfo, is_key: bool) -> String {
    let mut text = match done.cancelled {
        0 if done.outcome == CancellationOutcome::OutboxBehind => {
            format!("nothing was cancelled in {service}")
        }
        0 if done.refused > 0 => format!("nothing was cancelled in {service}"),
        0 if is_key => {
            format!("nothing was cancelled: {service} has no such event left for this key")
        }
        0 => format!("too late: {service} has already settled the event"),
        n_events => format!("{} cancelled in {service}", count_noun(n_events, "event")),
    };
    if done.outcome == CancellationOutcome::Cancelling {
        text.push_str("\nan event with steps stays cancelling until its handler has compensated; --force skips the compensation");
    }
    if done.may_continue > 0 {
        let jobs = count_noun(done.may_continue, "job");
        text.push_str(&format!("\n{jobs} may run to the end: steps after a failed step count as a compensation, and only --force stops them"));
    }
    if done.was_running {
        text.push_str("\na handler was running, and may have done part of its work");
    }
    if done.refused > 0 {
        let refused = count_noun(done.refused, "event");
        text.push_str(&format!("\n{refused} not cancelled: the handler is not cancellable, or an ask cannot reach its request"));
    }
    if done.in_other_cells > 0 {
        let requests = count_noun(done.in_other_cells, "request");
        text.push_str(&format!(
            "\nthat includes {requests} sent to other cells; cancel those by their own keys"
        ));
    }
    if done.is_outbox_behind {
        text.push_str(OUTBOX_BEHIND);
    }
    text
}
