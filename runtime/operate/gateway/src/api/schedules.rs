//! `/v1/schedules`: list, show, set, run and remove cron schedules.

use tidings_api::error_codes;
use tidings_api::routes::{ListSchedules, RemoveSchedule, RunSchedule, SetSchedule, ShowSchedule};
use tidings_api::{Empty, NewSchedule, ScheduleInfo, json};
use tidings_core::cron::{Cron, parse_named};
use tidings_types::cron::{Definition, ScheduleRefused, TickData, TickEvent, Timing, ZONE_DEFAULT};
use tidings_types::event::NewEvent;
use tidings_types::name::{ScheduleName, TopicName};

use crate::api::{Api, ApiResult, Call, ok_for};
use crate::consumer::wrong;
use crate::event_check::check_events;
use crate::params::{field, schedule};
use crate::payload::value_or_null;

pub(crate) async fn list(api: Api, call: Call<ListSchedules>) -> ApiResult<Vec<ScheduleInfo>> {
    ok_for(&call.request.identity(), api.admin().schedules().list().await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowSchedule>) -> ApiResult<ScheduleInfo> {
    ok_for(&call.request.identity(), api.admin().schedules().get(&schedule(call.path.name)?).await?)
}

pub(crate) async fn set(api: Api, call: Call<SetSchedule>) -> ApiResult<ScheduleInfo> {
    let caller = call.request.caller();
    let name = schedule(call.path.name)?;
    let node = api.handle();
    let identity = call.request.identity();
    let NewSchedule { cron, zone, topic, kind, key, data, data_is_null } =
        api.read_json(call.request).await?;
    let data = value_or_null("data", data.as_deref(), data_is_null)?;
    if name.short() != name.as_str() {
        let reason = "a name with a dot belongs to a service; change the schedule in its code, or choose another name";
        return Err(ScheduleRefused::invalid(name.as_str(), &reason).into());
    }
    if node.topic_store().is_some() {
        return Err(ScheduleRefused::WithBroker.into());
    }
    let topic: TopicName = field(error_codes::WRONG_SHAPE, "topic", topic)?;
    let timing = Timing { expression: cron, zone: zone.unwrap_or_else(|| ZONE_DEFAULT.to_owned()) };
    let usual = usual_data(&name, &parse_named(&name, &timing)?, node.wall_ms());
    let event =
        TickEvent { kind, key: key.unwrap_or_default(), data: data.map(|it| it.get().to_owned()) };
    event.check_size()?;

    // Nobody could be told of a wrong tick later, so an example passes the checks of a publish now.
    let payload = event.data.as_ref().unwrap_or(&usual);
    json::check(payload).map_err(|error| wrong(format!("data: {error}")))?;
    let mut example = NewEvent {
        id: name.as_str(),
        kind: &event.kind,
        key: event.key.as_bytes(),
        time_ms: node.wall_ms(),
        headers: &[],
        payload: payload.as_bytes(),
    };
    example.check().map_err(|error| wrong(error.to_string()))?;
    let topic = node.publisher().topic(&topic).await?;
    let checked = check_events(node, &caller, topic, &[example], |_, problem| problem).await?;
    checked.set_keys(std::slice::from_mut(&mut example));
    let key = match example.key {
        [] => name.to_string(),
        key => String::from_utf8_lossy(key).into_owned(),
    };

    let definition = Definition { timing, topic, group: None, event: TickEvent { key, ..event } };
    ok_for(&identity, api.admin().schedules().set(&name, definition).await?)
}

pub(crate) async fn run(api: Api, call: Call<RunSchedule>) -> ApiResult<ScheduleInfo> {
    let name = schedule(call.path.name)?;
    let identity = call.request.identity();
    let audit = call.request.audit();
    let Empty {} = api.read_json(call.request).await?;
    ok_for(&identity, api.admin().schedules().run(&name, audit).await?)
}

pub(crate) async fn remove(api: Api, call: Call<RemoveSchedule>) -> ApiResult<ScheduleInfo> {
    ok_for(
        &call.request.identity(),
        api.admin().schedules().remove(&schedule(call.path.name)?).await?,
    )
}

/// The data of a tick at this time, unless the schedule has data of its own.
fn usual_data(name: &ScheduleName, cron: &Cron, due_ms: u64) -> String {
    let data = TickData {
        name: name.to_string(),
        due: cron.local_text(due_ms).unwrap_or_default(),
        due_ms,
    };
    serde_json::to_string(&data).expect("it has only texts and a number")
}
