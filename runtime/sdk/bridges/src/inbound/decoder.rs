//! Decodes the key and the value of each message, and waits for the schema registry if it must.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_cloudevents::Binding;
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::{Location, MessageFormat, ProtobufIndexes};
use tidings_registry::{
    Decoded, Error, Framed, KEY_SCHEMA_HEADER, MessageIndexes, NotFramed, Options, Unavailable,
    VALUE_SCHEMA_HEADER, connect,
};
use tidings_types::limits::EVENT_BYTES_MAX;
use tokio::time::timeout;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::Bridge;
use crate::inbound::failure::{Failure, interrupted};
use crate::inbound::registry::{self, Registry};
use crate::inbound::unpacking::{advice_to_unpack, unpack};
use crate::key_format::{self, key_bytes};
use crate::mapping::Mapping;
use crate::mapping::content::{Body, Content, advice_to_decode, is_tombstone};
use crate::marks::header_bytes;
use crate::message::{IdSource, Message, Received, Returns};

/// The most JSON that one record may become. A change has two rows, each of which may fill an event.
const JSON_BYTES_MAX: usize = 3 * EVENT_BYTES_MAX;
/// The bytes of keys and payloads after which a bridge stores its events before it decodes more. JSON can be far larger
/// than the record from which it is made, so the size of a batch at the broker is no bound.
pub(super) const DECODED_BYTES_MAX: usize = 8 << 20;
/// How often a request that the registry does not answer counts as a failure. Its deadline is too rare for that: the
/// broker answers in between, so the bridge would show as running.
const SILENCE_INTERVAL: Duration = Duration::from_secs(3);

/// Turns the messages of one connection to the broker into events.
pub(super) struct Decoder<'a> {
    bridge: &'a Bridge,
    mapping: Mapping<'a>,
    registry: Option<Registry>,
    /// How long a message waits for the registry.
    hold_time: Duration,
    /// Whether the status still has capacity for advice about a message that was not decoded.
    can_advise: bool,
}

/// Why a key or a value was not decoded.
enum NotDecoded {
    Wait(Unavailable),
    Refuse(String),
}

/// Checks the settings of the registry, and the files that they name.
pub(crate) fn check(config: &BridgeConfig) -> Result<(), String> {
    open_registry(config).map(drop)
}

impl<'a> Decoder<'a> {
    pub(super) fn new(
        bridge: &'a Bridge,
        binding: Binding,
        hold_time: Duration,
    ) -> Result<Self, Failure> {
        let mapping = Mapping::new(&bridge.config, binding, bridge.group().as_str().to_owned());
        let registry = open_registry(&bridge.config).map_err(Failure::Registry)?;
        // A cell has no settings for decoding.
        let can_advise = bridge.cell.is_none() && bridge.status.info(wall_ms()).note.is_none();
        Ok(Self { bridge, mapping, registry, hold_time, can_advise })
    }

    /// The events of a message. It fails only if the registry stays away for as long as the reader can hold a message.
    pub(super) async fn events(&mut self, message: &Message) -> Result<Vec<Received>, Failure> {
        match self.try_events(message).await {
            Ok(events) => Ok(events),
            Err(unavailable) => Box::pin(self.retry(message, unavailable)).await,
        }
    }

    /// Keeps the connection to the broker, because some brokers count how often they deliver a message.
    async fn retry(
        &mut self,
        message: &Message,
        mut unavailable: Unavailable,
    ) -> Result<Vec<Received>, Failure> {
        let Bridge { config, status, .. } = self.bridge;
        let began = Instant::now();
        let mut backoff = Backoff::new();
        loop {
            let failure = Failure::Registry(unavailable.to_string());
            let may_wait = message.returns < Returns::NearLimit && !status.is_paused();
            if !may_wait || began.elapsed() >= self.hold_time {
                return Err(failure);
            }
            interrupted(self.bridge, &failure, &mut backoff).await;
            if !config.registry.password_file.as_os_str().is_empty() {
                self.registry = open_registry(config).map_err(Failure::Registry)?;
            }
            match self.try_events(message).await {
                Ok(events) => {
                    status.connected(wall_ms());
                    return Ok(events);
                }
                Err(again) => unavailable = again,
            }
        }
    }

    async fn try_events(&mut self, message: &Message) -> Result<Vec<Received>, Unavailable> {
        if message.is_instruction {
            return Ok(Vec::new());
        }
        if !self.mapping.converts() {
            return self.events_of_plain(message).await;
        }
        let parts = match unpack(message, self.mapping.binding()) {
            Ok(Some(parts)) => parts,
            Ok(None) => return self.events_of_plain(message).await,
            Err(reason) => return Ok(vec![self.refused(message, reason)]),
        };
        let mut events = Vec::new();
        for part in &parts {
            for mut received in self.events_of_plain(part).await? {
                if part.part_number.is_some() {
                    received.part.get_or_insert_with(|| Box::new(part.clone()));
                }
                events.push(received);
            }
        }
        Ok(events)
    }

    /// A message that is rejected before it is decoded.
    pub(super) fn refused(&self, message: &Message, reason: String) -> Received {
        let value = Body::raw(message.payload.clone());
        self.mapping.refused(&Content { message, key: Body::default(), value }, reason)
    }

    /// Gives the parts of a batch their own IDs, although all have the same headers.
    fn number_ids(&self, message: &Message, events: &mut [Received]) {
        let Some(number) = message.part_number else { return };
        if matches!(self.bridge.config.id_from, Some(Location::Value(_) | Location::Payload(_))) {
            return;
        }
        for received in
            events.iter_mut().filter(|received| received.id_source != IdSource::Position)
        {
            received.fields.id = format!("{}:{number}", received.fields.id);
        }
    }

    async fn events_of_plain(&mut self, message: &Message) -> Result<Vec<Received>, Unavailable> {
        let value = Body::raw(message.payload.clone());
        let content = Content { message, key: Body::default(), value };
        let message = match key_format::decode(self.bridge.config.key_format, message) {
            Ok(message) => message,
            Err(reason) => return Ok(vec![self.mapping.refused(&content, reason)]),
        };
        let mut content = Content { message: &message, ..content };
        match self.decode(&mut content).await {
            Ok(()) => {
                self.advise(&content);
                let mut events = self.mapping.events(&content);
                self.number_ids(&message, &mut events);
                Ok(events)
            }
            Err(NotDecoded::Refuse(reason)) => Ok(vec![self.mapping.refused(&content, reason)]),
            Err(NotDecoded::Wait(unavailable)) => Err(unavailable),
        }
    }

    /// A topic without a schema takes any bytes, and the dead letters of its typed handlers only say that these are not
    /// JSON. So the status names the setting that would decode them.
    fn advise(&mut self, content: &Content<'_>) {
        let Content { message, value, .. } = content;
        if self.can_advise
            && !value.is_decoded
            && let Some(advice) = advice_to_unpack(message, self.mapping.binding())
                .map(str::to_owned)
                .or_else(|| advice_to_decode(&message.headers, &message.payload))
        {
            let position = &message.position;
            self.bridge.status.set_note(&format!("At {position}, it seems that {advice}."));
            self.can_advise = false;
        }
    }

    /// Decodes the key first, so that the report about a broken value has the key of its event.
    async fn decode(&self, content: &mut Content<'_>) -> Result<(), NotDecoded> {
        let message = content.message;
        if self.mapping.reads_key() {
            let key = Bytes::from(key_bytes(message));
            let decoded = self.decode_body(message, &key, KEY_SCHEMA_HEADER).await;
            content.key = match decoded {
                Ok(decoded) => decoded.unwrap_or(Body::raw(key)),
                Err(NotDecoded::Refuse(reason)) => {
                    return Err(NotDecoded::Refuse(format!("the key: {reason}")));
                }
                Err(wait) => return Err(wait),
            };
        }
        if is_tombstone(message) {
            return Ok(());
        }
        match self.decode_body(message, &message.payload, VALUE_SCHEMA_HEADER).await? {
            Some(value) => content.value = value,
            None if self.lacks_schema(&message.payload) => {
                return Err(NotDecoded::Refuse(format!("{}, and is not JSON", NotFramed::Missing)));
            }
            None => {}
        }
        Ok(())
    }

    /// Returns `None` if the bytes have no schema that this bridge uses.
    async fn decode_body(
        &self,
        message: &Message,
        bytes: &[u8],
        schema_header: &str,
    ) -> Result<Option<Body>, NotDecoded> {
        if let Some(registry) = &self.registry {
            let header = header_bytes(&message.headers, schema_header);
            match Framed::parse(bytes, header.as_deref()) {
                // Only a few messages wait for the registry, but all would pay for the size of that future.
                Ok(framed) => {
                    let decoded =
                        Box::pin(self.decode_framed(registry, framed, schema_header)).await?;
                    return Ok(Some(body_of(decoded)));
                }
                Err(NotFramed::Missing) => {}
                Err(error) => return Err(NotDecoded::Refuse(error.to_string())),
            }
        }
        let config = &self.bridge.config;
        if config.format == MessageFormat::Plain {
            return Ok(None);
        }
        Ok(connect::decode(bytes, &options_of(config)).map_err(Error::from)?.map(body_of))
    }

    /// Decodes a record, and shows the bridge as failing while the registry is silent.
    async fn decode_framed(
        &self,
        registry: &Registry,
        framed: Framed<'_>,
        schema_header: &str,
    ) -> Result<Decoded, Error> {
        let status = &self.bridge.status;
        let mut decoding = pin!(async {
            if schema_header == KEY_SCHEMA_HEADER {
                registry.decode_key(framed).await
            } else {
                registry.decode(framed).await
            }
        });
        let mut was_silent = false;
        let result = loop {
            if let Ok(result) = timeout(SILENCE_INTERVAL, decoding.as_mut()).await {
                break result;
            }
            was_silent = true;
            status.failed("the schema registry has not answered yet", wall_ms());
        };
        if was_silent && !matches!(result, Err(Error::Unavailable(_))) {
            status.connected(wall_ms());
        }
        result
    }

    /// Whether a value without a schema id is a mistake. JSON passes, so that producers can move to a registry one at
    /// a time. The payload of an outbox can be any bytes.
    fn lacks_schema(&self, value: &[u8]) -> bool {
        self.registry.is_some()
            && self.bridge.config.format != MessageFormat::DebeziumOutbox
            && !value.is_empty()
            && serde_json::from_slice::<&RawValue>(value).is_err()
    }
}

impl From<Error> for NotDecoded {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(unavailable) => Self::Wait(unavailable),
            Error::Undecodable(undecodable) => Self::Refuse(undecodable.to_string()),
        }
    }
}

/// The size by which events count towards [`DECODED_BYTES_MAX`]. A decoded key can be as large as a payload.
pub(super) fn decoded_bytes(events: &[Received]) -> usize {
    events.iter().map(|received| received.fields.key.len() + received.fields.payload.len()).sum()
}

fn open_registry(config: &BridgeConfig) -> Result<Option<Registry>, String> {
    let has_registry = !config.registry.url.is_empty();
    let topic = (config.connection.scheme() == "kafka").then_some(config.read.as_str());
    has_registry.then(|| registry::open(&config.registry, topic, options_of(config))).transpose()
}

const fn options_of(config: &BridgeConfig) -> Options {
    let message_indexes = match config.registry.protobuf_indexes {
        ProtobufIndexes::Unknown => MessageIndexes::Unknown,
        ProtobufIndexes::WithMaps => MessageIndexes::WithMapEntries,
        ProtobufIndexes::WithoutMaps => MessageIndexes::WithoutMapEntries,
    };
    Options { json_bytes_max: JSON_BYTES_MAX, message_indexes }
}

fn body_of(decoded: Decoded) -> Body {
    Body { bytes: decoded.json.into(), is_decoded: true, name: decoded.name }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn events(headers: &[(&str, &str)], payload: Vec<u8>) -> Vec<Received> {
        let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let payload = payload.into();
        events_of(&Message { headers: headers.collect(), payload, ..Message::default() }).await
    }

    async fn events_of(message: &Message) -> Vec<Received> {
        let config = BridgeConfig { r#type: "a.v1".to_owned(), ..BridgeConfig::default() };
        let bridge = Bridge::new("in".to_owned(), config);
        let mut decoder = Decoder::new(&bridge, Binding::NATS, Duration::ZERO).unwrap();
        decoder.events(message).await.unwrap()
    }

    #[tokio::test]
    async fn equal_parts_of_a_batch_get_different_ids() {
        let headers = [("springBatchFormat", "lengthHeader4"), ("ce-id", "m")];
        let parts = events(&headers, b"\0\0\0\x017".repeat(2)).await;
        assert_eq!(parts.iter().map(|part| &part.fields.id).collect::<Vec<_>>(), ["m:1", "m:2"]);
    }

    #[tokio::test]
    async fn a_part_of_a_batch_keeps_its_id_when_it_is_read_alone() {
        let headers = [("springBatchFormat", "lengthHeader4"), ("ce-id", "m")];
        let [_, second] = events(&headers, b"\0\0\0\x017".repeat(2)).await.try_into().unwrap();
        let [again] = events_of(second.part.as_ref().unwrap()).await.try_into().unwrap();
        assert_eq!(again.fields, second.fields);
    }
}
