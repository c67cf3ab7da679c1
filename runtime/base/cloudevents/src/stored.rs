//! How a topic stores a CloudEvent.
//!
//! `id`, `type`, `partitionkey` and `time` are fields of the event. All other attributes and the plain
//! headers become its headers, under their own names. A [`Form`] records the facts that this loses.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_api::payload::is_json_by_chance;
use tidings_api::time_text;
use tidings_config::quantity::parse_time_ms;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

use crate::attribute::{
    self, CONTENT_TYPE, ID, KEY, SOURCE, TIME, TRACE_CONTEXT, TYPE, VERSION, VERSION_1,
};
use crate::cloud_event::{CloudEvent, DataMember, Mode};
use crate::percent;

/// The header that says in which form a CloudEvent came, as JSON.
pub const FORM: &str = "tidings-form";

/// The fields that an event gets from a CloudEvent. Their limits are not checked yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    pub id: String,
    pub kind: String,
    pub key: String,
    /// Milliseconds since 1970; `None` without a time within the years 1970 to 9999.
    pub time_ms: Option<u64>,
    /// The headers, encoded as in [`headers`].
    pub headers: Vec<u8>,
    pub payload: Bytes,
}

impl Fields {
    /// The event, which gets `time_ms` if it has no time of its own.
    pub fn as_new(&self, time_ms: u64) -> NewEvent<'_> {
        NewEvent {
            id: &self.id,
            kind: &self.kind,
            key: self.key.as_bytes(),
            time_ms: self.time_ms.unwrap_or(time_ms),
            headers: &self.headers,
            payload: &self.payload,
        }
    }
}

/// How a message differed from the message that its event would become by default. Any publisher can
/// set its header, so no part of it is trusted.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Form {
    #[serde(skip_serializing_if = "is_default")]
    mode: Mode,
    /// The names whose first header was an attribute.
    #[serde(skip_serializing_if = "is_default")]
    attributes: BTreeSet<String>,
    /// The headers that were plain, although they are named like known attributes.
    #[serde(skip_serializing_if = "is_default")]
    plain: BTreeSet<String>,
    /// As in [`CloudEvent::literals`].
    #[serde(skip_serializing_if = "is_default")]
    literals: BTreeSet<String>,
    /// `id` or `type`, if it was percent-encoded because an event takes only visible ASCII.
    #[serde(skip_serializing_if = "is_default")]
    encoded: BTreeSet<String>,
    /// The time, if whole milliseconds since 1970 cannot express it.
    #[serde(skip_serializing_if = "is_default")]
    time: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    data: Option<DataMember>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Form {
    /// Removes the form from the headers of an event. An invalid form stays a header.
    fn take(headers: &mut Vec<(&str, &str)>) -> Option<Self> {
        let (idx, (_, json)) = headers.iter().enumerate().rfind(|(_, (name, _))| *name == FORM)?;
        let form = serde_json::from_str(json).ok()?;
        headers.remove(idx);
        Some(form)
    }

    fn is_attribute(&self, name: &str, value: &str) -> bool {
        let has_place = self.mode != Mode::Opaque || [SOURCE, CONTENT_TYPE].contains(&name);
        // CloudEvents allows no empty value for the attributes that it defines.
        let is_usual = attribute::is_known(name) && !value.is_empty() && !self.plain.contains(name);
        has_place && !attribute::is_reserved(name) && (is_usual || self.attributes.contains(name))
    }

    fn encode(&mut self, name: &str, text: String) -> String {
        // With `%` left as it is, `a b` and `a%20b` would become one id.
        if text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%') {
            return text;
        }
        self.encoded.insert(name.to_owned());
        percent::encode(&text, percent::ESCAPED)
    }

    /// Decodes the value of an attribute, but undoes only what [`Self::encode`] does. Otherwise an event of the type
    /// `paid%2Ev1`, which no schema checks, would leave as `paid.v1`.
    fn decode(&self, name: &str, text: &str) -> String {
        let decoded = self.encoded.contains(name).then(|| percent::decode(text)).flatten();
        let original = decoded.filter(|it| percent::encode(it, percent::ESCAPED) == text);
        original.unwrap_or_else(|| text.to_owned())
    }
}

impl CloudEvent {
    /// The CloudEvent for an event of a topic. The topic is its source if the event has no source.
    pub fn of(event: &NewEvent<'_>, topic: &str) -> Self {
        let mut own = headers::parse(event.headers).unwrap_or_default();
        let form = Form::take(&mut own).unwrap_or_default();
        let mut this = Self { data: Bytes::copy_from_slice(event.payload), ..Self::default() };
        for (name, value) in own {
            if form.is_attribute(name, value) && !this.attributes.contains_key(name) {
                this.attributes.insert(name.to_owned(), value.to_owned());
            } else {
                this.headers.push((name.to_owned(), value.to_owned()));
            }
        }
        let fields = [
            (VERSION, VERSION_1.to_owned()),
            (ID, form.decode(ID, event.id)),
            (TYPE, form.decode(TYPE, event.kind)),
            (TIME, form.time.unwrap_or_else(|| time_text(event.time_ms))),
            (KEY, String::from_utf8_lossy(event.key).into_owned()),
        ];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        this.attributes.extend(fields.map(|(name, value)| (name.to_owned(), value)));
        this.set_default(SOURCE, topic);
        if form.mode == Mode::Binary && form.data.is_none() {
            this.infer_content_type();
        }
        Self { mode: form.mode, literals: form.literals, data_member: form.data, ..this }
    }

    fn infer_content_type(&mut self) {
        if self.attributes.contains_key(CONTENT_TYPE) {
            return;
        }
        let is_json = || {
            !is_json_by_chance(&self.data)
                && serde_json::from_slice::<&RawValue>(&self.data).is_ok()
        };
        let found = self.header("content-type").or_else(|| is_json().then_some("application/json"));
        if let Some(content_type) = found.map(str::to_owned) {
            self.attributes.insert(CONTENT_TYPE.to_owned(), content_type);
        }
    }

    /// The fields of the event that stores this CloudEvent.
    pub fn into_fields(mut self) -> Fields {
        self.merge_trace_context();
        let data = self.data_member.filter(|member| Some(*member) != self.usual_data_member());
        let mut form = Form { mode: self.mode, literals: self.literals, data, ..Form::default() };
        let [_, id, kind, key, time] =
            [VERSION, ID, TYPE, KEY, TIME].map(|it| self.attributes.remove(it).unwrap_or_default());
        let id = form.encode(ID, id);
        let kind = form.encode(TYPE, kind);
        let time = Some(time).filter(|time| !time.is_empty());
        let time_ms = time.as_deref().and_then(|time| parse_time_ms(time).ok());
        form.time = time.filter(|time| time_ms.is_none() || is_finer_than_ms(time));

        // Attributes come first, so that a lookup by name finds them and no plain header.
        let mut encoded = Vec::new();
        for (name, value) in &self.attributes {
            headers::put(&mut encoded, name, value);
            if !form.is_attribute(name, value) {
                form.attributes.insert(name.clone());
            }
        }
        for (name, value) in &self.headers {
            headers::put(&mut encoded, name, value);
            if form.is_attribute(name, value) && !self.attributes.contains_key(name) {
                form.plain.insert(name.clone());
            }
        }
        // A header that the sender has named like the form must not be taken for it.
        if !is_default(&form) || self.headers.iter().any(|(name, _)| name == FORM) {
            let json = serde_json::to_string(&form).expect("strings are always JSON");
            headers::put(&mut encoded, FORM, &json);
        }
        Fields { id, kind, key, time_ms, headers: encoded, payload: self.data }
    }

    /// Stores the trace context once, unless its attribute and its plain header differ. Then the
    /// attribute is the context in which the event was created, and the header belongs to the last hop.
    fn merge_trace_context(&mut self) {
        for name in TRACE_CONTEXT {
            let mut plain = self.headers.iter().enumerate().filter(|(_, (own, _))| own == name);
            if let (Some((idx, (_, value))), None) = (plain.next(), plain.next())
                && self.attributes.get(name).is_none_or(|attribute| attribute == value)
                && self.mode != Mode::Opaque
            {
                self.attributes.extend([self.headers.remove(idx)]);
            }
        }
    }
}

fn is_finer_than_ms(time: &str) -> bool {
    let fraction = time.split_once('.').unwrap_or_default().1;
    fraction.bytes().take_while(u8::is_ascii_digit).skip(3).any(|digit| digit != b'0')
}
