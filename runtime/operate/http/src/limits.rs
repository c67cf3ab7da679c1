//! The limits of connections, and of requests to users' routes.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Largest head of a request: request line and headers.
pub const HEAD_BYTES_MAX: usize = 16 * KIB;
/// Read buffer of one connection, which keeps its size while the connection is idle.
pub const READ_AHEAD_BYTES_MAX: usize = 32 * KIB;
/// Time for a new client to send the head of its first request.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time from a response to the complete head of the next request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to send a request's body.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may read nothing of a response.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the server keeps reading after an error response, so that the client sees it and no
/// reset.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Most bytes that are discarded meanwhile.
pub const LINGER_BYTES_MAX: usize = 8 * MIB;

/// Time until a user's route must start its response.
pub const USER_TIMEOUT: Duration = Duration::from_secs(30);
/// Most concurrent requests to users' routes.
pub const USER_REQUESTS_MAX: usize = 1_024;
/// Largest error text of a user's route that becomes the detail of a problem.
pub const USER_ERROR_BYTES_MAX: usize = 16 * KIB;
/// Largest response of a user's route that is buffered before it is sent.
pub const USER_ANSWER_BYTES_MAX: usize = MIB;

/// Most connections, if the process may open enough files.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Open files for each connection: at most 1/2 of the process's open files are connections.
pub const FILES_PER_CONNECTION: usize = 2;
/// The divisor of the quota of one address: an address other than loopback may hold 1/4 of all permits for connections
/// without a credential.
pub const ADDRESS_QUOTA: usize = 4;
/// The divisor of the quota of guests, which are new clients and probes: 1/4 of all connections are kept for them.
pub const GUEST_QUOTA: usize = 4;
/// Most connections that are kept for guests.
pub const GUESTS_KEPT_MAX: usize = 64;
/// Time for a new client to send its request, if other clients wait for its connection.
pub const GUEST_GRACE: Duration = Duration::from_millis(50);
/// How long a connection may be idle, if other clients need its permit.
pub const IDLE_GRACE: Duration = Duration::from_secs(1);
/// How long a connection may be idle after its credential was revoked.
pub const REVOKED_GRACE: Duration = Duration::from_millis(500);
/// How often the server looks for capacity while it has no capacity for another connection.
pub const CAPACITY_WAIT: Duration = Duration::from_millis(20);
/// Length of the kernel's accept queue.
pub const BACKLOG: u32 = 1_024;
/// First pause after the system refused to accept a connection; it doubles each time.
pub const ACCEPT_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest such pause.
pub const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);

const _: () = assert!(
    HEAD_BYTES_MAX < READ_AHEAD_BYTES_MAX,
    "a head that is allowed must fit into the read-ahead buffer"
);
