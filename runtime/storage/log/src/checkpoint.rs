//! Checkpoint files of the state machine, and which of them are kept.
//!
//! ```text
//!    0 magic u32       4 format u32      8 xxh3 u64 over the rest   16 hash of cluster and node u64
//!   24 index u64      32 term u64       40 consensus length u64     48 state length u64
//!   56 local length u64                 64 consensus · state · local
//!
//!   SECTIONS   the local part of the newest checkpoint · crc32c u32
//! ```

use std::io;

use tidings_types::limits::CHECKPOINTS_KEPT;
use tidings_types::offset::{LogIndex, Term};
use xxhash_rust::xxh3::Xxh3;

use crate::disk::Disk;
use crate::identity::{FORMAT, Identity, IdentityFile};
use crate::small_file;

/// Directory of the checkpoints.
pub(crate) const DIR: &str = "ckpt/0";
/// The file with the copy of the newest local part, next to IDENTITY.
const LOCAL_COPY_FILE: &str = "SECTIONS";
const MAGIC: u32 = 0x504B_4354; // "TCKP"
const HEADER_BYTES: usize = 64;

/// The state after one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub index: LogIndex,
    pub term: Term,
    /// The membership and the history of the log, as encoded by the replica.
    pub consensus: Vec<u8>,
    /// The encoded state machine; equal on all replicas.
    pub state: Vec<u8>,
    /// Event index of this node's segments that have no index file yet; see
    /// [`Log::local_part`](crate::log::Log::local_part).
    pub local: Vec<u8>,
}

impl Checkpoint {
    /// The size of its file.
    pub const fn file_bytes(&self) -> u64 {
        (HEADER_BYTES + self.consensus.len() + self.state.len() + self.local.len()) as u64
    }
}

/// Source of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Written by this replica.
    Own,
    /// Received from a peer as a snapshot. Only valid once the log contains its Reset.
    Installed,
    /// Left by a repair that has lost the end of the log. Only peers read it, until the log has that end again.
    Kept,
}

impl Origin {
    const ALL: [Self; 3] = [Self::Own, Self::Installed, Self::Kept];

    const fn suffix(self) -> &'static str {
        match self {
            Self::Own => "ckpt",
            Self::Installed => "snap",
            Self::Kept => "kept",
        }
    }
}

fn name(index: LogIndex, origin: Origin) -> String {
    format!("{:016x}.{}", index.get(), origin.suffix())
}

/// Path of the checkpoint's file.
pub(crate) fn path(index: LogIndex, origin: Origin) -> String {
    format!("{DIR}/{}", name(index, origin))
}

/// Path of the file of a checkpoint that this node writes, in its data directory.
pub fn own_path(index: LogIndex) -> String {
    path(index, Origin::Own)
}

fn parse_name(name: &str) -> Option<(LogIndex, Origin)> {
    let (digits, suffix) = name.split_once('.')?;
    let origin = Origin::ALL.into_iter().find(|it| it.suffix() == suffix)?;
    Some((LogIndex::new(u64::from_str_radix(digits, 16).ok()?), origin))
}

fn digest(parts: &[&[u8]]) -> u64 {
    let mut hasher = Xxh3::new();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.digest()
}

/// The hash that ties a checkpoint to its node, because the local part describes the segments of one node.
fn owner_hash(owner: Identity) -> [u8; 8] {
    digest(&[&owner.cluster.get(), &owner.node.get().to_le_bytes()]).to_le_bytes()
}

/// Whether the file is an intact checkpoint that another node has written.
pub(crate) fn is_foreign(disk: &dyn Disk, path: &str, owner: Identity) -> io::Result<bool> {
    let mut hash = [0; 8];
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    let is_own = file.read_at(&mut hash, 16).is_ok() && hash == owner_hash(owner);
    Ok(!is_own && small_file::read_unless_bad(disk, path)?.and_then(|it| decode(&it)).is_some())
}

/// Writes a checkpoint durably and removes old checkpoints. If it fails, the older checkpoints are
/// unchanged.
pub fn write(disk: &dyn Disk, checkpoint: &Checkpoint) -> io::Result<()> {
    write_keeping(disk, checkpoint, &[])
}

/// Like [`write()`], but also keeps the checkpoints of the entries `kept`: a log is purged up to
/// one of its checkpoints, and new replicas start from that checkpoint.
///
/// A failure to remove old checkpoints is only logged, because the next call tries again. If
/// writing fails, the older checkpoints are unchanged.
pub fn write_keeping(
    disk: &dyn Disk,
    checkpoint: &Checkpoint,
    kept: &[LogIndex],
) -> io::Result<()> {
    write_as(disk, checkpoint, Origin::Own)?;
    if let Err(error) = prune(disk, kept) {
        tracing::warn!(%error, "cannot remove old checkpoints");
    }
    Ok(())
}

/// Writes a second copy of the local part of a checkpoint. A peer can replace the state of a corrupted checkpoint, but
/// only the local part has the offsets of the events in the open segment.
///
/// A failure is only logged, because a full disk needs the checkpoint in order to free space.
pub fn write_local_copy(disk: &dyn Disk, checkpoint: &Checkpoint) {
    if let Err(error) = small_file::replace_checked(disk, LOCAL_COPY_FILE, &checkpoint.local) {
        tracing::warn!(%error, "cannot copy the event index of a checkpoint");
    }
}

/// Reads the bytes of [`write_local_copy`]. They are empty if the file is missing or corrupted.
pub(crate) fn read_local_copy(disk: &dyn Disk) -> io::Result<Vec<u8>> {
    small_file::read_checked(disk, LOCAL_COPY_FILE).map(Option::unwrap_or_default)
}

/// Writes a snapshot from a peer durably and returns the digest for its Reset.
///
/// The snapshot is only valid once the log contains the Reset, see
/// [`Log::reset`](crate::log::Log::reset). A crash before that leaves the log as it was.
pub fn write_installed(disk: &dyn Disk, checkpoint: &Checkpoint) -> io::Result<u64> {
    write_as(disk, checkpoint, Origin::Installed)
}

fn write_as(disk: &dyn Disk, checkpoint: &Checkpoint, origin: Origin) -> io::Result<u64> {
    let owner = Identity::read(disk).map_err(io::Error::other)?;
    let owner = owner.ok_or_else(|| io::Error::other("IDENTITY is missing"))?;
    disk.make_dir(DIR)?;
    let mut fields = Vec::with_capacity(HEADER_BYTES);
    fields.extend(owner_hash(owner));
    fields.extend(checkpoint.index.get().to_le_bytes());
    fields.extend(checkpoint.term.get().to_le_bytes());
    let content = [&checkpoint.consensus, &checkpoint.state, &checkpoint.local];
    for part in content {
        fields.extend((part.len() as u64).to_le_bytes());
    }
    let [consensus, state, local] = content.map(Vec::as_slice);
    let digest = digest(&[&fields, consensus, state, local]);
    let mut start = MAGIC.to_le_bytes().to_vec();
    start.extend(FORMAT.to_le_bytes());
    start.extend(digest.to_le_bytes());
    let parts = [&start, fields.as_slice(), consensus, state, local];
    small_file::replace(disk, DIR, &name(checkpoint.index, origin), &parts)?;
    Ok(digest)
}

fn prune(disk: &dyn Disk, kept: &[LogIndex]) -> io::Result<()> {
    let names = disk.list(DIR)?;
    let known: Vec<_> = names.iter().map(|name| (name, parse_name(name))).collect();
    let own = known.iter().filter_map(|(_, parsed)| parsed.filter(|it| it.1 == Origin::Own));
    let mut own: Vec<LogIndex> = own.map(|(index, _)| index).collect();
    own.sort();
    let n_old = own.len().saturating_sub(CHECKPOINTS_KEPT);
    let oldest_kept = own.get(n_old).copied().unwrap_or_default();
    let newest = own.last().copied().unwrap_or_default();
    for (name, parsed) in known {
        let is_kept = match parsed {
            Some((index, _)) if kept.contains(&index) => true,
            Some((index, Origin::Own)) => index >= oldest_kept,
            // A snapshot may still be in transfer, and a peer may need a kept checkpoint.
            Some((index, Origin::Installed | Origin::Kept)) => index > newest,
            None => {
                let whole = small_file::final_name(name).and_then(parse_name);
                whole.is_some_and(|(index, from)| from == Origin::Installed && index > newest)
            }
        };
        if !is_kept {
            // The file may have been renamed since it was listed.
            small_file::remove(disk, &format!("{DIR}/{name}"))?;
        }
    }
    disk.sync_dir(DIR)
}

/// Removes the checkpoints and snapshots of earlier entries durably, also unfinished ones.
///
/// A [kept](Origin::Kept) checkpoint that has outlived the recovery of the log goes too, whatever its index. Its entries
/// may have been given up, and then its state is older than its index says.
pub(crate) fn remove_before(disk: &dyn Disk, index: LogIndex) -> io::Result<()> {
    for name in disk.list(DIR)? {
        let parsed = parse_name(small_file::final_name(&name).unwrap_or(&name));
        if let Some((found, origin)) = parsed
            && (found < index || (origin == Origin::Kept && !is_end_lost(disk)?))
        {
            small_file::remove(disk, &format!("{DIR}/{name}"))?;
        }
    }
    disk.sync_dir(DIR)
}

/// Whether the log has lost its end, and has yet to recover it.
fn is_end_lost(disk: &dyn Disk) -> io::Result<bool> {
    let identity = IdentityFile::read(disk).map_err(io::Error::other)?;
    Ok(identity.is_some_and(|it| it.has_pending_cut()))
}

/// Removes the [kept](Origin::Kept) checkpoints durably.
pub(crate) fn remove_kept(disk: &dyn Disk) -> io::Result<()> {
    for (index, origin) in list_with_kept(disk)? {
        if origin == Origin::Kept {
            small_file::remove(disk, &path(index, origin))?;
            disk.sync_dir(DIR)?;
        }
    }
    Ok(())
}

/// Reads a part of a checkpoint file for a peer: at most `max_bytes` from `at`, and the size of the
/// file. `None` if the checkpoint does not exist.
pub fn read_part(
    disk: &dyn Disk,
    index: LogIndex,
    at: u64,
    max_bytes: usize,
) -> io::Result<Option<(Vec<u8>, u64)>> {
    for origin in Origin::ALL {
        let file = match disk.open(&path(index, origin)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let mut bytes = vec![0; max_bytes];
        let n_read = file.read_at(&mut bytes, at)?;
        bytes.truncate(n_read);
        return Ok(Some((bytes, file.len_bytes()?)));
    }
    Ok(None)
}

/// Decodes the contents of a checkpoint file; `None` if they are corrupted.
pub fn parse(bytes: &[u8]) -> Option<Checkpoint> {
    decode(bytes)
}

/// The checkpoints of this log, newest first.
pub(crate) fn list(disk: &dyn Disk) -> io::Result<Vec<(LogIndex, Origin)>> {
    let mut listed = list_with_kept(disk)?;
    listed.retain(|&(_, origin)| origin != Origin::Kept);
    Ok(listed)
}

fn list_with_kept(disk: &dyn Disk) -> io::Result<Vec<(LogIndex, Origin)>> {
    let names = disk.list(DIR)?;
    Ok(names.iter().rev().filter_map(|name| parse_name(name)).collect())
}

/// The oldest intact checkpoint of this entry or a later one, for a peer that has lost its own. It reads whole files.
pub fn first_intact(disk: &dyn Disk, from: LogIndex) -> io::Result<Option<LogIndex>> {
    let oldest_first = list_with_kept(disk)?.into_iter().rev();
    for (index, origin) in oldest_first.filter(|(index, _)| *index >= from) {
        if read(disk, index, origin)?.is_some() {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Reads a checkpoint; `None` if it is corrupted or unreadable.
pub(crate) fn read(
    disk: &dyn Disk,
    index: LogIndex,
    origin: Origin,
) -> io::Result<Option<Checkpoint>> {
    let bytes = small_file::read_unless_bad(disk, &path(index, origin))?;
    Ok(bytes.and_then(|bytes| decode(&bytes)).filter(|checkpoint| checkpoint.index == index))
}

fn decode(bytes: &[u8]) -> Option<Checkpoint> {
    let u64_at = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let start = u64::from(MAGIC) | u64::from(FORMAT) << 32;
    if u64_at(0)? != start || u64_at(8)? != digest(&[bytes.get(16..)?]) {
        return None;
    }
    let length = |at| usize::try_from(u64_at(at)?).ok();
    let (consensus, rest) = bytes.get(HEADER_BYTES..)?.split_at_checked(length(40)?)?;
    let (state, local) = rest.split_at_checked(length(48)?)?;
    if local.len() != length(56)? {
        return None;
    }
    Some(Checkpoint {
        index: LogIndex::new(u64_at(24)?),
        term: Term::new(u64_at(32)?),
        consensus: consensus.to_vec(),
        state: state.to_vec(),
        local: local.to_vec(),
    })
}
