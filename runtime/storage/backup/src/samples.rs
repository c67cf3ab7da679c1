//! Finds out whether a location is encrypted, before anything is read from it or written to it.
//!
//! A backup trusts the existing files by their names. If it continued a location with another key, or without one, it
//! would succeed, and yet be impossible to restore.

use std::io::Read;

use crate::directory::{ManifestName, ROWS};
use crate::error::{BackupError, failed};
use crate::exports::{self, EXPORTS};
use crate::manifest::RowsName;
use crate::storage::{Storage, path_of};

/// The file that marks an encrypted folder of exports, which may have no other file yet.
pub(crate) const MARKER: &str = "ENCRYPTED";
/// How every file in the age format begins.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";
/// Several files are tried, because one of them may be corrupted.
const SAMPLES_MAX: usize = 3;

/// Checks that a location is empty, or has unencrypted backups.
///
/// # Errors
/// [`BackupError::KeyNeeded`] if it is encrypted, or an I/O error.
pub fn check_unencrypted(storage: &dyn Storage) -> Result<(), BackupError> {
    let samples = samples(storage)?;
    for path in &samples {
        if !is_encrypted(storage, path)? {
            return Ok(());
        }
    }
    if samples.is_empty() { Ok(()) } else { Err(BackupError::KeyNeeded) }
}

/// Checks that the content of a key file is not one of the other files that age takes as keys.
///
/// # Errors
/// The kind of key that it is instead.
pub fn check_key_kind(content: &[u8]) -> Result<(), BackupError> {
    let begins =
        |start: &[u8]| content.split(|&byte| byte == b'\n').any(|line| line.starts_with(start));
    if begins(AGE_MAGIC) || begins(b"-----BEGIN AGE ENCRYPTED FILE") {
        Err(BackupError::ProtectedKey)
    } else if begins(b"ssh-") || begins(b"-----BEGIN OPENSSH") || begins(b"-----BEGIN RSA") {
        Err(BackupError::SshKey)
    } else if begins(b"age1") {
        Err(BackupError::PublicKey)
    } else {
        Ok(())
    }
}

/// The paths of a few files, if possible the newest manifests. A location may also be a folder of exports.
pub(crate) fn samples(storage: &dyn Storage) -> Result<Vec<String>, BackupError> {
    let is_ours = |name: &&String| {
        ManifestName::parse(name).is_some()
            || RowsName::parse(name).is_some()
            || name.ends_with(exports::SUFFIX)
            || *name == MARKER
    };
    for folder in ["", ROWS, EXPORTS] {
        let names = storage.list(folder).map_err(failed("listing", "the backups"))?;
        let newest = names.iter().rev().filter(is_ours).take(SAMPLES_MAX);
        let paths: Vec<_> = newest.map(|name| path_of(folder, name)).collect();
        if !paths.is_empty() {
            return Ok(paths);
        }
    }
    Ok(Vec::new())
}

pub(crate) fn is_encrypted(storage: &dyn Storage, path: &str) -> Result<bool, BackupError> {
    let mut start = Vec::new();
    let file = storage.open(path).map_err(failed("opening", path))?;
    file.take(AGE_MAGIC.len() as u64).read_to_end(&mut start).map_err(failed("reading", path))?;
    Ok(start == AGE_MAGIC)
}
