//! The protocol bindings: how the headers and the body of a message carry CloudEvents.

use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_types::event::EVENT_FIXED_BYTES;
use tidings_types::limits::EVENT_BYTES_MAX;

use crate::attribute::{self, CONTENT_TYPE, TRACE_CONTEXT};
use crate::cloud_event::{CloudEvent, Header, Mode, essence};
use crate::error::{BadCloudEvent, cut_short};
use crate::{json, percent};

/// The rules in which protocols differ.
#[derive(Clone, Copy, Debug)]
pub struct Binding {
    /// Each attribute is written once with each of these prefixes: `ce-` in `ce-id`.
    prefixes: &'static [&'static str],
    /// Further prefixes that are only read.
    old_prefixes: &'static [&'static str],
    /// The header with the content type of the body.
    pub content_type: &'static str,
    /// Whether `datacontenttype` has a prefix in binary mode, like all other attributes.
    is_content_type_prefixed: bool,
    /// Whether headers are lines of text, in which the values of attributes are percent-encoded.
    has_header_lines: bool,
    /// Whether the sender waits for an answer, so an invalid CloudEvent is refused. In contrast, a broker also has
    /// messages of programs that know no CloudEvents.
    is_strict: bool,
    /// The header that keeps the broker's own key of a message whose `partitionkey` differs.
    pub key_header: Option<&'static str>,
    /// The header that keeps the broker's own id of a message whose `id` differs.
    pub id_header: Option<&'static str>,
}

impl Binding {
    pub const HTTP: Self =
        Self { prefixes: &["ce-"], has_header_lines: true, is_strict: true, ..Self::BASE };
    /// Spring Cloud Stream can write the prefix of HTTP.
    pub const KAFKA: Self = Self {
        prefixes: &["ce_"],
        old_prefixes: &["ce-"],
        key_header: Some("kafka-key"),
        ..Self::BASE
    };
    pub const NATS: Self = Self {
        prefixes: &["ce-"],
        content_type: "Content-Type",
        is_content_type_prefixed: true,
        has_header_lines: true,
        ..Self::BASE
    };
    /// The binding for RabbitMQ. The readers of one queue can follow the binding for AMQP 1.0 (`cloudEvents_`) or
    /// Knative's binding for RabbitMQ (`ce-`). Properties are given as headers whose names begin with `amqp-`.
    pub const RABBITMQ: Self = Self {
        prefixes: &["cloudEvents_", "ce-"],
        old_prefixes: &["cloudEvents:"],
        content_type: "amqp-content-type",
        key_header: Some("amqp-routing-key"),
        id_header: Some("amqp-message-id"),
        ..Self::BASE
    };
    const BASE: Self = Self {
        prefixes: &[],
        old_prefixes: &[],
        content_type: "content-type",
        is_content_type_prefixed: false,
        has_header_lines: false,
        is_strict: false,
        key_header: None,
        id_header: None,
    };

    /// Reads a message in binary, structured or batched mode, as its content type says. Only a batch
    /// has more or fewer events than one.
    ///
    /// # Errors
    /// If an envelope in JSON cannot be read. With [`Self::HTTP`], also if an event is not a valid
    /// CloudEvent 1.0.
    pub fn read(&self, headers: &[Header], body: &Bytes) -> Result<Vec<CloudEvent>, BadCloudEvent> {
        let content_type = headers.iter().rfind(|(name, _)| self.is_content_type(name));
        let Some((_, content_type)) = content_type.filter(|(_, it)| json::is_envelope(it)) else {
            return Ok(vec![self.finish(self.read_binary(headers, body)?)?]);
        };
        let plain = headers.iter().filter(|(name, _)| !self.is_content_type(name));
        // The other headers of a request describe the request, and not its events.
        let (mode, plain): (_, Vec<_>) = if self.is_strict {
            (Mode::Binary, Vec::new())
        } else {
            (Mode::Structured, plain.cloned().collect())
        };
        let read = |envelope: &str| {
            self.finish(CloudEvent { headers: plain.clone(), mode, ..json::read(envelope)? })
        };
        // A compressed envelope is not text, and a deletion has no body.
        let is_opaque = !self.is_strict && (body.is_empty() || str::from_utf8(body).is_err());
        match essence(content_type).as_str() {
            json::ONE if !is_opaque => {
                Ok(vec![read(serde_json::from_slice::<&RawValue>(body)?.get())?])
            }
            json::BATCH if !is_opaque => {
                let envelopes: Vec<&RawValue> = serde_json::from_slice(body)?;
                // A stored header takes four bytes for its two lengths.
                let sizes = plain.iter().map(|(name, value)| 4 + name.len() + value.len());
                check_batch(envelopes.len(), sizes.sum())?;
                let numbered = envelopes.into_iter().zip(1..);
                numbered
                    .map(|(it, number)| read(it.get()).map_err(|e| e.in_batch(number)))
                    .collect()
            }
            format if self.is_strict => Err(BadCloudEvent::Format(cut_short(format))),
            _ => Ok(vec![CloudEvent {
                attributes: [(CONTENT_TYPE.to_owned(), content_type.clone())].into(),
                headers: plain,
                data: body.clone(),
                mode: Mode::Opaque,
                ..CloudEvent::default()
            }]),
        }
    }

    fn read_binary(&self, headers: &[Header], body: &Bytes) -> Result<CloudEvent, BadCloudEvent> {
        let mut event = CloudEvent { data: body.clone(), ..CloudEvent::default() };
        for (name, value) in headers {
            if name == self.content_type && !self.is_content_type_prefixed {
                event.attributes.insert(CONTENT_TYPE.to_owned(), value.clone());
            } else if let Some(attribute) = self.attribute(name) {
                // `ce-datacontenttype` may repeat the header `content-type`.
                let is_single = attribute != CONTENT_TYPE;
                let earlier = event.attributes.insert(attribute, self.decode(name, value)?);
                if earlier.is_some() && is_single && self.is_strict {
                    return Err(BadCloudEvent::Repeated(cut_short(name)));
                }
            } else if !self.is_strict {
                event.headers.push((name.clone(), value.clone()));
            } else if let Some(invalid) = self.strip_prefix(name) {
                return Err(BadCloudEvent::Name(cut_short(invalid)));
            }
        }
        Ok(event)
    }

    fn finish(&self, mut event: CloudEvent) -> Result<CloudEvent, BadCloudEvent> {
        event.unpack_headers();
        if self.is_strict {
            event.check()?;
        }
        Ok(event)
    }

    /// The headers and the body of the message for an event. The mode is binary, unless the event came
    /// from a broker in another mode.
    pub fn write(&self, mut event: CloudEvent) -> (Vec<Header>, Bytes) {
        for name in TRACE_CONTEXT {
            if let (Some(value), None) = (event.attributes.get(name), event.header(name)) {
                event.headers.push((name.to_owned(), value.clone()));
            }
        }
        let own_type = event.attribute(CONTENT_TYPE).unwrap_or_default().to_owned();
        let (content_type, body) = match event.mode {
            // In binary mode, readers would take such data for the envelope of this event.
            Mode::Binary if !json::is_envelope(&own_type) => return self.write_binary(event),
            Mode::Binary | Mode::Structured => {
                event.pack_headers(|it| !self.can_carry(it) || self.is_content_type(&it.0));
                (json::ONE.to_owned(), json::write(&event).into())
            }
            Mode::Opaque => (own_type, event.data),
        };
        event.headers.push((self.content_type.to_owned(), content_type));
        (event.headers, body)
    }

    fn write_binary(&self, mut event: CloudEvent) -> (Vec<Header>, Bytes) {
        let mut headers = Vec::new();
        if !self.is_content_type_prefixed
            && let Some(content_type) = event.attributes.remove(CONTENT_TYPE)
            && event.header(self.content_type) != Some(&content_type)
        {
            headers.push((self.content_type.to_owned(), content_type));
        }
        let attributes = std::mem::take(&mut event.attributes);
        // Readers would take such a header for an attribute that the event has already.
        let is_taken = |name: &str| {
            let is_set = |it: String| attribute::is_reserved(&it) || attributes.contains_key(&it);
            self.attribute(name).is_some_and(is_set) || headers.iter().any(|(own, _)| own == name)
        };
        event.pack_headers(|header| !self.can_carry(header) || is_taken(&header.0));
        for (name, value) in attributes.iter().chain(&event.attributes) {
            let prefixed = |prefix| (format!("{prefix}{name}"), self.encode(value));
            headers.extend(self.prefixes.iter().map(prefixed));
        }
        headers.extend(event.headers);
        (headers, event.data)
    }

    /// The attribute that a header with a prefix stands for.
    pub fn attribute(&self, header: &str) -> Option<String> {
        Some(self.strip_prefix(header)?.to_ascii_lowercase()).filter(|it| attribute::is_valid(it))
    }

    fn strip_prefix<'a>(&self, header: &'a str) -> Option<&'a str> {
        self.prefixes.iter().chain(self.old_prefixes).find_map(|prefix| {
            let (start, rest) = header.split_at_checked(prefix.len())?;
            start.eq_ignore_ascii_case(prefix).then_some(rest)
        })
    }

    fn is_content_type(&self, header: &str) -> bool {
        header.eq_ignore_ascii_case(self.content_type)
    }

    /// Whether a plain header reaches its readers unchanged.
    fn can_carry(&self, (name, value): &Header) -> bool {
        let is_name = || name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
        let is_value = || value.trim() == value && !value.contains(['\r', '\n']);
        !self.has_header_lines || !name.is_empty() && is_name() && is_value()
    }

    /// The value of an attribute as it stands in a header.
    pub fn encode(&self, value: &str) -> String {
        if self.has_header_lines {
            percent::encode(value, &const { percent::ESCAPED.add(b'"') })
        } else {
            value.to_owned()
        }
    }

    fn decode(&self, header: &str, value: &str) -> Result<String, BadCloudEvent> {
        if !self.has_header_lines {
            return Ok(value.to_owned());
        }
        match percent::decode(unquote(value).as_deref().unwrap_or(value)) {
            None if self.is_strict => Err(BadCloudEvent::Encoding(cut_short(header))),
            decoded => Ok(decoded.unwrap_or_else(|| value.to_owned())),
        }
    }
}

/// The content of a quoted string of RFC 9110, which older senders write instead of percent-encoding.
fn unquote(value: &str) -> Option<String> {
    let mut quoted = value.strip_prefix('"')?.strip_suffix('"')?.chars();
    let mut content = String::new();
    while let Some(next) = quoted.next() {
        content.push(if next == '\\' { quoted.next()? } else { next });
    }
    Some(content)
}

/// Limits the memory for a batch whose events each get a copy of `shared_bytes` from their message.
///
/// # Errors
/// If the copies alone exceed the size of the largest event.
pub fn check_batch(n_events: usize, shared_bytes: usize) -> Result<(), BadCloudEvent> {
    let n_bytes = (EVENT_FIXED_BYTES + shared_bytes).saturating_mul(n_events);
    if n_bytes > EVENT_BYTES_MAX {
        return Err(BadCloudEvent::BatchTooLarge { n_events, n_bytes });
    }
    Ok(())
}
