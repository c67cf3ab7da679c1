//! Converts the JSON envelope of Kafka Connect, which Debezium writes by default.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::decimal;
use crate::decoded::{Decoded, Format, Options};
use crate::error::Undecodable;
use crate::fault::Fault;
use crate::time::Temporal;
use crate::writer::Writer;

/// The logical type of a decimal whose scale is in the schema.
pub(crate) const DECIMAL: &str = "org.apache.kafka.connect.data.Decimal";
/// The logical type of a decimal whose scale is in each value.
pub(crate) const VARIABLE_SCALE_DECIMAL: &str = "io.debezium.data.VariableScaleDecimal";

/// Converts the payload of `{"schema": …, "payload": …}` into the JSON form, as its schema describes it.
///
/// Returns `None` if the bytes are anything but a JSON object with exactly these two fields. The JSON of the result
/// is `null` if the payload is.
///
/// # Errors
/// The payload does not fit the schema, or exceeds a limit.
pub fn decode(envelope: &[u8], options: &Options) -> Result<Option<Decoded>, Undecodable> {
    // Serde would also take an array of two items for the struct.
    if !envelope.trim_ascii_start().starts_with(b"{") {
        return Ok(None);
    }
    let Ok(envelope) = serde_json::from_slice::<Envelope<'_>>(envelope) else {
        return Ok(None);
    };
    envelope.decode(options).map(Some).map_err(|fault| Undecodable {
        format: Some(Format::Connect),
        id: None,
        reason: fault.to_string(),
    })
}

/// The values stay text until their schema is known, so that no number is rounded.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    #[serde(borrow)]
    payload: &'a RawValue,
}

#[derive(Deserialize)]
struct Schema<'a> {
    #[serde(rename = "type")]
    kind: Kind,
    name: Option<String>,
    /// The name of the field, if this is the schema of one.
    #[serde(default)]
    field: String,
    #[serde(default)]
    parameters: Parameters,
    #[serde(borrow)]
    default: Option<&'a RawValue>,
    #[serde(default)]
    fields: Vec<Schema<'a>>,
    items: Option<Box<Schema<'a>>>,
    keys: Option<Box<Schema<'a>>>,
    values: Option<Box<Schema<'a>>>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Boolean,
    #[serde(alias = "int8", alias = "int16", alias = "int32")]
    Int64,
    #[serde(alias = "float")]
    Double,
    String,
    Bytes,
    Array,
    Map,
    Struct,
}

#[derive(Default, Deserialize)]
struct Parameters {
    scale: Option<String>,
}

#[derive(Deserialize)]
struct VariableScaleDecimal {
    scale: i64,
    value: String,
}

impl Envelope<'_> {
    fn decode(&self, options: &Options) -> Result<Decoded, Fault> {
        let schema: Option<Schema<'_>> = serde_json::from_str(self.schema.get())
            .map_err(|error| Fault::new(format!("its schema is invalid: {error}")))?;
        let mut writer = Writer::new(self.payload.get().len(), options.json_bytes_max);
        match &schema {
            Some(schema) => schema.write(self.payload, &mut writer)?,
            None => writer.raw(self.payload.get()),
        }
        let name = schema.and_then(|schema| schema.name).map(Arc::from);
        Ok(Decoded { json: writer.finish()?, name })
    }
}

impl Schema<'_> {
    fn write(&self, value: &RawValue, writer: &mut Writer) -> Result<(), Fault> {
        // Connect's own reader would put the default here, and so hide that a column is null.
        if value.get() == "null" {
            writer.null();
            return Ok(());
        }
        let name = self.name.as_deref().unwrap_or_default();
        match self.kind {
            Kind::Boolean => writer.scalar(read::<bool>(value, "a boolean")?),
            Kind::Int64 => {
                let integer = read::<i64>(value, "an integer")?;
                match Temporal::from_connect(name) {
                    Some(temporal) => temporal.write(integer, writer),
                    None => writer.scalar(integer),
                }
            }
            Kind::Double => match value.get() {
                r#""NaN""# | r#""Infinity""# | r#""-Infinity""# => writer.raw(value.get()),
                _ => writer.float(read::<f64>(value, "a number")?),
            },
            Kind::Bytes if name == DECIMAL => self.write_decimal(value, writer)?,
            Kind::String | Kind::Bytes => writer.scalar(read::<String>(value, "a string")?),
            Kind::Array => self.write_array(value, writer)?,
            Kind::Map => self.write_map(value, writer)?,
            Kind::Struct if name == VARIABLE_SCALE_DECIMAL => {
                let parts: VariableScaleDecimal = read(value, "a decimal")?;
                decimal::write(&from_base64(&parts.value)?, parts.scale, writer)?;
            }
            Kind::Struct => self.write_struct(value, writer)?,
        }
        Ok(())
    }

    fn write_decimal(&self, value: &RawValue, writer: &mut Writer) -> Result<(), Fault> {
        // The converter writes numbers if its `decimal.format` is `NUMERIC`.
        if value.get().starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
            return decimal::write_number(value.get(), writer);
        }
        let scale = self.parameters.scale.as_ref().and_then(|scale| scale.parse().ok());
        let scale = scale.ok_or_else(|| lacks("scale"))?;
        decimal::write(&from_base64(&read::<String>(value, "a decimal")?)?, scale, writer)
    }

    fn write_array(&self, value: &RawValue, writer: &mut Writer) -> Result<(), Fault> {
        let schema = self.items.as_ref().ok_or_else(|| lacks("items"))?;
        let items: Vec<&RawValue> = read(value, "an array")?;
        writer.array(|writer| {
            for item in items {
                writer.item()?;
                schema.write(item, writer)?;
            }
            Ok(())
        })
    }

    fn write_map(&self, value: &RawValue, writer: &mut Writer) -> Result<(), Fault> {
        let keys = self.keys.as_ref().ok_or_else(|| lacks("keys"))?;
        let values = self.values.as_ref().ok_or_else(|| lacks("values"))?;
        if matches!(keys.kind, Kind::String) {
            let entries: BTreeMap<String, &RawValue> = read(value, "an object")?;
            return writer.object(|writer| {
                for (key, value) in entries {
                    writer.key(&key)?;
                    values.write(value, writer)?;
                }
                Ok(())
            });
        }
        // These objects are what the converters for Avro make of such a map.
        let entries: Vec<[&RawValue; 2]> = read(value, "an array of pairs")?;
        writer.array(|writer| {
            for [key, value] in entries {
                writer.item()?;
                writer.object(|writer| {
                    writer.key("key")?;
                    keys.write(key, writer)?;
                    writer.key("value")?;
                    values.write(value, writer)
                })?;
            }
            Ok(())
        })
    }

    fn write_struct(&self, value: &RawValue, writer: &mut Writer) -> Result<(), Fault> {
        let mut values: BTreeMap<String, &RawValue> = read(value, "an object")?;
        writer.object(|writer| {
            for schema in &self.fields {
                writer.key(&schema.field)?;
                let value = values.remove(&schema.field).or(schema.default);
                let written = schema.write(value.unwrap_or(RawValue::NULL), writer);
                written.map_err(|fault| fault.within(&schema.field))?;
            }
            Ok(())
        })
    }
}

/// Serde's own error is dropped, because it would quote the value.
fn read<'a, T: Deserialize<'a>>(value: &'a RawValue, expected: &str) -> Result<T, Fault> {
    serde_json::from_str(value.get())
        .map_err(|_| Fault::new(format!("the value is not {expected}")))
}

fn from_base64(text: &str) -> Result<Vec<u8>, Fault> {
    STANDARD.decode(text).map_err(|_| Fault::new("the decimal is not base64"))
}

fn lacks(attribute: &str) -> Fault {
    Fault::new(format!("its schema lacks `{attribute}`"))
}
