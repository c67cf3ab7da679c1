//! The event types of topics and their schemas: list, register, remove, and describe in AsyncAPI.

use std::collections::BTreeSet;

use serde_json::Value;
use tidings_actors::error::{CallError, CommandError};
use tidings_api::{RemovedSchemasInfo, SchemaInfo, SchemaRole, TopicTypeInfo, TopicTypesInfo};
use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::Scope;
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::StateMachine;
use tidings_types::effect::CommandReply;
use tidings_types::filter::is_internal_type;
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, TopicName, service_of};
use tidings_types::schema::{RegisteredSchema, TopicReader, TopicTypes};

use crate::admin::Admin;
use crate::error::FindError;

/// Manages event schemas.
#[derive(Clone, Copy)]
pub struct Schemas<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
}

impl Admin {
    pub const fn schemas(&self) -> Schemas<'_> {
        Schemas { admin: self, node: &self.node, reader: &self.reader }
    }
}

impl Schemas<'_> {
    /// The types of all topics, or of `only` this topic. Topics for timers are left out of all topics.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn topic_types(
        self,
        only: Option<&TopicName>,
    ) -> Result<Vec<TopicTypesInfo>, CallError> {
        let view =
            self.admin.cluster().view_of(only.map_or(Scope::Everything, Scope::topic)).await?;
        let topics = match only.cloned() {
            Some(name) => {
                Vec::from_iter(self.node.read_state(move |it| types_of(it, name.as_str())).await?)
            }
            None => {
                let state = self.node.read_state(StateMachine::clone).await?;
                let listed = state.topics().all().filter(|topic| !topic.name.is_internal());
                let names: BTreeSet<_> = listed.map(|it| it.name.shown().to_owned()).collect();
                names.iter().filter_map(|name| types_of(&state, name)).collect()
            }
        };
        let info = |(topic, types): (String, TopicTypes)| {
            let readers: Vec<_> = types
                .readers
                .iter()
                .filter(|it| !self.reader.only_forwards(&it.group, &topic))
                .collect();
            let names = readers
                .iter()
                .flat_map(|it| &it.types)
                .chain(types.schemas.iter().map(|it| &it.event_type));
            let names: BTreeSet<_> = names.filter(|name| !is_internal_type(name)).collect();
            let owners = types.schemas.iter().filter(|it| it.owner.is_publisher());
            let mut publishers: BTreeSet<_> = owners.map(|it| it.owner.name().to_owned()).collect();
            publishers.extend(view.publishers(&topic));
            TopicTypesInfo {
                publishers: publishers.into_iter().collect(),
                consumers: services(readers.iter().copied()),
                types: names.into_iter().map(|name| type_info(name, &types, &readers)).collect(),
                topic,
            }
        };
        Ok(topics.into_iter().map(info).collect())
    }

    /// Makes a schema the newest version of its owner, and creates its topic if that is missing. Both count towards
    /// the quotas of `credential`.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn register(
        self,
        topic: TopicName,
        schema: RegisteredSchema,
        credential: Option<&CredentialName>,
    ) -> Result<(), CommandError> {
        self.node
            .run(Command::RegisterSchema { topic, schema }.on_behalf_of(credential))
            .await
            .map(drop)
    }

    /// Removes the schemas of a type: of one owner or, with `*`, of all owners, and with or without their newest
    /// versions.
    ///
    /// # Errors
    /// If the topic does not exist, the type has several owners and none is named, or the command fails.
    pub async fn remove(
        self,
        topic: &TopicName,
        event_type: String,
        owner: Option<String>,
        keeps_newest: bool,
    ) -> Result<RemovedSchemasInfo, FindError> {
        let topic = self.admin.topics().find(topic).await?.id;
        let owner = match owner {
            Some(name) if name == "*" => None,
            Some(name) => Some(name),
            None => match self.only_owner(topic, &event_type).await? {
                None => return Ok(RemovedSchemasInfo { removed: 0 }),
                only => only,
            },
        };
        match self
            .node
            .run(Command::RemoveSchemas { topic, event_type, owner, keeps_newest })
            .await?
        {
            CommandReply::Discarded(removed) => Ok(RemovedSchemasInfo { removed }),
            _ => Err(CommandError::Unknown.into()),
        }
    }

    /// The one owner of a type's schemas. `None` if the type has no schema.
    async fn only_owner(
        self,
        topic: TopicId,
        event_type: &str,
    ) -> Result<Option<String>, FindError> {
        self.node.catch_up().await?;
        let types = self.node.read_state(move |state| state.topics().types(topic)).await?;
        let schemas = types.schemas.iter().filter(|schema| schema.event_type == event_type);
        let owners: BTreeSet<_> = schemas.map(|schema| schema.owner.name()).collect();
        if owners.len() > 1 {
            let matches =
                owners.iter().map(|owner| format!("the schemas of owner {owner}")).collect();
            return Err(FindError::Ambiguous { what: format!("type {event_type}"), matches });
        }
        Ok(owners.first().map(|&owner| owner.to_owned()))
    }

    /// The AsyncAPI 3 document of the cluster.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn asyncapi(self) -> Result<Value, CallError> {
        let topics = self.topic_types(None).await?;
        // It parses every schema.
        let document = self.node.core().spawn_blocking(move || tidings_schema::asyncapi(&topics));
        document.await.map_err(|_| CallError::Stopped)
    }
}

/// The name and the event types of a topic. A topic at a broker may exist only as copies.
fn types_of(state: &StateMachine, topic: &str) -> Option<(String, TopicTypes)> {
    let id = state.topics().shown_as(topic).next()?;
    Some((topic.to_owned(), state.topics().types(id)))
}

/// The text of the keyword `x-key`, which has one pointer or a list.
fn key_pointers(keyword: &Value) -> Option<String> {
    let pointers = keyword.as_array().map_or(std::slice::from_ref(keyword), Vec::as_slice);
    Some(pointers.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.join(", "))
}

fn type_info(event_type: &str, types: &TopicTypes, readers: &[&TopicReader]) -> TopicTypeInfo {
    let enforced = types.enforced(event_type);
    let mut owners = BTreeSet::new();
    let schemas = types.schemas.iter().filter(|it| it.event_type == event_type).map(|registered| {
        let schema: Value = serde_json::from_str(&registered.json).unwrap_or_default();
        SchemaInfo {
            role: if registered.owner.is_publisher() {
                SchemaRole::Publisher
            } else {
                SchemaRole::Consumer
            },
            owner: registered.owner.name().to_owned(),
            is_newest: owners.insert(&registered.owner),
            is_enforced: enforced.contains(&registered),
            key: schema.get("x-key").and_then(key_pointers),
            schema,
        }
    });
    TopicTypeInfo {
        event_type: event_type.to_owned(),
        consumers: services(readers.iter().copied().filter(|reader| reader.handles(event_type))),
        schemas: schemas.collect(),
    }
}

fn services<'a>(readers: impl Iterator<Item = &'a TopicReader>) -> Vec<String> {
    let names: BTreeSet<_> = readers.map(|reader| service_of(reader.group.as_str()).0).collect();
    names.into_iter().map(str::to_owned).collect()
}
