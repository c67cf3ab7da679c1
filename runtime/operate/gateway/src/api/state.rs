//! `/v1/services/{service}/state`: read, list, set and remove the state of keys, or reset all of it.
//!
//! A reader can also wait until a group has settled its event, and a handler can ask when its event was stored.
//!
//! A key is a query parameter, because clients and proxies take `.` and `..` out of a path, even if they are escaped.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use tidings_actors::cluster::OldReader;
use tidings_admin::{AwaitedEvent, StateQuery};
use tidings_api::error_codes;
use tidings_api::routes::{
    ListStates, ListTimers, RemoveState, ReportOldReader, ResetState, SetState, ShowState,
    ShowStoredTime, WaitUntilSettled,
};
use tidings_api::{
    EmptyResult, KeyPageQuery, KeyStateInfo, KeyStatePage, NewState, OldReaderRequest,
    ReadStateQuery, ResetInfo, ResetRequest, StateEditInfo, StoredTimeInfo, TimerPage,
};
use tidings_types::name::TopicName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::quota::Quota;

use crate::api::{Api, ApiResult, Call, ok, ok_cleared};
use crate::consumer::wrong;
use crate::limits::{PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX, WAITING_REQUESTS_MAX};
use crate::params::{group, page_limit};
use crate::payload::value_or_null;
use crate::problem::Problem;

pub(crate) async fn show(api: Api, call: Call<ShowState>) -> ApiResult<KeyStateInfo> {
    let name = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&name)?;
    let ReadStateQuery { key, after, cluster, with_asks } = call.query;
    let after = after.as_deref().map(|text| event("after", text)).transpose()?;
    if let Some(AwaitedEvent { topic, offset }) = &after
        && cluster.is_some()
    {
        api.admin()
            .events()
            .check_seen(topic, offset.checked_plus(1).unwrap_or(*offset), cluster)
            .await?;
    }
    ok_cleared(clearance, &api.admin().keyed_states().get(&name, &key, after, with_asks).await?)
}

pub(crate) async fn wait(api: Api, call: Call<WaitUntilSettled>) -> ApiResult<EmptyResult> {
    let name = group(call.path.service)?;
    let awaited = event("event", &call.query.event)?;
    let caller = call.request.caller();
    let quotas = api.handle().quotas();
    let reserve = |name| quotas.reservation(name, Quota::WaitingRequests, WAITING_REQUESTS_MAX);
    let mut quota = caller.credential().map(reserve);
    quota.iter_mut().try_for_each(|quota| quota.grow(1))?;
    api.admin().keyed_states().wait_for_event(&name, awaited).await?;
    ok(&EmptyResult {})
}

pub(crate) async fn stored_time(api: Api, call: Call<ShowStoredTime>) -> ApiResult<StoredTimeInfo> {
    let name = group(call.path.service)?;
    let AwaitedEvent { topic, offset } = event("event", &call.query.event)?;
    let missing = Problem::new(error_codes::NOT_FOUND, format!("{name} does not read {topic}"));
    let found =
        api.handle().read_state(move |state| state.subscriptions().find(&name, &topic)).await?;
    let (_, topic) = found.ok_or(missing)?;
    let stored_ms = api.handle().stored_ms_of(TopicOffset { topic, offset }).await?;
    ok(&StoredTimeInfo { stored_ms })
}

pub(crate) async fn old_reader(api: Api, call: Call<ReportOldReader>) -> ApiResult<EmptyResult> {
    let group = group(call.path.service)?;
    let name = call.request.caller().name(call.request.http.headers()).map(str::to_owned);
    let OldReaderRequest { version, supported } = api.read_json(call.request).await?;
    api.handle().cluster().note_old_reader(OldReader { group, version, supported, name });
    ok(&EmptyResult {})
}

fn event(parameter: &str, text: &str) -> Result<AwaitedEvent, Problem> {
    let parsed = text.split_once('@').and_then(|(topic, offset)| {
        let topic = TopicName::new(topic).ok()?;
        Some(AwaitedEvent { topic, offset: Offset::new(offset.parse().ok()?) })
    });
    parsed.ok_or_else(|| bad_query(format!("`{parameter}` must be TOPIC@OFFSET")))
}

pub(crate) async fn set(api: Api, call: Call<SetState>) -> ApiResult<StateEditInfo> {
    let name = group(call.path.service)?;
    let audit = call.request.audit();
    let NewState { state, state_is_null, version } = api.read_json(call.request).await?;
    let Some(state) = value_or_null("state", state.as_deref(), state_is_null)? else {
        return Err(wrong("the new state is missing; send state or state_is_null"));
    };
    ok(&api.admin().keyed_states().set(&name, &call.query.key, state.get(), version, audit).await?)
}

pub(crate) async fn remove(api: Api, call: Call<RemoveState>) -> ApiResult<StateEditInfo> {
    let name = group(call.path.service)?;
    let audit = call.request.audit();
    ok(&api.admin().keyed_states().remove(&name, &call.query.key, audit).await?)
}

fn checked(query: KeyPageQuery) -> Result<StateQuery, Problem> {
    let limit = page_limit(query.limit, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX)?;
    let cursor = URL_SAFE_NO_PAD.decode(query.cursor);
    let cursor = cursor.map_err(|_| bad_query("`cursor` must come from a previous response"))?;
    Ok(StateQuery {
        prefix: query.prefix.into(),
        cursor: cursor.into(),
        limit,
        with_asks: query.with_asks,
        this_cell: query.this_cell,
    })
}

fn cursor_text(cursor: Option<Bytes>) -> Option<String> {
    cursor.map(|cursor| URL_SAFE_NO_PAD.encode(cursor))
}

pub(crate) async fn keys(api: Api, call: Call<ListStates>) -> ApiResult<KeyStatePage> {
    let name = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&name)?;
    let page = api.admin().keyed_states().list(&name, checked(call.query)?).await?;
    let keys = page.items.into_iter().map(|it| it.item).collect();
    ok_cleared(clearance, &KeyStatePage { keys, cursor: cursor_text(page.next) })
}

pub(crate) async fn timers(api: Api, call: Call<ListTimers>) -> ApiResult<TimerPage> {
    let name = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&name)?;
    let page = api.admin().keyed_states().timers(&name, checked(call.query)?).await?;
    let timers = page.items.into_iter().map(|it| it.item).collect();
    ok_cleared(clearance, &TimerPage { timers, cursor: cursor_text(page.next) })
}

pub(crate) async fn reset(api: Api, call: Call<ResetState>) -> ApiResult<ResetInfo> {
    let name = group(call.path.service)?;
    let request: ResetRequest = api.read_json(call.request).await?;
    ok(&api.admin().seeks().reset_state(&name, request).await?)
}

fn bad_query(detail: impl Into<String>) -> Problem {
    Problem::new(error_codes::BAD_QUERY, detail)
}
