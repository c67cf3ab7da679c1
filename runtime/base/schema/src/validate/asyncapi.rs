//! Describes topics, their types and their groups in [AsyncAPI 3](https://www.asyncapi.com/docs/reference/specification/v3.1.0).
//!
//! The document describes the cluster: it receives the events of publishers, and sends events to each group.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use tidings_api::{TopicTypeInfo, TopicTypesInfo};

use crate::subschemas::{DEFINITIONS, KEY, SAMPLES, edit_all, names_in, push};
use crate::validate::schema::Schema;

/// The AsyncAPI document of a cluster with these topics.
pub fn asyncapi(topics: &[TopicTypesInfo]) -> Value {
    let mut document = Document::default();
    topics.iter().for_each(|topic| document.add_topic(topic));
    json!({
        "asyncapi": "3.1.0",
        "info": {
            "title": "Events of a tidings cluster",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The topics, event types and services that the cluster knows.",
        },
        "defaultContentType": "application/json",
        "channels": document.channels,
        "operations": document.operations,
        "components": { "schemas": document.schemas },
    })
}

#[derive(Default)]
struct Document {
    channels: Map<String, Value>,
    operations: Map<String, Value>,
    schemas: Map<String, Value>,
    ids: BTreeSet<String>,
}

impl Document {
    fn add_topic(
        &mut self,
        TopicTypesInfo { topic, publishers, consumers, types }: &TopicTypesInfo,
    ) {
        let ids: Vec<_> = types.iter().map(|it| self.new_id(&it.event_type)).collect();
        let messages: Map<_, _> =
            ids.iter().zip(types).map(|(id, it)| (id.clone(), self.message(id, it))).collect();
        self.channels.insert(topic.clone(), json!({ "address": topic, "messages": messages }));

        let channel = json!({ "$ref": format!("#/channels/{topic}") });
        let summary = match publishers.as_slice() {
            [] => format!("Publish to {topic}."),
            names => format!("Publish to {topic}. Known publishers: {}.", names.join(", ")),
        };
        let operation = json!({ "action": "receive", "channel": channel, "summary": summary });
        let id = self.new_id(&format!("publish.{topic}"));
        self.operations.insert(id, operation);
        for group in consumers {
            let handled = ids.iter().zip(types).filter(|(_, it)| it.consumers.contains(group));
            let handled: Vec<_> = handled
                .map(|(id, _)| json!({ "$ref": format!("#/channels/{topic}/messages/{id}") }))
                .collect();
            let summary = format!("The service {group} consumes {topic}.");
            let operation = json!({ "action": "send", "channel": channel, "summary": summary, "messages": handled });
            let id = self.new_id(&format!("deliver.{topic}.{group}"));
            self.operations.insert(id, operation);
        }
    }

    /// The AsyncAPI message for an event type. Its payload is any of the newest enforced schemas, or else of the newest
    /// schemas of consumers.
    fn message(&mut self, id: &str, info: &TopicTypeInfo) -> Value {
        let is_enforced = info.schemas.iter().any(|it| it.is_enforced);
        let shown = info.schemas.iter().filter(|it| it.is_newest && it.is_enforced == is_enforced);
        let mut message = Map::from_iter([("name".to_owned(), info.event_type.clone().into())]);
        let mut payloads = Vec::new();
        let mut seen = Vec::new();
        for registered in shown {
            let Ok(Schema { accepted, .. }) = Schema::parse(&registered.schema.to_string()) else {
                continue;
            };
            message.extend(registered.schema.get(KEY).map(|key| (KEY.to_owned(), key.clone())));
            if !seen.contains(&accepted) {
                payloads
                    .push(self.add_schema(&format!("{id}.{}", registered.owner), accepted.clone()));
                seen.push(accepted);
            }
        }
        let payload =
            if payloads.len() <= 1 { payloads.pop() } else { Some(json!({ "anyOf": payloads })) };
        message.extend(payload.map(|payload| ("payload".to_owned(), payload)));
        message.into()
    }

    /// Adds a schema and its definitions to the components, and returns a reference to it.
    fn add_schema(&mut self, name: &str, mut root: Value) -> Value {
        let mut parts = Vec::new();
        for keyword in DEFINITIONS {
            let Some(Value::Object(definitions)) =
                root.as_object_mut().and_then(|it| it.remove(keyword))
            else {
                continue;
            };
            for (defined, schema) in definitions {
                let id = self.new_id(&format!("{name}.{defined}"));
                parts.push((vec![keyword.to_owned(), defined], id, schema));
            }
        }
        parts.push((Vec::new(), self.new_id(name), root));
        let ids: Vec<_> = parts.iter().map(|(path, id, _)| (path.clone(), id.clone())).collect();
        // In the document, `#` would be the document itself.
        let moved = |reference: &str| {
            let (_, id) =
                ids.iter().find(|(path, _)| names_in(reference).eq(path.iter().cloned()))?;
            Some(json!({ "$ref": format!("#/components/schemas/{id}") }))
        };
        for (_, id, mut schema) in parts {
            edit_all(&mut schema, &mut |keywords| to_draft_7(keywords, &moved));
            self.schemas.insert(id, schema);
        }
        moved("#").expect("the root is a part")
    }

    /// An unused id with only the characters that AsyncAPI allows.
    fn new_id(&mut self, name: &str) -> String {
        let mut id = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
        while !self.ids.insert(id.clone()) {
            id.push('_');
        }
        id
    }
}

/// Rewrites keywords for the schemas of AsyncAPI, which extend draft 7. `moved` gives the new form of a reference.
fn to_draft_7(keywords: &mut Map<String, Value>, moved: &dyn Fn(&str) -> Option<Value>) {
    // AsyncAPI has a `discriminator` of its own, which differs from the one that pydantic writes.
    keywords
        .retain(|keyword, _| !["$schema", "discriminator", SAMPLES].contains(&keyword.as_str()));
    if let Some(first_items) = keywords.remove("prefixItems")
        && let Some(further_items) = keywords.insert("items".to_owned(), first_items)
    {
        keywords.insert("additionalItems".to_owned(), further_items);
    }
    // Draft 7 ignores the keywords beside a reference, such as the tag of an enum.
    match keywords.remove("$ref").and_then(|reference| moved(reference.as_str()?)) {
        Some(Value::Object(reference)) if keywords.is_empty() => *keywords = reference,
        Some(reference) => push(keywords, "allOf", reference),
        None => {}
    }
}
