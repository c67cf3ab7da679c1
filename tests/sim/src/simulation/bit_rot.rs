//! Rot: every disk is corrupted at once, in different data, and every node must heal with nothing lost.
//!
//! A node has healed when it runs, votes, and a scrub of all its files finds nothing. Until all have healed, no other
//! fault destroys data.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use tidings_log::{Disk, Scrubber};
use tidings_types::layout::frame::{FrameHeader, FrameKind};
use tidings_types::limits::SEGMENT_HEADER_BYTES;

use crate::disk::SimDisk;
use crate::event_queue::SimEvent;
use crate::node::Store;
use crate::simulation::{MS, Simulation};

/// The pause between two scrubs of a corrupted node. Ordinary reads find some corruption before that.
const SCRUB_PAUSE_US: u64 = 700 * MS;
/// The size of a bad sector. It is small, like the segments of a run.
const SECTOR_BYTES: u64 = 512;
/// The most places at which one disk is corrupted.
const HARMS_MAX: u64 = 3;
/// If all nodes are down, the chance that every log gets holes. Each node then needs entries from a peer that cannot
/// start either. Random corruption hardly ever leads to this case.
const HOLES_PERCENT: u64 = 50;
/// The fewest entries that a segment needs, so that the holes of the nodes can lie in different entries.
const HOLED_ENTRIES_MIN: usize = 12;

/// One place of corruption.
#[derive(Debug)]
struct Harm {
    path: String,
    kind: HarmKind,
    /// The entries whose data the node may lose by it.
    entries: Option<RangeInclusive<u64>>,
}

#[derive(Clone, Copy, Debug)]
enum HarmKind {
    Flip { bit: u64 },
    BadSector { at: u64 },
    Truncate { n_bytes: u64 },
    Lose,
}

/// A segment with frames.
struct UsedSegment {
    path: String,
    /// The position of its first byte in the log.
    first: u64,
    /// Each frame with its offset in the file.
    frames: Vec<(u64, FrameHeader)>,
}

impl Simulation {
    /// Whether all data has its copies: at least three members run, and no disk is corrupted yet.
    pub(crate) fn allows_bit_rot(&self) -> bool {
        let stores = self.stores();
        let is_whole = |at: &usize| self.node(*at).replica().is_some_and(|it| it.is_member());
        stores.len() >= 3 && stores.iter().all(is_whole) && !self.has_corrupted_disk()
    }

    /// Corrupts all disks. Each node loses its power before that, with the given chance. Returns the nodes.
    pub(crate) fn inject_bit_rot(&mut self, stopped_percent: u64, down_us: u64) -> Vec<usize> {
        let stores = self.stores();
        let mut lost: Vec<(usize, RangeInclusive<u64>)> = Vec::new();
        let spared: BTreeMap<_, _> = stores.iter().map(|&at| (at, self.last_copies(at))).collect();
        let has_holes = stopped_percent == 100 && self.rng.aside().percent(HOLES_PERCENT);
        let choose = if has_holes { Self::choose_hole } else { Self::choose_harm };
        let n_first = self.rng.below(stores.len() as u64) as usize;
        for (turn, &at) in stores.iter().cycle().skip(n_first).take(stores.len()).enumerate() {
            let Some(disk) = self.node(at).disk.clone() else { continue };
            if self.rng.percent(stopped_percent) {
                self.power_failure(at);
                let down_us = self.rng.below(down_us);
                self.after(down_us, SimEvent::Start(at));
            }
            let segments = used_segments(&disk);
            for _ in 0..=self.rng.below(HARMS_MAX) {
                let Some(harm) = choose(self, &segments) else { continue };
                let lost_elsewhere = lost.iter().filter(|(other, _)| *other != at);
                let mut needed = lost_elsewhere.map(|(_, entries)| entries).chain(spared.get(&at));
                if !needed.any(|entries| harm.hits(entries)) && harm.apply(&disk) {
                    let id = self.id(at);
                    self.trace.line(self.now_us, || format!("{id} rots: {harm:?}"));
                    self.stats.harms += 1;
                    lost.extend(harm.entries.map(|entries| (at, entries)));
                }
            }
            self.corrupt_state(at, turn);
            self.node_mut(at).has_bit_rot = true;
            self.steps.forget(self.id(at));
            let pause_us = self.rng.below(4 * SCRUB_PAUSE_US);
            self.after(pause_us, SimEvent::Scrub(at));
        }
        stores
    }

    /// The entries that no checkpoint of a node covers, while one peer lacks them and another has purged them. Their only
    /// other copy is the state of that second peer, which may rot too. The range is usually empty.
    fn last_copies(&self, at: usize) -> RangeInclusive<u64> {
        let stores = self.stores();
        let peers =
            || stores.iter().filter(|&&it| it != at).filter_map(|&it| self.node(it).replica());
        let on_all_peers = peers().map(|it| it.status().applied.get()).min().unwrap_or_default();
        let purged = peers().map(|it| it.reader().purged().get()).max().unwrap_or_default();
        on_all_peers.max(self.newest_checkpoint(at)) + 1..=purged
    }

    /// Chooses a bit to flip in an entry of the newest segment that has enough entries. Intact entries follow the hole.
    fn choose_hole(&mut self, segments: &[UsedSegment]) -> Option<Harm> {
        for (n_back, segment) in segments.iter().rev().enumerate() {
            let frames = segment.frames.iter().filter(|(_, frame)| frame.kind == FrameKind::Entry);
            let starts: Vec<_> = frames.map(|(at, _)| *at).collect();
            if starts.len() >= HOLED_ENTRIES_MIN {
                let at = self.rng.pick(starts.get(..starts.len() * 3 / 4)?)?;
                let kind = HarmKind::Flip { bit: 8 * at + self.rng.below(8) };
                let entries = segment.entries_at(&(at..=at), n_back == 0);
                return Some(Harm { path: segment.path.clone(), kind, entries });
            }
        }
        None
    }

    fn choose_harm(&mut self, segments: &[UsedSegment]) -> Option<Harm> {
        // Most starts read only the newest segments.
        let n_back = if self.rng.percent(50) { 0 } else { self.rng.below(segments.len() as u64) };
        let segment = segments.iter().rev().nth(n_back as usize)?;
        let is_last = n_back == 0;
        let (at, frame) = self.rng.pick(&segment.frames)?;
        let frame_bytes = FrameHeader::frame_bytes(frame.body_bytes as usize) as u64;
        let mut path = segment.path.clone();
        let (kind, bytes) = match self.rng.below(12) {
            0 => (HarmKind::Lose, 0..=u64::MAX),
            1 => (HarmKind::Truncate { n_bytes: at }, at..=u64::MAX),
            2 | 3 => (HarmKind::BadSector { at }, at..=at + SECTOR_BYTES),
            4 => (HarmKind::Flip { bit: self.rng.below(8 * 68) }, 0..=u64::MAX),
            5 => {
                let head = SEGMENT_HEADER_BYTES;
                (HarmKind::Flip { bit: 8 * head + self.rng.below(8 * 112) }, head..=head)
            }
            6 => {
                path = path.replace(".seg", ".idx");
                let flip = HarmKind::Flip { bit: self.rng.below(8 * 400) };
                (if self.rng.percent(30) { HarmKind::Lose } else { flip }, 0..=u64::MAX)
            }
            _ => (HarmKind::Flip { bit: 8 * at + self.rng.below(8 * frame_bytes) }, at..=at),
        };
        Some(Harm { path, kind, entries: segment.entries_at(&bytes, is_last) })
    }

    /// Scrubs a corrupted node as a real node does, until it has healed.
    pub(crate) fn scrub(&mut self, at: usize) {
        if self.node(at).is_gone {
            return;
        }
        if self.corruption_of(at).is_some() {
            return self.after(SCRUB_PAUSE_US, SimEvent::Scrub(at));
        }
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} has healed"));
        self.stats.healed += 1;
        self.node_mut(at).has_bit_rot = false;
    }

    /// Describes a node that has not healed.
    pub(crate) fn unhealed(&self) -> Option<String> {
        let at = self.stores().into_iter().find(|&at| self.node(at).has_bit_rot)?;
        Some(format!(
            "{} has not healed: {}",
            self.id(at),
            self.corruption_of(at).unwrap_or_default()
        ))
    }

    /// Reads all files of a node. Returns why it has not healed.
    fn corruption_of(&self, at: usize) -> Option<String> {
        let node = self.node(at);
        let (Some(replica), Some(store)) = (node.replica(), node.store()) else {
            return Some(
                node.repair.as_ref().map_or("it does not run".to_owned(), |it| it.problem()),
            );
        };
        let reader = &store.reader;
        let scrub = || {
            reader.recheck_corruption()?;
            let mut scrubber = Scrubber::open(reader.clone())?;
            scrubber.begin()?;
            while scrubber.is_running() {
                scrubber.step(0)?;
            }
            std::io::Result::Ok(())
        };
        let errors = [
            scrub().err().map(|error| error.to_string()),
            reader.check_inventory().err().map(|error| error.to_string()),
            store.rows.scrub(Bytes::new(), usize::MAX).err().map(|error| error.to_string()),
            reader.corruption().pop(),
            reader.repairs().get().open.pop_first().map(|(part, _)| format!("it repairs {part}")),
            replica.awaited().map(|awaited| format!("it awaits {awaited:?}")),
            (!Store::is_written(store)).then(|| "it is writing".to_owned()),
        ];
        let missing = || {
            let mut retained = replica.state().retention().retained();
            retained.find_map(|(topic, offsets)| reader.verify_retained(topic, offsets).err())
        };
        errors.into_iter().flatten().next().or_else(|| missing().map(|error| error.to_string()))
    }
}

impl Harm {
    fn hits(&self, entries: &RangeInclusive<u64>) -> bool {
        let own = self.entries.as_ref();
        own.is_some_and(|own| own.start().max(entries.start()) <= own.end().min(entries.end()))
    }

    /// Returns `false` if the file does not exist or is too short.
    fn apply(&self, disk: &SimDisk) -> bool {
        let disk = disk.memory();
        let Some(n_bytes) = disk.bytes(&self.path).map(|bytes| bytes.len() as u64) else {
            return false;
        };
        match self.kind {
            HarmKind::Flip { bit } => return bit < 8 * n_bytes && disk.flip(&self.path, bit),
            HarmKind::BadSector { at } => {
                let garbage = vec![0xa5; SECTOR_BYTES.min(n_bytes.saturating_sub(at)) as usize];
                disk.put(&self.path, at, &garbage);
            }
            HarmKind::Truncate { n_bytes: kept } => disk.cut(&self.path, kept.min(n_bytes)),
            HarmKind::Lose => disk.lose(&self.path),
        }
        true
    }
}

impl UsedSegment {
    /// The entries that are lost with the frames which start at these offsets. If no later frame shows that they were
    /// durable, a start takes them for an unfinished write, and cuts off everything after them too.
    fn entries_at(
        &self,
        bytes: &RangeInclusive<u64>,
        is_last: bool,
    ) -> Option<RangeInclusive<u64>> {
        let is_proof = |(at, frame): &(u64, FrameHeader)| {
            at > bytes.end() && frame.durable.get() > self.first + bytes.end()
        };
        let is_cut = is_last && !self.frames.iter().any(is_proof);
        let is_hit = |at: &u64| bytes.contains(at) || is_cut && at > bytes.end();
        let entries = self.frames.iter().filter(|(_, frame)| frame.kind == FrameKind::Entry);
        let indexes = entries.filter(|(at, _)| is_hit(at)).map(|(_, frame)| frame.index.get());
        if is_cut {
            let next = self.frames.iter().map(|(_, frame)| frame.index.get() + 1).max();
            return Some(indexes.min().or(next)?..=u64::MAX);
        }
        Some(indexes.clone().min()?..=indexes.max()?)
    }
}

fn used_segments(disk: &SimDisk) -> Vec<UsedSegment> {
    let names = disk.list("log").unwrap_or_default();
    let read = |name: &String| {
        let path = format!("log/{name}");
        let bytes = disk.memory().bytes(&path)?;
        let first = u64::from_le_bytes(*bytes.get(24..)?.first_chunk()?);
        let mut frames = Vec::new();
        let mut at = SEGMENT_HEADER_BYTES as usize;
        while let Some(frame) =
            bytes.get(at..).and_then(<[u8]>::first_chunk).and_then(FrameHeader::peek)
        {
            frames.push((at as u64, frame));
            at += FrameHeader::frame_bytes(frame.body_bytes as usize);
        }
        (!frames.is_empty()).then_some(UsedSegment { path, first, frames })
    };
    names.iter().filter(|name| name.ends_with(".seg")).filter_map(read).collect()
}
