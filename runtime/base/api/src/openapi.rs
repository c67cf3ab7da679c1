//! Assembles the OpenAPI document from the rows of the route table and the schemas that utoipa derives.
#![expect(
    clippy::indexing_slicing,
    reason = "a missing member of a JSON object is null, or is added"
)]

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use crate::cluster::OverviewInfo;
use crate::frames::{CancelNotice, ClientFrameHead, NodeFrameHead, NodesNotice};
use crate::problem::Problem;
use crate::request::{BINARY, JSON};

/// The prefix of every schema reference.
const SCHEMAS: &str = "#/components/schemas/";

/// A document under construction.
pub(crate) struct Document {
    paths: Value,
    schemas: Value,
    /// The path of the operation that was begun last.
    path: &'static str,
    /// The method of that operation, in lower case.
    method: String,
}

/// A field in a sample of a response.
struct Field {
    /// The name of the schema that has the field.
    schema: String,
    /// A JSON Pointer to the object that has the field.
    object: String,
    name: String,
}

impl Document {
    pub(crate) fn new() -> Self {
        Self { paths: json!({}), schemas: json!({}), path: "", method: String::new() }
    }

    /// Begins an operation. The first sentence of `doc` is its summary.
    pub(crate) fn operation(
        &mut self,
        method: Method,
        path: &'static str,
        tag: &str,
        name: &str,
        doc: &str,
    ) {
        self.path = path;
        self.method = method.as_str().to_lowercase();
        let names = path.split('/').filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'));
        let (summary, description) = doc.split_at(doc.find(". ").map_or(doc.len(), |end| end + 1));
        *self.current() = json!({
            "operationId": name[..1].to_lowercase() + &name[1..],
            "tags": [tag],
            "summary": summary.trim(),
            "parameters": names.map(path_parameter).collect::<Value>(),
            "responses": {"default": {"$ref": "#/components/responses/Problem"}},
        });
        if !description.is_empty() {
            self.current()["description"] = description.trim().into();
        }
    }

    pub(crate) fn query<T: ToSchema>(&mut self) {
        let query = self.schema::<T>();
        for (name, mut schema) in properties(&query) {
            // A query has no `null`.
            forbid_null(&mut schema);
            if !self.path.contains(&format!("{{{name}}}")) {
                let required = is_required(&query, &name);
                let parameter =
                    json!({"name": name, "in": "query", "required": required, "schema": schema});
                insert(&mut self.current()["parameters"], parameter);
            }
        }
    }

    pub(crate) fn body<T: ToSchema>(&mut self) {
        let content = json!({JSON: {"schema": self.component::<T>()}});
        self.current()["requestBody"] = json!({"required": true, "content": content});
    }

    /// The schema of a response. `T` is a newtype, for which utoipa refers to the schema of the inner type.
    pub(crate) fn response<T: ToSchema + Serialize + DeserializeOwned>(&mut self) -> Value {
        let schema = self.schema::<T>();
        self.require_written_fields::<T>(&schema);
        if schema == json!({}) { json!({"type": "object"}) } else { schema }
    }

    pub(crate) fn success(&mut self, statuses: &[u16]) {
        for status in statuses {
            self.current()["responses"][status.to_string()] = json!({"description": "Success."});
        }
    }

    /// Gives each successful response of the current operation its body.
    pub(crate) fn content(&mut self, media_type: &str, schema: &Value) {
        let content = if media_type == BINARY { json!({}) } else { json!({"schema": schema}) };
        let responses = self.current()["responses"].as_object_mut().into_iter().flatten();
        for (_, response) in responses.filter(|(status, _)| status.starts_with(['2', '3'])) {
            response["content"] = json!({media_type: content});
        }
    }

    pub(crate) fn finish(mut self) -> String {
        let problem = self.component::<Problem>();
        let overview = self.component::<OverviewInfo>();
        self.require_written_fields::<Problem>(&problem);
        self.require_written_fields::<OverviewInfo>(&overview);
        self.component::<ClientFrameHead>();
        self.component::<CancelNotice>();
        self.component::<NodesNotice>();
        let node_head = self.component::<NodeFrameHead>();
        self.require_written_fields::<NodeFrameHead>(&node_head);
        self.describe_untyped_parts();
        for schema in self.schemas.as_object_mut().into_iter().flat_map(Map::values_mut) {
            mark_raw_json(schema);
        }
        let about = "The HTTP API of a tidings node. Every node of a cluster answers every request. \
                     docs/reference/http.md explains the details.";
        let token =
            "The node token, or a credential's secret. Neither is needed if the node has no token.";
        let error = json!({"application/problem+json": {"schema": problem}});
        let mut document = json!({
            "openapi": "3.1.0",
            "info": {"title": "tidings", "version": env!("CARGO_PKG_VERSION"), "description": about},
            "servers": [{"url": "/"}],
            "security": [{"bearer": []}, {}],
            "paths": self.paths,
            "components": {
                "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer", "description": token}},
                "responses": {"Problem": {"description": "An error.", "content": error}},
                "schemas": self.schemas,
            },
        });
        document.sort_all_objects();
        format!("{document:#}\n")
    }

    /// Describes the parts of bodies that Rust ignores or keeps as text.
    fn describe_untyped_parts(&mut self) {
        let schemas = &mut self.schemas;
        // A node also accepts the schemas `true` and `false`, but ogen rejects a list of two types.
        schemas["JsonSchema"] = json!({"type": "object", "additionalProperties": true});
        let event = schemas["EventInput"].clone();
        merge(&mut schemas["EmittedEvent"], &event);
        schemas["EmittedEvent"]["additionalProperties"] = false.into();
        schemas["EmittedEvent"]["properties"]["id"] = json!({"type": ["string", "null"]});
        merge(&mut schemas["AskedEvent"], &event);
        schemas["AskedEvent"]["additionalProperties"] = false.into();
        if let Some(fields) = schemas["AskedEvent"]["properties"].as_object_mut() {
            fields.retain(|name, _| !["id", "deliver_at"].contains(&name.as_str()));
        }
        for name in ["topic", "offset", "partition"] {
            schemas["EventInput"]["properties"][name] = json!({"description": "Ignored."});
        }
    }

    fn current(&mut self) -> &mut Value {
        &mut self.paths[self.path][&self.method]
    }

    /// Adds the schema of a type to the components, and returns a reference to it.
    fn component<T: ToSchema>(&mut self) -> Value {
        let name = schema_name(&T::name());
        self.schemas[&name] = self.schema::<T>();
        json!({"$ref": format!("{SCHEMAS}{name}")})
    }

    /// Returns the schema of a type, and adds the schemas of its parts to the components.
    fn schema<T: ToSchema>(&mut self) -> Value {
        let mut parts = Vec::new();
        T::schemas(&mut parts);
        // In reverse order, a flattened type comes before the type that contains it.
        for (name, part) in parts.iter().rev() {
            let name = schema_name(name);
            if self.schemas[&name].is_null() {
                self.schemas[name] = self.adapted(json!(part));
            }
        }
        self.adapted(json!(T::schema()))
    }

    /// Rewrites a derived schema for the readers and the generators of other languages.
    fn adapted(&self, derived: Value) -> Value {
        let Value::Object(keywords) = derived else { return derived };
        let mut schema = json!({});
        for (keyword, value) in keywords {
            schema[&keyword] = match (keyword.as_str(), value) {
                // Generators take a field with a default for a required field.
                ("default", _) => continue,
                ("$ref", Value::String(target)) => {
                    format!("{SCHEMAS}{}", schema_name(target.trim_start_matches(SCHEMAS))).into()
                }
                ("description", Value::String(text)) => {
                    text.replace("`None`", "`null`").replace('\n', " ").into()
                }
                ("items" | "additionalProperties", part) => self.adapted(part),
                ("oneOf", Value::Array(parts)) => {
                    parts.into_iter().map(|it| self.adapted(it)).collect()
                }
                ("properties", Value::Object(fields)) => {
                    fields.into_iter().map(|(name, it)| (name, self.adapted(it))).collect()
                }
                // Headers are the only tuples, and not all generators read this form.
                ("prefixItems", parts) => {
                    return json!({"type": "array", "items": parts[0], "minItems": 2, "maxItems": 2});
                }
                ("allOf", Value::Array(parts)) => {
                    for part in parts.into_iter().map(|it| self.adapted(it)) {
                        merge(&mut schema, target(&part).map_or(&part, |name| &self.schemas[name]));
                    }
                    continue;
                }
                (_, value) => value,
            };
        }
        // Only requests refuse unknown fields, and they take `null` for every optional field.
        for (name, field) in properties(&schema) {
            let is_optional =
                schema["additionalProperties"] == false && !is_required(&schema, &name);
            if is_optional && field["type"].is_string() {
                schema["properties"][name]["type"] = json!([field["type"], "null"]);
            }
        }
        schema
    }

    /// Marks the fields that a node always writes as required. utoipa calls a field optional if a reader can do without
    /// it, but a client must know whether a node always writes it. Serde has the answer: such a field comes back when a
    /// sample without it is decoded and encoded.
    fn require_written_fields<T: Serialize + DeserializeOwned>(&mut self, schema: &Value) {
        let mut fields = Vec::new();
        let sample = self.sample(schema, "", "", &mut fields);
        let echo =
            |sample: &Value| serde_json::from_str(&sample.to_string()).map(|it: T| json!(it));
        echo(&sample).expect("a type decodes the sample of its schema");
        for Field { schema, object, name } in fields {
            let mut sample = sample.clone();
            sample.pointer_mut(&object).and_then(|it| it.as_object_mut()?.remove(&name));
            let schema = &mut self.schemas[schema];
            if echo(&sample).is_ok_and(|it| it.pointer(&format!("{object}/{name}")).is_some()) {
                insert(&mut schema["required"], name.into());
            } else if !is_required(schema, &name) {
                // A node leaves this field out instead of writing `null`.
                forbid_null(&mut schema["properties"][name]);
            }
        }
    }

    /// A value that has all fields, which are added to `fields`. `at` points to it within the whole sample.
    fn sample(&self, schema: &Value, owner: &str, at: &str, fields: &mut Vec<Field>) -> Value {
        if let Some(name) = target(schema) {
            return self.sample(&self.schemas[name], name, at, fields);
        }
        if let Some(variant) = items(&schema["oneOf"]).iter().find(|it| it["type"] != "null") {
            return self.sample(variant, owner, at, fields);
        }
        match schema["type"].as_str().or(schema["type"][0].as_str()) {
            Some("object") => {
                Value::from_iter(properties(schema).into_iter().map(|(name, field)| {
                    fields.push(Field {
                        schema: owner.into(),
                        object: at.into(),
                        name: name.clone(),
                    });
                    let value = self.sample(&field, owner, &format!("{at}/{name}"), fields);
                    (name, value)
                }))
            }
            // Two items also make a pair.
            Some("array") => {
                vec![self.sample(&schema["items"], owner, &format!("{at}/0"), fields); 2].into()
            }
            Some("string") => {
                schema["enum"][0].as_str().or(schema["examples"][0].as_str()).unwrap_or("a").into()
            }
            Some("boolean") => true.into(),
            _ => 1.into(),
        }
    }
}

/// Turns a Rust type's name into a schema name that code generators can use.
fn schema_name(rust_name: &str) -> String {
    let name = rust_name.trim_end_matches("Info");
    match name.strip_prefix("New") {
        // In Go, `NewEvent` is the constructor of `Event`.
        Some(noun) => format!("{noun}Input"),
        // Generated Java code imports `java.util.Map`.
        None if name == "Map" => "StateMap".to_owned(),
        None => name.to_owned(),
    }
}

/// Tells oapi-codegen to keep arbitrary JSON as text. Its default, `any`, rounds numbers to 53 bits.
fn mark_raw_json(schema: &mut Value) {
    let Some(keywords) = schema.as_object_mut() else { return };
    if keywords.keys().all(|keyword| keyword == "description") {
        keywords.insert("x-go-type".to_owned(), "json.RawMessage".into());
    }
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(mark_raw_json),
            ("items" | "additionalProperties", part) => mark_raw_json(part),
            _ => {}
        }
    }
}

fn path_parameter(name: &str) -> Value {
    let description = match name {
        "ask" => "The `ask` field in an answers event's data.",
        "code" => "An error code, such as `T0122`.",
        "service" => "The name of a service.",
        "id" => "An event ID.",
        "client" => "The `id` that the client sends in its lease requests.",
        "name" => "The name of a credential or a schedule.",
        "node" => "The name of a node, such as `n2`.",
        "number" => "The number of a change.",
        "offset" => "An offset, or `PARTITION:OFFSET` for a topic at a broker.",
        "topic" => "The name of a topic.",
        "type" => "An event type with its version.",
        _ => panic!("describe the path parameter {name} here"),
    };
    json!({"name": name, "in": "path", "required": true, "description": description, "schema": {"type": "string"}})
}

/// Gives an object the fields of another object.
fn merge(schema: &mut Value, part: &Value) {
    schema["type"] = "object".into();
    properties(part).into_iter().for_each(|(name, field)| schema["properties"][name] = field);
    items(&part["required"]).iter().for_each(|name| insert(&mut schema["required"], name.clone()));
}

fn forbid_null(schema: &mut Value) {
    if schema["type"][1] == "null" {
        schema["type"] = schema["type"][0].take();
    }
}

/// The name of the schema to which a reference points.
fn target(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

fn properties(schema: &Value) -> Map<String, Value> {
    schema["properties"].as_object().cloned().unwrap_or_default()
}

fn is_required(schema: &Value, field: &str) -> bool {
    items(&schema["required"]).contains(&field.into())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Appends an item to a list that may be missing, unless the list has that item.
fn insert(list: &mut Value, item: Value) {
    if !items(list).contains(&item) {
        *list = [items(list), &[item]].concat().into();
    }
}
