//! Crash subject: a single node with publishing, outcomes, dead letters, checkpoints and purges.
//!
//! The test remembers the data that the node has acknowledged: the offsets of each batch, and the
//! state after the last applied entry. After a crash, the remembered state plus the entries after
//! it must give the node's current state. This compares ack floors, attempts, dead letters and
//! producers exactly. The rows of the store are compared in the same way.

use bytes::Bytes;
use tidings_log::MemoryDisk;
use tidings_state_machine::StateMachine;
use tidings_store::WriteBatch;
use tidings_types::effect::Effect;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::offset::LogIndex;

use crate::crash::node_drive::Node;
use crate::crash::node_promises::{NodePromises, Sent};
use crate::crash::node_work as work;
use crate::crash::subject::{CrashSubject, Ending, Starts, Stop};

/// Steps of a complete run.
const STEPS: u64 = 42;
/// Bytes per read when the log is compared.
const READ_BYTES: usize = 64 << 10;

/// Runs a node and compares its state after each crash.
#[derive(Default)]
pub(crate) struct NodeSubject {
    starts: Starts,
    promises: NodePromises,
    n_restarts: u64,
}

impl CrashSubject for NodeSubject {
    fn run(&mut self, disk: &MemoryDisk, ending: Ending) -> Result<(), Stop> {
        disk.observer(self.promises.unsynced.clone());
        let mut node = self.start(disk)?;
        for step in 0..STEPS {
            work::step(&mut node, step)?;
        }
        match ending {
            Ending::Closed => node.close(),
            Ending::Idle => node.maintain(true),
        }
    }

    fn restart(&mut self, disk: &MemoryDisk) -> Result<(), Stop> {
        self.n_restarts += 1;
        let first = self.n_restarts * 5;
        let mut node = self.start(disk)?;
        for step in first..first + 3 {
            work::step(&mut node, step)?;
        }
        Ok(())
    }
}

impl NodeSubject {
    fn start<'a>(&'a mut self, disk: &'a MemoryDisk) -> Result<Node<'a>, Stop> {
        let opened = self.starts.open(disk)?;
        let found = opened.checkpoint.as_ref().map_or(LogIndex::ZERO, |found| found.index);
        if found < self.promises.checkpoint {
            let known = self.promises.checkpoint;
            return Err(Stop::Refused(format!("checkpoint {known} is gone, {found} is there")));
        }
        let state = self.promises.state.clone();
        let rows = self.promises.rows.clone();
        let mut node = Node::open(&mut self.promises, disk, opened)?;
        compare(&node, state, rows)?;
        compare_events(&node)?;
        work::create(&mut node)?;
        work::resend(&mut node)?;
        Ok(node)
    }
}

/// Checks that state and rows equal the remembered state and rows plus the entries after them.
fn compare(node: &Node<'_>, mut expected: StateMachine, mut rows: WriteBatch) -> Result<(), Stop> {
    let mut effects = Vec::new();
    let status = node.replica().status();
    if status.term < node.promises.term {
        let term = status.term;
        let known = node.promises.term;
        return Err(Stop::wrong(format!("the term went back from {known} to {term}")));
    }
    let state = node.replica().state();
    let known = expected.applied();
    if state.applied() < known {
        let applied = state.applied();
        return Err(Stop::wrong(format!("entry {known} was applied, {applied} is the last now")));
    }
    while expected.applied() < state.applied() {
        let next = expected.applied().next();
        let entries = node.replica().reader().read_entries(next, READ_BYTES)?;
        if entries.is_empty() {
            return Err(Stop::wrong(format!("entry {next} cannot be read")));
        }
        for entry in entries {
            if entry.index != expected.applied().next() {
                return Err(Stop::wrong(format!("entry {} follows {known}", entry.index)));
            }
            if entry.index > state.applied() {
                break;
            }
            // Membership changes do not affect the state machine.
            let data = if entry.kind == 0 { entry.data } else { Bytes::new() };
            let applied = expected.apply(entry.index, &data, &mut effects);
            applied.map_err(|error| Stop::wrong(error.to_string()))?;
        }
    }
    if expected.digest() != state.digest() {
        return Err(Stop::wrong(format!("the state differs from the entries after {known}")));
    }
    for effect in effects {
        if let Effect::Write(write) = effect {
            rows.push(&write);
        }
    }
    if rows.without_deletions() != node.rows()?.rows {
        return Err(Stop::wrong(format!("the rows differ from the entries after {known}")));
    }
    Ok(())
}

/// Checks that each acknowledged batch is readable at its offsets, in the log or the archive, unless it was trimmed.
fn compare_events(node: &Node<'_>) -> Result<(), Stop> {
    let reader = node.replica().reader();
    for (&(producer, sequence), Sent { section, offset_range: placed }) in &node.promises.sent {
        let topic: TopicId = placed.topic;
        let start =
            node.replica().state().topic(topic).map_or_else(Default::default, |it| it.start);
        if placed.first < start {
            continue;
        }
        let blocks = reader.read_disk(topic, placed.first, 1)?;
        let block = blocks.first().filter(|block| block.offset_range == *placed);
        let is_same = |records: &Records| {
            let expected = Records::parse(section.clone());
            let payloads = |records: &Records| -> Vec<Vec<u8>> {
                records.events().flatten().map(|event| event.payload().to_vec()).collect()
            };
            expected.is_ok_and(|expected| payloads(&expected) == payloads(records))
        };
        if !block.is_some_and(|block| is_same(&block.records)) {
            let what = format!("batch {sequence} of {producer} is not at {}", placed.first);
            return Err(Stop::wrong(what));
        }
    }
    Ok(())
}
