//! The cluster version: the formats, commands and messages that the processes of a cluster may use.
//!
//! It is part of the replicated state, and the leader raises it once every node knows a higher version. Until then a
//! newer program writes nothing that the older program cannot read, so both run side by side, and a node can go back.
//! CONTRIBUTING.md says how to add a version.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The magic number of formats and handshakes that have no other. Development builds before tidings 0.1 lack it or have
/// another one, so their numbers never pass for the versions of releases.
pub const MAGIC: [u8; 4] = *b"TDG8";
/// The magic number of release `c044f262`, whose backups `tidings migrate` converts.
pub const MIGRATABLE_MAGIC: [u8; 4] = *b"TDGS";

/// A number that rises with each release that changes a format or the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(u16);

impl ClusterVersion {
    /// The version of tidings 0.1. Every log begins with it, so it never changes.
    pub const FIRST: Self = Self(1);
    pub const SECOND: Self = Self(2);
    /// The newest version that this program knows.
    pub const NEWEST: Self = Self::SECOND;

    pub const fn new(number: u16) -> Self {
        Self(number)
    }

    pub const fn get(self) -> u16 {
        self.0
    }

    /// The version with this number.
    ///
    /// # Errors
    /// If this program cannot read its data.
    pub fn known(number: u32) -> Result<Self, UnknownVersion> {
        match u16::try_from(number).ok().map(Self) {
            Some(version) if version < Self::FIRST => Err(UnknownVersion::Unreleased),
            Some(version) if version <= Self::NEWEST => Ok(version),
            _ => Err(UnknownVersion::Newer(number)),
        }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Data has a version that this program cannot read. The data is not corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum UnknownVersion {
    #[error(
        "the data has cluster version {0}, and tidings {release} reads versions up to {newest}; use a newer tidings",
        release = env!("CARGO_PKG_VERSION"),
        newest = ClusterVersion::NEWEST
    )]
    Newer(u32),
    #[error(
        "the data comes from a development build before tidings 0.1, which no release can convert; use the program \
         that wrote it"
    )]
    Unreleased,
    #[error(
        "the data directory comes from release c044f262; start it with that release and run `tidings backup DIR`, then \
         convert the backup with this release: `tidings migrate DIR --data NEW`"
    )]
    MigratableDirectory,
    #[error("it comes from release c044f262, whose backups only `tidings migrate` reads")]
    MigratableBackup,
}
