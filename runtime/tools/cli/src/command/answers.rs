//! `tidings state answers`: lists the requests of an ask with their outcomes.
//!
//! The event with the answers has none of them in its payload. So the commands that show an event or a dead letter print
//! the first ones with it.

use std::ops::Range;

use serde::Serialize;
use serde_json::value::RawValue;
use tidings::api::routes::ReadAnswers;
use tidings::api::{AnswerInfo, AnswerPage, AnswerPageQuery, EventInfo, printable};
use tidings_client::{ClientError, NodeClient};
use tidings_command::error::CliError;
use tidings_command::output::{Output, table};
use tidings_types::ask::{EndedAsk, is_answers_type};
use tidings_types::name::TIMER_TOPIC_PREFIX;

use crate::command::event_text::{excerpt, on_one_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service that sent the ask
    #[arg(value_name = "SERVICE")]
    group: String,
    /// ID of the ask, from the `ask` field of its answers event
    ask: u64,
    /// List late answers instead; pass the start and end from their event's `late` field
    #[arg(long, value_name = "START..END", value_parser = parse_range)]
    late: Option<Range<u32>>,
    /// Skip this many answers
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u32,
    /// Maximum number of answers to list
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

/// The first answers of an event, or the reason why they cannot be shown.
#[derive(Debug, Serialize)]
pub(super) struct FirstAnswers {
    #[serde(flatten)]
    page: Option<AnswerPage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The command that lists all of them.
    #[serde(skip)]
    command: String,
}

const HEADER: [&str; 7] = ["INDEX", "SERVICE", "TYPE", "KEY", "REQUEST", "OUTCOME", "ANSWER"];
/// The answers that are printed with their event.
const FIRST_ANSWERS_MAX: u32 = 20;

pub(super) async fn run(client: &NodeClient, output: &Output, args: &Args) -> Result<(), CliError> {
    let page = read(client, args).await?;
    output.one(&page, page_text)?;
    if let Some(next) = page.next {
        output.hint(&format!("there are more: raise --limit, or add --skip {next}"));
    }
    Ok(())
}

impl FirstAnswers {
    /// Reads them for an event of a topic. `None` unless the event stands for answers, and its payload is visible.
    pub(super) async fn of(client: &NodeClient, topic: &str, event: &EventInfo) -> Option<Self> {
        let group = topic.strip_prefix(TIMER_TOPIC_PREFIX)?.strip_prefix('.')?.to_owned();
        let data = event.data.as_ref().filter(|_| is_answers_type(&event.kind))?;
        let EndedAsk { ask, late, .. } = serde_json::from_str(data.get()).ok()?;
        let flag = late.as_ref().map(|late| format!(" --late {late:?}")).unwrap_or_default();
        let command = format!("tidings state answers {group} {ask}{flag}");
        let args = Args { group, ask, late, skip: 0, limit: FIRST_ANSWERS_MAX };
        let (page, error) = match read(client, &args).await {
            Ok(page) => (Some(page), None),
            Err(ClientError::Refused(problem)) if problem.status == 404 => {
                (None, Some("they are kept only until their event is handled".to_owned()))
            }
            Err(error) => (None, Some(error.to_string())),
        };
        Some(Self { page, error, command })
    }

    /// A paragraph for people.
    pub(super) fn text(&self) -> String {
        match &self.page {
            Some(page @ AnswerPage { next: Some(next), .. }) => {
                format!("{}\nmore answers: {} --skip {next}", page_text(page), self.command)
            }
            Some(page) => page_text(page),
            None => format!(
                "the answers cannot be shown: {}",
                self.error.as_deref().unwrap_or_default()
            ),
        }
    }
}

/// Asks for pages until it has `limit` answers or the list ends, and joins them.
async fn read(client: &NodeClient, args: &Args) -> Result<AnswerPage, ClientError> {
    let Args { group, ask, late, skip, limit } = args;
    let ask = ask.to_string();
    let (late_from, late_to) = late.as_ref().map(|late| (late.start, late.end)).unzip();
    let end = skip.saturating_add(*limit);
    let mut all = AnswerPage { context: None, items: Vec::new(), next: Some(*skip) };
    while let Some(from) = all.next.filter(|&from| from < end) {
        let query = AnswerPageQuery { from, late_from, late_to };
        let page = client.call(ReadAnswers::request(group, &ask, &query)).await?;
        all.context = all.context.or_else(|| page.context.as_deref().map(on_one_line));
        all.items.extend(page.items.into_iter().map(|item| AnswerInfo {
            data: item.data.as_deref().map(on_one_line),
            reply: item.reply.as_deref().map(on_one_line),
            ..item
        }));
        all.next = page.next;
    }
    if all.items.len() > *limit as usize {
        all.items.truncate(*limit as usize);
        all.next = Some(end);
    }
    Ok(all)
}

fn page_text(page: &AnswerPage) -> String {
    let context = page.context.as_ref().map(|it| format!("context: {}\n", printable(it.get())));
    context.unwrap_or_default() + &table(&HEADER, page.items.iter().map(cells))
}

fn cells(item: &AnswerInfo) -> Vec<String> {
    let cell = |text: Option<&str>| excerpt(text.unwrap_or("-"));
    vec![
        item.index.to_string(),
        cell(item.service.as_deref()),
        cell(item.kind.as_deref()),
        cell(item.key.as_deref()),
        cell(item.data.as_deref().map(RawValue::get)),
        item.outcome.to_string(),
        cell(item.reply.as_deref().map(RawValue::get).or(item.error.as_deref())),
    ]
}

fn parse_range(text: &str) -> Result<Range<u32>, String> {
    let range =
        text.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.ok_or_else(|| "expected two numbers, such as 0..3".to_owned())
}
