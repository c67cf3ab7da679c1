//! The JSON format of CloudEvents: one envelope with the attributes and the data.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::attribute::{self, DATA, DATA_BASE64};
use crate::cloud_event::{CloudEvent, DataMember};
use crate::error::BadCloudEvent;

/// The media type of one envelope.
pub const ONE: &str = "application/cloudevents+json";
/// The media type of a JSON list of envelopes.
pub const BATCH: &str = "application/cloudevents-batch+json";
/// The longest name of an attribute, as CloudEvents recommends it.
const NAME_BYTES_MAX: usize = 20;

/// Whether a body of this content type is an envelope or a batch, in any format.
pub fn is_envelope(content_type: &str) -> bool {
    const START: &str = "application/cloudevents";
    let start = content_type.trim_start().get(..START.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(START))
}

/// Reads an envelope that stands alone, outside of a message.
///
/// # Errors
/// If it is not a valid CloudEvent 1.0, or has `data` that consumers cannot decode.
pub fn from_str(envelope: &str) -> Result<CloudEvent, BadCloudEvent> {
    let mut event = read(envelope)?;
    event.unpack_headers();
    event.check()?;
    Ok(event)
}

/// Writes an envelope that stands alone, on one line. Plain headers have no place beside it, so they
/// become attributes: each on its own if its name and value are valid, and the rest together.
pub fn to_string(mut event: CloudEvent) -> String {
    let is_valid = |name: &str, value: &str| {
        attribute::is_valid(name) && !(value.is_empty() && attribute::is_known(name))
    };
    let (valid, invalid) =
        event.attributes.into_iter().partition(|(name, value)| is_valid(name, value));
    event.attributes = valid;
    for (name, value) in invalid.into_iter().chain(std::mem::take(&mut event.headers)) {
        let is_free = !attribute::is_reserved(&name) && !event.attributes.contains_key(&name);
        if is_free && is_valid(&name, &value) && name.len() <= NAME_BYTES_MAX {
            event.attributes.insert(name, value);
        } else {
            event.headers.push((name, value));
        }
    }
    event.pack_headers(|_| true);
    // Line breaks can only be between tokens.
    write(&event).replace(['\n', '\r'], " ")
}

/// Reads the members of an envelope, whichever they are. JSON in `data` keeps its bytes.
pub(crate) fn read(envelope: &str) -> Result<CloudEvent, BadCloudEvent> {
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(envelope)?;
    let data = members.remove(DATA).map(RawValue::get);
    members.retain(|_, value| value.get() != "null");
    let data_base64 = members.remove(DATA_BASE64).map(RawValue::get);
    let mut event = CloudEvent::default();
    for (name, value) in members {
        let text = if value.get().starts_with('"') {
            serde_json::from_str(value.get())?
        } else {
            event.literals.insert(name.clone());
            value.get().to_owned()
        };
        event.attributes.insert(name, text);
    }
    let (member, bytes) = match (data, data_base64) {
        (None, None) => return Ok(event),
        (None | Some("null"), Some(encoded)) => {
            let bytes = BASE64_STANDARD.decode(serde_json::from_str::<String>(encoded)?);
            (DataMember::Base64, bytes.map_err(|it| BadCloudEvent::Base64(it.to_string()))?)
        }
        (Some(_), Some(_)) => return Err(BadCloudEvent::DataTwice),
        (Some(text), None) if text.starts_with('"') && !event.has_json_type() => {
            (DataMember::Text, serde_json::from_str::<String>(text)?.into_bytes())
        }
        (Some(json), None) => (DataMember::Json, json.into()),
    };
    Ok(CloudEvent { data: Bytes::from(bytes), data_member: Some(member), ..event })
}

#[derive(Serialize)]
#[serde(untagged)]
enum Member<'a> {
    Text(&'a str),
    Json(&'a RawValue),
}

impl<'a> Member<'a> {
    fn json(text: &'a str) -> Option<Self> {
        serde_json::from_str(text).ok().map(Self::Json)
    }
}

/// Writes the attributes and the data. The plain headers are left out.
pub(crate) fn write(event: &CloudEvent) -> String {
    let mut members = BTreeMap::new();
    for (name, value) in &event.attributes {
        let literal = event.literals.contains(name).then(|| Member::json(value)).flatten();
        members.insert(name.as_str(), literal.unwrap_or(Member::Text(value)));
    }
    let encoded;
    if let Some(member) = event.data_member.or_else(|| event.usual_data_member()) {
        let data = match (member, str::from_utf8(&event.data)) {
            (DataMember::Json, Ok(text)) => Member::json(text),
            (DataMember::Text, Ok(text)) => Some(Member::Text(text)),
            _ => None,
        };
        match data {
            Some(data) => members.insert(DATA, data),
            None => {
                encoded = BASE64_STANDARD.encode(&event.data);
                members.insert(DATA_BASE64, Member::Text(&encoded))
            }
        };
    }
    serde_json::to_string(&members).expect("strings and valid JSON serialize")
}
