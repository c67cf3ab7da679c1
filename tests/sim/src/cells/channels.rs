//! The messages that the simulated broker has, and their loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidings_cells::broker::MESSAGE_BYTES_MAX;
use tidings_cells::wire::{Assembler, Envelope, Message};
use tidings_types::cell::Channel;
use tidings_types::layout::records::Records;
use tokio::sync::Notify;

use crate::cells::env::Env;

#[derive(Default)]
pub(super) struct Channels {
    pub(super) logs: BTreeMap<Channel, ChannelLog>,
    pub(super) is_down: bool,
    /// A channel that takes no messages, as if only its server were down.
    pub(super) stalled: Option<Channel>,
    /// Each incident also breaks all readers.
    pub(super) n_incidents: u64,
}

#[derive(Default)]
pub(super) struct ChannelLog {
    pub(super) messages: Vec<Stored>,
    pub(super) changed: Arc<Notify>,
}

pub(super) struct Stored {
    pub(super) wall_ms: u64,
    pub(super) bytes: Bytes,
}

impl Channels {
    /// A channel, which is created if it is missing.
    pub(super) fn log(&mut self, channel: Channel) -> &mut ChannelLog {
        self.logs.entry(channel).or_default()
    }

    /// Returns the offset of the message.
    pub(super) fn append(&mut self, channel: Channel, bytes: Bytes, env: &mut Env) -> u64 {
        assert!(bytes.len() <= MESSAGE_BYTES_MAX, "a message fits the limit of the broker");
        let log = self.log(channel);
        let offset = log.messages.len() as u64;
        let cell = env.plan.cell(1);
        env.stats.messages += 1;
        env.trace.note(bytes.len() as u64);
        env.note(|| {
            let message = Assembler::new(cell).push(bytes.clone());
            format!("broker {channel:?} #{offset}: {}", describe(message.ok().flatten()))
        });
        log.messages.push(Stored { wall_ms: env.wall_ms(), bytes });
        log.changed.notify_waiters();
        offset
    }

    /// Loses the last messages of some channels. Later messages get their offsets.
    pub(super) fn lose_tails(&mut self, env: &mut Env) {
        for (channel, log) in &mut self.logs {
            let n_lost_max = env.rng.pick(&[0, 1, 3, 12]).unwrap_or_default();
            let n_lost = env.rng.between(0, n_lost_max.min(log.messages.len() as u64));
            let end = log.messages.len() - n_lost as usize;
            log.messages.truncate(end);
            log.changed.notify_waiters();
            env.stats.lost_messages += n_lost;
            env.note(|| format!("broker {channel:?} loses {n_lost} messages, from #{end} on"));
        }
    }

    pub(super) fn add_incident(&mut self) {
        self.n_incidents += 1;
        self.logs.values().for_each(|log| log.changed.notify_waiters());
    }

    /// The ids of the events in all packs, each with the wall time at which the broker has last stored it.
    pub(super) fn packed_ids(&self, env: &Env) -> BTreeMap<String, u64> {
        let mut found = BTreeMap::new();
        for log in self.logs.values() {
            let mut assembler = Assembler::new(env.plan.cell(1));
            for Stored { wall_ms, bytes } in &log.messages {
                let envelope = assembler.push(bytes.clone()).expect("a cell has sent it");
                let ids = envelope.iter().flat_map(|it| ids_in(&it.message));
                found.extend(ids.map(|id| (id, *wall_ms)));
            }
        }
        found
    }
}

fn ids_in(message: &Message) -> BTreeSet<String> {
    let Message::Pack(pack) = message else { return BTreeSet::new() };
    let sections = pack.runs.iter().flat_map(|run| Records::parse(run.section.clone()));
    sections.flat_map(|it| it.events().flatten()).map(|event| event.id().to_owned()).collect()
}

fn describe(envelope: Option<Envelope>) -> String {
    let Some(Envelope { from, message }) = envelope else { return "a part".to_owned() };
    let Message::Pack(pack) = &message else {
        return format!("from {from}: {:.600}", format!("{message:?}"));
    };
    let [after, through] =
        [pack.after, pack.through].map(|it| format!("{}/{}", it.restore_epoch, it.place.index));
    format!("from {from}: pack {after}..{through} {:?}", ids_in(&message))
}
