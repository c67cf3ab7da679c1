//! Crash subject: a single node that erases a key, and wipes it from its log, its archive and its store.
//!
//! After a crash, an acknowledged erasure must hide its events, and all other events must be there. A wipe that has
//! ended must have left no bytes, and any other wipe must end.

use tidings_core::Input;
use tidings_log::MemoryDisk;
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};

use crate::crash::node_drive::Node;
use crate::crash::node_promises::NodePromises;
use crate::crash::subject::{CrashSubject, Ending, Starts, Stop};
use crate::{payload, remains};

const TOPIC: TopicId = TopicId::new(1);
/// Its removal deletes its scheduled events from the store.
const REMOVED_TOPIC: TopicId = TopicId::new(2);
/// The keys of the events in each batch. An event has the number of its key.
const KEYS: [u64; 3] = [1, ERASED, 3];
const ERASED: u64 = 2;
/// The most ticks that a wipe gets, which are enough for a wipe in which a step fails.
const TICKS_MAX: u32 = 200;

#[derive(Default)]
pub(crate) struct WipeSubject {
    starts: Starts,
    promises: NodePromises,
}

impl CrashSubject for WipeSubject {
    fn run(&mut self, disk: &MemoryDisk, ending: Ending) -> Result<(), Stop> {
        let mut node = Node::open(&mut self.promises, disk, self.starts.open(disk)?)?;
        fill(&mut node)?;
        let keys = [KeyDigest::of(&ERASED.to_le_bytes())].into();
        let scope = ErasureScope { keys, topics: None };
        let through = node.replica().state().applied();
        execute(
            &mut node,
            Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: true },
        )?;
        wipe(&mut node, disk)?;
        match ending {
            Ending::Closed => node.close(),
            Ending::Idle => node.maintain(true),
        }
    }

    fn restart(&mut self, disk: &MemoryDisk) -> Result<(), Stop> {
        let known = self.promises.state.clone();
        let rows = self.promises.rows.clone();
        let mut node = Node::open(&mut self.promises, disk, self.starts.open(disk)?)?;
        let erased = known.erasures().last_erased_entry();
        if node.replica().state().erasures().last_erased_entry() < erased {
            return Err(Stop::wrong("the erasure is lost"));
        }
        compare(&node, disk)?;
        wipe(&mut node, disk)?;
        if erased > LogIndex::ZERO && node.rows()?.rows != rows {
            return Err(Stop::wrong("the wipe has changed the rows"));
        }
        Ok(())
    }
}

/// Puts the key into the archive, into the log and into a deleted row, each time beside other data.
fn fill(node: &mut Node<'_>) -> Result<(), Stop> {
    for (name, topic, key) in [("users", TOPIC, 1), ("removed", REMOVED_TOPIC, ERASED)] {
        execute(
            node,
            Command::CreateTopic {
                name: TopicName::new(name).expect("it is valid"),
                creator: None,
            },
        )?;
        let mut builder = batch(&[key]);
        builder.mark_scheduled();
        let records = builder.finish(topic, ProducerId::NONE, Sequence::new(0)).into();
        execute(node, Command::Schedule { records })?;
    }
    let publish = |after| {
        let sections = vec![batch(&KEYS).finish(TOPIC, ProducerId::NONE, Sequence::new(0)).into()];
        Command::AppendFromSource {
            source: "test".to_owned(),
            after,
            through: after + 1,
            source_offsets: [].into(),
            sections,
        }
    };
    execute(node, publish(0))?;
    execute(node, Command::Checkpoint)?;
    node.write_checkpoint()?;
    let index = node.replica().state().retention().checkpoints().last().unwrap_or_default();
    execute(node, Command::Purge { index })?;
    execute(node, publish(1))?;
    execute(node, Command::RemoveTopic { topic: REMOVED_TOPIC })
}

fn batch(keys: &[u64]) -> RecordsBuilder {
    let mut builder = RecordsBuilder::with_capacity(0);
    for &number in keys {
        let key = &number.to_le_bytes();
        let payload = &payload::encode(number, number, 0);
        builder.push(&NewEvent {
            id: "1",
            kind: "t.v1",
            key,
            time_ms: u64::MAX,
            headers: b"",
            payload,
        });
    }
    builder
}

fn execute(node: &mut Node<'_>, command: Command) -> Result<(), Stop> {
    let result = node.command(Input::Request { request: command.into(), reply: () })?;
    result.map(drop).map_err(|failure| Stop::wrong(format!("a command has failed: {failure:?}")))
}

/// Runs the node until no erasure is pending. Only a failing disk may prevent that.
fn wipe(node: &mut Node<'_>, disk: &MemoryDisk) -> Result<(), Stop> {
    for _ in 0..TICKS_MAX {
        if node.replica().state().erasures().pending().is_empty() {
            return compare(node, disk);
        }
        node.input(Input::Wake)?;
        node.write_checkpoint()?;
        node.maintain(false)?;
    }
    Err(Stop::Disk("the wipe does not end".to_owned()))
}

fn compare(node: &Node<'_>, disk: &MemoryDisk) -> Result<(), Stop> {
    let state = node.replica().state();
    let reader = node.replica().reader();
    let is_erased = state.erasures().last_erased_entry() > LogIndex::ZERO;
    let end = state.topic(TOPIC).map_or(0, |topic| topic.end.get());
    for (offset, key) in (0..end).map(Offset::new).zip(KEYS.into_iter().cycle()) {
        let event = reader.read_disk(TOPIC, offset, 1)?.first().and_then(|it| it.event(offset));
        let found = event.map(|event| payload::decode(event.payload()).key);
        if found != Some(key).filter(|&key| !is_erased || key != ERASED) {
            return Err(Stop::wrong(format!("offset {offset} has the key {found:?}")));
        }
    }
    if node.replica().wiped() > LogIndex::ZERO
        && let Some(found) = remains::find(disk).find(|it| it.events.contains(&ERASED))
    {
        return Err(Stop::wrong(format!("the wipe has left the key in {}", found.path)));
    }
    Ok(())
}
