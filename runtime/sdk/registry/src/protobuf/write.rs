//! Writes a Protobuf message in the JSON form.
//!
//! Protobuf's own JSON would differ from that of the other formats: it renames fields, leaves out zeros, and quotes
//! 64-bit integers.

use std::borrow::Cow;
use std::collections::HashMap;

use jiff::SignedDuration;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, OneofDescriptor, ReflectMessage, Value,
};

use crate::fault::Fault;
use crate::writer::Writer;
use crate::{decimal, time};

pub(super) fn message(message: &DynamicMessage, writer: &mut Writer) -> Result<(), Fault> {
    let descriptor = message.descriptor();
    let integer = |name| integer(message, name);
    match descriptor.full_name() {
        "google.protobuf.Timestamp" => time::write_instant(seconds_and_nanos(message)?, writer),
        "google.protobuf.Duration" => time::write_duration(seconds_and_nanos(message)?, writer),
        "google.type.Date" => {
            let month = u64::try_from(integer("month")?).map_err(|_| out_of_range())?;
            let day = u64::try_from(integer("day")?).map_err(|_| out_of_range())?;
            time::write_date(integer("year")?, month, day, writer);
        }
        "google.type.TimeOfDay" => {
            let minutes = integer("hours")?.saturating_mul(60).saturating_add(integer("minutes")?);
            let time = SignedDuration::from_secs(minutes.saturating_mul(60));
            time::write_time(time.saturating_add(seconds_and_nanos(message)?), writer);
        }
        "confluent.type.Decimal" => write_decimal(message, writer)?,
        // Confluent's converter nests Debezium's type in the message of the table, and keeps only its short name.
        _ if descriptor.name() == "VariableScaleDecimal" && has_decimal(message) => {
            write_decimal(message, writer)?;
        }
        "google.protobuf.Value" => {
            match descriptor.fields().find(|field| message.has_field(field)) {
                Some(field) => write_field(message, &field, writer)?,
                None => writer.null(),
            }
        }
        "google.protobuf.Struct"
        | "google.protobuf.ListValue"
        | "google.protobuf.BoolValue"
        | "google.protobuf.BytesValue"
        | "google.protobuf.DoubleValue"
        | "google.protobuf.FloatValue"
        | "google.protobuf.Int32Value"
        | "google.protobuf.Int64Value"
        | "google.protobuf.StringValue"
        | "google.protobuf.UInt32Value"
        | "google.protobuf.UInt64Value"
        | "google.type.Decimal" => {
            let only_field = descriptor.get_field(1).ok_or_else(|| not_standard(message))?;
            write_field(message, &only_field, writer)?;
        }
        _ => writer.object(|writer| write_fields(message, writer))?,
    }
    Ok(())
}

fn write_fields(message: &DynamicMessage, writer: &mut Writer) -> Result<(), Fault> {
    for field in message.descriptor().fields() {
        // An `optional` field is the only member of a hidden oneof.
        match field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) {
            Some(oneof) if oneof.fields().next().as_ref() == Some(&field) => {
                writer.key(oneof.name())?;
                write_oneof(message, &oneof, writer)?;
            }
            Some(_) => {}
            None => {
                writer.key(field.name())?;
                write_field(message, &field, writer).map_err(|fault| fault.within(field.name()))?;
            }
        }
    }
    for (extension, value) in message.extensions() {
        writer.key(extension.full_name())?;
        write_value(value, &extension.kind(), writer)?;
    }
    Ok(())
}

fn write_oneof(
    message: &DynamicMessage,
    oneof: &OneofDescriptor,
    writer: &mut Writer,
) -> Result<(), Fault> {
    let Some(field) = oneof.fields().find(|field| message.has_field(field)) else {
        writer.null();
        return Ok(());
    };
    let written = writer.branch(field.name(), |writer| write_field(message, &field, writer));
    written.map_err(|fault| fault.within(field.name()))
}

fn write_field(
    message: &DynamicMessage,
    field: &FieldDescriptor,
    writer: &mut Writer,
) -> Result<(), Fault> {
    let has_default = field.field_descriptor_proto().default_value.is_some();
    if field.supports_presence() && !message.has_field(field) && !has_default {
        writer.null();
        return Ok(());
    }
    write_value(&message.get_field(field), &field.kind(), writer)
}

/// `kind` is the type of the value, of the items of a list, or of the entries of a map.
fn write_value(value: &Value, kind: &Kind, writer: &mut Writer) -> Result<(), Fault> {
    match value {
        Value::Bool(value) => writer.scalar(value),
        Value::I32(value) => writer.scalar(value),
        Value::I64(value) => writer.scalar(value),
        Value::U32(value) => writer.scalar(value),
        Value::U64(value) => writer.scalar(value),
        Value::F32(value) => writer.float(*value),
        Value::F64(value) => writer.float(*value),
        Value::String(value) => writer.scalar(value),
        Value::Bytes(value) => writer.bytes(value),
        Value::EnumNumber(number) => write_symbol(*number, kind, writer),
        Value::Message(nested) => message(nested, writer)?,
        Value::List(items) => writer.array(|writer| {
            for item in items {
                writer.item()?;
                write_value(item, kind, writer)?;
            }
            Ok(())
        })?,
        Value::Map(entries) => writer.object(|writer| write_entries(entries, kind, writer))?,
    }
    Ok(())
}

fn write_symbol(number: i32, kind: &Kind, writer: &mut Writer) {
    let enumeration = kind.as_enum().expect("only an enum has such a value");
    match enumeration.get_value(number) {
        _ if enumeration.full_name() == "google.protobuf.NullValue" => writer.null(),
        Some(symbol) => writer.scalar(symbol.name()),
        // A producer may pass on a symbol that is newer than its own schema.
        None => writer.scalar(number.to_string()),
    }
}

/// Sorts the entries, so that a record that is read again has the same JSON.
fn write_entries(
    entries: &HashMap<MapKey, Value>,
    kind: &Kind,
    writer: &mut Writer,
) -> Result<(), Fault> {
    let kind = kind.as_message().expect("an entry is a message").map_entry_value_field().kind();
    let mut entries: Vec<_> = entries.iter().collect();
    entries.sort_unstable_by_key(|(key, _)| *key);
    for (key, value) in entries {
        writer.key(&key_text(key))?;
        write_value(value, &kind, writer)?;
    }
    Ok(())
}

fn key_text(key: &MapKey) -> Cow<'_, str> {
    match key {
        MapKey::String(key) => key.into(),
        MapKey::Bool(key) => key.to_string().into(),
        MapKey::I32(key) => key.to_string().into(),
        MapKey::I64(key) => key.to_string().into(),
        MapKey::U32(key) => key.to_string().into(),
        MapKey::U64(key) => key.to_string().into(),
    }
}

fn has_decimal(message: &DynamicMessage) -> bool {
    let has_bytes = |value: Cow<'_, Value>| value.as_bytes().is_some();
    message.descriptor().fields().len() == 2
        && message.get_field_by_name("value").is_some_and(has_bytes)
        && integer(message, "scale").is_ok()
}

fn write_decimal(message: &DynamicMessage, writer: &mut Writer) -> Result<(), Fault> {
    let value = message.get_field_by_name("value");
    let unscaled = value.as_deref().and_then(Value::as_bytes);
    let unscaled = unscaled.ok_or_else(|| not_standard(message))?;
    decimal::write(unscaled, integer(message, "scale")?, writer)
}

fn seconds_and_nanos(message: &DynamicMessage) -> Result<SignedDuration, Fault> {
    let seconds = SignedDuration::from_secs(integer(message, "seconds")?);
    let nanos = SignedDuration::from_nanos(integer(message, "nanos")?);
    seconds.checked_add(nanos).ok_or_else(out_of_range)
}

fn integer(message: &DynamicMessage, name: &str) -> Result<i64, Fault> {
    match message.get_field_by_name(name).as_deref() {
        Some(Value::I32(value)) => Ok(i64::from(*value)),
        Some(Value::I64(value)) => Ok(*value),
        _ => Err(not_standard(message)),
    }
}

/// A registry may hold its own file with the name of a well-known type.
fn not_standard(message: &DynamicMessage) -> Fault {
    Fault::new(format!("{} lacks its standard fields", message.descriptor().full_name()))
}

fn out_of_range() -> Fault {
    Fault::new("a time is out of range")
}
