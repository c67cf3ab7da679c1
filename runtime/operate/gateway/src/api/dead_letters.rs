//! `/v1/dead` and `/v1/services/{service}/dead`: list, edit, redrive and discard dead letters.

use std::borrow::Cow;
use std::num::NonZeroU32;

use tidings_admin::{
    BulkAction, BulkCursor, BulkStep, DeadLetterFilter, DeadLetterPage, DeadLetterSelection,
};
use tidings_api::error_codes::{self, ErrorCode};
use tidings_api::routes::{
    Discard, EditDeadLetter, ListDeadLetters, ListServiceDeadLetters, Redrive, ShowDeadLetter,
};
use tidings_api::{
    DeadLetterConditions, DeadLetterInfo, DeadLetterList, DeadLetterQuery, DiscardInfo, EventRef,
    HasBody, NewPayload, RedriveInfo, SelectionRequest,
};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::EventPosition;

use crate::api::{Api, ApiResult, Call, Incoming, ok, ok_cleared, ok_for};
use crate::consumer::wrong;
use crate::identity::Identity;
use crate::limits::BODY_BYTES_MAX;
use crate::limits::{DEAD_LETTERS_MAX, PAGE_BYTES_MAX};
use crate::page::append;
use crate::params::{field, group, position, topic};
use crate::payload::{payload, value_or_null};
use crate::problem::Problem;
use crate::time_spec::TimeSpec;

pub(crate) async fn list(api: Api, call: Call<ListDeadLetters>) -> ApiResult<DeadLetterList> {
    let name = call.query.service.clone().map(group).transpose()?;
    list_page(&api, &call.request.identity(), name, call.query).await
}

pub(crate) async fn list_of(
    api: Api,
    call: Call<ListServiceDeadLetters>,
) -> ApiResult<DeadLetterList> {
    let name = group(call.path.service)?;
    if call.query.service.is_some() {
        return Err(Problem::new(
            error_codes::BAD_QUERY,
            "`service` is not allowed here: the path names the service",
        ));
    }
    list_page(&api, &call.request.identity(), Some(name), call.query).await
}

async fn list_page(
    api: &Api,
    identity: &Identity,
    name: Option<GroupName>,
    query: DeadLetterQuery,
) -> ApiResult<DeadLetterList> {
    let DeadLetterQuery { topic, kind, reason, error, since, until, after, limit, .. } = query;
    // Otherwise a caller could guess a hidden text piece by piece.
    if error.is_some() && !identity.can_read_group(name.as_ref().map_or("", GroupName::as_str)) {
        let needed = "the role reader or admin, or a service of the credential, because it searches error texts";
        return Err(identity.refusal(needed));
    }
    let after = after.as_deref().map(parse_after).transpose()?;
    if after.is_some() && name.is_none() {
        return Err(Problem::new(
            error_codes::BAD_QUERY,
            "`after` needs a service, because each service has its own dead letters",
        ));
    }
    let conditions = DeadLetterConditions { topic, kind, reason, error, since, until };
    let now_ms = api.handle().wall_ms();
    let filter = parse_filter(conditions, error_codes::BAD_QUERY, |time| time.past_ms(now_ms))?;
    let n_max = limit.unwrap_or(DEAD_LETTERS_MAX).clamp(1, DEAD_LETTERS_MAX);
    let list =
        bounded(api.admin().dead_letters().search(name.as_ref(), filter, after, n_max).await?);
    ok_for(identity, DeadLetterList { next: list.next.filter(|_| name.is_some()), ..list })
}

fn parse_filter(
    DeadLetterConditions { topic, kind, reason, error, since, until }: DeadLetterConditions,
    code: &'static ErrorCode,
    at_ms: impl Fn(TimeSpec) -> u64,
) -> Result<DeadLetterFilter, Problem> {
    let time = |name, text| field(code, name, text).map(|time: Option<_>| time.map(&at_ms));
    let since_ms = time("since", since)?;
    let until_ms = time("until", until)?;
    let topic = field(code, "topic", topic)?;
    Ok(DeadLetterFilter { topic, kind, reason, error, since_ms, until_ms })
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
        let has_capacity = bytes.len() < PAGE_BYTES_MAX;
        append(&mut bytes, dead_letter);
        has_capacity
    };
    let n_shown = dead_letters.iter().take_while(fits).count();
    let n_cut = dead_letters.split_off(n_shown).len();
    if n_cut > 0 {
        next = dead_letters.last().map(|last| (last.topic.clone(), last.event.position()));
    }
    let next = next.map(|(topic, position)| format!("{topic}@{position}"));
    DeadLetterList { dead_letters, more: n_more + n_cut, has_uncounted, next }
}

pub(crate) async fn show(api: Api, call: Call<ShowDeadLetter>) -> ApiResult<DeadLetterInfo> {
    let name = group(call.path.service)?;
    let of = topic(call.path.topic)?;
    let at = position(&call.path.offset)?;
    ok_for(&call.request.identity(), api.admin().dead_letters().get(&name, &of, at).await?)
}

pub(crate) async fn edit(api: Api, call: Call<EditDeadLetter>) -> ApiResult<DeadLetterInfo> {
    let name = group(call.path.service)?;
    let of = topic(call.path.topic)?;
    let at = position(&call.path.offset)?;
    // A group keeps its dead letters when its credential loses their topic.
    let clearance = call.request.identity().clear_topic(&of)?;
    let new = api.read_json_up_to(call.request, BODY_BYTES_MAX).await?;
    let payload = edited_payload(&new)?;
    ok_cleared(
        clearance,
        &api.admin().dead_letters().edit(&name, &of, at, &payload, new.steps).await?,
    )
}

/// Unlike a publish, an edit overwrites data, so its payload has no default.
fn edited_payload(new: &NewPayload) -> Result<Cow<'_, [u8]>, Problem> {
    let data = value_or_null("data", new.data.as_deref(), new.data_is_null)?;
    if data.is_none() && new.data_base64.is_none() {
        return Err(wrong("the new payload is missing; send data, data_base64 or data_is_null"));
    }
    payload(data, new.data_base64.as_deref())
}

pub(crate) fn event_positions(
    events: &[EventRef],
) -> Result<Vec<(TopicName, EventPosition)>, Problem> {
    let topic = |event: &EventRef| field(error_codes::WRONG_SHAPE, "topic", &*event.topic);
    events.iter().map(|event| Ok((topic(event)?, event.position()))).collect()
}

pub(crate) async fn redrive(api: Api, call: Call<Redrive>) -> ApiResult<RedriveInfo> {
    let (step, dry_run) =
        run_step(&api, BulkAction::Redrive, call.path.service, call.request).await?;
    let cursor = step.next.as_ref().map(BulkCursor::to_string);
    ok(&RedriveInfo { redriven: step.n_done, dry_run, cursor })
}

pub(crate) async fn discard(api: Api, call: Call<Discard>) -> ApiResult<DiscardInfo> {
    let (step, dry_run) =
        run_step(&api, BulkAction::Discard, call.path.service, call.request).await?;
    let cursor = step.next.as_ref().map(BulkCursor::to_string);
    ok(&DiscardInfo { discarded: step.n_done, dry_run, cursor })
}

/// Does one step of a redrive or discard, and says whether it was a dry run.
async fn run_step(
    api: &Api,
    action: BulkAction,
    name: String,
    request: Incoming<impl HasBody<SelectionRequest>>,
) -> Result<(BulkStep, bool), Problem> {
    let name = group(name)?;
    let request: SelectionRequest = api.read_json(request).await?;
    let cursor = request.cursor.as_deref().map(parse_cursor).transpose()?;
    let n_max = request.limit.map_or(u32::MAX, NonZeroU32::get);
    let now_ms = cursor.map_or_else(|| api.handle().wall_ms(), |cursor| cursor.began_ms);
    let (selection, dry_run) = parse_selection(request, |time| time.past_ms(now_ms))?;
    let action = if dry_run { BulkAction::Count } else { action };
    Ok((
        api.admin().dead_letters().bulk_step(action, &name, selection, cursor, n_max).await?,
        dry_run,
    ))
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
        (false, false, None) => DeadLetterSelection::These(event_positions(&events)?),
        (true, false, Some(conditions)) => {
            DeadLetterSelection::Where(parse_filter(conditions, error_codes::WRONG_SHAPE, at_ms)?)
        }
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
    Problem::new(error_codes::WRONG_SHAPE, format!("send exactly one of these: {one_of}"))
}

#[cfg(test)]
mod tests {
    use tidings_api::DeadLetterReason;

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
            reason: Some(DeadLetterReason::Fatal),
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
        let edit = |body: &str| {
            let new: NewPayload = serde_json::from_str(body).unwrap();
            edited_payload(&new).map(Vec::from)
        };
        assert_eq!(edit(r#"{"data":{"a": 1}}"#).unwrap(), br#"{"a": 1}"#);
        assert_eq!(edit(r#"{"data_is_null":true}"#).unwrap(), b"null");
        assert_eq!(edit(r#"{"data_base64":"AAE="}"#).unwrap(), [0, 1]);
        for bad in [
            "{}",
            r#"{"data":null}"#,
            r#"{"data":1e400}"#,
            r#"{"data":1,"data_base64":"AA=="}"#,
            r#"{"data_base64":"?"}"#,
        ] {
            assert_eq!(edit(bad).unwrap_err().status().as_u16(), 422, "{bad}");
        }
    }
}
