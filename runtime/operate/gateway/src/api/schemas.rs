//! The event types of topics, their schemas, and the AsyncAPI document.

use serde_json::Value;
use serde_json::value::RawValue;
use tidings_actors::cluster::NewSchema;
use tidings_admin::CellScope;
use tidings_admin::error::FindError;
use tidings_api::error_codes;
use tidings_api::routes::{
    DescribeEvents, ListSchemas, RegisterSchema, RemoveSchemas, ShowSchemas,
};
use tidings_api::{
    JsonSchema, RegistrationInfo, RemoveSchemasQuery, RemovedSchemasInfo, TopicTypesInfo,
};
use tidings_schema::Schema;
use tidings_types::event::is_word;
use tidings_types::limits::SCHEMA_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

use crate::api::{Api, ApiResult, Call, description, ok};
use crate::caller::{Action, Caller};
use crate::event_request::json_problem;
use crate::params::{field, topic};
use crate::problem::Problem;

pub(crate) async fn list(api: Api, _: Call<ListSchemas>) -> ApiResult<Vec<TopicTypesInfo>> {
    ok(&api.admin().schemas().topic_types(None).await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowSchemas>) -> ApiResult<TopicTypesInfo> {
    let name = topic(call.path.topic)?;
    let missing = || FindError::NotFound { what: format!("topic {name}") };
    ok(&api.admin().schemas().topic_types(Some(&name)).await?.pop().ok_or_else(missing)?)
}

pub(crate) async fn asyncapi(api: Api, _: Call<DescribeEvents>) -> ApiResult<Value> {
    description(api.admin().schemas().asyncapi().await?.to_string())
}

/// Registers a schema. Credentials may use this route, so it tells nothing of other owners but a renamed field.
pub(crate) async fn register(api: Api, call: Call<RegisterSchema>) -> ApiResult<RegistrationInfo> {
    let group: Option<GroupName> = field(error_codes::BAD_QUERY, "service", call.query.service)?;
    let (topic, event_type) = topic_and_type(call.path.topic, call.path.r#type)?;
    let caller = call.request.caller();
    let scope = if call.query.all_cells { call.request.all_cells() } else { CellScope::ThisCell };
    let (owner, action) = match (group, &caller) {
        (Some(group), _) => {
            (SchemaOwner::of_group(&group), Action::Consume(group, vec![topic.clone()]))
        }
        (None, Caller::Service(secret)) => {
            (SchemaOwner::Publisher(secret.name().to_string()), Action::Publish(topic.clone()))
        }
        (None, Caller::Operator | Caller::Admin(_)) => {
            (SchemaOwner::Publisher("http".to_owned()), Action::Publish(topic.clone()))
        }
    };
    caller.check(api.handle(), action).await?;
    let (JsonSchema(sent), _memory) = api.hold_json(call.request, 8 * SCHEMA_BYTES_MAX).await?;
    let (json, warnings) = caller.in_turn(api.handle(), || checked_text(&sent, &owner)).await?;
    let owner_name = owner.name().to_owned();
    let schema = RegisteredSchema::new(event_type.clone(), owner, json.into());
    let checked = RegisteredSchema { credential: caller.credential().cloned(), ..schema.clone() };
    let new = NewSchema { topic: topic.clone(), schema: checked };
    let renamed = api.handle().process().cluster().find_renamed_field(new).await;
    if let Some(field) = renamed.map_err(FindError::from)? {
        return Err(Problem::new(error_codes::RENAMED_FIELD, field));
    }
    let cells = api
        .admin()
        .cells()
        .register_schema_in(scope, topic.clone(), schema, caller.credential())
        .await?;
    ok(&RegistrationInfo {
        owner: owner_name,
        topic: topic.to_string(),
        kind: event_type,
        warnings,
        cells,
    })
}

pub(crate) async fn remove(api: Api, call: Call<RemoveSchemas>) -> ApiResult<RemovedSchemasInfo> {
    let RemoveSchemasQuery { owner, keep_newest, this_cell } = call.query;
    let scope = if this_cell { CellScope::ThisCell } else { call.request.all_cells() };
    let (topic, event_type) = topic_and_type(call.path.topic, call.path.r#type)?;
    ok(&api.admin().cells().remove_schemas_in(scope, topic, event_type, owner, keep_newest).await?)
}

/// Compiles a schema, and writes it again, so that other white space is no other version. Also returns its warnings.
fn checked_text(sent: &RawValue, owner: &SchemaOwner) -> Result<(String, Vec<String>), Problem> {
    let json = sent.get().parse::<Value>().map_err(|error| json_problem(&error))?.to_string();
    let warnings = Schema::parse(&json)?.warnings(owner);
    Ok((json, warnings))
}

fn topic_and_type(name: String, event_type: String) -> Result<(TopicName, String), Problem> {
    if !is_word(&event_type) {
        let detail = "a type must be 1 to 255 visible ASCII characters, such as user.signed_up.v1";
        return Err(Problem::new(error_codes::BAD_PATH, detail));
    }
    Ok((topic(name)?, event_type))
}
