//! Finds the type, id, key and payload of an event in the message of another program. No I/O.
//!
//! ```text
//!   decoded key and value ──▶ the rules of the format ──▶ the settings `…_from` ──▶ the rules for all messages
//! ```
//!
//! The settings overrule the format, and both overrule the attributes of CloudEvents. A header that describes a
//! replaced key or payload is dropped, so that a bridge which writes the event makes no false claim about it.

// In reading order.
mod json;

pub(crate) mod content;

mod mongodb;

mod debezium;

mod outbox;

#[cfg(test)]
mod mapping_test;

use tidings_cloudevents::attribute::CONTENT_TYPE;
use tidings_cloudevents::{Binding, Header};
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::{Location, MessageFormat};
use tidings_registry::{KEY_SCHEMA_HEADER, VALUE_SCHEMA_HEADER};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::kind_without_version;
use tidings_types::layout::headers::{self, KAFKA_KEY, KEY_ENCODING};

use crate::lineage::Lineage;
use crate::mapping::content::{Content, Parts, key_fields, key_of};
use crate::mapping::debezium::Changes;
use crate::mapping::json::Json;
use crate::marks::remove_headers;
use crate::message::{Defaults, Message, Received};

/// The content types of one CloudEvent in JSON, and of a batch of them.
const JSON_ENVELOPES: [&str; 2] =
    [tidings_cloudevents::json::ONE, tidings_cloudevents::json::BATCH];

/// Makes the events of one bridge. It must get the messages of each partition in their order.
pub(crate) struct Mapping<'a> {
    config: &'a BridgeConfig,
    binding: Binding,
    /// The type of a message that names none.
    kind: String,
    /// The source of a message that names none.
    source: String,
    changes: Changes,
}

impl<'a> Mapping<'a> {
    pub(crate) fn new(config: &'a BridgeConfig, binding: Binding, source: String) -> Self {
        let kind = match config.r#type.as_str() {
            "" => format!("{}.v1", config.topic),
            kind => kind.to_owned(),
        };
        Self { config, binding, kind, source, changes: Changes::default() }
    }

    pub(crate) const fn binding(&self) -> &Binding {
        &self.binding
    }

    /// Whether the settings ask for events that handlers can read. Otherwise each message is copied as it is.
    pub(crate) fn converts(&self) -> bool {
        let BridgeConfig {
            r#type,
            format,
            type_from,
            id_from,
            key_from,
            payload_from,
            registry,
            ..
        } = self.config;
        !(r#type.is_empty() && key_from.is_empty() && registry.url.is_empty())
            || *format != MessageFormat::Plain
            || type_from.iter().chain(id_from).chain(payload_from).next().is_some()
    }

    /// Whether the key of a message must be decoded. Other keys stay as they are, because a binary number can look
    /// like a key with a schema id.
    pub(crate) fn reads_key(&self) -> bool {
        let BridgeConfig { format, type_from, id_from, key_from, .. } = self.config;
        let mut locations = type_from.iter().chain(id_from).chain(key_from);
        matches!(format, MessageFormat::Debezium | MessageFormat::DebeziumOutbox)
            || locations.any(|location| matches!(location, Location::Key(_)))
    }

    /// The events of a message. If it cannot be mapped, the only one is refused, and has the original bytes.
    pub(crate) fn events(&mut self, content: &Content<'_>) -> Vec<Received> {
        let mut events = self.events_with_any_type(content);
        // The types of handlers end in a version, and the types of other programs seldom do.
        if self.converts() && content.message.lineage != Lineage::Original {
            for received in events.iter_mut().filter(|received| !received.is_refused()) {
                if received.fields.kind != self.kind {
                    add_version(&mut received.fields.kind);
                }
            }
        }
        events
    }

    fn events_with_any_type(&mut self, content: &Content<'_>) -> Vec<Received> {
        let mut parts = match self.parts_of_format(content) {
            Ok(Some(parts)) => parts,
            Ok(None) => return Vec::new(),
            Err(reason) => return vec![self.refused(content, reason)],
        };
        if let Err(reason) = self.apply_settings(content, &mut parts) {
            return vec![self.refused_with(content, &parts, reason)];
        }
        let defaults = Defaults { kind: &self.kind, source: &self.source };
        let Some(message) = self.rewritten(content, &parts) else {
            return Received::with(content.message, &parts.overrides, &self.binding, defaults);
        };
        let events = Received::with(&message, &parts.overrides, &self.binding, defaults);
        if let [only] = events.as_slice()
            && let Err(reason) = only.check()
        {
            return vec![self.refused_with(content, &parts, reason)];
        }
        events
    }

    /// A message that cannot be mapped, with its original headers and bytes.
    pub(crate) fn refused(&self, content: &Content<'_>, reason: String) -> Received {
        self.refused_with(content, &Parts::default(), reason)
    }

    /// The report gets the key that the event would have had, so that an erasure finds it. If that key is unknown, it
    /// gets none: under the key of the broker, it would escape an erasure in silence.
    fn refused_with(&self, content: &Content<'_>, parts: &Parts, reason: String) -> Received {
        let key = self.key_of_refused(content, parts).unwrap_or_default();
        let own_key = &content.message.key;
        let mut received = Received::refused(content.message, reason);
        if key != *own_key {
            received.fields.key = key;
            if let Some(name) = self.binding.key_header {
                headers::put(&mut received.fields.headers, name, own_key);
            }
        }
        received
    }

    /// Returns `None` if the key is in a part of the message that cannot be read.
    fn key_of_refused(&self, content: &Content<'_>, parts: &Parts) -> Option<String> {
        if let Some(key) = self.key_of_settings(content, parts).ok()? {
            return Some(key);
        }
        let usual_key = || {
            let defaults = Defaults { kind: &self.kind, source: &self.source };
            let mut events =
                Received::all(&self.with_lineage(content.message), &self.binding, defaults);
            events.pop().filter(|_| events.is_empty()).map(|only| only.fields.key)
        };
        match self.config.format {
            MessageFormat::Plain | MessageFormat::Connect => usual_key(),
            MessageFormat::DebeziumOutbox if !outbox::is_routed(content) => outbox::key(content),
            // The key could not be decoded, or there is none.
            _ if content.key.bytes.is_empty() => None,
            MessageFormat::Debezium => debezium::key(content).or_else(usual_key),
            MessageFormat::DebeziumOutbox => outbox::key(content).or_else(usual_key),
        }
    }

    /// Returns `None` for a message that stands for no event.
    fn parts_of_format(&mut self, content: &Content<'_>) -> Result<Option<Parts>, String> {
        match self.config.format {
            MessageFormat::Plain | MessageFormat::Connect => {
                Ok(Some(Parts { is_bare: content.is_tombstone(), ..Parts::default() }))
            }
            MessageFormat::Debezium => self.changes.read(content, self.config),
            MessageFormat::DebeziumOutbox => outbox::read(content, self.config),
        }
    }

    fn apply_settings(&self, content: &Content<'_>, parts: &mut Parts) -> Result<(), String> {
        let BridgeConfig { type_from, id_from, payload_from, .. } = self.config;
        if let Some(location) = payload_from
            && let Some(found) = find("payload_from", location, content, parts)?
        {
            parts.payload = Some(found.unquoted());
        }
        if let Some(key) = self.key_of_settings(content, parts)? {
            parts.overrides.key = Some(key);
        }
        if let Some(location) = type_from
            && let Some(kind) = find_text("type_from", location, content, parts)?
        {
            parts.overrides.kind = Some(kind);
        }
        if let Some(kind) = &mut parts.overrides.kind {
            add_version(kind);
        }
        if let Some(location) = id_from
            && let Some(id) = find_text("id_from", location, content, parts)?
        {
            parts.overrides.id = Some(id);
            // A message that is sent again gets a new time from the broker.
            parts.overrides.duplicate_check = Some(DuplicateCheck::Content);
        }
        Ok(())
    }

    fn key_of_settings(
        &self,
        content: &Content<'_>,
        parts: &Parts,
    ) -> Result<Option<String>, String> {
        let mut fields = Vec::new();
        for location in &self.config.key_from {
            match find("key_from", location, content, parts)? {
                Some(found) => fields.extend(key_fields(&found)),
                None => return Ok(None),
            }
        }
        Ok((!self.config.key_from.is_empty()).then(|| key_of(fields)))
    }

    /// The message with the key, payload and lineage of its event, unless all are unchanged.
    fn rewritten(&self, content: &Content<'_>, parts: &Parts) -> Option<Message> {
        let decoded = content.value.is_decoded.then_some(&content.value.bytes);
        let payload = parts.payload.as_ref().map(Json::bytes).or(decoded);
        if payload.is_none() && parts.overrides.key.is_none() && !self.config.derived {
            return None;
        }
        let mut message = self.with_lineage(content.message);
        if let Some(payload) = payload {
            message.payload = payload.clone();
            // A schema can describe a whole CloudEvent, which is still an envelope when it is decoded.
            let is_envelope = |(_, value): &Header| {
                parts.payload.is_none() && JSON_ENVELOPES.iter().any(|it| value.starts_with(it))
            };
            remove_headers(&mut message.headers, |it| {
                self.describes_payload(&it.0) && !is_envelope(it)
            });
        }
        if let Some(key) = &parts.overrides.key {
            // A routing key often carries a region or a tenant, and the broker forgets it.
            if let Some(name) = self.binding.key_header
                && name != KAFKA_KEY
                && message.key != *key
            {
                message.headers.push((name.to_owned(), message.key.clone()));
            }
            message.key.clone_from(key);
            let names = [KEY_SCHEMA_HEADER, KEY_ENCODING, KAFKA_KEY];
            remove_headers(&mut message.headers, |(name, _)| names.contains(&name.as_str()));
        }
        Some(message)
    }

    /// A copy of the message to which the setting `derived` applies.
    fn with_lineage(&self, message: &Message) -> Message {
        let lineage = if self.config.derived { Lineage::Derived } else { message.lineage };
        Message { lineage, ..message.clone() }
    }

    fn describes_payload(&self, header: &str) -> bool {
        let names = [VALUE_SCHEMA_HEADER, self.binding.content_type, "content-type"];
        names.iter().any(|name| name.eq_ignore_ascii_case(header))
            || self
                .binding
                .attribute(header)
                .is_some_and(|it| it == CONTENT_TYPE || it == "dataschema")
    }
}

fn add_version(kind: &mut String) {
    if kind_without_version(kind).len() == kind.len() {
        kind.push_str(".v1");
    }
}

/// The value at the place that a setting names. Returns `None` only for a [bare](Parts::is_bare) message. The error
/// quotes nothing of the message, because it goes into log lines, which no erasure reaches.
fn find(
    setting: &str,
    location: &Location,
    content: &Content<'_>,
    parts: &Parts,
) -> Result<Option<Json>, String> {
    let found = match location {
        Location::Header(name) => content.header(name).map(|text| Json::string(&text)),
        Location::SchemaName => content.value.name.as_deref().map(Json::string),
        Location::Key(pointer) => match content.key.json() {
            Some(key) if pointer.is_empty() => Some(key),
            Some(key) => key.at(pointer),
            None => str::from_utf8(&content.key.bytes)
                .ok()
                .map(Json::string)
                .and_then(|it| it.at(pointer)),
        },
        Location::Value(_) | Location::Payload(_) if content.is_tombstone() => None,
        Location::Value(pointer) => content.value_json()?.at(pointer),
        Location::Payload(pointer) => match &parts.payload {
            Some(payload) => payload.at(pointer),
            None => content.value_json()?.at(pointer),
        },
    };
    if found.is_none() && !parts.is_bare {
        return Err(format!(
            "{setting} is {location}, where the message has no value that can be read"
        ));
    }
    Ok(found)
}

/// Like [`find`], for a type or an id.
fn find_text(
    setting: &str,
    location: &Location,
    content: &Content<'_>,
    parts: &Parts,
) -> Result<Option<String>, String> {
    let Some(found) = find(setting, location, content, parts)? else { return Ok(None) };
    match found.text().filter(|text| !text.is_empty()) {
        Some(text) => Ok(Some(text)),
        None => Err(format!(
            "{setting} is {location}, where the message has neither a string nor a number"
        )),
    }
}
