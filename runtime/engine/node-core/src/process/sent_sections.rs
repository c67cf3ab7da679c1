//! The leader's side of [selections](tidings_core::selection): which sections each member holds.
//!
//! A busy member gets a section once, and pays for it with the events that it is sent. So selections never take more
//! than twice the bytes by which the dispatcher paces the member, plus [`CREDIT_BYTES_MAX`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tidings_core::Message;
use tidings_core::selection::{Selection, SelectionPart, SentSection, StoredRange};
use tidings_core::session::{SessionId, ToMember};
use tidings_core::worker_batches::Delivery;
use tidings_log::Block;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::limits::{
    BATCH_HANDLER_BYTES_MAX, ENVELOPE_BYTES_MAX, FRAME_BYTES_MAX, MEMBER_SECTIONS_BYTES_MAX,
};
use tidings_types::offset::{Offset, TopicOffset};

use crate::process::backlog_sections::{BacklogSections, StoredSection};

/// The most bytes of sections in one selection.
const CREDIT_BYTES_MAX: usize = 512 << 10;
/// The time without a selection after which a member drops its sections.
const RELEASE_AFTER: Duration = Duration::from_secs(1);

const _: () = assert!(
    BATCH_HANDLER_BYTES_MAX + CREDIT_BYTES_MAX + 4 * ENVELOPE_BYTES_MAX <= FRAME_BYTES_MAX,
    "a selection must fit into a message"
);

/// Which batches become selections. Nodes use the default; the simulator lowers the limits, so that its small loads
/// switch between both encodings all the time.
#[derive(Clone, Copy, Debug)]
pub struct SelectionLimits {
    /// The smallest batch. Smaller batches mean slow handlers or a light load, and each of their events would keep a
    /// whole section in the member's memory.
    pub batch_events_min: usize,
    /// The most members of the group. Each member decompresses every section, but uses only its share.
    pub members_max: usize,
    /// The uncompressed bytes of the sections that a member holds.
    pub held_bytes_max: usize,
    /// Whether a member also gets uncompressed sections, which save no bytes.
    pub sends_uncompressed: bool,
}

impl Default for SelectionLimits {
    fn default() -> Self {
        Self {
            batch_events_min: 8,
            members_max: 2,
            held_bytes_max: MEMBER_SECTIONS_BYTES_MAX,
            sends_uncompressed: false,
        }
    }
}

/// The sections at all members.
#[derive(Debug)]
pub(super) struct SentSections {
    limits: SelectionLimits,
    members: BTreeMap<NodeId, MemberSections>,
    backlog: BacklogSections,
}

/// The sections that one member holds.
#[derive(Debug)]
struct MemberSections {
    session: SessionId,
    /// By their first event.
    held: BTreeMap<TopicOffset, HeldSection>,
    /// The keys of `held`, oldest first.
    order: VecDeque<TopicOffset>,
    /// The uncompressed size of `held`.
    held_bytes: usize,
    /// The end of the newest released section of each topic. Earlier sections are not sent again for their stragglers.
    released_until: BTreeMap<TopicId, Offset>,
    /// The bytes of sections that the next selection may carry.
    credit_bytes: usize,
    used_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct HeldSection {
    end: Offset,
    n_bytes: usize,
}

/// The offsets of a section that a member holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    first: TopicOffset,
    end: Offset,
}

impl Extent {
    fn contains(self, event: TopicOffset) -> bool {
        event.topic == self.first.topic && (self.first.offset..self.end).contains(&event.offset)
    }
}

impl SentSections {
    pub(super) fn new(limits: SelectionLimits) -> Self {
        Self { limits, members: BTreeMap::new(), backlog: BacklogSections::default() }
    }

    /// Whether a batch of this size, in a group with this many members, should become a selection.
    pub(super) const fn is_worthwhile(&self, n_events: usize, n_members: usize) -> bool {
        n_events >= self.limits.batch_events_min && n_members <= self.limits.members_max
    }

    /// Keeps blocks that were read from disk for a group with this many members. They must have no erased events.
    pub(super) fn keep_backlog(&mut self, now: Duration, blocks: &[Block], n_members: usize) {
        for block in blocks {
            if n_members <= self.limits.members_max && self.may_send(block) {
                self.backlog.keep(now, block);
            }
        }
    }

    /// Forgets those blocks, because an erasure may have removed events from them.
    pub(super) fn forget_backlog(&mut self) {
        self.backlog = BacklogSections::default();
    }

    const fn may_send(&self, block: &Block) -> bool {
        !block.is_gap() && (block.records.is_compressed() || self.limits.sends_uncompressed)
    }

    /// Encodes a batch as a selection. `find` returns the block of an event in the log's tail, without erased events.
    pub(super) fn select(
        &mut self,
        now: Duration,
        to: NodeId,
        session: SessionId,
        message: ToMember,
        find: impl Fn(TopicOffset) -> Option<Block>,
    ) -> Message {
        let ToMember::Deliver { group, batch, deliveries, redriven, new_topics } = message else {
            return Message::ToMember { session, message };
        };
        let known = self.members.remove(&to).filter(|member| member.session == session);
        let mut member = known.unwrap_or_else(|| MemberSections::new(session));
        member.used_at = now;
        let mut selection = Selection {
            group,
            batch,
            sections: Vec::new(),
            parts: Vec::new(),
            rows: Vec::new(),
            redriven,
            new_topics,
        };
        member.select(deliveries, &mut selection, |event| match find(event) {
            Some(block) => self.may_send(&block).then(|| StoredSection::of(&block)),
            None => self.backlog.find(event).cloned(),
        });
        self.members.insert(to, member);
        Message::Selection { session, selection: Box::new(selection) }
    }

    /// The message that makes room at a member that holds too many sections.
    pub(super) fn release_excess(&mut self, to: NodeId) -> Option<Message> {
        let member = self.members.get_mut(&to)?;
        if member.held_bytes <= self.limits.held_bytes_max {
            return None;
        }
        Some(member.release_down_to(self.limits.held_bytes_max / 4 * 3))
    }

    /// The messages that release all sections of the members that no longer get selections.
    pub(super) fn release_unused(&mut self, now: Duration) -> Vec<(NodeId, Message)> {
        self.backlog.drop_if_unused(now);
        let mut messages = Vec::new();
        self.members.retain(|&to, member| {
            let is_used = now < member.used_at + RELEASE_AFTER;
            if !is_used && !member.held.is_empty() {
                messages.push((to, member.release_down_to(0)));
            }
            is_used
        });
        messages
    }

    /// Forgets a member whose connection has ended. It drops its sections itself.
    pub(super) fn forget(&mut self, member: NodeId) {
        self.members.remove(&member);
    }

    /// Forgets all members, because a new term starts new sessions.
    pub(super) fn clear(&mut self) {
        self.members.clear();
        self.forget_backlog();
    }
}

impl MemberSections {
    const fn new(session: SessionId) -> Self {
        Self {
            session,
            held: BTreeMap::new(),
            order: VecDeque::new(),
            held_bytes: 0,
            released_until: BTreeMap::new(),
            credit_bytes: CREDIT_BYTES_MAX,
            used_at: Duration::ZERO,
        }
    }

    fn select(
        &mut self,
        deliveries: Vec<Delivery>,
        selection: &mut Selection,
        find: impl Fn(TopicOffset) -> Option<StoredSection>,
    ) {
        let mut earned_bytes = 0;
        let mut last_extent: Option<Extent> = None;
        // After one failed search, the batch's other events would probably search in vain too.
        let mut may_search = true;
        for (position, delivery) in (0..).zip(deliveries) {
            earned_bytes += delivery.event.encoded_bytes();
            let Some(range) = StoredRange::of(&delivery) else {
                selection.parts.push(SelectionPart::Inline(delivery));
                continue;
            };
            let is_in_last_extent = last_extent.is_some_and(|extent| extent.contains(range.first));
            if !is_in_last_extent {
                last_extent = self.extent_of(range.first);
            }
            if last_extent.is_none() && may_search && !self.is_released(range.first) {
                if let Some(section) = find(range.first) {
                    last_extent = self.send(section, selection);
                }
                may_search = last_extent.is_some();
            }
            if last_extent.is_none() {
                selection.parts.push(SelectionPart::Inline(delivery));
                continue;
            }
            if let Some(row) = delivery.row {
                selection.rows.push((position, row));
            }
            let is_extended = match selection.parts.last_mut() {
                Some(SelectionPart::Stored(last)) if is_in_last_extent => last.extend(range),
                _ => false,
            };
            if !is_extended {
                selection.parts.push(SelectionPart::Stored(range));
            }
        }
        self.credit_bytes = (self.credit_bytes + earned_bytes).min(CREDIT_BYTES_MAX);
    }

    fn extent_of(&self, event: TopicOffset) -> Option<Extent> {
        let (&first, held) = self.held.range(..=event).next_back()?;
        let extent = Extent { first, end: held.end };
        extent.contains(event).then_some(extent)
    }

    fn is_released(&self, event: TopicOffset) -> bool {
        self.released_until.get(&event.topic).is_some_and(|&end| event.offset < end)
    }

    /// Adds a section to a selection, if the member has enough credit.
    fn send(&mut self, section: StoredSection, selection: &mut Selection) -> Option<Extent> {
        let StoredSection { first, end, uncompressed_bytes, records } = section;
        self.credit_bytes = self.credit_bytes.checked_sub(records.len())?;
        let held = HeldSection { end, n_bytes: uncompressed_bytes };
        let earlier = self.held.insert(first, held);
        assert!(earlier.is_none(), "a member gets only the sections that it does not hold");
        self.order.push_back(first);
        self.held_bytes += held.n_bytes;
        selection.sections.push(SentSection { first, records });
        Some(Extent { first, end: held.end })
    }

    fn release_down_to(&mut self, n_bytes: usize) -> Message {
        let mut sections = Vec::new();
        while self.held_bytes > n_bytes
            && let Some(first) = self.order.pop_front()
        {
            let held = self.held.remove(&first).expect("the order lists the held sections");
            self.held_bytes -= held.n_bytes;
            let until = self.released_until.entry(first.topic).or_default();
            *until = held.end.max(*until);
            sections.push(first);
        }
        Message::ReleaseSections { session: self.session, sections }
    }
}

#[cfg(test)]
#[path = "sent_sections_test.rs"]
mod sent_sections_test;
