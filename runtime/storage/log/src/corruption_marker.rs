//! Marks a data directory that contradicts its cluster, so that no node starts from it again.
//!
//! The node's log may be intact, and only lack acknowledged entries or have different entries.
//! Without the marker, a restarted node would not notice that and would vote again.

use std::io;

use crate::disk::Disk;
use crate::error::OpenError;
use crate::identity;
use crate::small_file;

/// The marker of a directory that must not start again, next to IDENTITY. Contains the reason as text.
pub(crate) const FILE: &str = "CORRUPTED";

/// The marker that lies next to IDENTITY while a restore fills the directory.
pub const RESTORING: &str = "RESTORING";

/// Makes every later start refuse this directory. The node must be replaced by a node with a new
/// id.
///
/// A full disk may have no space for the reason. Then IDENTITY or its copy is renamed to the marker, which
/// needs no space.
pub fn mark(disk: &dyn Disk, why: &str) -> io::Result<()> {
    small_file::replace(disk, "", FILE, &[why.as_bytes()]).or_else(|error| {
        tracing::warn!(%error, "disk full; cannot record the reason for the corruption");
        disk.rename(identity::FILE, FILE).or_else(|_| disk.rename(identity::COPY, FILE))?;
        disk.sync_dir("")
    })
}

/// Refuses a marked directory, and a directory whose restore has not ended.
pub(crate) fn check(disk: &dyn Disk) -> Result<(), OpenError> {
    let reading = |source| OpenError::Io { what: "reading a marker".to_owned(), source };
    if small_file::read(disk, RESTORING).map_err(reading)?.is_some() {
        return Err(OpenError::RestoreInterrupted);
    }
    let Some(why) = small_file::read(disk, FILE).map_err(reading)? else { return Ok(()) };
    // The marking process may have been killed before its sync. A read-only disk cannot sync.
    if let Err(error) = disk.sync_dir("") {
        tracing::debug!(%error, "cannot sync the directory of the corruption marker");
    }
    let why = String::from_utf8(why).ok().filter(|why| !why.contains('\0'));
    let why = why.unwrap_or_else(|| "the disk was too full to record the reason".to_owned());
    Err(OpenError::MustBeReplaced { why })
}
