//! `tidings event`: the commands for single events, above all the delivery history and the chain of an event.

use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;
use tidings::api::routes::{ShowChain, ShowEvent, ShowEventAt};
use tidings::api::{
    AttemptInfo, AttemptOutcome, ChainInfo, ChainQuery, DeliveryHistoryInfo, DeliveryState,
    DuplicateInfo, EventRef, HistoryQuery, IdQuery, ServiceDeliveryInfo, StepInfo, StepState,
    printable, time_text,
};
use tidings_client::ClientError;
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, show_event_command};
use tidings_types::name::TopicName;

use crate::command::answers::FirstAnswers;
use crate::command::event_text::{self, duration, excerpt, status_line};
use crate::command::workflow_text::run_command;
use crate::command::{event_tree, reply, scheduled};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show how each service handled an event, and the event chain of an event or key
    Show(Args),
    /// Wait for the reply to a request that is already stored
    Reply(reply::Args),
    #[command(flatten)]
    Scheduled(scheduled::Command),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Event ID, or TOPIC@OFFSET unless the topic is stored on a broker
    #[arg(required_unless_present = "key")]
    id: Option<String>,
    /// Look only in this topic; the same ID can occur in other topics
    #[arg(long)]
    topic: Option<String>,
    /// Show the chains of the newest events with this key, in all topics
    #[arg(long, conflicts_with_all = ["id", "topic"])]
    key: Option<String>,
}

#[derive(Serialize)]
struct Found {
    #[serde(flatten)]
    history: DeliveryHistoryInfo,
    chain: ChainInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    answers: Option<FirstAnswers>,
}

impl Found {
    /// Adds the chain, and the answers if the event stands for some.
    async fn complete(
        server: &NodeClient,
        history: DeliveryHistoryInfo,
        query: &ChainQuery,
    ) -> Result<Self, CliError> {
        let answers = FirstAnswers::of(server, &history.topic, &history.event).await;
        Ok(Self { history, chain: server.call(ShowChain::request(query)).await?, answers })
    }
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    match command {
        Command::Show(args) => look_up(context, args).await,
        Command::Reply(args) => reply::run(context, args).await,
        Command::Scheduled(command) => scheduled::run(context, command).await,
    }
}

async fn look_up(context: &Context, args: Args) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    if let Some(key) = args.key {
        let query = ChainQuery { key: Some(key.clone()), ..ChainQuery::default() };
        let chain = server.call(ShowChain::request(&query)).await?;
        output.one(&chain, |chain| {
            if chain.events.is_empty() && chain.gaps.is_empty() {
                format!("no retained event has the key {}", printable(&key))
            } else {
                event_tree::chain(chain, None)
            }
        })?;
        suggest(output, &chain, None);
        return Ok(());
    }
    let found = find(&server, &args.id.unwrap_or_default(), args.topic).await?;
    output.one(&found, show)?;
    let Found { history, chain, .. } = &found;
    let place = format!("{}@{}", history.topic, history.event.position());
    match history.services.iter().find(|group| group.state == DeliveryState::Dead) {
        Some(ServiceDeliveryInfo { service: group, .. }) => {
            output.next(&[&format!("tidings dead show {group} {place}")])
        }
        None => {
            let starter = history.services.iter().find(|it| it.run_status.is_some());
            match starter.zip(history.event.key.as_deref()) {
                Some((it, key)) => {
                    output.next(&[&run_command("show", &it.service, key, &history.event.id)])
                }
                None => suggest(output, chain, Some(&history.event.id)),
            }
        }
    }
    Ok(())
}

/// Suggests the first event of the chain that a group has not settled, or else its last event.
fn suggest(output: &Output, chain: &ChainInfo, shown_id: Option<&str>) {
    let mut others = chain.events.iter().filter(|event| Some(event.id.as_str()) != shown_id);
    let open = others
        .clone()
        .find(|event| event.services.iter().any(|it| it.state != DeliveryState::Settled));
    match open.or_else(|| others.next_back()) {
        Some(event) => output.next(&[&show_event_command(&event.id)]),
        None => output.next(&["tidings service ls"]),
    }
}

/// Asks for a position first, because that needs no search. An id can look like a position, too.
async fn find(server: &NodeClient, id: &str, only: Option<String>) -> Result<Found, CliError> {
    if let Ok(EventRef { topic, partition: 0, offset }) = id.parse()
        && only.is_none()
        && TopicName::new(&topic).is_ok()
    {
        let query = HistoryQuery { related: None };
        match server.call(ShowEventAt::request(&topic, &offset.to_string(), &query)).await {
            Err(ClientError::Refused(problem)) if problem.status == 404 => {}
            history => {
                let history = history?;
                let topic = Some(topic);
                let offset = Some(offset);
                let query = ChainQuery { topic, offset, ..ChainQuery::default() };
                return Found::complete(server, history, &query).await;
            }
        }
    }
    let query = IdQuery { topic: only, related: None };
    let history = server.call(ShowEvent::request(id, &query)).await?;
    let query = ChainQuery { id: Some(id.to_owned()), topic: query.topic, ..ChainQuery::default() };
    Found::complete(server, history, &query).await
}

fn show(Found { history, chain, answers }: &Found) -> String {
    let mut text = event_text::event(&history.topic, &history.event);
    for (name, value) in &history.event.headers {
        text.push_str(&format!("\n  {name}: {value}"));
    }
    if let Some(publisher) = &history.published_by {
        text.push_str(&format!("\npublished by {publisher}"));
    }
    if history.services.is_empty() {
        text.push_str("\nno service subscribes to this topic");
    }
    for group in &history.services {
        text.push_str(&format!("\n{}", status_line(group)));
        // After a restart, the attempts are no longer known.
        if let Some(error) = group.error.as_ref().filter(|_| group.attempt_history.is_empty()) {
            text.push_str(&format!("\n  {}", printable(error)));
        }
        for attempt in &group.attempt_history {
            text.push_str(&format!("\n  {}", tell(attempt)));
        }
        for step in &group.steps {
            text.push_str(&format!("\n  {}", step_line(step)));
        }
        for DuplicateInfo { topic, id } in &group.duplicates {
            text.push_str(&format!(
                "\n  duplicate: {id} was emitted to {topic} again, and not stored"
            ));
        }
    }
    if !history.note.is_empty() {
        text.push_str(&format!("\n({})", history.note));
    }
    if let Some(answers) = answers {
        text.push_str(&format!("\n\n{}", answers.text()));
    }
    let goes_on = chain.events.iter().any(|event| {
        let has_ticket = event.request.as_ref().is_some_and(|it| it.ticket_expires_at.is_some());
        has_ticket || !event.pending_timers.is_empty()
    });
    if chain.events.len() > 1 || goes_on || !chain.gaps.is_empty() {
        let shown = (history.topic.as_str(), history.event.id.as_str());
        text.push_str(&format!("\n\n{}", event_tree::chain(chain, Some(shown))));
    }
    text
}

fn step_line(step: &StepInfo) -> String {
    let at = time_text(step.started_ms);
    let time = duration(Duration::from_millis(step.duration_ms));
    let end = match (&step.error, &step.result) {
        _ if step.state == StepState::Running => "started".to_owned(),
        _ if step.state == StepState::Cancelled => "cancelled".to_owned(),
        (Some(error), _) if step.state == StepState::Retrying => {
            format!("retrying: {}", excerpt(error))
        }
        (Some(error), _) => format!("failed in {time}: {}", excerpt(error)),
        (None, Some(result)) => format!("done in {time}: {}", excerpt(result.get())),
        (None, None) => match step.omitted_bytes {
            Some(n_bytes) => format!("done in {time}: {n_bytes} bytes, not shown"),
            None => format!("done in {time}"),
        },
    };
    printable(&format!("{at}  step {}  {end}", step.name))
}

pub(crate) fn tell(attempt: &AttemptInfo) -> String {
    let AttemptInfo { at, attempt: number, node, worker, duration_us, outcome, message } = attempt;
    let message =
        message.as_ref().map(|message| format!(": {}", printable(message))).unwrap_or_default();
    let time = match outcome {
        AttemptOutcome::Ignored => String::new(),
        _ => format!(" in {}", duration(Duration::from_micros(*duration_us))),
    };
    format!("{at}  attempt {number}  {node} worker {worker}  {outcome}{time}{message}")
}
