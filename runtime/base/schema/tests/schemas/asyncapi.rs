//! Schemas keep their meaning inside the AsyncAPI document. An acceptance test asks the official parser.

use serde_json::json;
use tidings_api::{SchemaInfo, SchemaRole, TopicTypeInfo, TopicTypesInfo};
use tidings_schema::asyncapi;

#[test]
fn references_move_to_the_components_and_lose_no_neighbours() {
    let tag = json!({"by": {"const": "card"}});
    let schema = json!({
        "properties": {"next": {"$ref": "#"}, "payment": {"$ref": "#/$defs/A:card", "properties": tag}},
        "$defs": {"A:card": {"prefixItems": [{"type": "string"}], "items": false}},
    });
    let role = SchemaRole::Publisher;
    let owner = "shop".to_owned();
    let schemas =
        vec![SchemaInfo { role, owner, is_newest: true, is_enforced: true, key: None, schema }];
    let consumers = vec!["billing".to_owned()];
    let types = vec![TopicTypeInfo {
        event_type: "a/b.v1".to_owned(),
        consumers: consumers.clone(),
        schemas,
    }];
    let document = asyncapi(&[TopicTypesInfo {
        topic: "orders".to_owned(),
        publishers: Vec::new(),
        consumers,
        types,
    }]);

    let reference = |id| json!({"$ref": format!("#/components/schemas/a_b.v1.{id}")});
    let expected = json!({
        "a_b.v1.shop": {"properties": {
            "next": reference("shop"),
            "payment": {"allOf": [reference("shop.A_card")], "properties": tag},
        }},
        "a_b.v1.shop.A_card": {"items": [{"type": "string"}], "additionalItems": false},
    });
    assert_eq!(document["components"]["schemas"], expected);
    let message = json!({"name": "a/b.v1", "payload": reference("shop")});
    assert_eq!(document["channels"]["orders"]["messages"], json!({"a_b.v1": message}));
    let handled = json!([{"$ref": "#/channels/orders/messages/a_b.v1"}]);
    assert_eq!(document["operations"]["deliver.orders.billing"]["messages"], handled);
}
