//! The typed header values of AMQP as text, and back.
//!
//! The text is easy for handlers to read: `3`, or JSON for tables and arrays. The type is kept apart, as
//! JSON of the same shape: `"i32"`, or `{"reason":"text","count":"i64"}`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use lapin::types::{AMQPValue, DecimalValue, FieldTable, ShortString};
use serde_json::{Map, Value};

/// The type of a value that needs no conversion.
pub(super) const TEXT: &str = "text";

/// The text and the type of a value.
pub(super) fn to_text(value: &AMQPValue) -> (String, Value) {
    let (json, kind) = to_json(value);
    (text_of(&json), kind)
}

/// The value for a text; `None` if the text does not have that type.
pub(super) fn from_text(text: &str, kind: &Value) -> Option<AMQPValue> {
    match kind {
        Value::String(kind) => parse_scalar(text, kind),
        _ => from_json(&serde_json::from_str(text).ok()?, kind),
    }
}

fn text_of(json: &Value) -> String {
    json.as_str().map_or_else(|| json.to_string(), str::to_owned)
}

fn to_json(value: &AMQPValue) -> (Value, Value) {
    let base64 = |bytes| BASE64_STANDARD.encode(bytes).into();
    // JSON has no numbers for infinity and NaN.
    let float = |text: String| serde_json::from_str(&text).unwrap_or(Value::String(text));
    let (json, kind) = match value {
        AMQPValue::FieldArray(array) => {
            let (json, kinds): (Vec<_>, Vec<_>) = array.as_slice().iter().map(to_json).unzip();
            return (json.into(), kinds.into());
        }
        AMQPValue::FieldTable(table) => {
            let field = |(name, value): (&ShortString, _)| {
                let (json, kind) = to_json(value);
                ((name.to_string(), json), (name.to_string(), kind))
            };
            let (json, kinds): (Map<_, _>, Map<_, _>) = table.inner().iter().map(field).unzip();
            return (json.into(), kinds.into());
        }
        AMQPValue::LongString(text) => match str::from_utf8(text.as_bytes()) {
            Ok(text) => (text.into(), TEXT),
            Err(_) => (base64(text.as_bytes()), "text-base64"),
        },
        AMQPValue::ShortString(text) => (text.as_str().into(), TEXT),
        AMQPValue::ByteArray(bytes) => (base64(bytes.as_slice()), "base64"),
        AMQPValue::Void => (Value::Null, "null"),
        AMQPValue::Boolean(value) => ((*value).into(), "bool"),
        AMQPValue::ShortShortInt(number) => ((*number).into(), "i8"),
        AMQPValue::ShortShortUInt(number) => ((*number).into(), "u8"),
        AMQPValue::ShortInt(number) => ((*number).into(), "i16"),
        AMQPValue::ShortUInt(number) => ((*number).into(), "u16"),
        AMQPValue::LongInt(number) => ((*number).into(), "i32"),
        AMQPValue::LongUInt(number) => ((*number).into(), "u32"),
        AMQPValue::LongLongInt(number) => ((*number).into(), "i64"),
        AMQPValue::Timestamp(seconds) => ((*seconds).into(), "timestamp"),
        AMQPValue::Float(number) => (float(format!("{number:?}")), "f32"),
        AMQPValue::Double(number) => (float(format!("{number:?}")), "f64"),
        AMQPValue::DecimalValue(DecimalValue { scale, value }) => {
            (format!("{value}e-{scale}").into(), "decimal")
        }
    };
    (json, kind.into())
}

fn from_json(json: &Value, kind: &Value) -> Option<AMQPValue> {
    match (json, kind) {
        (Value::Array(items), Value::Array(kinds)) if items.len() == kinds.len() => {
            let items = items.iter().zip(kinds).map(|(item, kind)| from_json(item, kind));
            Some(AMQPValue::FieldArray(items.collect::<Option<Vec<_>>>()?.into()))
        }
        (Value::Object(fields), Value::Object(kinds)) => {
            let mut table = FieldTable::default();
            for (name, field) in fields {
                table.insert(ShortString::try_new(name).ok()?, from_json(field, kinds.get(name)?)?);
            }
            Some(AMQPValue::FieldTable(table))
        }
        _ => parse_scalar(&text_of(json), kind.as_str()?),
    }
}

fn parse_scalar(text: &str, kind: &str) -> Option<AMQPValue> {
    let bytes = || BASE64_STANDARD.decode(text).ok();
    Some(match kind {
        TEXT => AMQPValue::LongString(text.into()),
        "text-base64" => AMQPValue::LongString(bytes()?.into()),
        "base64" => AMQPValue::ByteArray(bytes()?.into()),
        "null" if text == "null" => AMQPValue::Void,
        "bool" => AMQPValue::Boolean(text.parse().ok()?),
        "i8" => AMQPValue::ShortShortInt(text.parse().ok()?),
        "u8" => AMQPValue::ShortShortUInt(text.parse().ok()?),
        "i16" => AMQPValue::ShortInt(text.parse().ok()?),
        "u16" => AMQPValue::ShortUInt(text.parse().ok()?),
        "i32" => AMQPValue::LongInt(text.parse().ok()?),
        "u32" => AMQPValue::LongUInt(text.parse().ok()?),
        "i64" => AMQPValue::LongLongInt(text.parse().ok()?),
        "timestamp" => AMQPValue::Timestamp(text.parse().ok()?),
        "f32" => AMQPValue::Float(text.parse().ok()?),
        "f64" => AMQPValue::Double(text.parse().ok()?),
        "decimal" => {
            let (value, scale) = text.split_once("e-")?;
            let value = value.parse().ok()?;
            let scale = scale.parse().ok()?;
            AMQPValue::DecimalValue(DecimalValue { scale, value })
        }
        _ => return None,
    })
}
