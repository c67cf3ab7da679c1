//! A CloudEvent between a message and a topic, in no particular format.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_api::json;
use tidings_config::quantity::parse_time_ms;

use crate::attribute::{
    self, CONTENT_TYPE, ID, PACKED_HEADERS, SOURCE, TIME, TYPE, VERSION, VERSION_1,
};
use crate::error::{BadCloudEvent, cut_short};

/// A name and a value.
pub type Header = (String, String);

/// The attributes and the data of a CloudEvent, and the other headers of its message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CloudEvent {
    /// The attributes by name. A message of a broker may lack any attribute.
    pub attributes: BTreeMap<String, String>,
    /// The plain headers, in order. A name can repeat.
    pub headers: Vec<Header>,
    pub(crate) data: Bytes,
    pub(crate) mode: Mode,
    /// The attributes whose values are JSON other than strings, such as numbers.
    pub(crate) literals: BTreeSet<String>,
    /// How the envelope held the data. `None` if the data did not come in an envelope, or came in the usual way.
    pub(crate) data_member: Option<DataMember>,
}

/// How a message carries a CloudEvent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    /// The attributes are headers, and the data is the body.
    #[default]
    Binary,
    /// The body is an envelope in JSON, with attributes and data.
    Structured,
    /// The body is an envelope in another format, such as Avro. It stays the payload, and gets no
    /// attributes that would contradict it.
    Opaque,
}

/// How an envelope holds the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DataMember {
    Json,
    /// As the content of a JSON string.
    Text,
    Base64,
}

impl CloudEvent {
    /// The value of an attribute, unless it is missing or empty.
    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Sets an attribute to a text.
    pub fn set(&mut self, name: &str, value: &str) {
        self.literals.remove(name);
        self.attributes.insert(name.to_owned(), value.to_owned());
    }

    /// Sets an attribute if it is missing or empty.
    pub fn set_default(&mut self, name: &str, value: &str) {
        if self.attribute(name).is_none() {
            self.attributes.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Checks the rules of the specification, and that consumers can decode the data.
    pub(crate) fn check(&self) -> Result<(), BadCloudEvent> {
        for name in [VERSION, ID, SOURCE, TYPE] {
            if self.attribute(name).is_none() || self.literals.contains(name) {
                return Err(BadCloudEvent::Missing(name));
            }
        }
        if let Some(version) = self.attribute(VERSION).filter(|version| *version != VERSION_1) {
            return Err(BadCloudEvent::Version(cut_short(version)));
        }
        if let Some(name) = self.attributes.keys().find(|name| !attribute::is_valid(name)) {
            return Err(BadCloudEvent::Name(cut_short(name)));
        }
        self.attribute(TIME).map(parse_time_ms).transpose().map_err(BadCloudEvent::Time)?;
        if self.data_member == Some(DataMember::Json) {
            json::check(&String::from_utf8_lossy(&self.data))?;
        }
        Ok(())
    }

    /// The first value of a plain header, in upper or lower case.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// Moves the headers for which a message has no place into one attribute.
    pub(crate) fn pack_headers(&mut self, has_no_place: impl Fn(&Header) -> bool) {
        let packed: Vec<_> = self.headers.extract_if(.., |header| has_no_place(header)).collect();
        if !packed.is_empty() {
            let packed = serde_json::to_string(&packed).expect("strings are always JSON");
            self.attributes.insert(PACKED_HEADERS.to_owned(), packed);
        }
    }

    pub(crate) fn unpack_headers(&mut self) {
        let packed = self.attribute(PACKED_HEADERS).map(serde_json::from_str::<Vec<Header>>);
        if let Some(Ok(packed)) = packed {
            self.attributes.remove(PACKED_HEADERS);
            self.headers.extend(packed);
        }
    }

    /// Whether the content type says that the data is JSON, which is the default in an envelope.
    pub(crate) fn has_json_type(&self) -> bool {
        let media_type = self.attribute(CONTENT_TYPE).map(essence);
        media_type.is_none_or(|it| it.ends_with("/json") || it.ends_with("+json"))
    }

    /// How an envelope holds such data by default. `None` if there is no data.
    pub(crate) fn usual_data_member(&self) -> Option<DataMember> {
        let media_type = essence(self.attribute(CONTENT_TYPE).unwrap_or_default());
        let has_text_type = media_type.starts_with("text/") || media_type.ends_with("xml");
        match str::from_utf8(&self.data) {
            Ok("") => None,
            Ok(text) if self.has_json_type() => {
                Some(if json::check(text).is_ok() { DataMember::Json } else { DataMember::Base64 })
            }
            Ok(_) if has_text_type => Some(DataMember::Text),
            _ => Some(DataMember::Base64),
        }
    }
}

/// A content type in lower case, without parameters such as `charset`.
pub(crate) fn essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}
