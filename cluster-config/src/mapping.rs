//! The settings with which a bridge finds the parts of an event in the messages of other programs.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use crate::value::{SettingValue, items};

/// A place in a message. A pointer follows RFC 6901, and is empty for the whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// `header:NAME`.
    Header(String),
    /// `value` or `/POINTER`: the decoded body of the message.
    Value(String),
    /// `key` or `key:/POINTER`: the decoded key, subject or routing key.
    Key(String),
    /// `payload` or `payload:/POINTER`: the payload that the event gets.
    Payload(String),
    /// `schema`: the name that the schema gives to the value.
    SchemaName,
}

/// The program whose conventions the messages follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MessageFormat {
    /// No conventions but those of CloudEvents.
    #[default]
    Plain,
    /// Kafka Connect, whose JSON can carry its schema.
    Connect,
    /// Debezium's changes of rows.
    Debezium,
    /// The rows of an outbox that Debezium has read, with or without its event router.
    DebeziumOutbox,
}

/// How a Kafka topic's keys are serialized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyFormat {
    /// UTF-8. Any other key is read as hexadecimal text.
    #[default]
    Text,
    /// Any bytes. Each key is read as hexadecimal text, even if it is UTF-8.
    Hex,
    /// Four bytes, signed and big-endian, as Kafka's `IntegerSerializer` writes them.
    Int32,
    /// Eight bytes, signed and big-endian, as Kafka's `LongSerializer` writes them.
    Int64,
}

/// What a bridge writes to at RabbitMQ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Destination {
    #[default]
    Exchange,
    Queue,
}

/// Whether the producers of Protobuf records count the hidden message of a map field among the nested messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProtobufIndexes {
    #[default]
    Unknown,
    WithMaps,
    WithoutMaps,
}

impl Location {
    /// The name of the field that it selects, if that is at the top of the value.
    pub fn field(&self) -> Option<String> {
        let Self::Value(pointer) = self else { return None };
        let name = pointer.strip_prefix('/').filter(|name| !name.contains('/'))?;
        Some(name.replace("~1", "/").replace("~0", "~"))
    }
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with('/') {
            return pointer(text).map(Self::Value);
        }
        match (text, text.split_once(':')) {
            ("value", _) => Ok(Self::Value(String::new())),
            ("key", _) => Ok(Self::Key(String::new())),
            ("payload", _) => Ok(Self::Payload(String::new())),
            ("schema", _) => Ok(Self::SchemaName),
            (_, Some(("header", name))) if !name.is_empty() => Ok(Self::Header(name.to_owned())),
            (_, Some(("value", rest))) => pointer(rest).map(Self::Value),
            (_, Some(("key", rest))) => pointer(rest).map(Self::Key),
            (_, Some(("payload", rest))) => pointer(rest).map(Self::Payload),
            _ => Err(format!(
                "{text:?} is not a message location; write header:NAME, a JSON pointer such as /order/id, value, \
                 key, key:/POINTER, payload:/POINTER or schema"
            )),
        }
    }
}

fn pointer(text: &str) -> Result<String, String> {
    if !text.starts_with('/') {
        return Err(format!("{text:?} is not a JSON pointer such as /order/id"));
    }
    if !text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1'])) {
        return Err(format!("{text:?} is not a JSON pointer: write ~0 for a ~ in a name"));
    }
    Ok(text.to_owned())
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Value(pointer) if pointer.is_empty() => f.write_str("value"),
            Self::Value(pointer) => f.write_str(pointer),
            Self::Key(pointer) if pointer.is_empty() => f.write_str("key"),
            Self::Key(pointer) => write!(f, "key:{pointer}"),
            Self::Payload(pointer) if pointer.is_empty() => f.write_str("payload"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
            Self::SchemaName => f.write_str("schema"),
        }
    }
}

impl SettingValue for Option<Location> {
    fn parse(text: &str) -> Result<Self, String> {
        (!text.is_empty()).then(|| text.parse()).transpose()
    }

    fn show(&self) -> impl Serialize {
        self.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

impl SettingValue for Vec<Location> {
    fn parse(text: &str) -> Result<Self, String> {
        items(text).map(str::parse).collect()
    }

    fn show(&self) -> impl Serialize {
        self.iter().map(ToString::to_string).collect::<Vec<_>>()
    }
}

impl SettingValue for Destination {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "exchange" => Ok(Self::Exchange),
            "queue" => Ok(Self::Queue),
            _ => Err(format!("{text:?} is neither exchange nor queue")),
        }
    }

    fn show(&self) -> impl Serialize {
        match self {
            Self::Exchange => "exchange",
            Self::Queue => "queue",
        }
    }
}

impl SettingValue for MessageFormat {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "plain" => Ok(Self::Plain),
            "connect" => Ok(Self::Connect),
            "debezium" => Ok(Self::Debezium),
            "debezium-outbox" => Ok(Self::DebeziumOutbox),
            "avro" | "protobuf" | "json-schema" => {
                Err(format!("for {text}, set only the url in the bridge's table `registry`"))
            }
            _ => Err(format!("{text:?} is not one of plain, connect, debezium, debezium-outbox")),
        }
    }

    fn show(&self) -> impl Serialize {
        match self {
            Self::Plain => "plain",
            Self::Connect => "connect",
            Self::Debezium => "debezium",
            Self::DebeziumOutbox => "debezium-outbox",
        }
    }
}

impl fmt::Display for KeyFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Hex => "hex",
            Self::Int32 => "int32",
            Self::Int64 => "int64",
        })
    }
}

impl SettingValue for KeyFormat {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(Self::Text),
            "hex" => Ok(Self::Hex),
            "int32" => Ok(Self::Int32),
            "int64" => Ok(Self::Int64),
            _ => Err(format!("{text:?} is not one of text, hex, int32, int64")),
        }
    }

    fn show(&self) -> impl Serialize {
        self.to_string()
    }
}

impl SettingValue for ProtobufIndexes {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "unknown" => Ok(Self::Unknown),
            "with-maps" => Ok(Self::WithMaps),
            "without-maps" => Ok(Self::WithoutMaps),
            _ => Err(format!("{text:?} is not one of unknown, with-maps, without-maps")),
        }
    }

    fn show(&self) -> impl Serialize {
        match self {
            Self::Unknown => "unknown",
            Self::WithMaps => "with-maps",
            Self::WithoutMaps => "without-maps",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_shown_as_they_were_written() {
        for text in
            ["header:a:b", "/a/0/~1", "/", "value", "key", "key:/id", "payload:/id", "schema"]
        {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), text);
        }
        for text in ["id", "$.id", "header:", "key:id", "/a~b", "/a~"] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
