//! `tidings state entries`: lists the entries in a map of a key.

use serde_json::value::RawValue;
use tidings::api::routes::ReadEntries;
use tidings::api::{EntriesRequest, EntryInfo, shell_option};
use tidings_client::NodeClient;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count};
use tidings_types::limits::STORE_PAGE_ITEMS_MAX;

use crate::command::event_text::{excerpt, on_one_line};
use crate::command::state::get_command;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// The key
    key: String,
    /// Name of the map
    map: String,
    /// Only names that start with this text
    #[arg(long)]
    prefix: Option<String>,
    /// Start at this name (inclusive)
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    from: Option<String>,
    /// Stop before this name (exclusive)
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    to: Option<String>,
    /// List in descending order
    #[arg(long)]
    reverse: bool,
    /// Maximum number of entries to list
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

const HEADER: [&str; 3] = ["NAME", "VERSION", "VALUE"];

pub(super) async fn run(client: &NodeClient, output: &Output, args: Args) -> Result<(), CliError> {
    let Args { group, key, map, prefix, from, to, reverse, limit } = args;
    let limit = limit as usize;
    let mut request =
        EntriesRequest { key, map, prefix, from, to, reverse, ..EntriesRequest::default() };
    let mut entries = Vec::new();
    // One entry beyond the limit tells where the list goes on.
    let n_all = loop {
        request.limit = Some((limit + 1 - entries.len()).min(STORE_PAGE_ITEMS_MAX));
        let page = client.call(ReadEntries::request(&group, &request)).await?;
        let last = page.entries.last().map(|entry| entry.name.clone());
        entries.extend(
            page.entries
                .into_iter()
                .map(|it| EntryInfo { value: it.value.as_deref().map(on_one_line), ..it }),
        );
        match last.filter(|_| page.more && entries.len() <= limit) {
            Some(last) if reverse => request.to = Some(last),
            Some(last) => request.from = Some(last + "\0"),
            None => break page.count,
        }
    };
    let next = entries.drain(limit.min(entries.len())..).next();
    output.list(&entries, &HEADER, cells)?;
    if let Some((last, next)) = entries.last().zip(next) {
        let (flag, name) = if reverse { ("--to", &last.name) } else { ("--from", &next.name) };
        let option = shell_option(flag, name);
        output.hint(&format!(
            "the map has {} entries: raise --limit, or continue with {option}",
            count(n_all)
        ));
    } else if entries.is_empty() {
        output.hint(if n_all > 0 {
            "no entry has a matching name"
        } else {
            "the key has no map with this name"
        });
    }
    output.next(&[&get_command(&group, &request.key)]);
    Ok(())
}

fn cells(EntryInfo { name, version, value }: &EntryInfo) -> Vec<String> {
    vec![
        name.clone(),
        version.to_string(),
        excerpt(value.as_deref().map_or("(not JSON)", RawValue::get)),
    ]
}
