//! Backups, restores and recoveries of a real replica, with a crash at every change of a disk.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_log::{
    ArchiveFile, Disk, Identity, LogOptions, MemoryDisk, OpenError, OpenedLog, ReadError, Writer,
    small_file,
};
use tidings_replica::{
    EntriesExport, Input, Output, Proposal, RecoveredLog, Replica, ReplicaOptions, StateExport,
};
use tidings_state_machine::KnownUntil;
use tidings_store::WriteBatch;
use tidings_types::data_kind::DataKind;
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProducerId, Sequence, Token, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{CommitMark, SectionKind};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::retention::{Retention, TopicRetention};
use tidings_types::seam::{Rng, SplitMix, TurnTime};

use crate::{
    BackupDirectory, BackupError, BackupOptions, Created, EXPORTS, Exported, NewNode, Retracted,
    Source, Survivor, add_export, create, restore,
};

#[cfg(feature = "s3")]
mod bucket_test;
#[cfg(feature = "s3")]
mod server_test;

const TOPIC: TopicId = TopicId::new(1);
const NODE: NodeId = NodeId::new(1);
const NOW: TurnTime = TurnTime { mono: Duration::ZERO, wall_ms: 1_000 };

fn options() -> LogOptions {
    LogOptions { first_voters: vec![NODE], ..LogOptions::small(16 << 10) }
}

/// A lone node whose disk work is done at once.
struct Node {
    disk: MemoryDisk,
    cluster: ClusterId,
    replica: Replica,
    writer: Writer,
    /// How many of the next requests for events come just after retention has deleted all events.
    n_purges: u32,
    /// Runs after each page of rows is read, with the number of the page.
    after_page: fn(&mut Self, u32),
    n_pages: u32,
    /// Runs before the next request for events.
    before_events: Option<fn(&mut Self)>,
}

/// The address and the id of an event that a node retains.
#[derive(Debug, PartialEq)]
struct RetainedEvent {
    topic: TopicId,
    offset: Offset,
    id: String,
}

impl Node {
    fn open(disk: &MemoryDisk) -> Result<Self, OpenError> {
        let fresh = Identity {
            cluster: ClusterId::new([1; 16]),
            node: NODE,
            incarnation: Incarnation::default(),
        };
        let OpenedLog { identity, log, writer, checkpoint, hard_state, purged, replay } =
            tidings_log::open(Arc::new(disk.clone()), options(), fresh)?;
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let mut out = Vec::new();
        let replica =
            Replica::open(ReplicaOptions::new(NODE, 1), recovered, NOW, &mut out).unwrap();
        let mut node = Self {
            disk: disk.clone(),
            cluster: identity.cluster,
            replica,
            writer,
            n_purges: 0,
            after_page: |_, _| {},
            n_pages: 0,
            before_events: None,
        };
        node.drive(out);
        Ok(node)
    }

    /// It has events in its archive and in its log, and one scheduled event.
    fn with_events() -> Self {
        let mut node = Self::open(&MemoryDisk::new()).unwrap();
        node.command(Command::CreateTopic {
            name: TopicName::new("users").unwrap(),
            creator: None,
        });
        node.publish("a", 30);
        node.purge();
        node.command(Command::Schedule { records: section("later", true).into() });
        node.publish("b", 10);
        node
    }

    fn drive(&mut self, out: Vec<Output>) {
        let mut outputs = VecDeque::from(out);
        while let Some(output) = outputs.pop_front() {
            let input = match output {
                Output::Write(job) => Input::Persisted(self.writer.write(vec![job]).unwrap()),
                Output::Run(task) => {
                    task.run(&self.disk, &self.replica.reader(), self.replica.store()).input
                }
                _ => continue,
            };
            let mut out = Vec::new();
            self.replica.turn(NOW, input, &mut out);
            outputs.extend(out);
        }
        self.writer.prepare().unwrap();
    }

    fn propose(&mut self, kind: SectionKind, body: Bytes) {
        let proposal = Proposal { token: Token::new(1), kind, body, may_wait: false };
        let mut out = Vec::new();
        self.replica.turn(NOW, Input::Propose(vec![proposal]), &mut out);
        self.drive(out);
    }

    fn command(&mut self, command: Command) {
        self.propose(SectionKind::Command, command.encode().into());
    }

    fn publish(&mut self, prefix: &str, n_events: u32) {
        (0..n_events).for_each(|n| {
            self.propose(SectionKind::Records, section(&format!("{prefix}{n}"), false))
        });
    }

    /// Schedules events, which are rows of the store.
    fn schedule(&mut self, prefix: &str, n_events: u32) {
        for n in 0..n_events {
            self.command(Command::Schedule {
                records: section(&format!("{prefix}{n}"), true).into(),
            });
        }
    }

    /// Erases a key as the leader does. `meanwhile` runs after the cut.
    fn erase(&mut self, key: &str, meanwhile: impl FnOnce(&mut Self)) {
        let state = self.replica.state();
        let command = Command::Erase {
            scope: ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None },
            through: state.applied(),
            cut: ErasureCut { last_scheduled: state.scheduled().last_sequence(), wall_ms: 0 },
            is_urgent: false,
        };
        meanwhile(self);
        self.command(command);
    }

    /// Erases a key among many others, again and again, until the state has forgotten its earlier erasures and the
    /// first of these. The node then stops, because its files were never wiped as it has reported.
    fn erase_until_forgetting(&mut self, key: &str) {
        let last = self.replica.state().applied();
        while self.replica.state().erasures().last_forgotten_erasure() <= last {
            let wiped = [(NODE, self.replica.state().applied())].into();
            self.command(Command::ReportWipes { wiped });
            let others = (0..400_u32).map(|n| KeyDigest::of(&n.to_le_bytes()));
            let keys = others.chain([KeyDigest::of(key.as_bytes())]).collect();
            self.command(Command::Erase {
                scope: ErasureScope { keys, topics: None },
                through: self.replica.state().applied(),
                cut: ErasureCut::default(),
                is_urgent: false,
            });
        }
    }

    /// Adds an export with this wall time to a directory that has only exports.
    fn export(&self, disk: &MemoryDisk, wall_ms: u64) {
        let retractions =
            self.replica.state().restore().retractions(self.cluster.to_string(), wall_ms);
        add_export(disk, &retractions.encode(), None).unwrap();
    }

    fn n_events_with_id(&self, id: &str) -> usize {
        self.content().0.iter().filter(|event| event.id == id).count()
    }

    fn all_rows(&self) -> WriteBatch {
        self.replica.store().export(Bytes::new(), usize::MAX).unwrap().rows
    }

    fn purge(&mut self) {
        self.command(Command::Checkpoint);
        let index = self.replica.state().retention().checkpoints().last().unwrap();
        self.command(Command::Purge { index });
    }

    /// The offsets and ids of all retained events, and all rows.
    fn content(&self) -> (Vec<RetainedEvent>, WriteBatch) {
        let reader = self.replica.reader();
        let mut content = Vec::new();
        for (topic, events) in self.replica.state().retention().retained() {
            for offset in (events.start.get()..events.end.get()).map(Offset::new) {
                let event = reader.read(topic, offset, 1).unwrap()[0].event(offset);
                content.extend(event.map(|event| RetainedEvent {
                    topic,
                    offset,
                    id: event.id().to_owned(),
                }));
            }
        }
        (content, self.all_rows())
    }

    fn backup(
        &mut self,
        disk: &MemoryDisk,
        options: BackupOptions,
    ) -> Result<Created, BackupError> {
        create(&directory(disk), self, options, &mut |_, _| {})
    }
}

impl Source for Node {
    type Error = BackupError;

    fn state(&mut self, since: Option<CommitMark>) -> Result<Bytes, BackupError> {
        let mark = self.replica.commit_mark();
        let state = self.replica.state().encode().into();
        let continues = since.is_some_and(|since| self.replica.contains(since));
        let cluster = self.cluster;
        let wall_ms = NOW.wall_ms;
        let last_write = self.replica.store().newest().index;
        Ok(StateExport { cluster, mark, continues, last_write, wall_ms, state }.encode().into())
    }

    fn rows(&mut self, _: ClusterId, start: &[u8]) -> Result<Bytes, BackupError> {
        let page = self.replica.store().export(Bytes::copy_from_slice(start), 1_000)?;
        self.n_pages += 1;
        (self.after_page)(self, self.n_pages);
        Ok(page.encode().into())
    }

    fn entries(
        &mut self,
        _: ClusterId,
        indexes: RangeInclusive<LogIndex>,
    ) -> Result<Bytes, BackupError> {
        Ok(EntriesExport::read(&self.replica.reader(), indexes, 1_000)?.encode().into())
    }

    fn events(
        &mut self,
        _: ClusterId,
        topic: TopicId,
        events: Range<Offset>,
    ) -> Result<Exported, BackupError> {
        if let Some(run) = self.before_events.take() {
            run(self);
        }
        if self.n_purges > 0
            && topic == TOPIC
            && events.start == self.replica.state().retention().retained_start(topic).unwrap()
        {
            self.n_purges -= 1;
            self.publish("filler", 40);
            self.command(Command::Trim { retention: Retention::NONE });
            self.publish("new", 3);
            self.purge();
        }
        match self.replica.reader().export(topic, events, 5_000) {
            Ok(file) => Ok(Exported::File(file.bytes().clone())),
            Err(ReadError::Purged { start, .. }) => Ok(Exported::Deleted { start }),
            Err(error) => Err(error.into()),
        }
    }
}

fn section(id: &str, is_scheduled: bool) -> Bytes {
    // Random payloads keep their size in a backup.
    let mut rng = SplitMix::new(id.bytes().fold(0, |seed, byte| seed << 8 | u64::from(byte)));
    let mut records = RecordsBuilder::with_capacity(0);
    records.push(&NewEvent {
        id,
        kind: "t.v1",
        key: id.as_bytes(),
        time_ms: u64::MAX,
        headers: b"",
        payload: &[(); 500].map(|()| rng.next_u64() as u8),
    });
    if is_scheduled {
        records.mark_scheduled();
    }
    records.finish(TOPIC, ProducerId::NONE, Sequence::new(0))
}

fn directory(disk: &MemoryDisk) -> BackupDirectory {
    BackupDirectory::new(Arc::new(disk.clone()))
}

fn new_node(disk: &MemoryDisk) -> NewNode {
    NewNode {
        disk: Arc::new(disk.clone()),
        cluster: ClusterId::new([2; 16]),
        node: NODE,
        options: options(),
        wall_ms: 0,
    }
}

fn restored(backups: &MemoryDisk, number: u32) -> Result<Node, BackupError> {
    let disk = MemoryDisk::new();
    restore(&directory(backups), number, &[], new_node(&disk), &mut |_, _| {})?;
    disk.crash();
    Ok(Node::open(&disk).unwrap())
}

/// Restores the first backup, and applies the exports of a further directory.
fn restored_with(backups: &MemoryDisk, exports: &MemoryDisk) -> (Node, Retracted) {
    let disk = MemoryDisk::new();
    let others = [directory(exports)];
    let restored = restore(&directory(backups), 1, &others, new_node(&disk), &mut |_, _| {});
    disk.crash();
    (Node::open(&disk).unwrap(), restored.unwrap().retracted)
}

fn check(backups: &MemoryDisk) -> Vec<String> {
    let listed = directory(backups).check(&mut |_, _| {}).unwrap().into_iter();
    listed
        .map(|it| it.content.map_or_else(|error| error.to_string(), |_| "ok".to_owned()))
        .collect()
}

const KEEP_ONE: BackupOptions = BackupOptions { is_full: false, n_kept: NonZeroUsize::new(1) };

#[test]
fn each_backup_restores_its_moment_and_copies_only_new_events() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let first = node.backup(&backups, BackupOptions::default()).unwrap();
    let first_content = node.content();
    assert_eq!((first.summary.events, first.summary.scheduled_events), (40, 1));
    node.publish("c", 1);
    let second = node.backup(&backups, BackupOptions::default()).unwrap();
    assert!(second.copied_bytes < first.copied_bytes / 5, "{second:?} {first:?}");
    assert_eq!(restored(&backups, 1).unwrap().content(), first_content);

    let mut new = restored(&backups, 2).unwrap();
    assert_eq!(new.content(), node.content());
    assert_ne!(new.cluster, node.cluster);
    for node in [&mut new, &mut node] {
        node.publish("d", 40);
    }
    assert_eq!(Node::open(&new.disk).unwrap().content(), node.content());
    assert!(matches!(new.backup(&backups, KEEP_ONE), Err(BackupError::OtherCluster { .. })));
    assert_eq!(check(&backups), ["ok", "ok"]);
}

/// The old nodes would be accepted by the new cluster.
#[test]
fn a_restore_rejects_the_id_of_the_old_cluster() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.backup(&backups, BackupOptions::default()).unwrap();
    let new = NewNode { cluster: node.cluster, ..new_node(&MemoryDisk::new()) };
    let error = restore(&directory(&backups), 1, &[], new, &mut |_, _| {}).unwrap_err();
    assert!(matches!(error, BackupError::SameCluster { .. }), "{error}");
}

#[test]
fn no_crash_during_a_backup_harms_the_last_one() {
    let mut node = Node::with_events();
    let before = MemoryDisk::new();
    node.backup(&before, KEEP_ONE).unwrap();
    let old_content = node.content();
    node.command(Command::Trim { retention: Retention::NONE });
    node.publish("c", 50);
    let mut copied = Vec::new();
    for n_changes in 0.. {
        let backups = before.durable_copy();
        backups.fail_after_torn(n_changes, n_changes * 131);
        let is_complete = node.backup(&backups, KEEP_ONE).is_ok();
        backups.crash();
        let newest = directory(&backups).newest().unwrap();
        let expected = if newest == 1 { &old_content } else { &node.content() };
        assert_eq!(restored(&backups, newest).unwrap().content(), *expected, "{n_changes}");
        assert!(
            check(&backups).iter().all(|it| it == "ok" || it.contains("backup 2 was interrupted"))
        );
        assert!(!is_complete || newest == 2);

        let next = node.backup(&backups, KEEP_ONE).unwrap();
        assert_eq!(
            (check(&backups).len(), restored(&backups, next.number).unwrap().content()),
            (1, node.content())
        );
        copied.push(next.copied_bytes);
        if is_complete {
            break;
        }
    }
    copied.dedup();
    assert!(copied.len() > 3, "an interrupted backup is continued: {copied:?}");
}

#[test]
fn no_node_starts_from_an_incomplete_restore() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.backup(&backups, KEEP_ONE).unwrap();
    for n_changes in 0.. {
        let disk = MemoryDisk::new();
        disk.fail_after(n_changes);
        let is_complete =
            restore(&directory(&backups), 1, &[], new_node(&disk), &mut |_, _| {}).is_ok();
        disk.crash();
        let is_untouched = disk.list("").unwrap().iter().all(|name| name.ends_with(".tmp"));
        match Node::open(&disk) {
            Ok(new) if !is_untouched => assert_eq!(new.content(), node.content(), "{n_changes}"),
            Ok(_) | Err(OpenError::RestoreInterrupted) => assert!(!is_complete),
            Err(error) => panic!("{n_changes}: {error}"),
        }
        if is_complete {
            return assert!(n_changes > 30);
        }
    }
}

#[test]
fn every_corrupted_or_missing_file_is_refused_by_name() {
    let mut node = Node::with_events();
    let intact = MemoryDisk::new();
    node.backup(&intact, KEEP_ONE).unwrap();
    for dir in ["", "states", "rows", "events"] {
        for name in intact.list(dir).unwrap() {
            let path = format!("{dir}/{name}").trim_start_matches('/').to_owned();
            let corruptions: [fn(&MemoryDisk, &str); 3] = [
                |disk, path| assert!(disk.flip(path, 8 * 99)),
                |disk, path| disk.cut(path, 70),
                MemoryDisk::lose,
            ];
            for corruption in corruptions.into_iter().take(if dir.is_empty() { 2 } else { 3 }) {
                let backups = intact.durable_copy();
                corruption(&backups, &path);
                assert!(check(&backups)[0].contains(&path), "{path}: {:?}", check(&backups));
                assert!(
                    restored(&backups, 1).is_err_and(|error| error.to_string().contains(&path))
                );
                node.backup(&backups, BackupOptions { is_full: true, ..KEEP_ONE }).unwrap();
                assert_eq!(check(&backups), ["ok"]);
            }
        }
    }
}

#[test]
fn backup_takes_a_newer_state_if_retention_overtakes_it() {
    let mut node = Node::open(&MemoryDisk::new()).unwrap();
    let backups = MemoryDisk::new();
    node.command(Command::CreateTopic { name: TopicName::new("users").unwrap(), creator: None });
    node.publish("a", 30);
    node.n_purges = 1;
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!(
        (node.content().0.len(), restored(&backups, 1).unwrap().content()),
        (3, node.content())
    );
    node.n_purges = 99;
    let full = BackupOptions { is_full: true, ..KEEP_ONE };
    assert!(matches!(node.backup(&backups, full), Err(BackupError::TooSlow { .. })));
    assert_eq!(check(&backups)[0], "ok");
}

/// The node goes back to an old copy of its directory, and stores other events at the same offsets.
#[test]
fn files_of_another_history_are_not_used() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let old_copy = node.disk.durable_copy();
    node.publish("lost", 5);
    node.backup(&backups, KEEP_ONE).unwrap();
    let mut node = Node::open(&old_copy).unwrap();
    node.publish("other", 9);
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!(restored(&backups, 2).unwrap().content(), node.content());
}

#[test]
fn recovery_keeps_uncommitted_entries_and_only_reads_the_survivor() {
    let node = Node::with_events();
    let old = node.disk.durable_copy();
    let survivor = Survivor::open(Arc::new(old.clone())).unwrap();
    assert!(survivor.n_uncommitted > 0 && survivor.index == node.replica.status().last_index);
    let disk = MemoryDisk::new();
    survivor.recover(&[], new_node(&disk), &mut |_, _| {}).unwrap();
    assert_eq!((Node::open(&disk).unwrap().content(), old.n_changes()), (node.content(), 0));

    old.lose(&format!("archive/{}", old.list("archive").unwrap()[0]));
    let recovered = Survivor::open(Arc::new(old)).unwrap().recover(
        &[],
        new_node(&MemoryDisk::new()),
        &mut |_, _| {},
    );
    assert!(matches!(recovered, Err(BackupError::MissingEvents { .. })), "{recovered:?}");
}

/// Rows are added to pages that were copied before, and the log is purged behind the backup.
#[test]
fn rows_that_change_during_a_backup_are_restored_as_of_its_state() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.schedule("old", 20);
    node.after_page = |node, number| match number {
        ..6 => node.schedule(&format!("new{number}-"), 3),
        8 => node.purge(),
        _ => {}
    };
    node.backup(&backups, KEEP_ONE).unwrap();
    assert!(node.n_pages > 8);
    assert_eq!(restored(&backups, 1).unwrap().content(), node.content());

    node.n_pages = 0;
    node.publish("c", 1);
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!((node.n_pages, restored(&backups, 2).unwrap().content()), (0, node.content()));

    node.schedule("last", 1);
    node.after_page = |node, number| {
        if number == 3 {
            node.command(Command::RemoveTopic { topic: TOPIC });
        }
    };
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!(restored(&backups, 3).unwrap().all_rows(), WriteBatch::default());
}

#[test]
fn backup_starts_again_if_a_purge_deletes_the_entries_that_have_changed_its_rows() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.schedule("old", 5);
    node.after_page = |node, number| {
        // The next page shows that the entry is missing, so each attempt reads two pages.
        if number < 12 && number % 2 == 1 {
            node.schedule(&format!("new{number}-"), 1);
            node.publish("filler", 80);
            node.purge();
        }
    };
    assert!(matches!(node.backup(&backups, KEEP_ONE), Err(BackupError::RowsTooSlow)));
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!(restored(&backups, 1).unwrap().content(), node.content());
}

#[test]
fn recovery_has_the_flushed_rows_and_the_rows_of_the_log() {
    let mut node = Node::with_events();
    node.purge();
    node.schedule("buffered", 2);
    let old = node.disk.durable_copy();
    let disk = MemoryDisk::new();
    let survivor = Survivor::open(Arc::new(old.clone())).unwrap();
    survivor.recover(&[], new_node(&disk), &mut |_, _| {}).unwrap();
    assert_eq!((Node::open(&disk).unwrap().content(), old.n_changes()), (node.content(), 0));
    old.lose("store/rows.redb");
    assert!(Survivor::open(Arc::new(old)).is_err_and(|it| it.to_string().contains("rows.redb")));
}

/// A follower in the middle of a snapshot has a file of its leader. That file lacks events of the follower's log, which
/// were compacted in favour of events that the follower does not have.
#[test]
fn recovery_prefers_the_log_to_a_compacted_archive() {
    let mut node = Node::with_events();
    node.command(Command::Checkpoint);
    let content = node.content();
    let reader = node.replica.reader();
    let file = reader.export(TOPIC, Offset::ZERO..Offset::new(40), usize::MAX).unwrap();
    let blocks = ArchiveFile::parse(file.bytes().clone()).unwrap().1.into_iter();
    let compacted = blocks.flat_map(|block| block.retain(|offset, _| offset.get() < 35));
    reader.archive().store(&compacted.collect::<Vec<_>>()).unwrap();
    let restarted = Node::open(&node.disk.durable_copy()).unwrap();
    assert_eq!(restarted.content().0.len(), 35, "ordinary reads prefer the archive");

    let disk = MemoryDisk::new();
    let survivor = Survivor::open(Arc::new(node.disk.durable_copy())).unwrap();
    survivor.recover(&[], new_node(&disk), &mut |_, _| {}).unwrap();
    assert_eq!(Node::open(&disk).unwrap().content(), content);
}

/// The events are removed in favour of an event that the first state of the backup does not have.
#[test]
fn backup_that_meets_a_compaction_has_the_newer_events() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.before_events = Some(|node| {
        node.publish("newer", 1);
        let archive = node.replica.reader().archive();
        archive.rewrite(TOPIC, Offset::ZERO, |block| block.retain(|_, _| false)).unwrap();
    });
    node.backup(&backups, BackupOptions::default()).unwrap();
    let reader = restored(&backups, 1).unwrap().replica.reader();
    assert!(reader.read(TOPIC, Offset::ZERO, 1).unwrap()[0].is_gap());
    let last = Offset::new(40);
    assert_eq!(reader.read(TOPIC, last, 1).unwrap()[0].event(last).unwrap().id(), "newer0");
}

/// The node has not wiped its files, and the directory has files from before the erasure.
#[test]
fn backup_and_recovery_have_no_erased_events() {
    let count_events = |disk: &MemoryDisk, dir: &str| -> u64 {
        let read = |name| disk.bytes(&format!("{dir}/{name}")).unwrap().into();
        let files = disk.list(dir).unwrap().into_iter().map(read);
        files.map(|bytes| ArchiveFile::parse(bytes).unwrap().0.name().n_events).sum()
    };
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.after_page = |node, _| node.schedule("meanwhile", 1);
    node.backup(&backups, KEEP_ONE).unwrap();
    node.after_page = |_, _| {};
    let old_files = backups.list("events").unwrap();
    node.publish("c", 2);
    let keys = [KeyDigest::of(b"a3"), KeyDigest::of(b"c1")].into();
    let scope = ErasureScope { keys, topics: None };
    let through = node.replica.state().applied();
    node.command(Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false });
    node.command(Command::Checkpoint);
    node.n_pages = 0;
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!((count_events(&backups, "events"), node.content().0.len()), (40, 40));
    assert!(node.n_pages > 0, "the rows of the earlier backup may have erased data");
    let files = backups.list("events").unwrap();
    assert_eq!(old_files.iter().filter(|name| !files.contains(name)).count(), 1);
    assert_eq!(restored(&backups, 2).unwrap().content(), node.content());

    let disk = MemoryDisk::new();
    let survivor = Survivor::open(Arc::new(node.disk.durable_copy())).unwrap();
    survivor.recover(&[], new_node(&disk), &mut |_, _| {}).unwrap();
    assert_eq!(count_events(&disk, "archive"), 40);
}

#[test]
fn backup_does_not_inherit_the_old_versions_of_a_compacted_topic() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let retention = TopicRetention { compacts: true, ..TopicRetention::default() };
    node.command(Command::SetRetention { topic: TOPIC, retention });
    node.backup(&backups, KEEP_ONE).unwrap();
    let archive = node.replica.reader().archive();
    archive.rewrite(TOPIC, Offset::ZERO, |block| block.retain(|_, _| false)).unwrap();
    let sizes = node
        .replica
        .state()
        .retention()
        .due_archived_sizes(|topic, offsets| Some(archive.size_of(topic, offsets)));
    node.command(Command::ShrinkTopics(sizes));
    node.backup(&backups, KEEP_ONE).unwrap();
    let files = restored(&backups, 2).unwrap().replica.reader().archive().files();
    assert_eq!(files.iter().map(|file| file.n_events).sum::<u64>(), 10);
}

/// The backup is made while an erasure runs, after the key has got a new event and a new scheduled event.
#[test]
fn a_later_erasure_applies_only_up_to_its_own_position() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let exports = MemoryDisk::new();
    node.erase("b0", |_| {});
    node.publish("b", 1);
    node.schedule("a", 1);
    node.erase("a0", |node| {
        node.publish("a", 1);
        node.schedule("a", 1);
        node.backup(&backups, KEEP_ONE).unwrap();
    });
    node.publish("c", 5);
    node.erase("a1", |_| {});
    node.export(&exports, 2_000);

    let (mut new, retracted) = restored_with(&backups, &exports);
    assert_eq!(retracted.erased, [(DataKind::Events, 2), (DataKind::ScheduledEvents, 1)].into());
    assert_eq!(["a0", "a1", "b0"].map(|id| new.n_events_with_id(id)), [1, 0, 1]);
    assert_eq!(new.replica.state().scheduled().n_events(), 2);
    new.publish("a", 2);
    assert_eq!(new.n_events_with_id("a1"), 1, "the index of the erasure is used again");
}

#[test]
fn a_restore_tells_from_when_on_erasures_are_missing() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let often = MemoryDisk::new();
    let once = MemoryDisk::new();
    node.backup(&backups, KEEP_ONE).unwrap();
    for (key, wall_ms) in [("a0", 2_000), ("a1", 3_000)] {
        node.erase(key, |_| {});
        node.export(&often, wall_ms);
    }
    node.erase_until_forgetting("a2");
    node.export(&once, 4_000);

    let (new, retracted) = restored_with(&backups, &once);
    let known = KnownUntil { erasures_ms: NOW.wall_ms, revocations_ms: 4_000 };
    assert_eq!(retracted.known_until, known);
    assert_eq!(new.replica.state().restore().restored_from().unwrap().1, known);
    assert_eq!(["a0", "a1", "a2"].map(|id| new.n_events_with_id(id)), [1, 1, 0]);

    node.export(&often, 4_000);
    assert_eq!(often.list("").unwrap().len(), 2, "the second export has replaced the first");
    let (new, retracted) = restored_with(&backups, &often);
    assert_eq!(retracted.known_until.erasures_ms, 3_000, "no export has the first erasure of a2");
    assert_eq!(["a0", "a1", "a2"].map(|id| new.n_events_with_id(id)), [0, 0, 0]);
}

/// Corruption in the events of the newest backup is the usual reason to restore an older one.
#[test]
fn a_corrupted_newer_backup_gives_its_erasures_or_is_named() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    let exports = MemoryDisk::new();
    node.backup(&backups, BackupOptions::default()).unwrap();
    node.export(&exports, NOW.wall_ms);
    let old_files = backups.list("events").unwrap();
    node.erase("a0", |_| {});
    node.backup(&backups, BackupOptions::default()).unwrap();
    for name in backups.list("events").unwrap().iter().filter(|name| !old_files.contains(name)) {
        backups.lose(&format!("events/{name}"));
    }
    assert!(restored(&backups, 2).is_err());
    assert_eq!(restored(&backups, 1).unwrap().n_events_with_id("a0"), 0);

    backups.cut("backup-000002.json", 70);
    let (new, retracted) = restored_with(&backups, &exports);
    assert_eq!(new.n_events_with_id("a0"), 1);
    assert!(matches!(retracted.unusable[..], [BackupError::Corrupted { number: 2, .. }]));
}

#[test]
fn a_recovery_applies_the_erasures_that_its_survivor_has_missed() {
    let mut node = Node::with_events();
    let exports = MemoryDisk::new();
    let disk = MemoryDisk::new();
    let survivor = Survivor::open(Arc::new(node.disk.durable_copy())).unwrap();
    node.erase("b0", |_| {});
    node.erase("later", |_| {});
    node.export(&exports, 2_000);
    survivor.recover(&[directory(&exports)], new_node(&disk), &mut |_, _| {}).unwrap();
    assert_eq!(Node::open(&disk).unwrap().content(), (node.content().0, WriteBatch::default()));
}

#[test]
fn exports_leave_with_the_backups_that_they_follow_unless_they_are_corrupted() {
    let mut node = Node::with_events();
    let backups = MemoryDisk::new();
    node.backup(&backups, KEEP_ONE).unwrap();
    let bytes =
        node.replica.state().restore().retractions(node.cluster.to_string(), 2_000).encode();
    backups.make_dir(EXPORTS).unwrap();
    for (name, bytes) in [("cut.export", &bytes[1..]), ("whole.export", &bytes[..])] {
        small_file::replace(&backups, EXPORTS, name, &[bytes]).unwrap();
    }
    let exports = directory(&backups).exports().unwrap();
    assert_eq!(exports.iter().map(|it| it.content.is_ok()).collect::<Vec<_>>(), [false, true]);
    node.publish("c", 1);
    node.backup(&backups, KEEP_ONE).unwrap();
    assert_eq!(backups.list(EXPORTS).unwrap(), ["cut.export"]);
}
