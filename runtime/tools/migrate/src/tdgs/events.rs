//! Converts stored events, whose headers can begin with two things that TDG8 reads differently.
//!
//! ```text
//!   reply address       0xfffe u16 · asked_ms u64 · ask u16 · idx u32 · [priority u8, only in TDG8] · names
//!   cancellation mark   0xfffc u16 · group length u8 · credential length u8 · group · credential   (only in TDGS)
//! ```
//!
//! A mark cancels its event in one group at the moment when the event enters its topic. After that, it means nothing.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidings_log::{ArchiveFile, Block};
use tidings_types::cell::{SENDER_GROUP, Way};
use tidings_types::derived_id::event_tag;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::records::{Event, FLAG_REQUESTS, Records, RecordsBuilder};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::step::EventTag;

use crate::error::OutboxCancellation;
use crate::tdgs::layout::State;

const REPLY_ADDRESS_MARK: [u8; 2] = 0xfffe_u16.to_le_bytes();
const PRIORITY_AT: usize = 16;
const NORMAL_PRIORITY: u8 = 0;
const CANCELLATION_MARK: [u8; 2] = 0xfffc_u16.to_le_bytes();
/// The flag of a section that may have cancellation marks. TDG8 gives this bit another meaning.
const FLAG_CANCELLATIONS: u8 = 32;

/// Converts archive files, and notes what the state needs to know about their events.
pub(super) struct EventScan<'a> {
    state: &'a State,
    with_steps: BTreeSet<TopicOffset>,
    /// For each shared topic of a cell, the first event that the broker may lack.
    unsent_from: BTreeMap<TopicId, Offset>,
    findings: Findings,
}

#[derive(Default)]
pub(super) struct Findings {
    /// The tags of the events that have steps.
    pub(super) tags: BTreeMap<TopicOffset, EventTag>,
    /// For each topic, the offset after the last event that moved here from another cell.
    pub(super) moved_until: BTreeMap<TopicId, Offset>,
    pub(super) cancellations: Vec<OutboxCancellation>,
}

impl<'a> EventScan<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let mut with_steps = BTreeSet::new();
        let mut unsent_from = BTreeMap::new();
        for group in state.groups.values() {
            with_steps.extend(group.steps.old.keys());
            with_steps.extend(group.cancellations.latest.iter().map(|record| record.event));
            if group.name == SENDER_GROUP {
                for (&topic, subscription) in &group.subscriptions {
                    unsent_from.insert(topic, subscription.cursor.floor());
                }
            }
        }
        Self { state, with_steps, unsent_from, findings: Findings::default() }
    }

    /// Returns the converted file; `None` if it is the same in both formats.
    pub(super) fn convert(&mut self, file: &ArchiveFile) -> Result<Option<ArchiveFile>, Malformed> {
        let (_, mut blocks) = ArchiveFile::parse(file.bytes().clone())?;
        let mut has_changed = false;
        for block in &mut blocks {
            let old = block.records.clone();
            if let Some(section) = converted_section(&old)? {
                block.records = Records::parse(section)?;
                has_changed = true;
            }
            self.inspect(block, &old);
        }
        if !has_changed {
            return Ok(None);
        }
        Ok(Some(ArchiveFile::encode(&blocks)))
    }

    pub(super) fn finish(self) -> Findings {
        self.findings
    }

    /// Looks at a converted block, whose events were `old`.
    fn inspect(&mut self, block: &Block, old: &Records) {
        let topic = block.offset_range.topic;
        let unsent_from = self.unsent_from.get(&topic).copied();
        for ((offset, event), old) in block.events().zip(old.events().flatten()) {
            let position = TopicOffset::new(topic, offset);
            if self.with_steps.contains(&position) {
                self.findings.tags.insert(position, event_tag(&event));
            }
            let Some(unsent_from) = unsent_from else { continue };
            match event.way() {
                Way::Moved => {
                    let end = self.findings.moved_until.entry(topic).or_default();
                    *end = offset.next().max(*end);
                }
                Way::Published if offset >= unsent_from => {
                    self.findings.cancellations.extend(cancellations_of(&old, topic, self.state));
                }
                Way::Published | Way::Received | Way::Mirrored => {}
            }
        }
    }
}

/// The cancellations that an event's marks stand for.
pub(super) fn cancellations_of(
    event: &Event,
    topic: TopicId,
    state: &State,
) -> Vec<OutboxCancellation> {
    let mut cancellations = Vec::new();
    let mut headers = event.headers();
    while let Some((group, rest)) = split_cancellation_mark(headers) {
        cancellations.push(OutboxCancellation::OfEvent {
            topic: state.topic_name(topic),
            id: event.id().to_owned(),
            service: String::from_utf8_lossy(group).into_owned(),
        });
        headers = rest;
    }
    cancellations
}

/// Converts an encoded section, as a row or the state has it.
pub(super) fn convert_encoded(section: &Bytes) -> Result<Bytes, Malformed> {
    let converted = converted_section(&Records::parse(section.clone())?)?;
    Ok(converted.unwrap_or_else(|| section.clone()))
}

/// `None` if the section is the same in both formats.
pub(super) fn converted_section(records: &Records) -> Result<Option<Bytes>, Malformed> {
    if records.flags & (FLAG_REQUESTS | FLAG_CANCELLATIONS) == 0 {
        return Ok(None);
    }
    let mut builder = RecordsBuilder::with_capacity(records.n_bytes() + records.n_events as usize);
    if records.is_scheduled() {
        builder.mark_scheduled();
    }
    for event in records.events() {
        let event = event?;
        let headers = &converted_headers(event.headers());
        builder.push_with(&NewEvent { headers, ..event.as_new() }, event.check);
    }
    Ok(Some(builder.finish(records.topic, records.producer, records.sequence)))
}

fn converted_headers(mut headers: &[u8]) -> Cow<'_, [u8]> {
    if headers.starts_with(&REPLY_ADDRESS_MARK)
        && let Some((before, after)) = headers.split_at_checked(PRIORITY_AT)
    {
        return [before, &[NORMAL_PRIORITY], after].concat().into();
    }
    while let Some((_, rest)) = split_cancellation_mark(headers) {
        headers = rest;
    }
    headers.into()
}

/// The group of the mark with which these headers begin, and the bytes after that mark.
fn split_cancellation_mark(headers: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[group_len, credential_len], rest) =
        headers.strip_prefix(&CANCELLATION_MARK)?.split_first_chunk()?;
    let (group, rest) = rest.split_at_checked(group_len.into())?;
    Some((group, rest.get(credential_len.into()..)?))
}
