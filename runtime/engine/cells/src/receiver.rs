//! The receiver: decides what the messages of some channels add to the log. No I/O and no clock.
//!
//! It only plans. If the command of a plan fails, the same messages are planned again on the stored cursors.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use thiserror::Error;
use tidings_state_machine::ErasedKeys;
use tidings_types::cell::{Channel, ChannelCursor};
use tidings_types::codec;
use tidings_types::layout::cell_command::Received;
use tidings_types::layout::records::{Records, RecordsBuilder, records_bytes, with_topic};
use tidings_types::name::TopicName;

use crate::pack::{Pack, Run};
use crate::view::Layout;
use crate::wire::{Call, CallKind, Envelope, Message, Resend};

/// The size from which on a command takes no further message. It leaves room for the cursors.
pub(crate) const COMMAND_BYTES: usize = 768 << 10;

/// A frame of a channel.
pub(crate) struct Arrival {
    pub(crate) channel: Channel,
    pub(crate) offset: u64,
    pub(crate) stored_ms: u64,
    pub(crate) n_bytes: usize,
    /// The message that the frame completes.
    pub(crate) envelope: Option<Envelope>,
}

/// What has to be done for a message once its plan is committed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Another cell has to send its events again.
    AskAgain {
        cell: u16,
        resend: Resend,
    },
    /// This cell has to send its events again.
    SendAgain(Resend),
    ConfirmNotes {
        cell: u16,
        numbers: Vec<u64>,
    },
    Answer {
        channel: Channel,
        call: Call,
    },
    Replied {
        id: u64,
        body: Bytes,
    },
    /// Another cell has listed its full topics.
    FullTopics {
        cell: u16,
        topics: Vec<TopicName>,
    },
}

/// Why a channel cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum Obstacle {
    #[error(
        "cell {cell} has sent events of the topic {topic}; {}",
        if topic.is_keyed_topic() {
            "finish this cell's upgrade, and let the service read the same shared topics in all cells"
        } else {
            "add it to cell.topics of this cell"
        }
    )]
    NotShared { cell: u16, topic: TopicName },
    #[error("cell {cell} has sent a malformed pack")]
    Malformed { cell: u16 },
}

/// The result of the first messages.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) n_arrivals: usize,
    /// It has the cursors of the channels that have changed, with their old revisions.
    pub(crate) received: Received,
    /// Whether it must be committed before its actions. Other progress can wait, because repeating it does no harm.
    pub(crate) is_urgent: bool,
    pub(crate) n_events: u64,
    pub(crate) actions: Vec<Action>,
    /// What has ended the plan before the next message.
    pub(crate) obstacle: Option<Obstacle>,
}

pub(crate) struct Receiver<'a> {
    pub(crate) layout: &'a Layout,
    /// The keys whose old events a restored cell must not read again.
    pub(crate) erased: &'a ErasedKeys,
    pub(crate) cursors: &'a BTreeMap<Channel, ChannelCursor>,
}

/// The new events of a pack.
#[derive(Default)]
struct Unpacked {
    sections: Vec<Bytes>,
    n_events: u64,
}

impl Receiver<'_> {
    pub(crate) fn plan(&self, arrivals: &VecDeque<Arrival>) -> Plan {
        let mut plan = Plan::default();
        let mut n_bytes = 0;
        for arrival in arrivals {
            if plan.n_arrivals > 0 && n_bytes + planned_bytes(arrival) > COMMAND_BYTES {
                break;
            }
            let known = plan.received.cursors.remove(&arrival.channel);
            let known = known.or_else(|| self.cursors.get(&arrival.channel).cloned());
            let mut cursor = known.unwrap_or_default();
            let taken = self.take(arrival, &mut cursor, &mut plan);
            if taken.is_ok() {
                cursor.next = arrival.offset + 1;
            }
            plan.received.cursors.insert(arrival.channel, cursor);
            if let Err(obstacle) = taken {
                plan.obstacle = Some(obstacle);
                break;
            }
            plan.n_arrivals += 1;
            n_bytes += planned_bytes(arrival);
        }
        plan
    }

    fn take(
        &self,
        arrival: &Arrival,
        cursor: &mut ChannelCursor,
        plan: &mut Plan,
    ) -> Result<(), Obstacle> {
        let Some(Envelope { from, message }) = &arrival.envelope else { return Ok(()) };
        let cell = *from;
        match (message, arrival.channel) {
            (Message::Pack(pack), Channel::Partition(partition)) => {
                let mark = cursor.marks.get(&cell).copied().unwrap_or_default();
                if pack.after > mark {
                    let resend = Resend { partition, after: mark, round: pack.round };
                    plan.actions.push(Action::AskAgain { cell, resend });
                } else if pack.through > mark {
                    let Unpacked { sections, n_events } =
                        self.unpack(cell, pack, cursor, arrival)?;
                    plan.is_urgent |= n_events > 0;
                    plan.n_events += n_events;
                    plan.received.senders.extend(sections.iter().map(|_| cell));
                    plan.received.sections.extend(sections.into_iter().map(Into::into));
                    cursor.marks.insert(cell, pack.through);
                    cursor.moved_through.retain(|&it, moved| it != cell || *moved > pack.through);
                }
            }
            (Message::Notes(notes), _) => {
                plan.is_urgent = true;
                plan.received.notes.extend(notes.iter().map(|(_, note)| note.clone()));
                let numbers = notes.iter().map(|(number, _)| *number).collect();
                plan.actions.push(Action::ConfirmNotes { cell, numbers });
            }
            (Message::NotesDelivered(numbers), _) => plan.received.delivered_notes.extend(numbers),
            (Message::Resend(resend), _) => plan.actions.push(Action::SendAgain(*resend)),
            (Message::Call(call), channel) => {
                plan.is_urgent |= call.kind == CallKind::Once;
                plan.actions.push(Action::Answer { channel, call: call.clone() });
            }
            (Message::Reply { id, body }, _) => {
                plan.actions.push(Action::Replied { id: *id, body: body.clone() });
            }
            (Message::FullTopics(topics), _) => {
                plan.actions.push(Action::FullTopics { cell, topics: topics.clone() });
            }
            // They are for other readers of the channel.
            _ => {}
        }
        Ok(())
    }

    /// The events of a pack that this cell has to store.
    fn unpack(
        &self,
        cell: u16,
        pack: &Pack,
        cursor: &ChannelCursor,
        arrival: &Arrival,
    ) -> Result<Unpacked, Obstacle> {
        let restore_epochs = &self.layout.restore_epochs;
        let is_own = cell == self.layout.ownership.cell.number;
        let mark = cursor.marks.get(&cell).copied().unwrap_or_default();
        let has_moved = |serial| cursor.moved_through.get(&cell).is_some_and(|it| serial <= *it);
        let is_handled = |run: &Run, serial| {
            run.is_direct && (!is_own || restore_epochs.has(serial) || has_moved(serial))
        };
        let mut unpacked = Unpacked::default();
        for run in pack.runs.iter().filter(|run| run.last > mark && !is_handled(run, run.last)) {
            let not_shared = || Obstacle::NotShared { cell, topic: run.topic.clone() };
            let topic = self.layout.topic_id(&run.topic).ok_or_else(not_shared)?;
            let malformed = Obstacle::Malformed { cell };
            if pack.after == mark && !run.is_direct && self.erased.is_empty() {
                let records = Records::parse(run.section.clone()).map_err(|_| malformed)?;
                unpacked.n_events += u64::from(records.n_events);
                unpacked.sections.push(with_topic(run.section.clone(), topic));
                continue;
            }
            let mut records = RecordsBuilder::with_capacity(run.section.len());
            for (serial, event) in run.events().ok_or(malformed)? {
                let is_erased =
                    self.erased.covers_event(run.topic.as_str(), &event, arrival.stored_ms);
                if serial > mark && !is_handled(run, serial) && !is_erased {
                    records.push_with(&event.as_new(), event.check);
                }
            }
            if records.n_events() > 0 {
                unpacked.n_events += u64::from(records.n_events());
                unpacked.sections.push(records.finish_compressed(topic));
            }
        }
        Ok(unpacked)
    }
}

/// What a message adds to a command at most. Compressed events count with their full size, which the leader has in
/// memory.
fn planned_bytes(arrival: &Arrival) -> usize {
    match arrival.envelope.as_ref().map(|it| &it.message) {
        Some(Message::Pack(pack)) => pack.runs.iter().map(|run| records_bytes(&run.section)).sum(),
        Some(message @ (Message::Notes(_) | Message::NotesDelivered(_))) => {
            codec::encoded_bytes(message)
        }
        _ => 0,
    }
}
