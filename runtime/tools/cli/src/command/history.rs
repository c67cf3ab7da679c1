//! `tidings state history` and `tidings state watch`: the changes of a key, past and live.

use std::time::Duration;

use serde_json::value::RawValue;
use tidings::api::routes::{ReadChanges, ShowPastState, WaitForUpdates};
use tidings::api::{
    ChangeInfo, ChangesQuery, CommandLine, KeyQuery, RetryAdvice, StateValueInfo, UpdateInfo,
    WatchQuery,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count};
use tidings_types::limits::STORE_PAGE_ITEMS_MAX;
use tidings_types::watch::WATCH_WAIT;
use tokio::time::sleep;

use crate::command::event_text::{excerpt, on_one_line};

#[derive(Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// The key
    key: String,
    /// Show the state that was committed together with this change
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["after", "before", "limit"])]
    at: Option<u64>,
    /// List the changes after this one, oldest first
    #[arg(long, value_name = "NUMBER")]
    after: Option<u64>,
    /// List only the changes before this one
    #[arg(long, value_name = "NUMBER")]
    before: Option<u64>,
    /// Maximum number of changes to list
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// The key
    key: String,
    /// Continue after this change number or position, instead of starting with the current state
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    /// Print only states, without the changes in the key's history
    #[arg(long)]
    only_state: bool,
    /// Exit after this many updates
    #[arg(short = 'n', long, value_name = "N")]
    number: Option<u64>,
}

const HEADER: [&str; 4] = ["NUMBER", "TIME", "VERSION", "CHANGE"];
/// The pause before a watch asks a cluster again that has not answered.
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(super) fn history_command(group: &str, key: &str) -> String {
    CommandLine::new("tidings state history").operand(group).operand(key).to_string()
}

pub(super) async fn list(
    client: &NodeClient,
    output: &Output,
    args: HistoryArgs,
) -> Result<(), CliError> {
    let HistoryArgs { group, key, at, after, before, limit } = args;
    if let Some(number) = at {
        let mut past = client
            .call(ShowPastState::request(&group, &number.to_string(), &KeyQuery { key }))
            .await?;
        past.state = past.state.map(state_on_one_line);
        return output.one(&past, |past| state_text(past.state.as_ref()).to_owned());
    }
    let limit = limit as usize;
    let mut query = ChangesQuery { key, after, before, reverse: after.is_none(), limit: None };
    let mut changes = Vec::new();
    let (history, has_more) = loop {
        query.limit = Some((limit - changes.len()).min(STORE_PAGE_ITEMS_MAX));
        let page = client.call(ReadChanges::request(&group, &query)).await?;
        changes.extend(page.changes.into_iter().map(change_on_one_line));
        let last = changes.last().map(|change| change.number);
        if query.reverse {
            query.before = last;
        } else {
            query.after = last;
        }
        if !page.more || changes.len() >= limit {
            break (page.history, page.more);
        }
    };
    output.list(&changes, &HEADER, cells)?;
    let watch =
        CommandLine::new("tidings state watch").operand(&group).operand(&query.key).to_string();
    let Some(history) = history else {
        output.hint("the key has no history; a handler adds to it with `append`");
        output.next(&[&watch]);
        return Ok(());
    };
    let trimmed = if history.first > 1 { ", and earlier ones were trimmed" } else { "" };
    output.hint(&format!(
        "the history has changes {} to {}{trimmed}",
        count(history.first),
        count(history.last)
    ));
    if has_more && let Some(last) = changes.last() {
        let flag = if query.reverse { "--before" } else { "--after" };
        output.hint(&format!(
            "there are more: raise --limit, or continue with {flag} {}",
            last.number
        ));
    }
    let past = CommandLine::new(format!("tidings state history --at {}", history.last));
    output.next(&[&past.operand(&group).operand(&query.key).to_string(), &watch]);
    Ok(())
}

/// Prints updates until the user stops it. Once the watch has begun, it outlasts any outage.
pub(super) async fn watch(
    client: &NodeClient,
    output: &Output,
    args: WatchArgs,
) -> Result<(), CliError> {
    let WatchArgs { group, key, after, only_state, number } = args;
    let mut query = WatchQuery { key, after, only_state };
    let mut n_left = number.unwrap_or(u64::MAX);
    if number.is_none() {
        output.hint("waiting for changes; press Ctrl-C to stop");
    }
    let mut has_begun = false;
    let mut is_cut_off = false;
    while n_left > 0 {
        let page = match client.call_held(WaitForUpdates::request(&group, &query), WATCH_WAIT).await
        {
            Ok(page) => page,
            Err(error) if has_begun && is_transient(&error) => {
                if !std::mem::replace(&mut is_cut_off, true) {
                    output.warn(&format!(
                        "{error}; the watch resumes when the cluster answers again"
                    ));
                }
                sleep(RETRY_AFTER).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        has_begun = true;
        is_cut_off = false;
        for mut update in page.updates.into_iter().take(n_left.try_into().unwrap_or(usize::MAX)) {
            update.state = update.state.map(state_on_one_line);
            update.change = update.change.map(change_on_one_line);
            output.one(&update, update_line)?;
            query.after = Some(update.position);
            n_left -= 1;
        }
    }
    Ok(())
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(problem) => {
            problem.retry != RetryAdvice::Never && (problem.status >= 500 || problem.status == 429)
        }
        ClientError::NotUnderstood { .. } => false,
        ClientError::Unreachable { .. }
        | ClientError::TimedOut { .. }
        | ClientError::Lost { .. } => true,
    }
}

fn state_on_one_line(state: StateValueInfo) -> StateValueInfo {
    StateValueInfo { value: state.value.as_deref().map(on_one_line), ..state }
}

fn change_on_one_line(change: ChangeInfo) -> ChangeInfo {
    ChangeInfo { value: change.value.as_deref().map(on_one_line), ..change }
}

fn json_text(value: Option<&RawValue>) -> &str {
    value.map_or("(not JSON)", RawValue::get)
}

fn state_text(state: Option<&StateValueInfo>) -> &str {
    state.map_or("(no state)", |state| json_text(state.value.as_deref()))
}

fn update_line(UpdateInfo { kind, number, state, change, .. }: &UpdateInfo) -> String {
    let text = change
        .as_ref()
        .map_or_else(|| state_text(state.as_ref()), |change| json_text(change.value.as_deref()));
    format!("{:<6}  {number}  {text}", kind.to_string())
}

fn cells(ChangeInfo { number, time, version, value, .. }: &ChangeInfo) -> Vec<String> {
    vec![
        number.to_string(),
        time.clone(),
        version.to_string(),
        excerpt(json_text(value.as_deref())),
    ]
}
