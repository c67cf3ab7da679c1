//! All limits and timeouts of the runtime, with the relations that must hold between them.
//!
//! Actor mailboxes are unbounded, so every sender enforces a limit itself. Each assert states why
//! its relation must hold; breaking a relation is a compile error.
//!
//! The large limits on memory are full sizes. They [shrink](crate::memory_scale) on a node with a small memory budget.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

// Sizes nest: event < section < entry < frame. Events and rows count with their uncompressed sizes.

/// Largest encoded event, including id, key and headers.
pub const EVENT_BYTES_MAX: usize = MIB;
/// Largest key.
pub const KEY_BYTES_MAX: usize = KIB;
/// Largest encoded headers.
pub const HEADERS_BYTES_MAX: usize = 16 * KIB;
/// Longest event id and longest event type.
pub const ID_BYTES_MAX: usize = 255;
/// Longest name of a topic or a group.
pub const NAME_BYTES_MAX: usize = 128;
/// Longest stored error text of a failed attempt.
pub const MESSAGE_BYTES_MAX: usize = 512;
/// Longest stack trace of a dead letter.
pub const STACK_TRACE_BYTES_MAX: usize = 16 * KIB;
/// The length below which no stack trace is cut.
pub const STACK_TRACE_BYTES_MIN: usize = 256;
/// The stack traces of one batch together. If many of its events fail, the later traces are cut.
pub const BATCH_STACK_TRACE_BYTES_MAX: usize = 320 * KIB;
/// The stack traces that a leader holds for one group until their dead letters are stored.
pub const GROUP_STACK_TRACE_BYTES_MAX: usize = 16 * MIB;
/// Largest records section. Holds at least one event, or the batch of one request.
pub const SECTION_BYTES_MAX: usize = MIB + 64 * KIB;
/// Largest data of one log entry.
pub const ENTRY_BYTES_MAX: usize = 3 * MIB / 2;
/// Largest body of a log frame, and largest message between nodes.
pub const FRAME_BYTES_MAX: usize = 2 * MIB;
/// Upper bound of the bytes that a section or an entry adds to its content.
pub const ENVELOPE_BYTES_MAX: usize = 64 * KIB;

const _: () = assert!(
    EVENT_BYTES_MAX + ENVELOPE_BYTES_MAX <= SECTION_BYTES_MAX,
    "an accepted event must fit into a section, or it can never be proposed"
);
const _: () = assert!(
    SECTION_BYTES_MAX + ENVELOPE_BYTES_MAX <= ENTRY_BYTES_MAX,
    "a section must fit into an entry, or it can never be written"
);
const _: () = assert!(
    ENTRY_BYTES_MAX + ENVELOPE_BYTES_MAX <= FRAME_BYTES_MAX,
    "an entry that was written must fit into a frame, or it can never be replicated"
);

// Compression.

/// The smallest section or state that is compressed. Smaller sections and states have too few repetitions, and stay
/// uncompressed.
pub const COMPRESSED_BYTES_MIN: usize = 512;
/// The smallest batch that is compressed. A smaller batch stays uncompressed, so that it need not wait for another
/// thread.
pub const COMPRESSED_BATCH_BYTES_MIN: usize = 4 * KIB;
/// The most uncompressed bytes for which one byte of the log stands.
pub const COMPRESSION_RATIO_MAX: usize = 16;

// Publishing: a batch may only be resent while its result is still stored.

/// The size at which a batch is sent even if [`PRODUCER_BATCHES_IN_FLIGHT`] is reached.
pub const BATCH_BYTES_FULL: usize = 256 * KIB;
/// Batches that one producer sends at once. Further batches follow at the [`PIPELINE_INTERVAL`].
pub const PRODUCER_BATCHES_IN_FLIGHT: usize = 2;
/// Batches of one producer in flight.
pub const PRODUCER_BATCHES_IN_FLIGHT_MAX: usize = 32;
/// The bytes in flight at which a producer sends no further batch.
pub const PRODUCER_BYTES_IN_FLIGHT: usize = 4 * MIB;
/// The time in which a further batch or entry grows while others are in flight. On a fast network, a reply
/// comes sooner. On a slow network, an event need not wait for the round trip of earlier events.
pub const PIPELINE_INTERVAL: Duration = Duration::from_millis(1);
/// Newest results per producer that the state machine stores.
pub const PRODUCER_RESULTS_KEPT: usize = 32;
/// Producers that the state machine knows at a time.
pub const PRODUCERS_MAX: usize = 25_000;
/// The time without a batch after which a producer expires.
pub const PRODUCER_IDLE_MAX: Duration = Duration::from_secs(3_600);
/// How long the log remembers an id that a publisher has chosen, to recognize duplicates.
pub const DUPLICATE_WINDOW: Duration = Duration::from_secs(600);
/// Memory for such ids of all topics. With more, the publishers with the most ids lose their oldest ids early.
pub const DUPLICATE_WINDOW_BYTES_MAX: usize = 128 * MIB;
/// The rate of such ids at which that memory lasts for the whole window, in up to 1,000 topics.
pub const DUPLICATE_WINDOW_IDS_PER_SECOND: usize = 10_000;
/// Chosen ids of the events that were scheduled within the window. They are shared in the same way.
pub const RECENTLY_SCHEDULED_IDS_MAX: usize = 200_000;
/// Chosen ids of scheduled events that are remembered until their time. They are shared in the same way.
pub const WAITING_IDS_MAX: usize = 500_000;
/// Bytes of events that one node has accepted from callers and not yet confirmed.
pub const NODE_ADMITTED_BYTES_MAX: usize = 64 * MIB;
/// The bytes of new events that a leader takes in a second while a node is close to its memory budget.
pub const LOW_MEMORY_BYTES_PER_SECOND: u32 = MIB as u32;
/// Bytes of uncommitted proposals on a leader.
pub const SHARD_UNCOMMITTED_BYTES_MAX: usize = 16 * MIB;
/// Further bytes for proposals without events. Outcomes end deliveries, so publishers must not crowd them out.
pub const SHARD_OUTCOMES_BYTES_MAX: usize = 4 * ENTRY_BYTES_MAX;
/// Entries that a leader proposes at once. Further entries follow at the [`PIPELINE_INTERVAL`].
pub const ENTRIES_IN_FLIGHT: usize = 2;
/// Entries that a leader has proposed and not yet committed.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 64;
/// How long a leader tells a follower of each commit at once, after that follower has said that callers wait there.
pub const FOLLOWER_WAITS_FOR: Duration = Duration::from_secs(1);
/// How long a publish waits for its result.
pub const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The time without a result after which a batch is resent. The delay doubles with each attempt.
pub const PUBLISH_RESEND_AFTER: Duration = Duration::from_secs(1);
/// Longest delay before a batch is resent.
pub const PUBLISH_RESEND_AFTER_MAX: Duration = Duration::from_secs(8);
/// Delay before a batch is sent again that the leader refused to propose.
pub const PUBLISH_REFUSED_PAUSE: Duration = Duration::from_millis(10);

const _: () = assert!(
    PRODUCER_BATCHES_IN_FLIGHT_MAX <= PRODUCER_RESULTS_KEPT,
    "after a failover every batch in flight is resent; one whose result is no longer stored would \
     be refused although it was written"
);
const _: () = assert!(
    PUBLISH_RESEND_AFTER.as_millis() < PUBLISH_TIMEOUT.as_millis(),
    "a batch whose result was lost must be resent while its caller still waits"
);
const _: () = assert!(
    ENTRIES_IN_FLIGHT * ENTRY_BYTES_MAX <= SHARD_UNCOMMITTED_BYTES_MAX,
    "the entries in flight must fit into the bytes that the shard accepts"
);

// The log.

/// Size of the largest segment file. A new segment has a quarter of the log's size.
pub const SEGMENT_BYTES: u64 = 128 * MIB as u64;
/// Size of the first segments in a new data directory; small, so that a node needs little space.
pub const FIRST_SEGMENT_BYTES: u64 = 8 * MIB as u64;
/// Size of the segment header, before the first frame.
pub const SEGMENT_HEADER_BYTES: u64 = 4 * KIB as u64;
/// Segments prepared ahead of the current one.
pub const SEGMENTS_PREPARED: usize = 2;
/// Largest write followed by one fdatasync.
pub const WRITE_BYTES_MAX: usize = 8 * MIB;
/// Bytes that recovery zeroes after the end of the log.
pub const RECOVERY_ZERO_BYTES: u64 = 16 * MIB as u64;
/// The memory for the newest entries, with the overhead of each entry and block.
pub const TAIL_BYTES_MAX: usize = 64 * MIB;
/// Part of the tail that may be pinned, because it is not yet persisted and applied.
pub const TAIL_PINNED_BYTES_MAX: usize = 32 * MIB;
/// Size of one read of events from disk.
pub const READ_CHUNK_BYTES: usize = 256 * KIB;
/// The time without a write after which the writer adds a Mark frame.
pub const MARK_AFTER_IDLE: Duration = Duration::from_millis(50);
/// The bytes of log after which a checkpoint is proposed. Many remembered ids add to them.
pub const CHECKPOINT_EVERY_BYTES: u64 = 128 * MIB as u64;
/// The time after which a checkpoint is proposed, if anything changed.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before the next checkpoint is proposed if one could not be written.
pub const CHECKPOINT_RETRY_AFTER: Duration = Duration::from_secs(60);
/// The default time in which the bytes of an erasure leave the files of a node.
pub const WIPE_WITHIN: Duration = Duration::from_secs(3_600);
/// The size at which the write buffer of the smallest store is flushed. A node with more memory has a larger store.
pub const STORE_FLUSH_BYTES: usize = 32 << 20;
/// The bytes in the write buffer of the smallest store at which a follower takes no more entries. From half of it on,
/// the leader slows down the writers of many rows.
pub const STORE_BUFFER_BYTES_MAX: usize = 128 << 20;
/// The memory for the pages of the smallest store's file.
pub const STORE_CACHE_BYTES: usize = 32 << 20;
/// The memory of that store's write buffer and cache. Only a memory budget below 1 GiB makes a store smaller.
pub const STORE_MEMORY_BYTES_MIN: usize = STORE_BUFFER_BYTES_MAX + STORE_CACHE_BYTES;
/// Number of the newest checkpoints that are kept on disk.
pub const CHECKPOINTS_KEPT: usize = 4;
/// Checkpoints that the log can be purged up to. Older checkpoints are thinned out.
pub const PURGE_POINTS_MAX: usize = 24;
/// Parts of a topic whose size and age are known. Retention deletes whole spans.
pub const TOPIC_SPANS_MAX: usize = 48;
/// Size of the events in one archive file, unless a single section is larger.
pub const ARCHIVE_FILE_BYTES: usize = 16 * MIB;
/// Bytes that a node reads per second to check its files.
pub const SCRUB_BYTES_PER_SECOND: u64 = 16 * MIB as u64;
/// How often a node checks all its files, unless `node.scrub_interval` sets another time.
pub const SCRUB_INTERVAL_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How often a leader checks whether events can be deleted.
pub const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Largest encoded state in a checkpoint.
pub const CHECKPOINT_BYTES_MAX: usize = 1_248 * MIB;
/// The disk space that must remain free, or no segment is prepared. Checkpoints, index files and other programs need
/// some.
pub const FREE_BYTES_KEPT: u64 = 16 * MIB as u64;
/// Size of the ballast file, which a node deletes when another program has taken all free space.
pub const BALLAST_BYTES: u64 = 8 * MIB as u64;
/// The spare disk space below which a node flushes and purges as early as it can.
pub const DISK_LOW_BYTES: u64 = 2 * CHECKPOINT_EVERY_BYTES;
/// The free disk space that a new node needs to start.
pub const DISK_FREE_BYTES_MIN: u64 = 64 * MIB as u64;

const _: () = assert!(
    SHARD_UNCOMMITTED_BYTES_MAX + SHARD_OUTCOMES_BYTES_MAX <= TAIL_PINNED_BYTES_MAX,
    "uncommitted entries are pinned in the tail"
);
const _: () = assert!(
    (1 + SEGMENTS_PREPARED as u64) * FIRST_SEGMENT_BYTES + FREE_BYTES_KEPT + BALLAST_BYTES
        < DISK_FREE_BYTES_MIN,
    "a new node needs disk space for the segments that it prepares"
);
const _: () = assert!(
    TAIL_PINNED_BYTES_MAX < TAIL_BYTES_MAX,
    "the tail must be larger than its pinned part, or every read goes to disk"
);
const _: () = assert!(
    FRAME_BYTES_MAX as u64 * 2 < FIRST_SEGMENT_BYTES,
    "the largest frame must fit into the smallest segment, after its Head frame"
);
const _: () = assert!(
    WRITE_BYTES_MAX as u64 <= RECOVERY_ZERO_BYTES,
    "an unfinished write must lie within the zeroed range, or its remains reappear"
);

// Delivery: an event waits only for its own key, for a free worker, or for a limit of the author.

/// Events in one delivered batch.
pub const DELIVERY_EVENTS_MAX: usize = 1_024;
/// Events in one delivered batch, unless the service sets a size for its batch handlers.
pub const DELIVERY_EVENTS_DEFAULT: usize = 64;
/// Bytes in one delivered batch. A single larger event is delivered alone.
pub const DELIVERY_BYTES_MAX: usize = 256 * KIB;
/// Bytes in one batch for a handler that takes several events at once.
pub const BATCH_HANDLER_BYTES_MAX: usize = MIB;
/// The work in one batch: it holds as many events as a worker handles in this time.
pub const BATCH_WORK: Duration = Duration::from_millis(1);
/// Work for each worker that waits at its member, so that workers need not wait for the leader.
pub const PREFETCH_WORK: Duration = Duration::from_millis(2);
/// Batches for each worker that wait at its member.
pub const PREFETCH_BATCHES_MAX: usize = 3;
/// The time in a member's queue or at a worker after which the unstarted events of a batch return to the leader, and
/// the finished events are reported.
pub const RETURN_AFTER: Duration = Duration::from_millis(20);
/// Bytes of deliveries that are on their way to one member. One batch may exceed it.
pub const MEMBER_UNRECEIVED_BYTES_MAX: usize = 4 * MIB;
/// The bytes after which a member reports the arrival of deliveries.
pub const MEMBER_RECEIVED_BYTES: usize = MIB;
/// The uncompressed size of the log's sections that a busy member holds, so that its batches can refer to them.
pub const MEMBER_SECTIONS_BYTES_MAX: usize = 4 * MIB;
/// Events of one group that the leader reads before a worker is free for them.
pub const READ_AHEAD_EVENTS: usize = 4_096;
/// The time after which the leader reads past the events that it has read ahead, unless workers have taken all of them.
pub const READ_PAST_AFTER: Duration = Duration::from_millis(50);
/// Events of all groups that the leader has read and that are not settled. One group gets half.
pub const TRACKED_POOL_EVENTS: usize = 2_000_000;
/// Events of one group that are given up and on their way to become dead letters.
pub const GIVEN_UP_EVENTS_MAX: usize = 64;
/// How long outcomes wait for other proposals to share a log entry.
pub const OUTCOMES_DELAY_MAX: Duration = Duration::from_millis(20);
/// Workers of one group in one process.
pub const GROUP_WORKERS_MAX: usize = 4_096;
/// Events of one group that are at a member, or whose outcome is not committed.
pub const GROUP_IN_FLIGHT_EVENTS_MAX: usize = 16_384;
/// The separate ranges of dead-lettered and cancelled events that a subscription remembers for replays. Each takes about
/// three bytes in a checkpoint.
pub const UNHANDLED_RANGES_MAX: usize = 100_000;
/// The ignored event types that have their own marks in a subscription. Events of further types take ranges, as dead
/// letters do.
pub const REPLAY_TYPES_MAX: usize = 256;
/// A new handler gets the events that its service has passed over within this time.
pub const CATCH_UP_WINDOW: Duration = Duration::from_secs(3_600);
/// The events that one catch-up delivers. Each takes about three bytes in its command, and 80 in the leader's search.
pub const CATCH_UP_EVENTS_MAX: usize = 250_000;
/// The pairs of a topic and a type that no service handles, for which a group remembers its passed-over events.
pub const GROUP_PASSED_OVER_TYPES_MAX: usize = 1_024;
/// The same for all groups together. Each takes at most 1.5 KB in a checkpoint.
pub const ALL_PASSED_OVER_TYPES_MAX: usize = 4_096;
/// The timers that a subscription follows in a replay, because they may fire a second time.
pub const REPLAY_TIMERS_MAX: usize = 10_000;
/// The ranges, types and timers that all subscriptions remember for replays. They are part of the checkpoint, where they take
/// at most 5 MB.
pub const ALL_REPLAY_MARKS_MAX: usize = 250_000;
/// The separate ranges of skipped, dead-lettered and cancelled events that all subscriptions remember in order to report
/// outcomes. Each takes about three bytes in a checkpoint.
pub const ALL_EXCEPTION_RANGES_MAX: usize = 250_000;
/// The quota of a group for its dead letters and redriven events.
pub const GROUP_DEAD_LETTER_BYTES_DEFAULT: u64 = 4 << 30;
/// The quota that a dead letter holds besides its event, enough for the longest error text.
pub const DEAD_LETTER_OVERHEAD_BYTES: usize = MESSAGE_BYTES_MAX + 128;
/// The quota of one dead letter with its original payload, and of all dead letters in one command.
pub const DEAD_LETTER_BYTES_MAX: usize = ENTRY_BYTES_MAX - 4 * KIB;
/// Redriven events of one group that are not settled. Further redrives wait.
pub const GROUP_REDRIVEN_EVENTS_MAX: usize = 1_000;
/// The quota that these events may hold.
pub const GROUP_REDRIVEN_BYTES_MAX: usize = 4 * MIB;
/// The same over all groups. Redriven events are part of the checkpoint.
pub const REDRIVEN_BYTES_MAX: usize = 48 * MIB;
/// The latest cancellations that a group remembers.
pub const GROUP_CANCELLATIONS_MAX: usize = 1_000;
/// The remembered cancellations of all groups, with their steps. They are part of the checkpoint.
pub const KEPT_CANCELLATION_BYTES_MAX: usize = 8 * MIB;
/// The cancelled timers of all groups that a new leader still takes out of their rows. They are part of the checkpoint.
pub const ALL_CANCELLED_TIMERS_MAX: usize = 1_024;
/// The number of processes that crash while they handle an event before it becomes a dead letter.
pub const EVENT_CRASHES_MAX: u32 = 3;
/// The longest time for which an event that is delivered alone holds back other possible poison events.
pub const POISON_EVENT_ALONE_MAX: Duration = Duration::from_secs(60);
/// The time over which long jobs restart after their first crash, until they occupy all workers of their group.
pub const CRASH_RAMP_UP: Duration = Duration::from_secs(20);
/// How long a process takes no events so that the handlers in it can end, before an event is isolated there.
pub const ISOLATION_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a process must be idle before an isolated event starts. Work that a handler has left behind, such as a
/// promise that nobody awaits, can still crash the process in this time.
pub const ISOLATION_QUIET: Duration = Duration::from_secs(1);
/// How long possible poison events wait for a member of their group to come back. Kubernetes waits
/// 10 s, 20 s and 40 s before it restarts a container that keeps crashing.
pub const POISON_EVENT_RESTART_WAIT: Duration = Duration::from_secs(60);
/// Possible poison events of all groups: events that are delivered alone, because a process crashed
/// while it handled them.
pub const POISON_EVENTS_MAX: usize = 10_000;
/// Bytes of events that a leader holds for delivery, unless `delivery.bytes` sets another size.
pub const PAYLOAD_BYTES_DEFAULT: usize = 64 * MIB;
/// Topics in a cluster.
pub const TOPICS_MAX: usize = 10_000;
/// Sources outside the cluster, such as outboxes, whose positions the log keeps.
pub const SOURCES_MAX: usize = 10_000;
/// The source offsets of all sources together.
pub const ALL_SOURCE_OFFSETS_BYTES_MAX: usize = 16 * MIB;
/// Groups in a cluster.
pub const GROUPS_MAX: usize = 10_000;
/// The former names of all renamed groups.
pub const FORMER_NAMES_MAX: usize = 1_000;
/// Subscriptions of one group, whoever has created their topics.
pub const GROUP_SUBSCRIPTIONS_MAX: usize = 1_000;
/// The subscriptions of one group, including those within the quotas of the topics' creators. Up to this number, a
/// group also reads the topics of each creator that is within its quota of this number.
pub const GROUP_SHARED_SUBSCRIPTIONS_MAX: usize = 2 * GROUP_SUBSCRIPTIONS_MAX;
/// Subscriptions of all groups.
pub const ALL_SUBSCRIPTIONS_MAX: usize = 100_000;
/// Topic patterns, such as `orders.*`, of one group.
pub const GROUP_PATTERNS_MAX: usize = 100;
/// Event types that one group remembers. A type counts once for each topic or pattern.
pub const GROUP_TYPES_MAX: usize = 2_000;
/// Event types that all groups together remember.
pub const ALL_TYPES_MAX: usize = 100_000;
/// The JSON text of one schema.
pub const SCHEMA_BYTES_MAX: usize = 128 * 1024;
/// The versions of a schema that are kept for each owner and event type.
pub const SCHEMA_VERSIONS_MAX: usize = 4;
/// The schemas of one owner, so that one service cannot use up the capacity of the others.
pub const OWNER_SCHEMA_BYTES_MAX: usize = 4 * MIB;
/// All schemas. They are part of the checkpoint.
pub const ALL_SCHEMA_BYTES_MAX: usize = 16 * MIB;
/// Cron schedules of a cluster. They are part of the checkpoint.
pub const SCHEDULES_MAX: usize = 2_000;
/// Cron schedules of one service.
pub const GROUP_SCHEDULES_MAX: usize = 100;
/// A cron expression, and the name of a time zone.
pub const TIMING_BYTES_MAX: usize = 128;
/// The type, the key and the data that a cron schedule gives its ticks.
pub const TICK_EVENT_BYTES_MAX: usize = KIB;
/// Bytes that the scheduled events of one topic take in the store. Further events are refused.
pub const TOPIC_SCHEDULED_BYTES_MAX: u64 = 4 * 1024 * MIB as u64;
/// Due events that one command appends to their topics.
pub const SCHEDULED_BATCH_EVENTS: usize = 1_024;
/// Bytes that these events take in the store, which is more than they take in the command. A single
/// larger event is appended alone.
pub const SCHEDULED_BATCH_BYTES: usize = MIB;
/// Cancelled events that the same command removes.
pub const CANCELLED_BATCH_EVENTS: usize = 512;
const _: () = assert!(
    SCHEDULED_BATCH_BYTES <= EVENT_BYTES_MAX
        && SECTION_BYTES_MAX + CANCELLED_BATCH_EVENTS * (ID_BYTES_MAX + 64) < ENTRY_BYTES_MAX,
    "due and cancelled events must fit into one entry"
);
/// Bytes of the events that one handler call emits.
pub const TRANSACTION_BYTES_MAX: usize = MIB;
/// Largest reply of a handler, as JSON. It also counts towards [`TRANSACTION_BYTES_MAX`].
pub const REPLY_BYTES_MAX: usize = 64 * KIB;
/// The further groups that one ticket names.
pub const TICKET_GROUPS_MAX: usize = 8;
/// The longest time for which a ticket keeps its request open, and for which an ask waits.
pub const REQUEST_OPEN_MAX: Duration = Duration::from_secs(90 * 24 * 3_600);
/// Largest context of an ask, as JSON. It also counts towards [`TRANSACTION_BYTES_MAX`].
pub const ASK_CONTEXT_BYTES_MAX: usize = 64 * KIB;
/// The emitted bytes of one call up to which the requests of its asks are appended with its commit. Further requests are
/// [queued](crate::layout::ask::QueuedRequests).
pub const ASK_DIRECT_BYTES_MAX: usize = 128 * KIB;
/// Asks of one handler call.
pub const CALL_ASKS_MAX: usize = 1_000;
/// Memory for the index of answered requests, without their replies. Beyond it, the busiest caller loses its oldest answers.
pub const ANSWER_INDEX_BYTES_MAX: usize = 160 * MIB;
/// The request rate up to which that index keeps every answer for [`ANSWER_KEPT_FOR`].
pub const KEPT_ANSWERS_PER_SECOND: usize = 5_000;
/// Memory for all callers' open requests. Additional requests are rejected.
pub const OPEN_REQUESTS_BYTES_MAX: usize = 42 * MIB;
/// The memory of all asks with their open and queued requests. Additional asks spill to the store.
pub const ALL_ASKS_BYTES_MAX: usize = 128 * MIB;
/// The memory for replies that wait until their spilled asks are loaded. Beyond it, handlers that reply to such asks wait.
pub const SPILLED_REPLIES_BYTES_MAX: usize = 16 * MIB;
/// How long an answer is kept. It outlasts the id of its request, so that the last repeat still finds it.
pub const ANSWER_KEPT_FOR: Duration = DUPLICATE_WINDOW.saturating_add(Duration::from_secs(60));
/// Calls of instances that wait at the leader for a handler. Further calls are repeated.
pub const INSTANCE_WAITS_MAX: usize = 16_384;
/// Watchers that wait at one node, apart from those with a connection of their own. Further ones ask again.
pub const WAITING_WATCHERS_MAX: usize = 65_536;
/// Largest state of one key, and largest entry, as JSON. It also counts towards [`TRANSACTION_BYTES_MAX`].
pub const STATE_BYTES_MAX: usize = 256 * KIB;
/// The size from which a state is reported, while its service can still move its growing part into a map.
pub const LARGE_STATE_BYTES: usize = STATE_BYTES_MAX / 2;
/// Large states of one group whose keys the cluster remembers.
pub const GROUP_LARGE_STATES_MAX: usize = 8;
/// Largest change in a history, as JSON. It also counts towards [`TRANSACTION_BYTES_MAX`].
pub const CHANGE_BYTES_MAX: usize = 128 * KIB;
/// Maps of one key that have entries. Its history counts as one.
pub const KEY_MAPS_MAX: usize = 16;
/// Longest name of a map.
pub const MAP_NAME_BYTES_MAX: usize = 64;
/// Longest name of an entry.
pub const ENTRY_NAME_BYTES_MAX: usize = KIB;
/// Entries, keys or answers in one page that is read from the store.
pub const STORE_PAGE_ITEMS_MAX: usize = 1_000;
/// A page ends with the item that takes it beyond this size.
pub const STORE_PAGE_BYTES_MAX: usize = 256 * KIB;
/// Timers of one key, including its expiry.
pub const KEY_TIMERS_MAX: usize = 16;
/// Pending run cancellations of one key. It can have as many pending terminations.
pub const KEY_CANCELLATIONS_MAX: usize = 16;
/// All timers in a row. Cancellations have their own capacity, so they never make a handler exceed its limit.
pub const ROW_TIMERS_MAX: usize = KEY_TIMERS_MAX + 2 * KEY_CANCELLATIONS_MAX;
/// Longest name of a timer.
pub const TIMER_NAME_BYTES_MAX: usize = 128;
/// Timers of one group that are read and fired at a time.
pub const TIMER_BATCH_EVENTS: usize = 1_024;
/// Bytes of their events.
pub const TIMER_BATCH_BYTES: usize = 256 * KIB;
/// Bytes of the rows that the leader loads for one group, and again of the outcomes that it has not committed.
pub const GROUP_ROWS_BYTES_MAX: usize = 32 * MIB;
/// Reads of keyed state that the leader does for instances at a time. Further reads are repeated.
pub const INSTANCE_READS_MAX: usize = 512;
/// Keys whose rows are read at a time.
pub const ROW_READ_KEYS_MAX: usize = 2_048;
/// Entries whose sizes the leader reads at a time for one group.
pub const ROW_READ_ENTRIES_MAX: usize = 4_096;
/// The approximate number of bytes after which a read of rows ends.
pub const ROW_READ_BYTES: usize = 4 * MIB;
/// The fewest attempts of an event, and the most timeouts in a row, unless the service configures a number of attempts.
pub const ATTEMPTS_DEFAULT: u32 = 20;
/// How long an event is retried after its first failure, unless the service configures a number of attempts.
pub const RETRY_TIME_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
/// First delay of the default back-off.
pub const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Longest delay of the default back-off.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long after its first failure a handler may keep an event waiting, unless the service configures
/// another time.
pub const WAIT_LIMIT_DEFAULT: Duration = Duration::from_secs(24 * 3_600);
/// Timeout of a handler for one event, unless the service configures another timeout.
pub const HANDLER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Time that a worker may take to construct its service. After that, the worker has crashed.
pub const WORKER_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the stop hook of a service may take in each worker. After that, it is cancelled.
pub const WORKER_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of different events that must fail since the last success to open a circuit breaker.
pub const BREAKER_EVENTS: usize = 5;
/// The most unfinished events of a service that a circuit breaker treats as a batch's tail instead of a backlog.
pub const BREAKER_TAIL_EVENTS_MAX: u64 = 32;
/// Pause between two probes of an open circuit breaker.
pub const BREAKER_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a handler that blocks its thread is reported.
pub const HANDLER_BLOCKED_AFTER: Duration = Duration::from_secs(3);
/// The time after which a node whose services have not run a task is not ready.
pub const SERVICES_SILENT_MAX: Duration = Duration::from_secs(5);
/// Tasks in one service.
pub const SERVICE_TASKS_MAX: usize = 64;
/// Attempts that a node remembers for delivery histories.
pub const RECENT_ATTEMPTS_MAX: usize = 100_000;

const _: () = assert!(
    GROUP_WORKERS_MAX <= GROUP_IN_FLIGHT_EVENTS_MAX,
    "every worker of a process must be able to get an event"
);
const _: () = assert!(
    MEMBER_RECEIVED_BYTES < MEMBER_UNRECEIVED_BYTES_MAX,
    "a member must report before the leader stops sending, or both would wait for ever"
);
const _: () = assert!(
    BATCH_HANDLER_BYTES_MAX
        + BATCH_STACK_TRACE_BYTES_MAX
        + DELIVERY_EVENTS_MAX * (MESSAGE_BYTES_MAX + 128)
        <= FRAME_BYTES_MAX,
    "the largest batch must fit into a message between nodes"
);
const _: () = assert!(
    STACK_TRACE_BYTES_MAX + DELIVERY_EVENTS_MAX * STACK_TRACE_BYTES_MIN
        <= BATCH_STACK_TRACE_BYTES_MAX,
    "each event of a batch must have capacity for a trace, and the first for a whole trace"
);
const _: () = assert!(
    SECTION_BYTES_MAX + DEAD_LETTER_OVERHEAD_BYTES <= DEAD_LETTER_BYTES_MAX
        && DEAD_LETTER_BYTES_MAX <= GROUP_REDRIVEN_BYTES_MAX,
    "it must be possible to redrive the largest event"
);

// Steps: the results that handlers record while their events are not settled.

/// Longest name of a step.
pub const STEP_NAME_BYTES_MAX: usize = 128;
/// Largest result of a step as JSON, and longest text of a failed step.
pub const STEP_RESULT_BYTES_MAX: usize = MIB;
/// A result or error text up to this size stays in memory, because a row would cost more.
pub const STEP_INLINE_BYTES_MAX: usize = 64;
/// Steps of one event.
pub const EVENT_STEPS_MAX: usize = 1_000;
/// The size of one page of an event's steps, unless its first step is larger.
pub const STEP_PAGE_BYTES: usize = MIB;
/// The memory that an event's journal takes besides its key and its steps.
pub const JOURNAL_OVERHEAD_BYTES: usize = 128;
/// The memory that a step takes besides its name and its result.
pub const STEP_OVERHEAD_BYTES: usize = 128;
/// The memory of the largest step, whose result is a row.
pub const STEP_OUTLINE_BYTES_MAX: usize =
    STEP_OVERHEAD_BYTES + STEP_NAME_BYTES_MAX + STEP_INLINE_BYTES_MAX;
/// How long the steps of settled events stay readable by default.
pub const STEP_HISTORY: Duration = Duration::from_secs(24 * 3_600);
/// An event together with the memory of its steps. Only an edited dead letter, which has two payloads, can exceed it.
pub const EVENT_WITH_STEPS_BYTES_MAX: usize = DEAD_LETTER_BYTES_MAX - 32 * KIB;
/// The memory of the steps of all groups, without their result rows. They are part of the checkpoint.
pub const ALL_STEPS_BYTES_MAX: usize = 256 * MIB;
/// Bytes of steps that are on their way between one process and the leader. Further handlers wait.
pub const PROCESS_STEP_BYTES_MAX: usize = 8 * MIB;
/// Bytes of steps that a leader is reading, or has proposed and not applied. Each group has a quota of them.
pub const PROPOSED_STEP_BYTES_MAX: usize = 4 * MIB;

const _: () = assert!(
    STEP_RESULT_BYTES_MAX + 4 * KIB <= ENTRY_BYTES_MAX && STEP_PAGE_BYTES <= ENTRY_BYTES_MAX,
    "a step must fit into a log entry, and a page of steps into a reply"
);
const _: () = assert!(
    SECTION_BYTES_MAX + EVENT_STEPS_MAX * STEP_OUTLINE_BYTES_MAX + 4 * KIB
        <= EVENT_WITH_STEPS_BYTES_MAX,
    "the largest event must have capacity for all its steps"
);
const _: () = assert!(
    ENTRY_BYTES_MAX <= PROCESS_STEP_BYTES_MAX
        && 2 * PROCESS_STEP_BYTES_MAX as u64 <= LINK_UNCONFIRMED_BYTES_MAX,
    "the steps of many handlers must not end a link"
);

// Group members on several nodes: a removed member must have stopped starting events before.

/// How long a leader knows that no other leader can exist, after sending a heartbeat that a majority answered.
pub const LEADER_LEASE: Duration = Duration::from_millis(250);
/// How long a member may start events after sending a ping that the leader answered.
pub const MEMBER_LEASE: Duration = Duration::from_millis(700);
/// The time without pings after which a member is removed from its groups, and other members get its events.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of a member's pings, and of the leader's check for missing pings.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of the pings of a member that holds no events, as long as they get replies. Pings are most of the
/// work of a leader with many idle instances.
pub const IDLE_PING_INTERVAL: Duration = Duration::from_millis(200);
/// The time without events after which the member of a hosted instance becomes dormant, and lets its lease expire.
pub const DORMANT_AFTER: Duration = Duration::from_secs(2);
/// Interval of the pings of a dormant member. The pings of its host keep it in its groups.
pub const DORMANT_PING_INTERVAL: Duration = Duration::from_secs(10);
/// The delay of the leader's check for missing pings beyond which the leader itself was suspended. It then cannot tell
/// which members were silent.
pub const CHECK_DELAYED_AFTER: Duration = Duration::from_millis(300);
/// Events per group that a member may report when it resumes its session.
pub const RESUME_EVENTS_MAX: usize = 32_768;
/// Batches per group that a member may report when it resumes its session.
pub const RESUME_BATCHES_MAX: usize = RESUME_EVENTS_MAX;
/// Size of a whole resume. A member with more drops its outcomes, so their events are handled again.
pub const RESUME_BYTES_MAX: usize = 24 * MIB;
/// Size of one part of a resume message, unless the emitted events of one transaction need more.
pub const RESUME_PART_BYTES_MAX: usize = 256 * KIB;

const _: () = assert!(
    LEADER_LEASE.as_millis() + MEMBER_LEASE.as_millis() < MEMBER_TIMEOUT.as_millis(),
    "member leases granted by a former leader must expire before the next leader removes a member"
);
const _: () = assert!(
    3 * PING_INTERVAL.as_millis() <= MEMBER_LEASE.as_millis() - IDLE_PING_INTERVAL.as_millis(),
    "a member lease must outlast a few lost pings"
);
const _: () = assert!(
    PING_INTERVAL.as_millis() < CHECK_DELAYED_AFTER.as_millis()
        && CHECK_DELAYED_AFTER.as_millis() < MEMBER_TIMEOUT.as_millis(),
    "a punctual check must not count as delayed, and a delayed one must not remove members"
);
const _: () = assert!(
    2 * GROUP_IN_FLIGHT_EVENTS_MAX <= RESUME_EVENTS_MAX,
    "the events in flight, and as many outcomes whose confirmation was lost, must fit into a \
     resume message, or a correct member could not resume"
);

// Links between nodes. With relaxed timeouts, the durations are three times longer.

/// The longest time from the first packet of a connection until messages can be sent.
pub const LINK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a link that has sent nothing sends a ping.
pub const LINK_PING_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a link that has received nothing ends.
pub const LINK_SILENT_MAX: Duration = Duration::from_secs(1);
/// The bytes after which a ping is also sent. Its answer says how many have arrived.
pub const LINK_PING_BYTES: u64 = 4 * MIB as u64;
/// The most bytes that are sent and not confirmed; a link with more ends. Each kind of message has a smaller window of
/// its own; this is the limit of the memory that a stuck peer can cost.
pub const LINK_UNCONFIRMED_BYTES_MAX: u64 = 32 * MIB as u64;
/// First delay before a peer is dialled again; it doubles with each further attempt.
pub const LINK_REDIAL_DELAY_MIN: Duration = Duration::from_millis(50);
/// Longest delay before a peer is dialled again.
pub const LINK_REDIAL_DELAY_MAX: Duration = Duration::from_secs(1);
/// Connections that have not proved yet which node they come from.
pub const LINK_STRANGERS_MAX: usize = 64;

const _: () = assert!(
    3 * LINK_PING_INTERVAL.as_millis() < LINK_SILENT_MAX.as_millis(),
    "a few late pings must not end a link"
);
const _: () = assert!(
    (RESUME_BYTES_MAX + 2 * FRAME_BYTES_MAX) as u64 <= LINK_UNCONFIRMED_BYTES_MAX,
    "a resume is queued at once; if it ended its link, the member would reconnect for ever"
);
const _: () = assert!(
    LINK_PING_BYTES + 2 * FRAME_BYTES_MAX as u64 <= LINK_UNCONFIRMED_BYTES_MAX / 2,
    "a link without delays must not reach its limit between two pings"
);

// Service instances and their credentials.

/// Open instances of a cluster.
pub const INSTANCES_MAX: usize = 1_000;
/// Open instances of one credential, so that one crash loop cannot use up [`INSTANCES_MAX`].
pub const CREDENTIAL_INSTANCES_MAX: usize = 250;
/// Shortest token of the HTTP API.
pub const TOKEN_BYTES_MIN: usize = 16;
/// Credentials of a cluster.
pub const CREDENTIALS_MAX: usize = 1_000;
/// Groups and topic patterns in the permissions of one credential.
pub const PERMISSIONS_MAX: usize = 100;
/// The time after which an instance that the leader has not heard from is closed.
pub const INSTANCE_SILENT_MAX: Duration = Duration::from_secs(60);
/// How long a starting instance tries to reach a node that admits it.
pub const INSTANCE_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of the messages of one instance that wait for the PubSub actor of a node.
pub const INSTANCE_INBOUND_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;
/// The same for all instances of one credential.
pub const CREDENTIAL_INBOUND_BYTES_MAX: usize = 4 * INSTANCE_INBOUND_BYTES_MAX;
/// Bytes of the events and results in the unfinished resumes of all instances together.
pub const INSTANCE_RESUMES_BYTES_MAX: usize = 128 * MIB;

// Timeouts and restarts: every wait ends.

/// How long a call waits for an actor's reply.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits until there is a leader.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a stopping node waits for running handlers.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time that a stopping process may wait for running handlers.
pub const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long an instance without a leader stays ready. A failover takes less, also with relaxed timeouts.
pub const LEADERLESS_READY_MAX: Duration = Duration::from_secs(10);
/// How long a leader keeps [claimed](crate::claim) events and their keys for their client.
pub const CLAIM_KEPT_FOR: Duration = Duration::from_secs(60);
/// The claimed events of all groups. Each group has a [fair quota](crate::fair_quota) of them.
pub const ALL_CLAIMS_MAX: usize = 32_768;
/// That quota while no other group has claims.
pub const GROUP_CLAIMS_MAX: usize = ALL_CLAIMS_MAX / 2;
/// How long a node that has stopped its own handlers waits for the handlers of other nodes that are
/// shutting down too, at least.
pub const PEERS_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the first restart; it doubles with each further restart.
pub const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest time between two starts of a child that keeps crashing.
pub const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// How long beyond their timeouts handlers must block their threads before a service that can run nothing hangs.
pub const SERVICE_HANGS_AFTER: Duration = Duration::from_secs(60);
/// The events that a hanging process reports as the cause.
pub const HUNG_EVENTS_MAX: usize = 64;
/// Interval of the replica's Raft ticks.
pub const TICK: Duration = Duration::from_millis(50);
