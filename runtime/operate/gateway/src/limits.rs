//! The limits of the HTTP API, checked against the limits of the runtime.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_http::limits::{CONNECTIONS_MAX, HEAD_BYTES_MAX, WRITE_TIMEOUT};
use tidings_types::limits::{EVENT_BYTES_MAX, FRAME_BYTES_MAX, NODE_ADMITTED_BYTES_MAX};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Largest body of a publish as sent. The encoded size has a tighter limit; the rest is for JSON
/// syntax, and for an event that was read with both `data` and `data_base64`.
pub const BODY_BYTES_MAX: usize = 3 * MIB;
/// Largest body of a report. It has capacity for the most bytes that one handler may emit, in base64.
pub const REPORT_BYTES_MAX: usize = 3 * MIB / 2;
/// Largest body of a lease request. It fits the tokens of all of a client's open events.
pub const LEASE_REQUEST_BYTES_MAX: usize = REPORT_BYTES_MAX;
/// Largest body of a read of entries. It has capacity for a page of the longest names.
pub const ENTRIES_REQUEST_BYTES_MAX: usize = 2 * MIB;
/// Largest body of any other request to `/v1`.
pub const COMMAND_BYTES_MAX: usize = MIB;
/// Largest response that the leader sends to a client of another node.
pub const FORWARDED_BYTES_MAX: usize = 16 * MIB;
/// The fraction of a node's memory budget that each of these may take: the bodies of requests, the work on them, and
/// unread responses.
pub const CLIENT_MEMORY_FRACTION: usize = 8;
/// The largest response, or work on a request, that is not counted. The limit of connections bounds their sum.
pub const UNCOUNTED_BYTES_MAX: usize = 32 * KIB;
/// How long a request waits for memory before the response is 429. After 3 s, the libraries suspect the node.
pub const MEMORY_WAIT: Duration = Duration::from_secs(2);
/// The memory for one event of a batch while it is parsed, checked and answered, apart from its bytes.
pub const PARSED_EVENT_BYTES: usize = 512;
/// Bytes that the bodies of all requests may take together, whatever the budget.
pub const BODIES_BYTES_MAX: usize = 64 * MIB;
/// Largest body that is parsed at once. A larger body is parsed in a turn of its caller, apart from the threads of
/// links and probes.
pub const BRIEF_PARSE_BYTES_MAX: usize = 32 * KIB;
/// How long a request may take turns to be parsed, and again to be checked against its schemas.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest encoded size of one publish: one section of records.
pub const REQUEST_ENCODED_BYTES_MAX: usize = EVENT_BYTES_MAX;
/// Longest trace header that is used. A longer `traceparent` or `tracestate` of a request is ignored, as W3C Trace
/// Context allows.
pub const TRACE_HEADER_BYTES_MAX: usize = 512;

const _: () = assert!(
    REQUEST_ENCODED_BYTES_MAX < BODY_BYTES_MAX,
    "the largest event must fit into a body, or HTTP would have a tighter limit than the log"
);
const _: () = assert!(
    REPORT_BYTES_MAX + HEAD_BYTES_MAX < FRAME_BYTES_MAX,
    "a report must fit into a message to the node of its lease"
);
const _: () = assert!(
    BODY_BYTES_MAX <= BODIES_BYTES_MAX && BODIES_BYTES_MAX <= NODE_ADMITTED_BYTES_MAX,
    "a body that is allowed must find capacity, and bodies take no more than the events behind them"
);

/// How long a request may wait for its reply.
pub const REPLY_WAIT_MS_MAX: u64 = 30_000;
/// The default of that wait.
pub const REPLY_WAIT_MS_DEFAULT: u64 = 5_000;
/// Requests of credentials that wait for a reply. They leave connections for the leases that produce the replies.
pub const WAITING_REQUESTS_MAX: usize = CONNECTIONS_MAX / 4 * 3;

/// How long a stream waits for the memory of a large update. By then, the clients that read nothing are disconnected.
pub const WATCH_MEMORY_WAIT: Duration = WRITE_TIMEOUT;

/// Events on one page by default.
pub const PAGE_EVENTS_DEFAULT: usize = 100;
/// Most events on one page.
pub const PAGE_EVENTS_MAX: usize = 10_000;
/// A page ends when it reaches this size.
pub const PAGE_BYTES_MAX: usize = 4 * MIB;
/// Events of the first read for a page, before their size is known.
pub const READ_EVENTS_FIRST: usize = 16;
/// Target size of each further read.
pub const READ_BYTES_AIM: usize = MIB;
/// Most dead letters in one list.
pub const DEAD_LETTERS_MAX: usize = 1_000;
/// Keys, timers or entries on one page by default.
pub const PAGE_KEYS_DEFAULT: usize = 100;
/// Most keys or timers on one page.
pub const PAGE_KEYS_MAX: usize = 1_000;

/// Events that a client may ask for in one lease.
pub const LEASE_EVENTS: RangeInclusive<u64> = 0..=256;
/// Events in one call of a batch handler. A batch must fit into one lease.
pub const BATCH_EVENTS: RangeInclusive<u64> = 1..=*LEASE_EVENTS.end();
/// The pages of answers in a lease end with the page that takes them beyond this size. The client reads the others.
pub const LEASE_ANSWERS_BYTES_MAX: usize = MIB;
/// The same for the open workflow runs in a lease.
pub const LEASE_RUNS_BYTES_MAX: usize = MIB / 2;
/// The activations in a lease end with the one that takes them beyond this size. Further workflow events are released.
pub const LEASE_ACTIVATIONS_BYTES_MAX: usize = 2 * MIB;
/// The size at which an activation's first page of records, or of signals, ends.
pub const ACTIVATION_FIRST_PAGE_BYTES: usize = 128 * KIB;
/// The same for its further pages.
pub const ACTIVATION_PAGE_BYTES: usize = MIB;
/// The workflow events that a lease routes at the same time.
pub const LEASE_ROUTED_AT_ONCE: usize = 32;
/// How long a lease waits to open an activation's steps. After that, the client opens them itself.
pub const LEASE_OPENING_TIMEOUT: Duration = Duration::from_millis(100);
/// The largest entry of an open run that a node keeps from an event's lease until its report.
pub const KEPT_RUN_BYTES_MAX: usize = 8 * KIB;
/// How long a report waits for the commit of an ack with an unrecorded step, before it suspects its own node.
pub const LAST_STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a lease goes on to route further workflow events. The others are released.
pub const LEASE_ROUTING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request for a lease waits at another node. That node cannot see whether the client is still connected.
pub const FORWARDED_WAIT_MS: u64 = 2_000;
/// The bytes of its credential's requests that a waiting request uses for each worker that it needs.
pub const WORKER_BYTES: usize = 512;
/// A token's size in a JSON list: 80 characters, two quotes and a comma.
pub const LISTED_TOKEN_BYTES: usize = 83;
/// The longest wait of a batch, as for Rust services.
pub const BATCH_WAIT_MS: RangeInclusive<u64> = 0..=3_600_000;
/// The back-offs in a plan: at most a year.
pub const BACK_OFF_MS: RangeInclusive<u64> = 0..=365 * 86_400_000;
/// How long a request for a lease may wait for an event.
pub const LEASE_WAIT_MS: RangeInclusive<u64> = 0..=30_000;
/// The default of that wait.
pub const LEASE_WAIT_MS_DEFAULT: u64 = 20_000;
/// How long a lease may last without a report.
pub const LEASE_MS: RangeInclusive<u64> = 1_000..=3_600_000;
/// The default of that time.
pub const LEASE_MS_DEFAULT: u64 = 30_000;
/// How long a handler may keep its client from sending heartbeats.
pub const MAX_SILENCE_MS: RangeInclusive<u64> = 0..=86_400_000;
/// The delay that a consumer can ask for before a retry: a day.
pub const RETRY_DELAY_MS: RangeInclusive<u64> = 0..=86_400_000;
/// The emitted events of one report. They inherit headers, so they can be much larger than the request.
pub const REPORT_EMITTED_BYTES_MAX: usize = 4 << 20;
/// How often a request that waits for a lease is checked for an expired credential, and for new topics of its group. A
/// change of its credential is noticed at once, and no events are granted without a check.
pub const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Largest message of a socket: a head and a body.
pub const SOCKET_MESSAGE_BYTES_MAX: usize = HEAD_BYTES_MAX + BODY_BYTES_MAX;
/// Most headers in the head of a message, as in the head of an HTTP request.
pub const SOCKET_HEADERS_MAX: usize = 100;
/// Most open requests of one socket.
pub const SOCKET_REQUESTS_MAX: usize = 1_024;
/// Most reads that one socket carries out at a time, because each may build a page. Further reads wait.
pub const SOCKET_READS_MAX: usize = 8;
/// The bytes that a socket may buffer in each direction before they count as bodies.
pub const SOCKET_BUFFER_BYTES: usize = 32 * KIB;
/// The open requests that a socket may have before further ones count as bodies.
pub const SOCKET_UNCOUNTED_REQUESTS: usize = 8;
/// The bytes for which such a further request counts, besides its message.
pub const SOCKET_REQUEST_BYTES: usize = 8 * KIB;
/// Longest time for which a socket holds back the response to a lazy request.
pub const SOCKET_LAZY_WAIT: Duration = Duration::from_millis(100);
/// The silence of a client after which its socket gets a ping.
pub const SOCKET_PING_INTERVAL: Duration = Duration::from_secs(30);

/// How long a publish waits for admission before the response is "busy".
pub const ADMISSION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `/metrics` waits for the node's gauges; after that it shows their last values.
pub const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);
/// Most clients that watch the system live.
pub const LIVE_VIEWERS_MAX: usize = 64;
