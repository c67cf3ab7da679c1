//! `/v1/dead` and `/v1/groups/{group}/dead`: list, edit, redrive and discard dead letters.

use std::num::NonZeroU32;

use axum::extract::{Request, State};
use serde::Deserialize;
use serde_json::value::RawValue;
use tidings_admin::{
    BulkAction, BulkCursor, BulkStep, DeadLetterFilter, DeadLetterPage, DeadLetterSelection,
};
use tidings_api::{DeadLetterInfo, DeadLetterList, DiscardInfo, RedriveInfo};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::EventPosition;

use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::limits::BODY_BYTES_MAX;
use crate::limits::{DEAD_LETTERS_MAX, PAGE_BYTES_MAX};
use crate::page::append;
use crate::params::{PathParams, QueryParams, group, null_as_default, position, topic};
use crate::payload::{payload, present};
use crate::problem::Problem;
use crate::time_spec::TimeSpec;

/// Query parameters that filter dead letters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DeadLetterQuery {
    group: Option<String>,
    topic: Option<TopicName>,
    #[serde(rename = "type")]
    kind: Option<String>,
    reason: Option<String>,
    error: Option<String>,
    since: Option<TimeSpec>,
    until: Option<TimeSpec>,
    /// Continues after this dead letter: TOPIC@OFFSET.
    after: Option<String>,
    limit: Option<usize>,
}

/// `GET /v1/dead`: dead letters of all groups, or of one group.
pub(crate) async fn list(
    State(api): State<Api>,
    QueryParams(query): QueryParams<DeadLetterQuery>,
) -> ApiResult {
    let name = query.group.clone().map(group).transpose()?;
    list_page(&api, name, query).await
}

/// `GET /v1/groups/{group}/dead`.
pub(crate) async fn list_of(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<DeadLetterQuery>,
) -> ApiResult {
    let name = group(name)?;
    if query.group.is_some() {
        return Err(Problem::new(
            error_codes::BAD_QUERY,
            "`group` is not allowed here: the path names the group",
        ));
    }
    list_page(&api, Some(name), query).await
}

async fn list_page(api: &Api, name: Option<GroupName>, query: DeadLetterQuery) -> ApiResult {
    let DeadLetterQuery { topic, kind, reason, error: text, since, until, after, limit, .. } =
        query;
    let after = after.as_deref().map(parse_after).transpose()?;
    if after.is_some() && name.is_none() {
        return Err(Problem::new(
            error_codes::BAD_QUERY,
            "`after` needs a group, because each group has its own dead letters",
        ));
    }
    let filter = DeadLetterFilter {
        topic,
        kind,
        reason,
        error: text,
        since_ms: since.map(|since| since.past_ms(api.handle().wall_ms())),
        until_ms: until.map(|until| until.past_ms(api.handle().wall_ms())),
    };
    let n_max = limit.unwrap_or(DEAD_LETTERS_MAX).clamp(1, DEAD_LETTERS_MAX);
    let list = bounded(api.admin().find_dead_letters(name.as_ref(), filter, after, n_max).await?);
    ok(&DeadLetterList { next: list.next.filter(|_| name.is_some()), ..list })
}

fn parse_after(text: &str) -> Result<(TopicName, EventPosition), Problem> {
    let bad = || Problem::new(error_codes::BAD_QUERY, "`after` must be TOPIC@OFFSET");
    let (name, at) = text.split_once('@').ok_or_else(bad)?;
    Ok((topic(name.to_owned())?, position(at)?))
}

/// Cuts the page to the size of one response. It always keeps the first dead letter.
fn bounded(page: DeadLetterPage) -> DeadLetterList {
    let DeadLetterPage { mut dead_letters, n_more, has_uncounted, mut next } = page;
    let mut bytes = Vec::new();
    let fits = |dead_letter: &&DeadLetterInfo| {
        let has_room = bytes.len() < PAGE_BYTES_MAX;
        append(&mut bytes, dead_letter);
        has_room
    };
    let n_shown = dead_letters.iter().take_while(fits).count();
    let n_cut = dead_letters.split_off(n_shown).len();
    if 0 < n_cut {
        next = dead_letters.last().map(|last| (last.topic.clone(), last.event.position()));
    }
    let next = next.map(|(topic, position)| format!("{topic}@{position}"));
    DeadLetterList { dead_letters, more: n_more + n_cut, has_uncounted, next }
}

/// `GET /v1/groups/{group}/dead/{topic}/{offset}`.
pub(crate) async fn show(
    State(api): State<Api>,
    PathParams((name, of, at)): PathParams<(String, String, String)>,
) -> ApiResult {
    let (name, of, at) = (group(name)?, topic(of)?, position(&at)?);
    ok(&api.admin().dead_letter(&name, &of, at).await?)
}

/// The replacement payload for a dead letter.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    /// JSON `null` is a valid payload.
    #[serde(default, deserialize_with = "present")]
    data: Option<Box<RawValue>>,
    data_base64: Option<String>,
}

impl Edit {
    fn payload(&self) -> Result<Vec<u8>, Problem> {
        Ok(payload(self.data.as_deref(), self.data_base64.as_deref())?.into_owned())
    }
}

/// Replaces the payload of a dead letter.
pub(crate) async fn edit(
    State(api): State<Api>,
    PathParams((name, of, at)): PathParams<(String, String, String)>,
    request: Request,
) -> ApiResult {
    let (name, of, at) = (group(name)?, topic(of)?, position(&at)?);
    let payload = api.read_json_up_to::<Edit>(request, BODY_BYTES_MAX).await?.payload()?;
    ok(&api.admin().edit_dead_letter(&name, &of, at, &payload).await?)
}

/// The position of an event.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EventRef {
    topic: TopicName,
    #[serde(default, deserialize_with = "null_as_default")]
    partition: u32,
    offset: u64,
}

pub(crate) fn event_positions(events: Vec<EventRef>) -> Vec<(TopicName, EventPosition)> {
    events
        .into_iter()
        .map(|event| (event.topic, EventPosition::new(event.partition, event.offset)))
        .collect()
}

/// Selects dead letters by conditions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeadLetterConditions {
    topic: Option<TopicName>,
    #[serde(rename = "type")]
    kind: Option<String>,
    reason: Option<String>,
    error: Option<String>,
    since: Option<TimeSpec>,
    until: Option<TimeSpec>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SelectionRequest {
    #[serde(default, deserialize_with = "null_as_default")]
    events: Vec<EventRef>,
    #[serde(default, deserialize_with = "null_as_default")]
    all: bool,
    #[serde(rename = "where")]
    conditions: Option<DeadLetterConditions>,
    #[serde(default, deserialize_with = "null_as_default")]
    dry_run: bool,
    /// The `cursor` of the previous response.
    cursor: Option<String>,
    /// The most dead letters for this request.
    limit: Option<NonZeroU32>,
}

/// Delivers dead letters to their group again.
pub(crate) async fn redrive(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (step, dry_run) = run_step(&api, BulkAction::Redrive, name, request).await?;
    let cursor = step.next.as_ref().map(BulkCursor::to_string);
    ok(&RedriveInfo { redriven: step.n_done, dry_run, cursor })
}

/// Deletes dead letters permanently.
pub(crate) async fn discard(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (step, dry_run) = run_step(&api, BulkAction::Discard, name, request).await?;
    let cursor = step.next.as_ref().map(BulkCursor::to_string);
    ok(&DiscardInfo { discarded: step.n_done, dry_run, cursor })
}

/// Does one step of a redrive or discard, and says whether it was a dry run.
async fn run_step(
    api: &Api,
    action: BulkAction,
    name: String,
    request: Request,
) -> Result<(BulkStep, bool), Problem> {
    let name = group(name)?;
    let request: SelectionRequest = api.read_json(request).await?;
    let cursor = request.cursor.as_deref().map(parse_cursor).transpose()?;
    let n_max = request.limit.map_or(u32::MAX, NonZeroU32::get);
    let now_ms = cursor.map_or_else(|| api.handle().wall_ms(), |cursor| cursor.began_ms);
    let (selection, dry_run) = parse_selection(request, |time| time.past_ms(now_ms))?;
    let action = if dry_run { BulkAction::Count } else { action };
    Ok((api.admin().bulk_step(action, &name, selection, cursor, n_max).await?, dry_run))
}

fn parse_cursor(text: &str) -> Result<BulkCursor, Problem> {
    let detail = "`cursor` must be the `cursor` of the previous response";
    BulkCursor::parse(text).ok_or_else(|| Problem::new(error_codes::WRONG_SHAPE, detail))
}

/// The selection of a redrive or discard: by event, by condition, or all.
fn parse_selection(
    request: SelectionRequest,
    at_ms: impl Fn(TimeSpec) -> u64,
) -> Result<(DeadLetterSelection, bool), Problem> {
    let SelectionRequest { events, all, conditions, dry_run, .. } = request;
    let selection = match (events.is_empty(), all, conditions) {
        (true, true, None) => DeadLetterSelection::All,
        (false, false, None) => DeadLetterSelection::These(event_positions(events)),
        (true, false, Some(conditions)) => DeadLetterSelection::Where(DeadLetterFilter {
            topic: conditions.topic,
            kind: conditions.kind,
            reason: conditions.reason,
            error: conditions.error,
            since_ms: conditions.since.map(&at_ms),
            until_ms: conditions.until.map(&at_ms),
        }),
        _ => {
            return Err(wrong_shape(
                r#"{"all": true}, {"events": [{"topic", "offset"}]} or {"where": {"topic", "type", "reason", "error", "since", "until"}}"#,
            ));
        }
    };
    // Empty conditions match everything, which is probably not intended.
    if selection == DeadLetterSelection::Where(DeadLetterFilter::default()) {
        return Err(wrong_shape(r#""where" with one condition at least, or {"all": true}"#));
    }
    Ok((selection, dry_run))
}

/// Error for a body with none, or several, of the fields that exclude each other.
pub(crate) fn wrong_shape(one_of: &str) -> Problem {
    Problem::new(error_codes::WRONG_SHAPE, format!("send {one_of}, one of them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(body: &str) -> Result<(DeadLetterSelection, bool), Problem> {
        parse_selection(serde_json::from_str(body).unwrap(), |_| 7)
    }

    /// An empty list or condition must not select everything: that takes an explicit `all`.
    #[test]
    fn a_redrive_names_what_it_means() {
        assert!(matches!(asked(r#"{"all":true}"#), Ok((DeadLetterSelection::All, false))));
        let one = asked(r#"{"events":[{"topic":"users","offset":7}],"dry_run":true}"#);
        assert!(
            matches!(one, Ok((DeadLetterSelection::These(dead_letters), true)) if dead_letters.len() == 1)
        );
        let fits = asked(r#"{"where":{"reason":"fatal","since":"10m"}}"#);
        let expected = DeadLetterFilter {
            reason: Some("fatal".to_owned()),
            since_ms: Some(7),
            ..DeadLetterFilter::default()
        };
        assert_eq!(fits.ok(), Some((DeadLetterSelection::Where(expected), false)));
        for bad in [
            "{}",
            r#"{"all":false}"#,
            r#"{"events":[]}"#,
            r#"{"where":{}}"#,
            r#"{"all":true,"events":[{"topic":"users","offset":7}]}"#,
            r#"{"all":true,"where":{"reason":"fatal"}}"#,
        ] {
            let status = asked(bad).err().map(|problem| problem.status().as_u16());
            assert_eq!(status, Some(422), "{bad}");
        }
    }

    #[test]
    fn an_edit_has_one_payload() {
        let edit = |body: &str| serde_json::from_str::<Edit>(body).unwrap().payload();
        assert_eq!(edit(r#"{"data":{"a": 1}}"#).unwrap(), br#"{"a": 1}"#);
        assert_eq!(edit(r#"{"data":null}"#).unwrap(), b"null");
        assert_eq!(edit(r#"{"data_base64":"AAE="}"#).unwrap(), [0, 1]);
        for bad in [
            "{}",
            r#"{"data":1e400}"#,
            r#"{"data":1,"data_base64":"AA=="}"#,
            r#"{"data_base64":"?"}"#,
        ] {
            assert_eq!(edit(bad).unwrap_err().status().as_u16(), 422, "{bad}");
        }
    }
}
