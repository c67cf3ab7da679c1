//! Events that outlive their entries, and the corruption that scrubbing finds.

use std::ops::Range;
use std::sync::Arc;

use tidings_types::id::{ClusterId, TopicId};
use tidings_types::offset::Offset;

use crate::archive_file::ArchiveFile;
use crate::archive_index::{DIR, TopicStarts};
use crate::check::check;
use crate::disk::{Disk, MemoryDisk};
use crate::error::ReadError;
use crate::identity::Identity;
use crate::log::Log;
use crate::open::open;
use crate::options::LogOptions;
use crate::scrub::Scrubber;
use crate::support_test::{Model, Resumed, events, hard_state, stored_ms_of, write};
use crate::writer::Writer;

const QUIET: TopicId = TopicId::new(1);
const BUSY: TopicId = TopicId::new(2);

struct Node {
    disk: MemoryDisk,
    model: Model,
    log: Log,
    writer: Writer,
}

impl Node {
    fn start(disk: &MemoryDisk) -> Self {
        let Resumed { model, log, writer } = Model::resume(disk);
        Self { disk: disk.clone(), model, log, writer }
    }

    /// Each entry has one quiet event and twenty busy events. A checkpoint follows the last entry.
    fn with_entries(numbers: Range<u64>) -> Self {
        let mut node = Self::start(&MemoryDisk::new());
        node.publish(numbers);
        node
    }

    fn publish(&mut self, numbers: Range<u64>) {
        for number in numbers {
            let entry = events(number, &[(1, 1), (2, 20)]);
            write(
                &mut self.log,
                &mut self.writer,
                vec![entry.clone()],
                Some(hard_state(1, number)),
            )
            .unwrap();
            self.model.apply(&mut self.log, &entry);
            self.writer.prepare().unwrap();
        }
        self.model.checkpoint(&self.disk, &mut self.log).unwrap();
    }

    fn trim_busy(&self, start: u64) {
        let starts = [(QUIET, Offset::ZERO), (BUSY, Offset::new(start))].into();
        self.log.reader().archive().trim(TopicStarts { starts, last_topic: BUSY });
    }

    /// Purges all entries. `None` if the disk has failed.
    fn purge(&mut self) -> Option<()> {
        self.log.reader().archive().update(Some(self.model.applied)).ok()?;
        let done = self.writer.write(vec![self.log.purge(self.model.applied)]).ok()?;
        self.log.persisted(&done);
        self.writer.prepare().ok()
    }

    fn scrub(&self) -> Vec<String> {
        let mut scrubber = Scrubber::open(self.log.reader()).unwrap();
        scrubber.begin().unwrap();
        while scrubber.is_running() {
            scrubber.step(7).unwrap();
        }
        assert_eq!(Scrubber::open(self.log.reader()).unwrap().finished_ms(), Some(7));
        self.log.reader().corruption()
    }
}

#[test]
fn retained_events_stay_readable_after_purges_and_restarts() {
    let mut node = Node::with_entries(1..200);
    node.purge().unwrap();
    node.publish(200..400);
    node.purge().unwrap();
    node.publish(400..420);
    node.model.check(&node.log, false);
    assert!(node.disk.list("log").unwrap().len() <= 5, "the segments are gone");
    let of_quiet = |name: &&String| name.contains("-0001-");
    assert_eq!(
        node.disk.list(DIR).unwrap().iter().filter(of_quiet).count(),
        1,
        "small files are joined"
    );

    node.disk.crash();
    let node = Node::start(&node.disk);
    node.model.check(&node.log, true);
    for since_ms in [0, 1_500, 3_333, 5_100] {
        let first = (1..420).position(|number| since_ms <= stored_ms_of(number));
        let found = node.log.reader().first_stored_since(QUIET, since_ms).unwrap();
        assert_eq!(found, first.map(|first| Offset::new(first as u64)), "{since_ms}");
    }
}

#[test]
fn trimmed_events_are_not_copied_and_their_files_are_removed() {
    let mut node = Node::with_entries(1..200);
    node.trim_busy(3_000);
    node.purge().unwrap();
    let read = node.log.reader().read(BUSY, Offset::ZERO, 1);
    assert!(
        matches!(read, Err(ReadError::Purged { start, .. }) if start.get() == 3_000),
        "{read:?}"
    );
    assert_eq!(node.disk.list(DIR).unwrap().len(), 2);
    node.trim_busy(199 * 20);
    node.log.reader().archive().update(None).unwrap();
    assert_eq!(node.disk.list(DIR).unwrap().len(), 1);
    assert_eq!(node.scrub(), [""; 0]);
}

#[test]
fn trimmed_events_of_a_small_file_are_not_joined_with_newer_events() {
    let mut node = Node::with_entries(1..200);
    node.purge().unwrap();
    let trim_quiet = |node: &Node, start| {
        let starts = [(QUIET, Offset::new(start)), (BUSY, Offset::ZERO)].into();
        node.log.reader().archive().trim(TopicStarts { starts, last_topic: BUSY });
    };
    trim_quiet(&node, 150);
    node.publish(200..400);
    node.purge().unwrap();
    trim_quiet(&node, 199);
    node.log.reader().archive().update(None).unwrap();
    let read = node.log.reader().read(QUIET, Offset::ZERO, 1);
    assert!(matches!(read, Err(ReadError::Purged { start, .. }) if start.get() == 150), "{read:?}");
    assert_eq!(node.scrub(), [""; 0]);
}

/// After a restart, a replica may not have applied the entry yet that has trimmed the purged events.
#[test]
fn events_that_are_gone_do_not_end_a_copy() {
    let mut node = Node::with_entries(1..200);
    node.trim_busy(199 * 20);
    node.purge().unwrap();
    node.publish(200..400);
    let mut node = Node::start(&node.disk);
    node.purge().unwrap();
    assert_eq!(
        node.log.reader().archive().first_missing(BUSY, Offset::new(199 * 20)).get(),
        399 * 20
    );
}

/// The second purge also replaces a small file.
#[test]
fn no_crash_during_a_purge_loses_an_event() {
    let mut before = Node::with_entries(1..70);
    before.purge().unwrap();
    before.publish(70..140);
    for n_changes in 0.. {
        let mut node = Node::start(&before.disk.durable_copy());
        node.disk.fail_after(n_changes);
        let is_complete = node.purge().is_some();
        node.disk.crash();
        let mut node = Node::start(&node.disk);
        node.model.check(&node.log, true);
        node.purge().unwrap();
        node.model.check(&node.log, true);
        assert_eq!((node.model.ids[&QUIET].len(), node.disk.list(DIR).unwrap().len()), (139, 2));
        if is_complete {
            return assert!(n_changes > 10);
        }
    }
}

#[test]
fn every_corrupted_byte_of_a_file_is_noticed() {
    let node = Node::with_entries(1..12);
    let file = node.log.reader().export(QUIET, Offset::new(2)..Offset::new(9), usize::MAX).unwrap();
    let (parsed, blocks) = ArchiveFile::parse(file.bytes().clone()).unwrap();
    assert_eq!((&parsed, blocks.len()), (&file, 7));
    assert_eq!(file.name().to_string().parse(), Ok(file.name()));
    for at in 0..file.bytes().len() {
        let mut bytes = file.bytes().to_vec();
        bytes[at] ^= 1;
        assert!(ArchiveFile::parse(bytes.into()).is_err(), "{at}");
        assert!(ArchiveFile::parse(file.bytes().slice(..at)).is_err(), "{at}");
    }
}

/// Nobody reads these files. The corruption must end when the file is intact again.
#[test]
fn scrubbing_finds_corruption_in_every_kind_of_file() {
    let mut before = Node::with_entries(1..100);
    before.purge().unwrap();
    before.publish(100..300);
    assert_eq!(before.scrub(), [""; 0]);
    for (dir, suffix, at) in [
        (DIR, ".events", 900),
        ("log", ".seg", 30_000),
        ("log", ".seg", 50),
        ("ckpt/0", ".ckpt", 99),
    ] {
        let node = Node::start(&before.disk.durable_copy());
        let name = node.disk.list(dir).unwrap().into_iter().find(|name| name.ends_with(suffix));
        let path = format!("{dir}/{}", name.unwrap());
        assert!(node.disk.flip(&path, 8 * at));
        assert_eq!(node.scrub().len(), 1, "{path}");
        node.disk.flip(&path, 8 * at);
        node.log.reader().recheck_corruption().unwrap();
        assert!(!node.log.reader().is_corrupted(), "{path}");
    }
}

#[test]
fn file_that_was_deleted_before_the_start_is_corruption() {
    let mut node = Node::with_entries(1..200);
    node.purge().unwrap();
    let end = Offset::new(199);
    assert!(node.log.reader().has_retained(QUIET, Offset::ZERO..end));
    node.disk.lose(&format!("{DIR}/{}", node.disk.list(DIR).unwrap()[0]));
    let reader = Node::start(&node.disk).log.reader();
    reader.check_retained(QUIET, end..end);
    assert!(!reader.is_corrupted(), "the archive learns of a trim later than the state");
    reader.check_retained(QUIET, Offset::ZERO..end);
    assert!(
        reader.corruption()[0].contains("lacks the events of topic 1 from offset 0"),
        "{:?}",
        reader.corruption()
    );
}

#[test]
fn running_node_notices_each_missing_file() {
    let mut before = Node::with_entries(1..100);
    before.purge().unwrap();
    for (dir, suffix) in [(DIR, ".events"), ("log", ".seg"), ("ckpt/0", ".ckpt"), ("", "IDENTITY")]
    {
        let node = Node::start(&before.disk.durable_copy());
        let reader = node.log.reader();
        // IDENTITY counts as missing only together with its copy.
        node.disk.lose("IDENTITY.copy");
        reader.check_inventory().unwrap();
        let name = node.disk.list(dir).unwrap().into_iter().find(|name| name.ends_with(suffix));
        let path = format!("{dir}/{}", name.unwrap()).trim_start_matches('/').to_owned();
        node.disk.lose(&path);
        assert!(reader.check_inventory().is_err());
        assert_eq!(reader.corruption(), [format!("{path} cannot be used: it is missing")]);
    }
}

/// A restored cluster has the topics and the offsets of its predecessor, so these files would look valid.
#[test]
fn file_of_another_cluster_is_noticed_by_a_running_node_and_by_a_start() {
    let mut other = Node::with_entries(1..100);
    other.purge().unwrap();
    let owner = Identity { cluster: ClusterId::new([99; 16]), ..other.log.reader().shared.owner };
    for dir in [DIR, "ckpt/0", "log"] {
        let disk = MemoryDisk::new();
        let start = || open(Arc::new(disk.clone()), LogOptions::small(64 << 10), owner);
        let reader = start().unwrap().log.reader();
        let path = format!("{dir}/{}", other.disk.list(dir).unwrap().pop().unwrap());
        disk.put(&path, 0, &other.disk.bytes(&path).unwrap());
        assert!(reader.check_inventory().unwrap_err().to_string().contains(&path));
        assert!(start().is_err() && !check(&disk).diagnosis.is_sound(), "{path}");
    }
}
