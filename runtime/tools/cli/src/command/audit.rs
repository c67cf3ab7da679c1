//! `tidings credential audit`: lists the newest changes by operators.

use std::collections::BTreeSet;

use tidings::api::routes::ReadEvents;
use tidings::api::{AuditRecord, PageQuery, printable};
use tidings_client::ClientError;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_types::name::AUDIT_TOPIC;

const HEADER: [&str; 6] = ["TIME", "BY", "ACTION", "TARGET", "RESULT", "ARGUMENTS"];
const PAGE_EVENTS: usize = 500;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only changes made with this credential
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Show this many changes
    #[arg(short, long, value_name = "N", default_value_t = 50)]
    number: usize,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let client = context.client()?;
    let mut changes = Vec::new();
    let mut seen = BTreeSet::new();
    let mut before = Some(u64::MAX);
    while changes.len() < args.number && before.is_some() {
        let query = PageQuery { before, limit: Some(PAGE_EVENTS), ..PageQuery::default() };
        let page = match client.call(ReadEvents::request(AUDIT_TOPIC, &query)).await {
            // The first change creates the topic.
            Err(ClientError::Refused(problem))
                if problem.status == 404 && !problem.code.is_empty() =>
            {
                break;
            }
            page => page?,
        };
        before = page.events.last().map(|event| event.offset);
        let payloads = page.events.iter().filter_map(|event| event.data.as_deref());
        let records = payloads.filter_map(|it| serde_json::from_str::<AuditRecord>(it.get()).ok());
        // The newest record of a request comes first, and has its status.
        let wanted = records.filter(|it| args.by.as_deref().is_none_or(|by| by == it.operator()));
        changes.extend(wanted.filter(|record| seen.insert(record.request.clone())));
    }
    changes.truncate(args.number);
    changes.reverse();
    context.output.list(&changes, &HEADER, cells)?;
    if !changes.is_empty() {
        context.output.next(&[&format!("tidings tail {AUDIT_TOPIC}")]);
    }
    Ok(())
}

fn cells(record: &AuditRecord) -> Vec<String> {
    let result = match record.status {
        Some(200..300) => "done".to_owned(),
        None | Some(500 | 504) => "unknown".to_owned(),
        Some(status) => format!("failed ({status})"),
    };
    let arguments: Vec<_> =
        record.arguments.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let AuditRecord { time, action, target, .. } = record;
    let cells = [time, record.operator(), action, target, &result, &arguments.join(" ")];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { printable(cell) }).into()
}
