//! `/v1/services`: list, show, pause, resume and seek groups, and retry or give up their events.

use tidings_admin::{CellScope, CellSeek, GroupRemoval, RetrySelection, SeekOptions, SeekTo};
use tidings_api::error_codes;
use tidings_api::routes::{
    AddDeadLetter, ChangeService, ForgetType, ListRetrying, ListServices, PauseService,
    RemoveService, RenameService, ResumeService, Retry, Seek, ShowService, Unsubscribe,
};
use tidings_api::{
    DeadLetterInfo, DeadLetterRequest, ForgetInfo, ForgetRequest, PauseRequest, RemoveServiceQuery,
    RemovedServiceInfo, RemovedSubscriptionInfo, RenameRequest, RetryInfo, RetryRequest,
    RetryingList, SeekInfo, SeekPosition, SeekRequest, ServiceInfo,
};
use tidings_types::credential::TopicPattern;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::offset::{EventPosition, Offset};

use crate::api::dead_letters::{event_positions, wrong_shape};
use crate::api::topics::parse_bytes;
use crate::api::{Api, ApiResult, Call, ok, ok_cleared, ok_for};
use crate::limits::DEAD_LETTERS_MAX;
use crate::params::{field, group, topic};
use crate::problem::Problem;
use crate::time_spec::TimeSpec;

pub(crate) async fn list(api: Api, call: Call<ListServices>) -> ApiResult<Vec<ServiceInfo>> {
    ok_for(&call.request.identity(), api.admin().groups().list().await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowService>) -> ApiResult<ServiceInfo> {
    ok_for(&call.request.identity(), api.admin().groups().get(&group(call.path.service)?).await?)
}

pub(crate) async fn change(api: Api, call: Call<ChangeService>) -> ApiResult<ServiceInfo> {
    let identity = call.request.identity();
    let name = group(call.path.service)?;
    let limits = api.read_json(call.request).await?;
    let parse = |field, text: Option<String>| text.map(|it| parse_bytes(field, &it)).transpose();
    let dead_letter_bytes = parse("dead_letter_bytes", limits.dead_letter_bytes)?;
    if let Some(n_bytes) = parse("state_bytes", limits.state_bytes)? {
        api.admin().groups().limit_state(&name, n_bytes).await?;
    }
    if let Some(n_bytes) = dead_letter_bytes {
        api.admin().groups().limit_dead_letters(&name, n_bytes).await?;
    }
    ok_for(&identity, api.admin().groups().get(&name).await?)
}

pub(crate) async fn remove(api: Api, call: Call<RemoveService>) -> ApiResult<RemovedServiceInfo> {
    let RemoveServiceQuery { delete_state, dry_run } = call.query;
    let name = group(call.path.service)?;
    let removal = GroupRemoval { delete_state, dry_run };
    ok_for(&call.request.identity(), api.admin().groups().remove(&name, removal).await?)
}

pub(crate) async fn rename(api: Api, call: Call<RenameService>) -> ApiResult<ServiceInfo> {
    let old = group(call.path.service)?;
    let identity = call.request.identity();
    let RenameRequest { name } = api.read_json(call.request).await?;
    ok_for(&identity, api.admin().groups().rename(&old, group(name)?).await?)
}

pub(crate) async fn unsubscribe(
    api: Api,
    call: Call<Unsubscribe>,
) -> ApiResult<RemovedSubscriptionInfo> {
    let group = group(call.path.service)?;
    let dry_run = call.query.dry_run;
    let pattern = call.path.topic.parse::<TopicPattern>().ok().filter(|it| it.prefix().is_some());
    ok(&match pattern {
        Some(pattern) => {
            api.admin().groups().unsubscribe_pattern(&group, &pattern, dry_run).await?
        }
        None => api.admin().groups().unsubscribe(&group, &topic(call.path.topic)?, dry_run).await?,
    })
}

pub(crate) async fn pause(api: Api, call: Call<PauseService>) -> ApiResult<ServiceInfo> {
    let name = group(call.path.service)?;
    let identity = call.request.identity();
    let all_cells = call.request.all_cells();
    let PauseRequest { this_cell } = api.read_json(call.request).await?;
    let scope = if this_cell { CellScope::ThisCell } else { all_cells };
    ok_for(&identity, api.admin().cells().set_paused_in(scope, &name, true).await?)
}

pub(crate) async fn resume(api: Api, call: Call<ResumeService>) -> ApiResult<ServiceInfo> {
    let name = group(call.path.service)?;
    let identity = call.request.identity();
    let all_cells = call.request.all_cells();
    let PauseRequest { this_cell } = api.read_json(call.request).await?;
    let scope = if this_cell { CellScope::ThisCell } else { all_cells };
    ok_for(&identity, api.admin().cells().set_paused_in(scope, &name, false).await?)
}

pub(crate) async fn forget(api: Api, call: Call<ForgetType>) -> ApiResult<ForgetInfo> {
    let name = group(call.path.service)?;
    let ForgetRequest { topic, kind, dry_run } = api.read_json(call.request).await?;
    let topic: Option<TopicPattern> = field(error_codes::WRONG_SHAPE, "topic", topic)?;
    ok(&api.admin().groups().forget_type(&name, topic.as_ref(), &kind, dry_run).await?)
}

pub(crate) async fn seek(api: Api, call: Call<Seek>) -> ApiResult<SeekInfo> {
    let name = group(call.path.service)?;
    let all_cells = call.request.all_cells();
    let SeekRequest { topic, to: position, keep_state, emit_again, this_cell, dry_run } =
        api.read_json(call.request).await?;
    let topic = field(error_codes::WRONG_SHAPE, "topic", topic)?;
    if matches!(&position, SeekPosition::Word(word) if word == "missed") {
        return ok(&api.admin().seek_to_missed(&name, &topic, dry_run).await?);
    }
    let to = seek_target(position, api.handle().wall_ms())?;
    let emits = ReplayEmits::from_flag(emit_again);
    let options = SeekOptions { keeps_state: keep_state, emits, dry_run };
    let scope = if this_cell { CellScope::ThisCell } else { all_cells };
    ok(&api.admin().cells().seek_in(scope, CellSeek { group: name, topic, to, options }).await?)
}

fn seek_target(position: SeekPosition, now_ms: u64) -> Result<SeekTo, Problem> {
    match position {
        SeekPosition::Offset(offset) => Ok(SeekTo::Offset(Offset::new(offset))),
        SeekPosition::Word(word) if word == "start" => Ok(SeekTo::Start),
        SeekPosition::Word(word) if word == "end" => Ok(SeekTo::End),
        SeekPosition::Word(word) => match TimeSpec::try_from(word) {
            Ok(time) => Ok(SeekTo::Time(time.past_ms(now_ms))),
            Err(why) => {
                let detail = format!(
                    "`to` must be an offset, \"start\", \"end\", \"missed\" or a time: {why}"
                );
                Err(Problem::new(error_codes::WRONG_SHAPE, detail))
            }
        },
    }
}

pub(crate) async fn dead_letter(api: Api, call: Call<AddDeadLetter>) -> ApiResult<DeadLetterInfo> {
    let name = group(call.path.service)?;
    let identity = call.request.identity();
    let DeadLetterRequest { topic, partition, offset, reason } =
        api.read_json(call.request).await?;
    let topic = field(error_codes::WRONG_SHAPE, "topic", topic)?;
    let position = EventPosition::new(partition, offset);
    ok_for(&identity, api.admin().dead_letters().add(&name, &topic, position, &reason).await?)
}

pub(crate) async fn retrying(api: Api, call: Call<ListRetrying>) -> ApiResult<RetryingList> {
    let name = group(call.path.service)?;
    let (events, n_all) = api.admin().groups().retrying(&name, DEAD_LETTERS_MAX).await?;
    let more = n_all - events.len();
    let list = RetryingList { events, more };
    let identity = call.request.identity();
    match identity.clear_group(&name) {
        Ok(clearance) => ok_cleared(clearance, &list),
        Err(_) => ok_for(&identity, list),
    }
}

pub(crate) async fn retry(api: Api, call: Call<Retry>) -> ApiResult<RetryInfo> {
    let name = group(call.path.service)?;
    let events = retry_selection(api.read_json(call.request).await?)?;
    let retried = api.admin().groups().retry_now(&name, events).await?;
    ok(&RetryInfo { retried })
}

fn retry_selection(RetryRequest { events, all }: RetryRequest) -> Result<RetrySelection, Problem> {
    match (events.is_empty(), all) {
        (true, true) => Ok(RetrySelection::All),
        (false, false) => Ok(RetrySelection::These(event_positions(&events)?)),
        _ => Err(wrong_shape(r#"{"all": true} or {"events": [{"topic", "offset"}]}"#)),
    }
}
