//! `/v1/topics` and `/v1/topics/{topic}`: list, show, create, change, remove, and give up lost events.

use std::time::Duration;

use axum::http::StatusCode;
use tidings_api::error_codes;
use tidings_api::routes::{
    ChangeTopic, CreateTopic, GiveUpEvents, ListTopics, RemoveTopic, ShowTopic,
};
use tidings_api::{
    GivenUpEvents, LostEvents, NewTopic, Overrun, RemovedTopicInfo, TopicChangeInfo, TopicInfo,
    TopicSettings,
};
use tidings_config::quantity::{parse_duration, parse_size, show_duration, show_size};
use tidings_types::name::TopicName;
use tidings_types::retention::{FOREVER, TopicRetention};

use crate::api::{Api, ApiResult, Call, json, ok};
use crate::caller::Action;
use crate::params::{field, topic};
use crate::problem::Problem;

pub(crate) async fn list(api: Api, _: Call<ListTopics>) -> ApiResult<Vec<TopicInfo>> {
    ok(&api.admin().topics().list().await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowTopic>) -> ApiResult<TopicInfo> {
    ok(&api.admin().topics().get(&topic(call.path.topic)?).await?)
}

pub(crate) async fn create(api: Api, call: Call<CreateTopic>) -> ApiResult<TopicInfo> {
    let caller = call.request.caller();
    let NewTopic { name } = api.read_json(call.request).await?;
    let name: TopicName = field(error_codes::WRONG_SHAPE, "topic", name)?;
    caller.check(api.handle(), Action::Publish(name.clone())).await?;
    let is_new = api.admin().topics().create(name.clone(), caller.credential()).await?;
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    let mut info = api.admin().topics().get(&name).await?;
    if caller.credential().is_some() {
        (info.services, info.publishers, info.broker) = Default::default();
    }
    json(status, &info)
}

/// The lowest age limit of a topic. Shorter ages and smaller sizes are rather mistakes of the unit.
const AGE_MIN: Duration = Duration::from_secs(1);
const BYTES_MIN: u64 = 1 << 20;

/// Parses an age limit, and returns `None` for `default`.
fn parse_age(text: &str) -> Result<Option<Duration>, Problem> {
    let invalid = |why: String| {
        let detail = format!("age takes a duration, `forever` or `default`: {why}");
        Problem::new(error_codes::WRONG_SHAPE, detail)
    };
    match text {
        "default" => Ok(None),
        "forever" => Ok(Some(FOREVER)),
        text => match parse_duration(text).map_err(invalid)? {
            age if age < AGE_MIN => {
                Err(invalid(format!("it must be at least {}", show_duration(AGE_MIN))))
            }
            age => Ok(Some(age)),
        },
    }
}

/// Parses a size limit, and returns `None` for `default`.
pub(super) fn parse_bytes(field: &str, text: &str) -> Result<Option<u64>, Problem> {
    let invalid = |why: String| {
        Problem::new(error_codes::WRONG_SHAPE, format!("{field} takes a size or `default`: {why}"))
    };
    match text {
        "default" => Ok(None),
        text => match parse_size(text).map_err(invalid)? {
            n_bytes if n_bytes < BYTES_MIN => {
                Err(invalid(format!("it must be at least {}", show_size(BYTES_MIN))))
            }
            n_bytes => Ok(Some(n_bytes)),
        },
    }
}

pub(crate) async fn change(api: Api, call: Call<ChangeTopic>) -> ApiResult<TopicChangeInfo> {
    let name = topic(call.path.topic)?;
    let TopicSettings { age, bytes, overrun, compact } = api.read_json(call.request).await?;
    let overrun: Option<Overrun> = field(error_codes::WRONG_SHAPE, "overrun", overrun)?;
    let age = age.as_deref().map(parse_age).transpose()?;
    let bytes = bytes.as_deref().map(|text| parse_bytes("bytes", text)).transpose()?;
    let change = |retention: &mut TopicRetention| {
        retention.age = age.unwrap_or(retention.age);
        retention.bytes = bytes.unwrap_or(retention.bytes);
        retention.compacts = compact.unwrap_or(retention.compacts);
        retention.drops = overrun.map_or(retention.drops, |overrun| overrun == Overrun::Drop);
    };
    ok(&api.admin().topics().change_retention(&name, change, call.query.dry_run).await?)
}

pub(crate) async fn remove(api: Api, call: Call<RemoveTopic>) -> ApiResult<RemovedTopicInfo> {
    ok(&api.admin().topics().remove(&topic(call.path.topic)?, call.query.dry_run).await?)
}

pub(crate) async fn give_up(api: Api, call: Call<GiveUpEvents>) -> ApiResult<GivenUpEvents> {
    let name = topic(call.path.topic)?;
    let lost: LostEvents = api.read_json(call.request).await?;
    ok(&api.admin().topics().give_up_events(&name, &lost).await?)
}
