//! `tidings erase`: erases all data of some keys, and waits until the nodes have wiped it from their files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tidings::api::routes::{Erase, ListCells, ListErasures, ShowStatus};
use tidings::api::{
    BrokerCopyInfo, EraseInfo, EraseRequest, ErasedKind, ErasureList, ErasureQuery,
    PendingErasureInfo, UnknownKeyInfo, ranges_text,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, table};
use tidings_command::progress;
use tidings_config::text_file;
use tidings_types::erasure::{ERASURE_KEYS_MAX, UNKNOWN_KEY_PREFIX};
use tokio::time::sleep;

use crate::command::confirmation::{can_ask, confirm};
use crate::command::retries::Retries;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most topics or groups that are named. More topics or groups are only counted.
const NAMED_MAX: usize = 10;
/// The command that exports the erasures. Until the next backup, only an export keeps a restore from undoing the
/// erasure.
const EXPORT: &str = "tidings backup export DIR";

/// Erase a key's events, dead letters, replies, asks and state, such as a customer's
///
/// Once the command returns, the data can no longer be read. Each node then wipes the bytes from its files, by default
/// within an hour. Offsets do not change, and later events with these keys are handled normally. Older backups still
/// contain the data; run `tidings backup export` so that a restore leaves it out. Say where to erase with --topic or
/// --service; --topic '*' erases everywhere. The command covers all cells.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A key to erase; can be repeated
    #[arg(long = "key", value_name = "KEY", required_unless_present_any = ["keys_from", "pending"])]
    keys: Vec<String>,
    /// UTF-8 file with one key per line, which keeps the keys out of your shell history
    #[arg(long, value_name = "FILE")]
    keys_from: Option<PathBuf>,
    /// A topic or a pattern such as 'orders.*' or '*'; can be repeated [with only --service: the topics that it reads]
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<String>,
    /// A service or a pattern whose state is erased; can be repeated [with only --topic: the services that read it]
    #[arg(long = "service", value_name = "SERVICE")]
    groups: Vec<String>,
    /// Also erase events that a service has not handled yet; it will never receive them
    #[arg(long)]
    discard_unhandled: bool,
    /// Only count the data; this reads every event in the topics
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Wipe the files now, and wait until every node has finished
    #[arg(long)]
    wait: bool,
    /// Erase only in the cell you are connected to, even though other cells may hold the keys too
    #[arg(long)]
    this_cell: bool,
    /// Skip the confirmation prompt, which only appears in a terminal
    #[arg(short, long)]
    yes: bool,
    /// List erasures that are not yet wiped on every node
    #[arg(long, conflicts_with_all = ["keys", "keys_from", "topics", "groups", "discard_unhandled", "dry_run", "wait"])]
    pending: bool,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let client = &if args.this_cell { context.client()? } else { context.client_of_any_cell()? };
    let output = &context.output;
    if args.pending {
        return list_pending(client, output, args.this_cell).await;
    }
    let Args { mut keys, topics, groups, discard_unhandled, dry_run, wait: wipe_now, .. } = args;
    if let Some(path) = args.keys_from {
        let bytes = std::fs::read(&path).map_err(|error| error.to_string());
        let listed = bytes.and_then(|bytes| keys_in(&bytes));
        keys.extend(listed.map_err(|reason| CliError::File { path, reason })?);
    }
    keys.sort_unstable();
    keys.dedup();
    let request = EraseRequest {
        keys,
        topics: (!topics.is_empty()).then_some(topics),
        services: (!groups.is_empty()).then_some(groups),
        discard_unhandled,
        wipe_now,
        dry_run,
        this_cell: args.this_cell,
        ..EraseRequest::default()
    };
    if !dry_run && !args.yes && can_ask(output) {
        let preview = EraseRequest { dry_run: true, count_events: Some(false), ..request.clone() };
        output.hint(&describe(&erase(client, output, preview).await?));
        confirm(output, "Erase permanently?")?;
    }
    let erased = erase(client, output, request).await?;
    output.one(&erased, describe)?;
    warn_of_brokers(output, &erased.at_broker);
    erased.unknown_keys.iter().for_each(|reports| warn_of_unknown_keys(output, reports));
    if wipe_now {
        for cell in &erased.cells {
            await_wipe(client, output, ErasureQuery { id: Some(cell.id), cell: Some(cell.cell) })
                .await?;
        }
        if erased.cells.is_empty() {
            await_wipe(client, output, ErasureQuery { id: erased.id, cell: None }).await?;
        }
        output
            .hint("all nodes have wiped the bytes from their files; older backups still have them");
        output.next(&[EXPORT]);
    } else if let Some(time) = &erased.wipe_by {
        output.hint(&format!(
            "the nodes wipe the bytes from their files by {time}; older backups keep them"
        ));
        output.next(&["tidings erase --pending", EXPORT]);
    } else if !discard_unhandled
        && erased.found.iter().any(|it| it.kind == ErasedKind::UnhandledEvents)
    {
        output.hint(
            "the unhandled events would block the erasure, unless you add --discard-unhandled",
        );
    }
    Ok(())
}

/// Names the copies that the erasure does not reach, and says how to remove them.
fn warn_of_brokers(output: &Output, copies: &[BrokerCopyInfo]) {
    if copies.is_empty() {
        return;
    }
    let mut text = "a broker keeps its own copies of events, which are not erased:".to_owned();
    for BrokerCopyInfo { topic, url, remote, is_source, contents, kept_until } in copies {
        text += &match (contents, kept_until) {
            (Some(contents), Some(time)) => {
                format!("\n  {remote} at {url}, until {time}: {contents}")
            }
            (Some(contents), None) => {
                format!("\n  {remote} at {url}, with no known age limit: {contents}")
            }
            (None, _) => {
                let risk = if *is_source { "; events queued there can still arrive" } else { "" };
                format!("\n  {remote} at {url} (topic {topic}), until it is deleted there{risk}")
            }
        };
    }
    if copies.iter().any(|copy| copy.contents.is_some()) {
        text += "\nThe broker deletes the channels' messages after cell.retention. Do not delete them earlier.";
    }
    if copies.iter().any(|copy| copy.contents.is_none()) {
        text += "\nDelete the keys from its topics with the broker's own tools.";
    }
    if copies.iter().any(|copy| copy.is_source) {
        text += " Wait until `tidings bridge ls` shows no lag, and then repeat this command in each \
                 cluster or process that reads these places.";
    }
    output.warn(&text);
}

/// Names the reports that only a person can judge, and says how to remove them.
fn warn_of_unknown_keys(output: &Output, reports: &UnknownKeyInfo) {
    let UnknownKeyInfo { topic, count, first_offset } = reports;
    output.warn(&format!(
        "{topic} keeps {} with the bytes of messages whose key could not be read, and which may belong to these keys\n\
         Read them with `tidings tail {topic} --from {first_offset} --no-follow`. Each has a key that begins with \
         \"{UNKNOWN_KEY_PREFIX}\", by which you can erase it.",
        count_noun(*count, "event")
    ));
}

/// Reads one key from each line, and rejects a line that may not be the key that its author sees. The erasure of
/// another key would succeed and remove nothing.
fn keys_in(bytes: &[u8]) -> Result<Vec<String>, String> {
    let unmarked = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if serde_json::from_slice::<Vec<serde_json::Value>>(unmarked).is_ok() {
        return Err("it is a JSON array, but each line must be one key; `jq -r '.[]'` converts it"
            .to_owned());
    }
    let mut keys = Vec::new();
    // UTF-16 is not decoded: a list in UTF-8 that was appended to it would become other keys.
    for (number, line) in (1_u64..).zip(bytes.split(|&byte| byte == b'\n')) {
        let line = text_file::check_line(line, number).map_err(|error| error.to_string())?;
        // A byte order mark begins another file, even if `cat` has joined it to a last line without an end.
        for key in line.split(['\r', '\u{feff}']).filter(|key| !key.is_empty()) {
            if let Some(flaw) = flaw_of(key) {
                return Err(format!(
                    "line {number} {flaw}; correct it, or pass such a key with --key"
                ));
            }
            keys.push(key.to_owned());
        }
    }
    Ok(keys)
}

/// Why a line of a file is probably not meant as a key.
fn flaw_of(key: &str) -> Option<String> {
    if key != key.trim() {
        return Some("starts or ends with whitespace".to_owned());
    }
    if key.starts_with('"') && key.ends_with('"') {
        return Some("is quoted, as in a CSV file".to_owned());
    }
    let invisible = key.chars().find(|&character| {
        // A soft hyphen, zero-width and directional marks, and Unicode's line separators.
        character.is_control()
            || matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
    })?;
    Some(format!("has the invisible character U+{:04X}", u32::from(invisible)))
}

/// Erases any number of keys in parts. The result has the id of the last part, whose wipe includes the others.
async fn erase(
    client: &NodeClient,
    output: &Output,
    mut request: EraseRequest,
) -> Result<EraseInfo, ClientError> {
    let mut keys = std::mem::take(&mut request.keys).into_iter();
    let mut sum = EraseInfo::default();
    loop {
        let part = EraseRequest {
            keys: keys.by_ref().take(ERASURE_KEYS_MAX).collect(),
            ..request.clone()
        };
        let result = erase_part(client, output, part).await;
        if result.is_err() && sum.id.is_some() {
            output.warn(&format!(
                "stopped after {}; repeat the command for the rest",
                count_noun(sum.keys, "key")
            ));
        }
        sum.add(result?);
        if keys.len() == 0 {
            return Ok(sum);
        }
    }
}

/// Lists the pending erasures of the cluster, or of each cell.
async fn list_pending(
    client: &NodeClient,
    output: &Output,
    this_cell: bool,
) -> Result<(), CliError> {
    if this_cell || client.call(ShowStatus::request()).await?.cell.is_none() {
        let list = client.call(ListErasures::request(&ErasureQuery::default())).await?;
        return output.one(&list, pending_text);
    }
    let mut lists = BTreeMap::new();
    for cell in client.call(ListCells::request()).await?.cells {
        let query = ErasureQuery { id: None, cell: Some(cell.number) };
        lists.insert(cell.number, client.call(ListErasures::request(&query)).await?);
    }
    output.one(&lists, |lists| {
        let text = |(cell, list)| format!("cell {cell}:\n{}", pending_text(list));
        lists.iter().map(text).collect::<Vec<_>>().join("\n")
    })
}

/// Repeats the request until it has a result.
async fn erase_part(
    client: &NodeClient,
    output: &Output,
    mut request: EraseRequest,
) -> Result<EraseInfo, ClientError> {
    let mut bar = None;
    let mut retries = Retries::default();
    let result = loop {
        match retries.call(client, || Erase::request(&request)).await {
            Ok(EraseInfo { cursor: cursor @ Some(_), searched, .. }) => {
                bar.get_or_insert_with(|| progress::events(output, None)).set_position(searched);
                request.cursor = cursor;
            }
            result => break result,
        }
    };
    bar.iter().for_each(|bar| bar.finish_and_clear());
    if result.is_err() && retries.may_have_changed && !request.dry_run {
        output.warn("an interrupted attempt may have erased part of the data; repeat the command");
    }
    result
}

async fn await_wipe(
    client: &NodeClient,
    output: &Output,
    query: ErasureQuery,
) -> Result<(), ClientError> {
    let mut shown = String::new();
    loop {
        let list = Retries::after_contact().call(client, || ListErasures::request(&query)).await?;
        let Some(erasure) = list.erasures.first() else { return Ok(()) };
        let nodes = waiting_for(erasure, &list);
        if nodes != shown && !nodes.is_empty() {
            let cell = query.cell.map(|cell| format!(" in cell {cell}")).unwrap_or_default();
            output.hint(&format!("waiting for {nodes}{cell}; the wipe continues after Ctrl-C"));
            shown = nodes;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe(erased: &EraseInfo) -> String {
    let verb = if erased.dry_run { "would erase" } else { "erased" };
    let mut text =
        format!("{verb} {} in {}", count_noun(erased.keys, "key"), names(&erased.topics, "topic"));
    if !erased.services.is_empty() {
        text += &format!(", and in the state of {}", names(&erased.services, "service"));
    }
    if erased.cells.len() > 1 {
        let cells: Vec<_> = erased.cells.iter().map(|it| it.cell).collect();
        text += &format!(", in the cells {}", ranges_text(&cells));
    }
    if erased.events_counted && erased.found.is_empty() {
        return text + "\nnothing was found";
    }
    let uncounted =
        (!erased.events_counted).then(|| ["events", "-", "-", "all"].map(str::to_owned).to_vec());
    let or_dash = |name: &Option<String>| name.as_deref().unwrap_or("-").to_owned();
    let rows = erased.found.iter().map(|it| {
        vec![
            it.kind.as_str().replace('_', " "),
            or_dash(&it.topic),
            or_dash(&it.service),
            count(it.count),
        ]
    });
    format!(
        "{text}\n{}",
        table(&["KIND", "TOPIC", "SERVICE", "COUNT"], uncounted.into_iter().chain(rows))
    )
}

fn names(names: &[String], kind: &str) -> String {
    match names.len() {
        1..=NAMED_MAX => names.join(", "),
        n_names => count_noun(n_names as u64, kind),
    }
}

fn pending_text(list: &ErasureList) -> String {
    if list.erasures.is_empty() {
        return "no erasure is pending: all nodes have wiped their files".to_owned();
    }
    let rows = list.erasures.iter().map(|it| {
        vec![
            it.id.to_string(),
            count(it.keys),
            it.erased_at.clone(),
            it.wipe_by.clone(),
            waiting_for(it, list),
        ]
    });
    let text = table(&["ID", "KEYS", "ERASED", "WIPE BY", "WAITING FOR"], rows);
    if list.more == 0 { text } else { format!("{text}\nand {} more", count(list.more)) }
}

fn waiting_for(erasure: &PendingErasureInfo, list: &ErasureList) -> String {
    let describe = |node: &String| {
        if list.nodes_down.contains(node) {
            format!("{node} (down; start it, or remove it)")
        } else {
            node.clone()
        }
    };
    erasure.waiting_for.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_from_a_spreadsheet_gives_the_intended_keys() {
        for text in [
            "\u{feff}a\r\n\r\nb c\r\n",
            "\u{feff}a\r\n\u{feff}b c\r\n",
            "\u{feff}a\u{feff}b c",
            "a\rb c\r",
        ] {
            assert_eq!(keys_in(text.as_bytes()).unwrap(), ["a", "b c"], "{text:?}");
        }
    }

    #[test]
    fn a_line_that_would_erase_another_key_is_rejected_with_its_cause() {
        let cases: [(&[u8], &str); 9] = [
            (b"[\"a\", 7]\r\n", "it is a JSON array"),
            (b"a\nb \n", "line 2 starts or ends with whitespace"),
            (b"\xff\xfea\0\n\0", "line 1 is not UTF-8"),
            (b"a\0\n\0b\0", "line 1 is not UTF-8"),
            (b"a\n\xfe\xff\0b", "line 2 is not UTF-8"),
            (b"a\nJos\xe9\n", "line 2 is not UTF-8"),
            (b"\"a,b\"\n", "line 1 is quoted"),
            (b"7\tAda\n", "line 1 has the invisible character U+0009"),
            ("a\n7\u{200b}".as_bytes(), "line 2 has the invisible character U+200B"),
        ];
        for (bytes, cause) in cases {
            let error = keys_in(bytes).unwrap_err();
            assert!(error.starts_with(cause), "{error}");
        }
    }
}
