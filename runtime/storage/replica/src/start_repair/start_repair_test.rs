//! Three logs with holes repair each other, without replicas.

use std::collections::VecDeque;

use tidings_log::disk::{DiskCall, Fault};
use tidings_log::{
    Checkpoint, HardState, Identity, LogEntry, MemoryDisk, OpenedLog, Rolled, checkpoint,
};
use tidings_types::id::{ClusterId, Incarnation};
use tidings_types::layout::entry::{Checksum, EntryBuilder, SectionKind};
use tidings_types::layout::frame::{FrameHeader, FrameKind};
use tidings_types::limits::SEGMENT_HEADER_BYTES;
use tidings_types::offset::{EntryId, LogIndex, Term};

use super::*;
use crate::entries_copy::Coverage;
use crate::history::checksum_after;
use crate::storage;

const SEGMENT_BYTES: u64 = 8 << 10;
/// The fourth node does not vote.
const LEARNER: usize = 3;
const N_ENTRIES: u64 = 24;

fn options() -> LogOptions {
    LogOptions::small(SEGMENT_BYTES)
}

fn node_id(idx: usize) -> NodeId {
    NodeId::new(idx as u32 + 1)
}

fn open(disk: &MemoryDisk, idx: usize) -> Result<OpenedLog, tidings_log::OpenError> {
    let cluster = ClusterId::new([7; 16]);
    let fresh = Identity { cluster, node: node_id(idx), incarnation: Incarnation::new(0) };
    tidings_log::open(Arc::new(disk.clone()), options(), fresh)
}

/// A chain of entries with these terms. The first entry of each term is empty.
fn chain(terms: impl IntoIterator<Item = u64>) -> Vec<LogEntry> {
    let mut entries: Vec<LogEntry> = Vec::new();
    let mut checksum = Checksum::default();
    for (index, term) in (1..).zip(terms) {
        let id = EntryId { index: LogIndex::new(index), term: Term::new(term) };
        let mut data = Bytes::new();
        if entries.last().is_some_and(|last| last.term == id.term) {
            let mut builder = EntryBuilder::with_capacity(0);
            builder.push(SectionKind::Acks, &[index as u8; 400]);
            data = checksum.chain(id, builder.finish(NodeId::new(1), index, index));
        }
        let entry = LogEntry { index: id.index, term: id.term, kind: 0, data };
        checksum = checksum_after(checksum, &storage::of_log(entry.clone()));
        entries.push(entry);
    }
    entries
}

/// Entries of three terms, which fill several segments.
fn history() -> Vec<LogEntry> {
    chain((0..N_ENTRIES).map(|n| 1 + n / 10))
}

/// Appends each entry in a batch of its own. The commit index follows one entry behind, up to `commit_max`.
fn append(disk: &MemoryDisk, idx: usize, entries: &[LogEntry], commit_max: u64) {
    let OpenedLog { mut log, mut writer, replay, .. } = open(disk, idx).unwrap();
    log.restore(replay.map(Result::unwrap).collect());
    for entry in entries {
        let commit = LogIndex::new(commit_max.min(entry.index.get() - 1));
        let hard_state = HardState { term: entry.term, vote: Some(NodeId::new(2)), commit };
        writer.prepare().unwrap();
        writer.write(vec![log.append(vec![entry.clone()], Some(hard_state))]).unwrap();
        writer.idle_mark().unwrap();
    }
    writer.close().unwrap();
}

fn disk_with(idx: usize, entries: &[LogEntry]) -> MemoryDisk {
    let disk = MemoryDisk::new();
    append(&disk, idx, entries, u64::MAX);
    disk
}

fn equal_disks() -> Vec<MemoryDisk> {
    (0..3).map(|idx| disk_with(idx, &history())).collect()
}

/// A frame, and its place in a file.
struct Place {
    path: String,
    at: u64,
    header: FrameHeader,
}

fn frames(disk: &MemoryDisk) -> Vec<Place> {
    let mut places = Vec::new();
    for name in disk.list("log").unwrap().iter().filter(|name| name.ends_with(".seg")) {
        let path = format!("log/{name}");
        let bytes = disk.bytes(&path).unwrap();
        let mut at = SEGMENT_HEADER_BYTES as usize;
        while let Some(header) = bytes[at..].first_chunk().and_then(FrameHeader::peek) {
            places.push(Place { path: path.clone(), at: at as u64, header });
            at += FrameHeader::frame_bytes(header.body_bytes as usize);
        }
    }
    places
}

fn place_of(disk: &MemoryDisk, index: u64, term: u64) -> Place {
    let is_it = |place: &Place| {
        let FrameHeader { kind, index: found, term: found_term, .. } = place.header;
        kind == FrameKind::Entry && found.get() == index && found_term.get() == term
    };
    frames(disk).into_iter().find(is_it).unwrap()
}

fn flip(disk: &MemoryDisk, place: &Place) {
    assert!(disk.flip(&place.path, 8 * (place.at + 33)));
}

enum Node {
    Running(Box<OpenedLog>, Vec<LogEntry>),
    Waiting(StartRepair),
    Refused(StartFailure),
}

impl Node {
    fn start(disk: &MemoryDisk, idx: usize, is_alone: bool) -> Self {
        let failure = match open(disk, idx) {
            Ok(mut opened) => match opened.replay.by_ref().collect() {
                Ok(entries) => return Self::Running(Box::new(opened), entries),
                Err(error) => OpenError::Read(error).into(),
            },
            Err(error) => error.into(),
        };
        let seed = 1_000 * idx as u64;
        match StartRepair::begin(Arc::new(disk.clone()), options(), &failure, is_alone, seed) {
            Ok(Some(repair)) => Self::Waiting(repair),
            Ok(None) => Self::Refused(failure),
            Err(failure) => Self::Refused(failure),
        }
    }

    fn running(&self) -> (&OpenedLog, &[LogEntry]) {
        match self {
            Self::Running(opened, entries) => (opened, entries),
            Self::Waiting(repair) => panic!("it waits: {}", repair.problem()),
            Self::Refused(failure) => panic!("it is refused: {failure}"),
        }
    }

    fn problem(&self) -> String {
        let Self::Waiting(repair) = self else { panic!("it does not wait") };
        repair.problem()
    }

    fn turn(&mut self, now: Duration, input: StartInput) -> Vec<Output> {
        let mut out = Vec::new();
        match (self, input) {
            (Self::Waiting(repair), input) => repair.turn(now, input, &mut out).unwrap(),
            (Self::Running(opened, _), StartInput::Message { from, bytes }) => {
                if let Ok(RepairMessage::Request(RepairRequest {
                    id,
                    wanted: Wanted::Entries(range),
                })) = repair_wire::decode(bytes)
                {
                    let mut copy = EntriesCopy::of_open_log(&opened.log.reader(), range);
                    copy.is_learner = opened.identity.node == node_id(LEARNER);
                    let answer = Answer::Entries(copy);
                    let reply = RepairMessage::Reply(RepairReply { id, answer });
                    out.push(Output::Send { to: from, bytes: repair_wire::encode(&reply) });
                }
            }
            _ => {}
        }
        out
    }
}

/// Starts a node on each disk, and lets twenty seconds pass. Further nodes up to `n_nodes` are down.
fn run(disks: &[MemoryDisk], n_nodes: usize) -> Vec<Node> {
    run_for(disks, n_nodes, 20)
}

fn run_for(disks: &[MemoryDisk], n_nodes: usize, seconds: u64) -> Vec<Node> {
    let start = |idx: usize| Node::start(&disks[idx], idx, n_nodes == 1);
    let mut nodes: Vec<_> = (0..disks.len()).map(start).collect();
    for now in (0..10 * seconds).map(|tick| Duration::from_millis(100 * tick)) {
        let tick = |idx| StartInput::Tick {
            peers: (0..n_nodes).filter(|&peer| peer != idx).map(node_id).collect(),
        };
        let mut inputs: VecDeque<_> = (0..nodes.len()).map(|idx| (idx, tick(idx))).collect();
        while let Some((idx, input)) = inputs.pop_front() {
            let Some(node) = nodes.get_mut(idx) else { continue };
            for output in node.turn(now, input) {
                let Output::Send { to, bytes } = output else { panic!("{output:?}") };
                let message = StartInput::Message { from: node_id(idx), bytes };
                inputs.push_back((to.get() as usize - 1, message));
            }
            if matches!(node, Node::Waiting(repair) if repair.repaired().is_some()) {
                disks[idx].heal();
                disks[idx].crash();
                *node = start(idx);
            }
        }
    }
    nodes
}

/// The log must have all entries, or else know that its end is gone.
fn assert_whole(node: &Node, what: &str) {
    let (opened, entries) = node.running();
    let is_cut = opened.log.tail_cut().is_some_and(|cut| cut.is_pending);
    let n_min = if is_cut { N_ENTRIES - 1 } else { N_ENTRIES };
    assert!(history().starts_with(entries) && entries.len() as u64 >= n_min, "{what}");
    let last = HardState {
        term: Term::new(3),
        vote: Some(NodeId::new(2)),
        commit: LogIndex::new(N_ENTRIES - 1),
    };
    assert!(is_cut || opened.hard_state == last, "{what}: {:?}", opened.hard_state);
}

/// Each frame is corrupted on one node, while the other nodes are corrupted a few frames further on.
#[test]
fn flips_in_different_frames_of_all_nodes_lose_nothing() {
    let whole = equal_disks();
    let places = frames(&whole[0]);
    for first in 0..places.len() {
        let disks: Vec<_> = whole.iter().map(MemoryDisk::durable_copy).collect();
        for (idx, disk) in disks.iter().enumerate() {
            flip(disk, &places[(first + 3 * idx) % places.len()]);
        }
        run(&disks, 3).iter().for_each(|node| assert_whole(node, &format!("frame {first}")));
    }
}

#[test]
fn lost_truncated_and_unreadable_segments_are_fetched() {
    let path = |number: u64| format!("log/{number:016x}.seg");
    for first in 0..3 {
        let disks = equal_disks();
        disks[0].lose(&path(first));
        disks[1].cut(&path((first + 1) % 3), 5_000);
        let sector = Fault::on(DiskCall::Read).of(&path((first + 2) % 3)).within(4_096..4_097);
        disks[2].plan(sector.for_ever());
        let nodes = run(&disks, 3);
        let last_used = frames(&equal_disks()[0]).pop().unwrap().path;
        for (number, node) in (first..).zip(&nodes) {
            if path(number % 3) == last_used {
                assert!(node.running().0.log.tail_cut().is_some_and(|cut| cut.needs_peer));
            } else {
                assert_whole(node, &format!("segment {number}"));
            }
        }
    }
}

/// A lone node must heal if the hole has no data, and otherwise keep its error and its files.
#[test]
fn lone_node_heals_only_without_a_loss_of_data() {
    let whole = disk_with(0, &history());
    for place in frames(&whole) {
        let disk = whole.durable_copy();
        flip(&disk, &place);
        let before = disk.bytes(&place.path);
        let nodes = run(std::slice::from_ref(&disk), 1);
        if place.header.kind == FrameKind::Entry {
            assert!(matches!(nodes[0], Node::Refused(_)), "{:?}", place.header);
            assert_eq!(disk.bytes(&place.path), before);
        } else {
            assert_eq!(nodes[0].running().1, history(), "{:?}", place.header);
        }
    }
    for name in whole.list("log").unwrap() {
        let disk = whole.durable_copy();
        disk.put(&format!("log/{name}"), 0, &[0xa5; 100]);
        assert_eq!(run(&[disk], 1)[0].running().1, history(), "header of {name}");
    }
}

/// After a crash, nothing but the size of the file shows that the half frame is no unfinished write.
#[test]
fn lone_node_refuses_a_last_segment_that_is_truncated_within_a_frame() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = open(&disk, 0).unwrap();
    for entry in chain([1; 5]) {
        writer.write(vec![log.append(vec![entry], None)]).unwrap();
    }
    drop(writer);
    let place = place_of(&disk, 3, 1);
    disk.cut(&place.path, place.at + 200);
    assert!(matches!(Node::start(&disk, 0, true), Node::Refused(_)));
}

/// The node was running when the file was truncated, and its next write has only extended the file.
#[test]
fn last_segment_that_is_truncated_and_ends_with_zeros_counts_as_cut() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = open(&disk, 0).unwrap();
    for entry in chain([1; 5]) {
        writer.write(vec![log.append(vec![entry], None)]).unwrap();
    }
    drop(writer);
    let place = place_of(&disk, 3, 1);
    disk.cut(&place.path, place.at);
    disk.open(&place.path).unwrap().set_len(place.at + 1_500).unwrap();
    let nodes = run(&[disk], 3);
    assert!(nodes[0].running().0.log.tail_cut().is_some_and(|cut| cut.is_pending));
}

/// Without the header, nothing says how long the file was.
#[test]
fn segment_that_has_lost_its_header_and_its_end_counts_as_cut() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = open(&disk, 0).unwrap();
    for entry in chain([1; 5]) {
        writer.write(vec![log.append(vec![entry], None)]).unwrap();
    }
    drop(writer);
    let place = place_of(&disk, 3, 1);
    disk.cut(&place.path, place.at);
    assert!(disk.flip(&place.path, 100));
    let nodes = run(&[disk], 3);
    assert!(nodes[0].running().0.log.tail_cut().is_some_and(|cut| cut.needs_peer));
}

#[test]
fn log_that_has_lost_its_only_segment_with_entries_counts_as_cut() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = open(&disk, 0).unwrap();
    writer.write(vec![log.append(chain([1; 5]), None)]).unwrap();
    writer.prepare().unwrap();
    writer.write(vec![log.roll()]).unwrap();
    writer.close().unwrap();
    disk.lose(&place_of(&disk, 1, 1).path);
    let nodes = run(&[disk], 3);
    assert!(nodes[0].running().0.log.tail_cut().is_some_and(|cut| cut.needs_peer));
}

/// The hole hides that entry 6 of term 1 was replaced. A peer that is behind still has the old entry too.
#[test]
fn replaced_entry_does_not_return() {
    let old = chain([1; 7]);
    let new = chain([1, 1, 1, 1, 1, 2, 2, 2]);
    let disks = [MemoryDisk::new(), MemoryDisk::new(), disk_with(2, &new)];
    append(&disks[0], 0, &old, 5);
    append(&disks[0], 0, &new[5..], u64::MAX);
    append(&disks[1], 1, &old, 5);
    flip(&disks[0], &place_of(&disks[0], 6, 2));
    assert_eq!(run(&disks, 3)[0].running().1, new);
}

/// The hole of the second node hides that its entry 6 was replaced, and entry 7 has no checksum that would show that.
#[test]
fn doubtful_entry_of_a_waiting_peer_fills_no_hole() {
    for new in [chain([1, 1, 1, 1, 1, 2, 3]), chain([1, 1, 1, 1, 1, 2, 3, 3])] {
        let disks = [disk_with(0, &new), MemoryDisk::new(), disk_with(2, &new)];
        append(&disks[1], 1, &chain([1; 7]), 5);
        append(&disks[1], 1, &new[5..], u64::MAX);
        disks[..2].iter().for_each(|disk| flip(disk, &place_of(disk, 6, 2)));
        assert!(run(&disks[..2], 3).iter().all(|node| matches!(node, Node::Waiting(_))));
        run(&disks, 3).iter().for_each(|node| assert_eq!(node.running().1, new));
    }
}

#[test]
fn entries_that_no_peer_has_ever_had_are_cut_only_after_all_peers_have_replied() {
    let entries = chain([1; 8]);
    let disks = [MemoryDisk::new(), disk_with(1, &entries[..4]), disk_with(2, &entries[..4])];
    append(&disks[0], 0, &entries, 4);
    flip(&disks[0], &place_of(&disks[0], 6, 1));
    assert_eq!(
        run(&disks[..2], 3)[0].problem(),
        "the log has lost the entries 6 to 6, and no node that has replied has a good copy. Start n3"
    );
    let nodes = run(&disks, 3);
    let (opened, kept) = nodes[0].running();
    assert_eq!(kept, &entries[..5]);
    assert!(opened.log.tail_cut().is_some_and(|cut| cut.is_pending && cut.needs_peer));
}

/// The peer needs this node for the repair of its own corruption, so neither could recover if this node waited.
#[test]
fn log_is_cut_although_a_peer_that_is_up_to_date_is_corrupted_elsewhere() {
    let entries = chain([1; 8]);
    let disk = MemoryDisk::new();
    append(&disk, 0, &entries, 4);
    flip(&disk, &place_of(&disk, 7, 1));
    let peer_disk = disk_with(1, &chain([1, 1, 1, 1, 2]));
    let mut peer = Node::start(&peer_disk, 1, false);
    flip(&peer_disk, &place_of(&peer_disk, 3, 1));

    let mut node = Node::start(&disk, 0, false);
    let tick = || StartInput::Tick { peers: vec![node_id(1)] };
    let message = |from, outputs: Vec<Output>| {
        let [Output::Send { bytes, .. }] = outputs.as_slice() else { panic!("{outputs:?}") };
        StartInput::Message { from: node_id(from), bytes: bytes.clone() }
    };
    let request = message(0, node.turn(Duration::ZERO, tick()));
    let reply = message(1, peer.turn(Duration::ZERO, request));
    node.turn(Duration::ZERO, reply);
    node.turn(Duration::from_millis(100), tick());

    assert_eq!(Node::start(&disk, 0, false).running().1, &entries[..6]);
}

#[test]
fn entry_without_a_good_copy_keeps_all_nodes_waiting() {
    let disks = equal_disks();
    disks.iter().for_each(|disk| flip(disk, &place_of(disk, 15, 2)));
    for node in run(&disks, 3) {
        let problem = node.problem();
        assert!(
            problem.contains("entries 15 to 15, and no other node has a good copy"),
            "{problem}"
        );
    }
}

fn checkpoint_entry_18(disk: &MemoryDisk, idx: usize) -> OpenedLog {
    let mut opened = open(disk, idx).unwrap();
    let index = LogIndex::new(18);
    opened.log.applied(index);
    let local = opened.log.local_part();
    let made = Checkpoint { index, term: Term::new(2), consensus: vec![], state: vec![], local };
    checkpoint::write(disk, &made).unwrap();
    opened
}

fn purge_to_entry_18(disk: &MemoryDisk, idx: usize) {
    let OpenedLog { mut log, mut writer, .. } = checkpoint_entry_18(disk, idx);
    writer.write(vec![log.purge(LogIndex::new(18))]).unwrap();
}

/// Starts a node that has a checkpoint of entry 18, after it has lost its log from `first_lost` on.
fn start_without_end(disk: &MemoryDisk, first_lost: u64) -> OpenedLog {
    checkpoint_entry_18(disk, 0);
    let end = place_of(disk, first_lost, 2);
    disk.cut(&end.path, end.at);
    let paths = disk.list("log").unwrap().into_iter().map(|name| format!("log/{name}"));
    paths.filter(|path| *path > end.path).for_each(|path| disk.lose(&path));

    let node = run(std::slice::from_ref(disk), 3).remove(0);
    let Node::Running(opened, entries) = node else { panic!("it does not run") };
    assert_eq!(entries, history()[..first_lost as usize - 1]);
    assert_eq!(opened.checkpoint, None);
    *opened
}

fn offers_checkpoint_18(disk: &MemoryDisk) -> bool {
    match checkpoint_part(disk, LogIndex::new(18), 0) {
        Answer::Checkpoint { index, .. } if index.get() == 18 => true,
        Answer::NoCopy => false,
        other => panic!("{other:?}"),
    }
}

/// A peer that has purged its log may have lost the only other copy of the checkpoint. The log loses either the entry of
/// that checkpoint, or only its commit.
#[test]
fn log_that_has_lost_its_end_offers_its_checkpoint_until_it_has_recovered() {
    for first_lost in [15, 19] {
        let disk = disk_with(0, &history());
        let mut opened = start_without_end(&disk, first_lost);
        assert!(offers_checkpoint_18(&disk));

        opened.writer.write(vec![opened.log.tail_recovered()]).unwrap();
        disk.crash();
        assert!(!offers_checkpoint_18(&disk));
    }
}

/// If the lost entries were given up, a later erasure can have a lower index than that checkpoint.
#[test]
fn wipe_removes_a_kept_checkpoint_that_the_recovery_could_not_remove() {
    let disk = disk_with(0, &history());
    let mut opened = start_without_end(&disk, 15);
    let reader = opened.log.reader();
    let wipe = || assert!(reader.finish_wipe(LogIndex::new(14), Rolled::default()).unwrap());
    wipe();
    assert!(offers_checkpoint_18(&disk), "a peer may still need it");

    disk.plan(Fault::on(DiskCall::Remove).of(".kept"));
    opened.writer.write(vec![opened.log.tail_recovered()]).unwrap();
    assert!(offers_checkpoint_18(&disk));
    wipe();
    disk.crash();
    assert!(!offers_checkpoint_18(&disk));
}

/// After a cut, no voter would have the entries from 16 on.
#[test]
fn log_is_not_cut_because_a_learner_is_up_to_date() {
    let entries = history();
    let disks = [
        disk_with(0, &entries),
        disk_with(1, &entries[..10]),
        disk_with(2, &entries[..10]),
        disk_with(LEARNER, &entries),
    ];
    purge_to_entry_18(&disks[LEARNER], LEARNER);
    flip(&disks[0], &place_of(&disks[0], 15, 2));
    assert!(run(&disks, 4)[0].problem().contains("entries 15 to 15"));
}

/// The peer has purged the lost entry. Its snapshot can replace the log only if it has all of that log.
#[test]
fn purged_entries_are_cut_only_if_the_peer_is_up_to_date() {
    for n_entries in [20, N_ENTRIES] {
        let disks = [disk_with(0, &history()), disk_with(1, &history()[..n_entries as usize])];
        purge_to_entry_18(&disks[1], 1);
        flip(&disks[0], &place_of(&disks[0], 15, 2));
        let nodes = run(&disks, 3);
        if n_entries == N_ENTRIES {
            let (opened, entries) = nodes[0].running();
            assert_eq!(entries, &history()[..14]);
            let cut = LogIndex::new(15)..LogIndex::new(20);
            let kept = EntriesCopy::of_open_log(&opened.log.reader(), cut).entries;
            assert_eq!(kept, &history()[15..19]);
        } else {
            assert!(nodes[0].problem().contains("entries 15 to 15"));
        }
    }
}

/// The peer has given up a replaced entry 10 and the true entry 11, which has no checksum that would show that.
#[test]
fn entries_that_a_peer_has_given_up_do_not_count_as_its_log() {
    let disk = disk_with(0, &history());
    flip(&disk, &place_of(&disk, 10, 1));
    let mut kept = history()[..11].to_vec();
    kept[9] = LogEntry { index: LogIndex::new(10), ..kept[10].clone() };

    let mut node = Node::start(&disk, 0, false);
    let sent = node.turn(Duration::ZERO, StartInput::Tick { peers: vec![node_id(1)] });
    let [Output::Send { bytes, .. }] = sent.as_slice() else { panic!("{sent:?}") };
    let Ok(RepairMessage::Request(request)) = repair_wire::decode(bytes.clone()) else {
        panic!("it must ask its peer");
    };
    let Wanted::Entries(range) = request.wanted else { panic!("it must ask for entries") };
    kept.retain(|entry| range.contains(&entry.index));
    let copy = EntriesCopy {
        entries: kept,
        next: range.end,
        coverage: Coverage::Purged,
        running_end: Some(EntryId { index: LogIndex::new(N_ENTRIES), term: Term::new(3) }),
        is_learner: false,
    };
    let reply = RepairReply { id: request.id, answer: Answer::Entries(copy) };
    let bytes = repair_wire::encode(&RepairMessage::Reply(reply));
    node.turn(Duration::ZERO, StartInput::Message { from: node_id(1), bytes });

    let node = Node::start(&disk, 0, false);
    assert!(history().starts_with(node.running().1));
}

#[test]
fn log_is_cut_although_the_disk_has_no_capacity_to_keep_its_entries() {
    let disks = [disk_with(0, &history()), disk_with(1, &history())];
    purge_to_entry_18(&disks[1], 1);
    flip(&disks[0], &place_of(&disks[0], 15, 2));
    disks[0].set_free_bytes(SEGMENT_BYTES + 2_048);
    assert_eq!(run(&disks, 2)[0].running().1, &history()[..14]);
    assert_eq!(disks[0].list("archive").unwrap(), [""; 0]);
}

#[test]
fn log_is_cut_at_once_only_if_all_peers_run() {
    for (n_nodes, is_cut) in [(2, true), (3, false)] {
        let disks = [disk_with(0, &history()), disk_with(1, &history())];
        purge_to_entry_18(&disks[1], 1);
        flip(&disks[0], &place_of(&disks[0], 15, 2));
        let nodes = run_for(&disks, n_nodes, 4);
        assert_eq!(matches!(nodes[0], Node::Running(..)), is_cut, "{n_nodes} nodes");
    }
}

/// The peer cannot start without a checkpoint, but it has the only good copy of the entry.
#[test]
fn peer_that_waits_for_a_checkpoint_offers_its_entries() {
    let disks = [disk_with(0, &history()), disk_with(1, &history())];
    purge_to_entry_18(&disks[1], 1);
    disks[1].lose(&checkpoint::own_path(LogIndex::new(18)));
    flip(&disks[0], &place_of(&disks[0], 23, 3));
    let nodes = run(&disks, 2);
    assert_eq!(nodes[0].running().1, history());
    assert!(nodes[1].problem().starts_with("no intact checkpoint"));
}

#[test]
fn gap_that_is_too_large_for_the_memory_is_cut_if_a_running_voter_covers_it() {
    let entries = chain([1; 100]);
    let disks = [disk_with(0, &entries), disk_with(1, &entries)];
    let places: Vec<_> = (5..90).map(|index| place_of(&disks[0], index, 1)).collect();
    places.iter().for_each(|place| flip(&disks[0], place));
    assert_eq!(run(&disks, 2)[0].running().1, &entries[..4]);
}

/// The peer waits for a checkpoint, so no cut is safe. A later gap without a copy shows what the repair holds.
#[test]
fn gap_that_is_too_large_for_the_memory_is_filled_from_a_waiting_peer() {
    for has_all in [true, false] {
        let entries = chain([2; 200]);
        let disks = [disk_with(0, &entries), disk_with(1, &entries)];
        purge_to_entry_18(&disks[1], 1);
        disks[1].lose(&checkpoint::own_path(LogIndex::new(18)));
        let gap = (20..190).chain([195]);
        let places: Vec<_> = gap.map(|index| place_of(&disks[0], index, 2)).collect();
        places.iter().for_each(|place| flip(&disks[0], place));
        if has_all {
            assert_eq!(run(&disks, 2)[0].running().1, entries);
            continue;
        }
        flip(&disks[1], &place_of(&disks[1], 195, 2));
        let nodes = run(&disks, 2);
        assert!(nodes[0].problem().contains("lost the entries 195 to 195"));
        let Node::Waiting(StartRepair { job: Job::Log(repair), .. }) = &nodes[0] else {
            panic!("it does not repair its log")
        };
        assert!(repair.filled_bytes() < 40 << 10, "the gap has more than 70 KiB");
    }
}

/// The power fails at each change of the disk. The next start must find the corrupted log or the repaired log.
#[test]
fn repair_survives_a_crash_at_every_step() {
    let whole = disk_with(0, &history());
    let marks = frames(&whole).into_iter().filter(|place| place.header.kind == FrameKind::Mark);
    for place in marks.step_by(10) {
        for n_changes in 0.. {
            let disk = whole.durable_copy();
            flip(&disk, &place);
            let Node::Waiting(mut repair) = Node::start(&disk, 0, true) else { panic!("no hole") };
            disk.fail_after(n_changes);
            let tick = StartInput::Tick { peers: Vec::new() };
            let is_done = repair.turn(Duration::ZERO, tick, &mut Vec::new()).is_ok();
            disk.crash();
            assert_whole(&run(&[disk], 1)[0], &format!("after {n_changes} changes"));
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn start_that_cannot_complete_a_repair_reports_the_error_of_the_disk() {
    let disk = disk_with(0, &history());
    let mark = frames(&disk).into_iter().find(|place| place.header.kind == FrameKind::Mark);
    flip(&disk, &mark.unwrap());
    disk.plan(Fault::on(DiskCall::Remove).of("SWAP").for_ever());
    let Node::Waiting(mut repair) = Node::start(&disk, 0, true) else { panic!("no hole") };
    let tick = StartInput::Tick { peers: Vec::new() };
    repair.turn(Duration::ZERO, tick, &mut Vec::new()).unwrap_err();

    let Node::Refused(failure) = Node::start(&disk, 0, true) else { panic!("it is not refused") };
    assert!(matches!(failure, StartFailure::Log(tidings_log::OpenError::Io { .. })), "{failure}");
    disk.heal();
    assert_whole(&Node::start(&disk, 0, true), "after the disk has recovered");
}
