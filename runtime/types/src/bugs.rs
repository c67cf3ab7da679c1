//! Deliberate bugs ("planted bugs") that prove that the tests find real bugs.
//!
//! Each planted bug is a realistic mistake that loses, duplicates or reorders events. They exist
//! only with the feature `bugs`, which no release enables. Without it [`is_planted`] is a constant
//! `false` and the code behind it is not compiled. With it, one bug at a time is chosen at run
//! time, for the whole process.

/// A bug that can be planted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Bug {
    /// A replica counts a job as durable as soon as the writer has it.
    AckBeforeFsync = 1,
    /// The writer reports a batch as durable without an fdatasync.
    CallbackBeforeFsync,
    /// A job with only term, vote and commit is not synced.
    VoteNotSynced,
    /// After a failed fdatasync the writer retries it and continues.
    RetryFsync,
    /// A follower sends its responses before the data that they promise is durable.
    ResponseBeforePersist,
    /// Events are delivered when their entry is appended, before it is committed.
    DispatchOnAppend,
    /// Recovery counts frames after the durable mark as durable without rewriting them.
    TailCountedBeforeRewrite,
    /// Recovery leaves stale bytes after the end of the log.
    SkipTruncateSync,
    /// Recovery truncates the log at the first bad frame, even if intact frames follow.
    TruncateOnMidlogCrc,
    /// Directories are never synced.
    NoDirFsync,
    /// A segment's first frame does not restate term, vote and commit.
    PurgeDropsHardState,
    /// The log is purged before the checkpoint of that entry is durable.
    PurgeBeforeSnapshotSync,
    /// Only the highest sequence of a producer is remembered.
    HwmDedup,
    /// The ack floor moves to the highest ack, over gaps.
    CursorMaxNotContiguous,
    /// An event is acked when it is delivered.
    CursorBeforeEffect,
    /// Outcomes count even if the group has a new epoch.
    NoLeaseEpoch,
    /// A dead letter is written after its event is settled.
    DlqAfterCursor,
    /// Events that exceed a queue's capacity are dropped.
    DropOnFull,
    /// The dispatcher receives the result of a proposal before its effects.
    ReplyBeforeEffects,
    /// The dispatcher does not receive the result of every applied proposal.
    LostReply,
    /// A process that was removed from a group rejoins as if it had not been.
    ForgottenRemovals,
    /// Only the first crash of a process counts for the event that it handled.
    UncountedCrash,
    /// A purge deletes events that wait for their time.
    PurgeDeletesScheduled,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Self; 23] = [
        Self::AckBeforeFsync,
        Self::CallbackBeforeFsync,
        Self::VoteNotSynced,
        Self::RetryFsync,
        Self::ResponseBeforePersist,
        Self::DispatchOnAppend,
        Self::TailCountedBeforeRewrite,
        Self::SkipTruncateSync,
        Self::TruncateOnMidlogCrc,
        Self::NoDirFsync,
        Self::PurgeDropsHardState,
        Self::PurgeBeforeSnapshotSync,
        Self::HwmDedup,
        Self::CursorMaxNotContiguous,
        Self::CursorBeforeEffect,
        Self::NoLeaseEpoch,
        Self::DlqAfterCursor,
        Self::DropOnFull,
        Self::ReplyBeforeEffects,
        Self::LostReply,
        Self::ForgottenRemovals,
        Self::UncountedCrash,
        Self::PurgeDeletesScheduled,
    ];

    /// The name in commands and tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AckBeforeFsync => "ack-before-fsync",
            Self::CallbackBeforeFsync => "callback-before-fsync",
            Self::VoteNotSynced => "vote-not-synced",
            Self::RetryFsync => "retry-fsync",
            Self::ResponseBeforePersist => "response-before-persist",
            Self::DispatchOnAppend => "dispatch-on-append",
            Self::TailCountedBeforeRewrite => "tail-counted-before-rewrite",
            Self::SkipTruncateSync => "skip-truncate-sync",
            Self::TruncateOnMidlogCrc => "truncate-on-midlog-crc",
            Self::NoDirFsync => "no-dir-fsync",
            Self::PurgeDropsHardState => "purge-drops-hard-state",
            Self::PurgeBeforeSnapshotSync => "purge-before-snapshot-sync",
            Self::HwmDedup => "hwm-dedup",
            Self::CursorMaxNotContiguous => "cursor-max-not-contiguous",
            Self::CursorBeforeEffect => "cursor-before-effect",
            Self::NoLeaseEpoch => "no-lease-epoch",
            Self::DlqAfterCursor => "dlq-after-cursor",
            Self::DropOnFull => "drop-on-full",
            Self::ReplyBeforeEffects => "reply-before-effects",
            Self::LostReply => "lost-reply",
            Self::ForgottenRemovals => "forgotten-removals",
            Self::UncountedCrash => "uncounted-death",
            Self::PurgeDeletesScheduled => "purge-deletes-scheduled",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|bug| bug.name() == name)
    }
}

#[cfg(feature = "bugs")]
static PLANTED: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

/// Whether the bug is planted in this process.
#[cfg(feature = "bugs")]
pub fn is_planted(bug: Bug) -> bool {
    PLANTED.load(std::sync::atomic::Ordering::Relaxed) == bug as u8
}

/// Whether the bug is planted in this process: never, without the feature `bugs`.
#[cfg(not(feature = "bugs"))]
#[inline(always)]
pub const fn is_planted(_: Bug) -> bool {
    false
}

/// Plants a bug in this process and removes the previous one; `None` only removes it.
#[cfg(feature = "bugs")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.store(bug.map_or(0, |bug| bug as u8), std::sync::atomic::Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bug without a name could never be planted, and no test would show that it is found.
    #[test]
    fn bugs_are_found_by_their_names() {
        for bug in Bug::ALL {
            assert_eq!(Bug::named(bug.name()), Some(bug));
        }
        assert_eq!(Bug::named("none"), None);
    }
}
