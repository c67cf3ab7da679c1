//! The event types of topics, their schemas, and the AsyncAPI document.

use axum::extract::{Request, State};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tidings_admin::error::FindError;
use tidings_schema::Schema;
use tidings_types::event::is_word;
use tidings_types::limits::SCHEMA_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

use crate::api::{Api, ApiResult, ok};
use crate::caller::{Action, Caller};
use crate::error_codes;
use crate::event_request::json_problem;
use crate::params::{PathParams, QueryParams, topic};
use crate::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Registration {
    /// The schema describes the events that this group can decode. Otherwise it is a publisher's schema.
    group: Option<GroupName>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Removal {
    owner: Option<String>,
    #[serde(default)]
    keep_newest: bool,
}

pub(crate) async fn list(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().topic_types(None).await?)
}

pub(crate) async fn show(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
) -> ApiResult {
    let name = topic(name)?;
    let missing = || FindError::NotFound { what: format!("topic {name}") };
    ok(&api.admin().topic_types(Some(&name)).await?.pop().ok_or_else(missing)?)
}

pub(crate) async fn asyncapi(State(api): State<Api>) -> ApiResult {
    ok(&api.admin().asyncapi().await?)
}

/// The response has nothing of other owners, because credentials may use this route.
pub(crate) async fn register(
    State(api): State<Api>,
    PathParams(path): PathParams<(String, String)>,
    QueryParams(Registration { group }): QueryParams<Registration>,
    request: Request,
) -> ApiResult {
    let ((topic, event_type), caller) = (topic_and_type(path)?, Caller::of(request.extensions()));
    let (owner, action) = match (group, &caller) {
        (Some(group), _) => {
            (SchemaOwner::of_group(&group), Action::Consume(group, vec![topic.clone()]))
        }
        (None, Caller::Service(secret)) => {
            (SchemaOwner::Publisher(secret.name().to_string()), Action::Publish(topic.clone()))
        }
        (None, Caller::Operator) => {
            (SchemaOwner::Publisher("http".to_owned()), Action::Publish(topic.clone()))
        }
    };
    caller.check(api.handle(), action).await?;
    let (sent, _memory) = api.hold_json::<Box<RawValue>>(request, 8 * SCHEMA_BYTES_MAX).await?;
    let json = caller.in_turn(api.handle(), || checked_text(&sent)).await?;
    let response = serde_json::json!({ "topic": topic, "type": event_type, "owner": owner.name() });
    api.admin()
        .register_schema(
            topic,
            RegisteredSchema::new(event_type, owner, json.into()),
            caller.credential(),
        )
        .await?;
    ok(&response)
}

pub(crate) async fn remove(
    State(api): State<Api>,
    PathParams(path): PathParams<(String, String)>,
    QueryParams(Removal { owner, keep_newest }): QueryParams<Removal>,
) -> ApiResult {
    let (topic, event_type) = topic_and_type(path)?;
    ok(&api.admin().remove_schemas((&topic, event_type), owner, keep_newest).await?)
}

/// Compiles a schema, and writes it again, so that other white space is no other version.
fn checked_text(sent: &RawValue) -> Result<String, Problem> {
    let json = sent.get().parse::<Value>().map_err(|error| json_problem(&error))?.to_string();
    Schema::parse(&json)
        .map_err(|error| Problem::new(error_codes::BAD_SCHEMA, error.to_string()))?;
    Ok(json)
}

fn topic_and_type((name, event_type): (String, String)) -> Result<(TopicName, String), Problem> {
    if !is_word(&event_type) {
        let detail = "a type has 1 to 255 visible ASCII characters, such as user.signed_up.v1";
        return Err(Problem::new(error_codes::BAD_PATH, detail));
    }
    Ok((topic(name)?, event_type))
}
