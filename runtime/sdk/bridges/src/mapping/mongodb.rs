//! Turns the Extended JSON in which Debezium writes MongoDB's documents into JSON that typed handlers decode.

use jiff::Timestamp;
use tidings_api::json;

use crate::mapping::json::{Json, Object};

/// The name of MongoDB's connector, as its messages have it.
pub(super) const CONNECTOR: &str = "mongodb";

/// Gives ids, decimals, binary data and dates as strings, and long integers as numbers. Other types of BSON stay as
/// they are, and so does a document that is too deep for a handler.
pub(super) fn plain(document: &Json) -> Json {
    let is_decodable = str::from_utf8(document.bytes()).is_ok_and(|it| json::check(it).is_ok());
    if !is_decodable {
        return document.clone();
    }
    let mut text = Vec::with_capacity(document.bytes().len());
    write(document, &mut text);
    Json::parse(&text.into()).expect("only whole values were replaced")
}

fn write(value: &Json, text: &mut Vec<u8>) {
    if let Some(object) = value.object() {
        match scalar(&object) {
            Some(scalar) => text.extend_from_slice(scalar.as_bytes()),
            None => write_object(&object, text),
        }
    } else if let Some(items) = value.array() {
        text.push(b'[');
        for (idx, item) in items.iter().enumerate() {
            if idx > 0 {
                text.push(b',');
            }
            write(item, text);
        }
        text.push(b']');
    } else {
        text.extend_from_slice(value.bytes());
    }
}

fn write_object(object: &Object, text: &mut Vec<u8>) {
    text.push(b'{');
    for (idx, (name, value)) in object.0.iter().enumerate() {
        if idx > 0 {
            text.push(b',');
        }
        text.extend_from_slice(quoted(name).as_bytes());
        text.push(b':');
        write(value, text);
    }
    text.push(b'}');
}

/// The JSON of the value that an object such as `{"$oid": "…"}` stands for.
fn scalar(object: &Object) -> Option<String> {
    match object.0.as_slice() {
        [(name, value)] if name == "$oid" || name == "$numberDecimal" => {
            Some(quoted(&value.text()?))
        }
        [(name, value)] if name == "$numberLong" => {
            Some(value.text()?.parse::<i64>().ok()?.to_string())
        }
        [(name, value)] if name == "$date" => {
            let time = Timestamp::from_millisecond(value.text()?.parse().ok()?).ok()?;
            Some(quoted(&format!("{time:.3}")))
        }
        [(name, base64), (next, _)] if name == "$binary" && next == "$type" => {
            Some(quoted(&base64.text()?))
        }
        _ => None,
    }
}

fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("strings are always JSON")
}
