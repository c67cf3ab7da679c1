//! `tidings state`: read, list, set and remove the state of the keys of a stateful service.

use std::io;

use clap::Subcommand;
use serde_json::value::RawValue;
use tidings::api::routes::{ListStates, ListTimers, RemoveState, SetState, ShowState};
use tidings::api::{
    AskInfo, CommandLine, EventRef, KeyHistoryInfo, KeyPageQuery, KeyQuery, KeyStateInfo, MapInfo,
    NewState, ReadStateQuery, StateEditInfo, TimerInfo, printable, shell_option,
    show_event_command,
};
use tidings_client::NodeClient;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun, table};
use tidings_config::text_file;
use tidings_types::workflow::is_reserved;

use crate::command::event_text::{excerpt, on_one_line};
use crate::command::{answers, entries, history};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a key's state, timers, maps and open asks
    Get {
        #[command(flatten)]
        key: Key,
        /// First wait up to 3 s for the service to settle this event
        #[arg(long, value_name = "TOPIC@OFFSET")]
        after: Option<EventRef>,
    },
    /// List keys with their states, or timers
    Ls(ListArgs),
    /// List the entries in one of a key's maps
    Entries(entries::Args),
    /// List the changes in a key's history, newest first, or show its state at one of them
    History(history::HistoryArgs),
    /// Print a key's state, and then its changes as they happen
    Watch(history::WatchArgs),
    /// List a finished ask's requests and their answers
    Answers(answers::Args),
    /// Replace a key's state, keeping its timers, maps and history
    #[command(disable_version_flag = true)]
    Set {
        #[command(flatten)]
        key: Key,
        /// The new state, or - to read it from standard input
        json: String,
        /// Version of the state's type [default: the stored version, or else 1]
        #[arg(long, value_name = "N")]
        version: Option<u32>,
    },
    /// Remove a key's state, timers, maps and history, keeping its asks
    Rm {
        #[command(flatten)]
        key: Key,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Key {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// The key
    key: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// Only keys that start with this text
    #[arg(long)]
    prefix: Option<String>,
    /// List pending timers, soonest first
    #[arg(long)]
    timers: bool,
    /// Maximum number of keys or timers to list
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue a previous listing from this cursor
    #[arg(long, allow_hyphen_values = true)]
    cursor: Option<String>,
    /// List only the cell you are connected to, not all cells
    #[arg(long)]
    this_cell: bool,
}

const KEY_HEADER: [&str; 7] = ["KEY", "VERSION", "BYTES", "TIMERS", "ENTRIES", "ASKS", "STATE"];
const MAP_HEADER: [&str; 3] = ["MAP", "ENTRIES", "BYTES"];
const ASK_HEADER: [&str; 6] = ["ASK", "TYPE", "ANSWERED", "WAITS-FOR", "DEADLINE", "CAUSE"];
const TIMER_HEADER: [&str; 3] = ["DUE-AT", "TIMER", "KEY"];
/// The most items that a node puts on a page.
const PAGE_ITEMS_MAX: usize = 1_000;

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    // Any cell answers for a key.
    let client = match command {
        Command::Ls(ListArgs { this_cell: true, .. }) | Command::Answers(_) => context.client()?,
        _ => context.client_of_any_cell()?,
    };
    let output = &context.output;
    match command {
        Command::Get { key, after } => {
            let after = after.map(|event| event.to_string());
            let query = ReadStateQuery { key: key.key, after, cluster: None, with_asks: true };
            let found =
                with_state_on_one_line(client.call(ShowState::request(&key.group, &query)).await?);
            output.one(&found, show)?;
            suggest(output, &key.group, &found);
        }
        Command::Ls(args) => list(&client, output, &args).await?,
        Command::Entries(args) => entries::run(&client, output, args).await?,
        Command::History(args) => history::list(&client, output, args).await?,
        Command::Watch(args) => history::watch(&client, output, args).await?,
        Command::Answers(args) => answers::run(&client, output, &args).await?,
        Command::Set { key, json, version } => {
            let query = KeyQuery { key: key.key.clone() };
            let state = read_state(json)?;
            let state_is_null = state.get() == "null";
            let body = NewState { state: Some(state), state_is_null, version };
            let done = client.call(SetState::request(&key.group, &query, &body)).await?;
            output.one(&done, |StateEditInfo { key, version, existed }| {
                let how = if *existed { "replaced" } else { "created" };
                let version = version.unwrap_or_default();
                format!("state of {} {how}, with version {version}", printable(key))
            })?;
            if version.is_none() {
                output.hint("a service with a higher VERSION passes this state to its `upgrade`; if the state is already in the new format, set it again with --version");
            }
            output.next(&[&get_command(&key.group, &key.key)]);
        }
        Command::Rm { key } => {
            let done =
                client.call(RemoveState::request(&key.group, &KeyQuery { key: key.key })).await?;
            output.one(&done, |done| {
                format!("state, timers, maps and history of {} removed", printable(&done.key))
            })?;
            output.next(&[&format!("tidings state ls {}", key.group)]);
        }
    }
    Ok(())
}

/// Suggests a key's workflow runs, its history, the entries of its first map, and the chain of its oldest ask.
fn suggest(output: &Output, group: &str, info: &KeyStateInfo) {
    let entries = own_maps(info).next().map(|map| {
        let command = CommandLine::new("tidings state entries").operand(group);
        command.operand(&info.key).operand(&map.name).to_string()
    });
    let chain = info.asks.first().map(|ask| show_event_command(&ask.caused_by));
    let runs = has_runs(info)
        .then(|| format!("tidings workflow ls {group} {}", shell_option("--key", &info.key)));
    let changes = info.history.map(|_| history::history_command(group, &info.key));
    let commands: Vec<_> =
        runs.iter().chain(&changes).chain(&entries).chain(&chain).map(String::as_str).collect();
    if !commands.is_empty() {
        output.next(&commands);
    }
}

pub(super) fn get_command(group: &str, key: &str) -> String {
    CommandLine::new("tidings state get").operand(group).operand(key).to_string()
}

fn read_state(argument: String) -> Result<Box<RawValue>, CliError> {
    let failed = |error: io::Error| CliError::File {
        path: "standard input".into(),
        reason: error.to_string(),
    };
    let json =
        if argument == "-" { text_file::read_from(io::stdin()).map_err(failed)? } else { argument };
    RawValue::from_string(json).map_err(|error| CliError::Usage {
        what: format!("the state is not JSON: {error}"),
        help: r#"quote it for the shell, as in '{"cents":950}'; nothing was changed"#,
    })
}

/// Asks for pages until it has `limit` items or the list ends.
async fn list(client: &NodeClient, output: &Output, args: &ListArgs) -> Result<(), CliError> {
    let group = &args.group;
    let noun = if args.timers { "timers" } else { "keys" };
    let prefix = args.prefix.clone().unwrap_or_default();
    let mut keys = Vec::new();
    let mut timers = Vec::new();
    let mut cursor = Some(args.cursor.clone().unwrap_or_default());
    while let (Some(from), n_left @ 1..) =
        (&cursor, (args.limit as usize).saturating_sub(keys.len() + timers.len()))
    {
        let limit = Some(n_left.min(PAGE_ITEMS_MAX));
        let query = KeyPageQuery {
            prefix: prefix.clone(),
            cursor: from.clone(),
            limit,
            with_asks: !args.timers,
            this_cell: args.this_cell,
        };
        cursor = if args.timers {
            let page = client.call(ListTimers::request(group, &query)).await?;
            timers.extend(page.timers);
            page.cursor
        } else {
            let page = client.call(ListStates::request(group, &query)).await?;
            keys.extend(page.keys.into_iter().map(with_state_on_one_line));
            page.cursor
        };
    }
    if args.timers {
        output.list(&timers, &TIMER_HEADER, timer_cells)?
    } else {
        output.list(&keys, &KEY_HEADER, key_cells)?
    }
    if let Some(cursor) = cursor {
        output.hint(&format!("there are more: raise --limit, or add --cursor {cursor}"));
    }
    match keys.first().map(|it| &it.key).or_else(|| timers.first().map(|it| &it.key)) {
        Some(key) => output.next(&[&get_command(group, key)]),
        None => output.hint(&format!("no {noun}")),
    }
    Ok(())
}

fn with_state_on_one_line(info: KeyStateInfo) -> KeyStateInfo {
    KeyStateInfo { state: info.state.as_deref().map(on_one_line), ..info }
}

fn state_text(info: &KeyStateInfo) -> String {
    match (&info.state_base64, info.version) {
        (Some(base64), _) => format!("not JSON; in base64: {base64}"),
        (None, Some(_)) => info.state.as_deref().map_or("null", RawValue::get).to_owned(),
        (None, None) => "(no state)".to_owned(),
    }
}

fn show(info: &KeyStateInfo) -> String {
    let mut text = printable(&state_text(info));
    if let Some(version) = info.version {
        text.push_str(&format!("\nversion {version}, {}", count_noun(info.bytes, "byte")));
    }
    if let Some(KeyHistoryInfo { first, last }) = info.history {
        text.push_str(&format!("\nits history has changes {} to {}", count(first), count(last)));
    }
    if has_runs(info) {
        text.push_str("\nalso stores workflow runs; `--output json` lists their maps and timers");
    }
    let mut add_table = |header: &[&str], rows: Vec<Vec<String>>| {
        if !rows.is_empty() {
            text.push_str(&format!("\n\n{}", table(header, rows.into_iter())));
        }
    };
    add_table(&TIMER_HEADER, own_timers(info).map(timer_cells).collect());
    add_table(&MAP_HEADER, own_maps(info).map(map_cells).collect());
    add_table(&ASK_HEADER, info.asks.iter().map(ask_cells).collect());
    text
}

fn has_runs(info: &KeyStateInfo) -> bool {
    info.maps.iter().any(|map| is_reserved(&map.name))
}

/// The maps that handlers have written, without those of workflows.
fn own_maps(info: &KeyStateInfo) -> impl Iterator<Item = &MapInfo> {
    info.maps.iter().filter(|map| !is_reserved(&map.name))
}

fn own_timers(info: &KeyStateInfo) -> impl Iterator<Item = &TimerInfo> {
    info.timers.iter().filter(|timer| !timer.name.as_deref().is_some_and(is_reserved))
}

fn key_cells(info: &KeyStateInfo) -> Vec<String> {
    let version = info.version.map_or_else(|| "-".to_owned(), |version| version.to_string());
    vec![
        info.key.clone(),
        version,
        count(info.bytes),
        own_timers(info).count().to_string(),
        count(own_maps(info).map(|map| map.entries).sum()),
        info.asks.len().to_string(),
        excerpt(&state_text(info)),
    ]
}

fn map_cells(MapInfo { name, entries, bytes }: &MapInfo) -> Vec<String> {
    vec![name.clone(), count(*entries), count(*bytes)]
}

fn ask_cells(ask: &AskInfo) -> Vec<String> {
    vec![
        ask.id.to_string(),
        ask.request_type.clone(),
        format!("{} of {}", count(ask.answered.into()), count(ask.requests.into())),
        ask.waits_for.join(", "),
        if ask.has_ended { "passed; answers come late".to_owned() } else { ask.deadline.clone() },
        ask.caused_by.clone(),
    ]
}

fn timer_cells(TimerInfo { key, name, due_at, state }: &TimerInfo) -> Vec<String> {
    let due_at = match state {
        Some(state) => format!("{due_at} ({state})"),
        None => due_at.clone(),
    };
    vec![due_at, name.clone().unwrap_or_else(|| "(expiry)".to_owned()), key.clone()]
}
