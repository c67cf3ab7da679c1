//! Observer interface of the in-memory disk, to track durable data independently of the log.

/// Receives each write and sync in order, while the file is locked, so it must not access the disk.
/// `path` is the file's current name.
pub trait DiskObserver: Send + Sync {
    /// Bytes were written. They are readable but not durable.
    fn wrote(&self, path: &str, at: u64, bytes: &[u8]);

    /// Everything written to the file since its last sync is durable.
    fn synced(&self, path: &str);

    /// Everything written to the file since its last sync is not durable, and later syncs do not
    /// include it.
    fn sync_failed(&self, path: &str);

    /// Power failure. Unsynced data may have survived, but is not durable until it is written and
    /// synced again.
    fn crashed(&self);
}
