//! A registration is rejected if it renames an optional field, and accepted if it only adds or removes some.

use serde_json::{Map, Value, json};
use tidings_schema::find_renamed_field;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicReader, TopicTypes};

use crate::{text_of, types};

const TYPE: &str = "order.placed.v1";

/// A topic whose one type the service `billing` handles.
struct Topic(TopicTypes);

impl Topic {
    fn new() -> Self {
        let group = GroupName::new("billing").unwrap();
        let types = [TYPE.to_owned()].into();
        let reader = TopicReader { group, types, takes_every_type: false, is_stateful: false };
        Self(TopicTypes { readers: vec![reader], ..TopicTypes::default() })
    }

    /// Registers a schema of the service `billing`, or of any other name as a publisher.
    fn register(&mut self, name: &str, json: &str) -> Result<(), String> {
        let owner = match name {
            "billing" => SchemaOwner::Consumer(name.to_owned()),
            _ => SchemaOwner::Publisher(name.to_owned()),
        };
        let schema = RegisteredSchema::new(TYPE.to_owned(), owner, json.into());
        let topic = TopicName::new("orders").unwrap();
        if let Some(renamed) = find_renamed_field(&topic, &self.0, &schema) {
            return Err(renamed.to_string());
        }
        self.0.schemas.retain(|earlier| *earlier != schema);
        self.0.schemas.insert(0, schema);
        Ok(())
    }
}

/// An object of optional integers. A name that ends in `$` is a string, and one that ends in `!` is required.
fn object(fields: &str) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for field in fields.split_whitespace() {
        let name = field.trim_end_matches(['$', '!']);
        let json_type = if field.ends_with('$') { "string" } else { "integer" };
        properties
            .insert(name.to_owned(), json!({"anyOf": [{"type": json_type}, {"type": "null"}]}));
        if field.ends_with('!') {
            required.push(name);
        }
    }
    json!({"type": "object", "properties": properties, "required": required})
}

/// Registers steps such as `shop: cents discount` in turn. Only the last may be rejected.
#[track_caller]
fn deploy(steps: &str) -> Result<(), String> {
    let mut topic = Topic::new();
    let mut result = Ok(());
    for step in steps.split(';') {
        assert_eq!(result, Ok(()), "before {step} in {steps}");
        let (name, fields) = step.split_once(':').unwrap();
        result = topic.register(name.trim(), &object(fields).to_string());
    }
    result
}

#[test]
fn a_rename_is_rejected_in_any_order() {
    for steps in [
        "billing: discount; shop: tax discount; shop: tax rebate",
        "shop: tax; shop: tax discount; billing: discount; shop: tax rebate",
        "shop: tax discount; billing: discount; billing: rebate",
        // The handler is new, and the publisher's versions show the rename.
        "shop: tax discount; shop: tax rebate; billing: discount",
        // No version shows it, but the types differ in nothing else.
        "billing: cents discount; shop: cents rebate",
        "shop: cents rebate; billing: cents discount",
        "billing: cents discount; shop: cents discount; app: cents rebate",
    ] {
        assert!(deploy(steps).is_err(), "{steps}");
    }
}

#[test]
fn the_message_names_both_sides_and_the_remedies() {
    let message = deploy("billing: discount; shop: discount; shop: rebate").unwrap_err();
    for part in [
        "the publisher shop writes #/data/rebate",
        "the service billing reads #/data/discount",
        "declares both names",
        "`tidings schema rm orders order.placed.v1`",
    ] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn other_changes_are_accepted() {
    for steps in [
        // An optional field is removed, while the handler ignores another one.
        "billing: discount; shop: tax discount; shop: tax",
        // It is added, by either side first.
        "shop: cents tax; billing: cents; billing: cents tip; shop: cents tax fee; shop: cents tax fee tip",
        "billing: cents; shop: cents tax; shop: cents tax tip; billing: cents tip",
        // One release removes it, and the next adds another.
        "billing: discount; shop: discount; shop: ; shop: tip",
        // One release does both, with different types, or with a field that nobody reads.
        "billing: discount; shop: discount; shop: note$",
        "billing: cents; shop: cents discount; shop: cents rebate",
        // A new service reads a few fields, and one that is yet to come.
        "shop: cents tax fee; billing: cents tip",
        // An accepted publisher gets a credential, and a second publisher leaves out an optional field.
        "shop: cents; billing: cents tip; shop: cents tax; app: cents tax",
        "shop: cents tax tip; billing: cents tip; app: cents tax",
        // A missing required field fails loudly.
        "billing: discount!; shop: discount; shop: rebate",
        // A deliberate rename, and rollbacks of both sides, also with other changes.
        "billing: discount; shop: discount; billing: discount rebate; shop: rebate; billing: rebate; shop: discount",
        "shop: rebate; shop: discount; billing: discount; shop: rebate; shop: rebate note$",
    ] {
        assert_eq!(deploy(steps), Ok(()), "{steps}");
    }
}

#[test]
fn only_a_service_that_still_handles_the_type_counts() {
    let mut topic = Topic::new();
    topic.register("billing", &object("discount").to_string()).unwrap();
    topic.0.readers.clear();
    assert_eq!(topic.register("shop", &object("rebate").to_string()), Ok(()));
}

types! {
    struct Order<Line> { lines: Vec<Line>, parts: Vec<Order<Line>> }
    struct Old { cents: u32, discount: Option<u32> }
    struct Renamed { cents: u32, rebate: Option<u32> }
    struct WithAlias { cents: u32, #[serde(alias = "discount")] rebate: Option<u32> }
}

#[test]
fn an_alias_saves_a_nested_field_of_a_rust_type_only_in_the_handler() {
    let mut topic = Topic::new();
    for name in ["billing", "shop"] {
        topic.register(name, &text_of::<Order<Old>>()).unwrap();
    }
    let message = topic.register("shop", &text_of::<Order<WithAlias>>()).unwrap_err();
    assert!(message.contains("#/data/lines/*/rebate"), "{message}");
    assert!(topic.register("billing", &text_of::<Order<Renamed>>()).is_err());
    topic.register("billing", &text_of::<Order<WithAlias>>()).unwrap();
    assert!(
        topic.register("billing", &text_of::<Order<Renamed>>()).is_err(),
        "the alias is in use"
    );
    topic.register("shop", &text_of::<Order<Renamed>>()).unwrap();
    topic.register("billing", &text_of::<Order<Renamed>>()).unwrap();
}

/// Instances may register any text. This one has 2^40 fields.
#[test]
fn a_schema_that_cannot_be_read_has_no_renamed_field() {
    let level = |depth: u32| {
        let next = json!({"$ref": format!("#/$defs/{}", depth + 1)});
        (depth.to_string(), json!({"properties": {"a": next, "b": next}}))
    };
    let huge = json!({"$ref": "#/$defs/0", "$defs": Map::from_iter((0..40).map(level))});
    for json in [&huge.to_string(), "true", "{"] {
        let mut topic = Topic::new();
        topic.register("billing", &object("a discount").to_string()).unwrap();
        assert_eq!(topic.register("shop", json), Ok(()));
    }
}
