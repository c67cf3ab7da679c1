//! Schemas as other tools see them.

use std::process::Command;

use serde_json::{Value, json};
use tidings::prelude::{Deserialize, Event, JsonSchema, Serialize, Uuid};

use crate::harness::*;

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "parcels", type = "parcel.booked.v1", key = parcel_id)]
struct ParcelBooked {
    parcel_id: Uuid,
    email: String,
    grams: u32,
    payment: Payment,
}

/// Its newtype variant is recursive, so schemars writes the tag beside a `$ref`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(tag = "by", rename_all = "snake_case")]
enum Payment {
    Card { number: u64 },
    Split(Split),
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Split {
    cents: (u32, u32),
    rest: Option<Box<Payment>>,
}

fn booked(number: u64, payment: &Value) -> Value {
    let parcel_id = Uuid::from_u128(number.into());
    let email = format!("user-{number}@example.org");
    json!({"parcel_id": parcel_id, "email": email, "grams": number, "payment": payment})
}

fn register(node: &Node, topic: &str, event_type: &str, schema: String) {
    let file = node.folder.write("schema.json", schema);
    node.run(&format!("schema put {topic} {event_type} {}", file.display()));
}

mod slow {
    mod tools;

    use super::*;

    /// The parser drops keywords beside `$ref`, and takes `#` for the whole document. Both would change these results.
    #[test]
    #[ignore = "slow"]
    fn the_asyncapi_parser_accepts_the_document_and_keeps_the_tags_of_enums() {
        let node = Node::started(demo());
        node.sign_up("ada@example.org");
        register(&node, "parcels", "parcel.booked.v1", ParcelBooked::schema().unwrap());
        let tagged = json!({
            "$ref": "#/$defs/Link",
            "properties": {"is": {"const": "link"}, "next": {"$ref": "#"}},
            "discriminator": {"propertyName": "is"},
            "$defs": {"Link": {"type": "object", "required": ["is"]}},
        });
        register(&node, "parcels", "chain:linked.v1", tagged.to_string());

        let split = |rest: Value| json!({"by": "split", "cents": [1, 2], "rest": rest});
        let parcel = |payment: Value| json!(["parcels", "parcel.booked.v1", booked(1, &payment)]);
        let chain =
            |tag| json!(["parcels", "chain:linked.v1", {"is": "link", "next": {"is": tag}}]);
        let (payloads, expected): (Vec<_>, Vec<_>) = [
            (parcel(split(split(json!({"by": "card", "number": 1})))), true),
            (parcel(json!({"by": "cash", "number": 1})), false),
            (parcel(split(json!({"by": "cash", "cents": [1, 2]}))), false),
            (parcel(json!({"by": "split", "cents": [1, "2"]})), false),
            (chain("link"), true),
            (chain("other"), false),
            (
                json!(["users", "user.signed_up.v1", {"user_id": "7", "email": "ada@example.org"}]),
                true,
            ),
            (json!(["users", "user.signed_up.v1", {"user_id": "7"}]), false),
        ]
        .into_iter()
        .unzip();

        let folder = Folder::new();
        let mut install = tool("npm", "apt-get install npm");
        install.args(["install", "--prefix", ".", "--ignore-scripts", "--no-audit", "--no-fund"]);
        install.arg("@asyncapi/parser@3.6.6").current_dir(folder.path()).text();
        let script = folder.write("check.mjs", include_str!("asyncapi.mjs"));
        let document = folder.write("asyncapi.json", node.run("schema asyncapi").to_string());
        let said =
            Command::new("node").arg(script).arg(document).arg(json!(payloads).to_string()).text();
        println!("@asyncapi/parser 3.6.6: {said}");
        assert_eq!(serde_json::from_str::<Value>(&said).unwrap()["valid"], json!(expected));
    }
}
