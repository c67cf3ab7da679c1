//! All errors of the HTTP API: stable code, status, title and advice.
//!
//! Scripts rely on the codes: rows are added, and existing codes never change their meaning. A
//! running node explains each code under `/v1/problems/{code}`.

use tidings_types::retry::RetryClass;

/// One kind of error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode {
    /// The stable code, such as `T0201`.
    pub code: &'static str,
    pub status: u16,
    /// The problem's title.
    pub title: &'static str,
    /// Whether and how a client should retry.
    pub retry: RetryClass,
    /// Advice for the caller.
    pub help: &'static str,
}

/// Finds a code's row.
pub fn find(code: &str) -> Option<&'static ErrorCode> {
    ALL.iter().find(|row| row.code == code)
}

macro_rules! codes {
    ($($name:ident = $code:literal $status:literal $retry:ident $title:literal $help:literal;)*) => {
        $(
            #[doc = concat!("`", $code, "`: ", $title, ".")]
            pub const $name: &ErrorCode = &ErrorCode {
                code: $code,
                status: $status,
                title: $title,
                retry: RetryClass::$retry,
                help: $help,
            };
        )*

        /// All rows.
        pub const ALL: &[ErrorCode] = &[$(*$name),*];
    };
}

codes! {
    // T012: publishing. These codes are defined by the runtime.
    BAD_EVENT = "T0120" 422 Never "invalid event"
        "fix the field named in the detail; nothing was stored";
    BATCH_TOO_LARGE = "T0121" 413 Never "batch is too large"
        "send smaller requests; nothing was stored";
    UNKNOWN_TOPIC = "T0122" 404 AfterRefresh "topic does not exist"
        "create it with `tidings topic create NAME` or POST /v1/topics; nothing was stored";
    BUSY = "T0123" 429 SameRequest "node is busy"
        "retry the same request after the retry-after delay; nothing was stored";
    STORAGE_FULL = "T0124" 503 SameRequest "disk full or too many open files"
        "run `tidings status` to see what the node has run out of, fix that, then retry the same request; nothing \
         was stored";
    UNAVAILABLE = "T0125" 503 SameRequest "publishing temporarily unavailable"
        "retry the same request; nothing was stored";
    STOPPING = "T0126" 503 SameRequest "node is stopping"
        "retry the same request; nothing was stored";
    OUTCOME_UNKNOWN = "T0127" 504 Unknown "publish outcome unknown"
        "send the same events again: events with your own IDs are deduplicated";
    PUBLISH_REFUSED = "T0128" 503 SameRequest "publish refused"
        "check the status: after 504 the events may be stored, otherwise they are not";
    SCHEMA_MISMATCH = "T0129" 422 Never "event does not match its schema"
        "fix the fields listed in the errors; `tidings schema ls` lists the schemas; nothing was stored";
    DISK_QUOTA_USED_UP = "T0135" 503 SameRequest "topic has used up its disk quota"
        "run `tidings status` to see how to free space, then retry the same request; nothing was stored";
    IDS_FORGOTTEN = "T0139" 504 Unknown "retry is too late to deduplicate"
        "this retry stored nothing, but an earlier attempt may have; look for the events with `tidings event show \
         ID` before you publish them again";

    // T014: ids and positions.
    AMBIGUOUS_ID = "T0145" 409 Never "selection is ambiguous"
        "name what tells them apart, which is the `topic`, `source` or `owner`; a command takes it as a flag, such as \
         --topic; nothing was done";
    OTHER_HISTORY = "T0146" 409 Never "position is from another history"
        "a restore, a recovery or a topic removal may have rolled back events that you have seen; read again from \
         `start`, or omit the position; nothing was done";
    ID_IN_USE = "T0147" 409 Never "id is in use by a different event"
        "give each event its own ID, and reuse an ID only to retry the same event; nothing was stored";

    // T015: the quotas of credentials.
    QUOTA_EXCEEDED = "T0150" 429 SameRequest "credential exceeds its quota"
        "slow down, and retry the same request after the retry-after delay; nothing was done";
    QUOTA_FULL = "T0151" 409 Never "credential has used up its quota"
        "an operator can remove the topics, services or schemas that it no longer needs";

    // T02: the request itself.
    NOT_JSON = "T0201" 400 Never "body is not JSON"
        "fix the JSON at the position given in the detail; nothing was stored";
    NOT_UTF8 = "T0202" 400 Never "body is not UTF-8"
        "encode the body as UTF-8; nothing was stored";
    WRONG_SHAPE = "T0203" 422 Never "JSON does not match the expected fields"
        "compare the body with the fields listed in the detail; an unknown field may need a newer node; nothing was \
         done";
    CONTENT_TYPE = "T0204" 415 Never "unsupported content type"
        "use the content-type given in the detail; nothing was done";
    BODY_TOO_LARGE = "T0205" 413 Never "body is too large"
        "send smaller requests; nothing was done";
    BODY_SLOW = "T0206" 408 SameRequest "timed out reading the request body"
        "send the request again; nothing was done";
    BODY_LOST = "T0207" 400 SameRequest "incomplete request body"
        "send the request again; nothing was done";
    BAD_QUERY = "T0208" 400 Never "invalid query parameter"
        "fix the parameter named in the detail; an unknown parameter may need a newer node";
    BAD_PATH = "T0209" 400 Never "invalid path parameter"
        "fix the path segment named in the detail";
    NO_ROUTE = "T0210" 404 Never "route not found"
        "docs/reference/http.md lists all routes; a new route needs a newer node";
    METHOD = "T0211" 405 Never "method not allowed"
        "use a method listed in the allow header";
    NO_TOKEN = "T0212" 401 Never "missing or invalid token"
        "pass the node token or a credential's secret with --token-file, in TIDINGS_CLIENT__TOKEN, or as the header \
         `authorization: Bearer TOKEN`";
    FOREIGN_HOST = "T0213" 421 Never "host name not allowed"
        "use localhost or an IP address: without a token the node accepts no other name, so \
         that web pages cannot reach it";
    TOO_MANY_REQUESTS = "T0214" 429 SameRequest "too many concurrent requests"
        "retry the same request after the retry-after delay; nothing was done";
    SERVICE_SLOW = "T0215" 504 Unknown "service timed out"
        "check whether the request took effect before you retry";
    SERVICE_ERROR = "T0216" 500 Unknown "service returned an error"
        "the status and the detail come from the service";
    DEFECT = "T0217" 500 Unknown "internal error"
        "see the node's log; the request may or may not have been carried out";
    FORBIDDEN = "T0218" 403 Never "credential does not allow this"
        "nothing was done; `tidings credential whoami` shows your role and permissions, and an administrator \
         changes them with `tidings credential role` and `tidings credential allow`";
    NO_UPGRADE = "T0219" 426 Never "request is not a WebSocket upgrade"
        "open a WebSocket with the tidings.v1 subprotocol; a proxy must forward the upgrade and connection headers, \
         as docs/operations/proxy.md shows";
    FOREIGN_ORIGIN = "T0220" 403 Never "origin not allowed"
        "omit the origin header: cross-site web pages cannot open the socket";
    NOT_FOR_SOCKET = "T0221" 400 Never "request cannot be sent on the socket"
        "fix the part of the frame head named in the detail, or send the request over plain HTTP; nothing was done";

    // T03: queries and commands to the node.
    NOT_FOUND = "T0301" 404 AfterRefresh "not found"
        "check the name, ID, key or offset";
    GONE = "T0302" 410 AfterRefresh "events are no longer retained"
        "read from the first retained offset, given in the detail";
    STOPPED = "T0303" 503 AfterRefresh "node is stopping"
        "send the request to another node, or retry after the restart";
    NO_ANSWER = "T0304" 504 Unknown "node timed out"
        "queries are safe to retry; a command may or may not have been carried out";
    NOT_PROPOSED = "T0305" 503 SameRequest "command temporarily unavailable"
        "retry the same request; nothing was done";
    COMMAND_UNKNOWN = "T0306" 504 Unknown "command outcome unknown"
        "check the current state before you retry";
    COMMAND_REFUSED = "T0307" 409 Never "command refused"
        "nothing was done";
    LOG_UNREADABLE = "T0308" 500 SameRequest "log cannot be read"
        "try another node; `tidings status` shows whether this node is corrupted and how to repair it";
    NOT_READY = "T0309" 503 SameRequest "node is not ready"
        "wait and retry; the detail says what is missing";
    TOO_EARLY = "T0310" 409 SameRequest "not possible yet"
        "retry the same request once the condition in the detail has cleared; nothing was done";
    INCOMPLETE = "T0311" 504 Unknown "search is incomplete"
        "the event may exist: look it up by position with `tidings event show TOPIC@OFFSET`, or search one topic \
         with GET /v1/topics/TOPIC/events?text=ID";
    LEASE_ENDED = "T0312" 410 Never "lease has ended"
        "stop the handler, because its token is stale; an event without an outcome is delivered again";
    BAD_STATE = "T0313" 422 Never "invalid state"
        "fix the state as described in the detail; nothing was changed";
    BAD_SCHEMA = "T0314" 422 Never "invalid schema"
        "fix the schema as described in the detail; nothing was changed";
    UNHANDLED_EVENTS = "T0315" 409 SameRequest "keys have unhandled events"
        "let the services handle them, or erase them too with --discard-unhandled or `discard_unhandled`; \
         nothing was erased";
    ERASURE_INTERRUPTED = "T0316" 504 Unknown "erasure was interrupted"
        "some of the data may remain; run the erasure again, which is safe";
    STALE_REVISION = "T0317" 409 Never "entries have changed"
        "report the outcome `unavailable`; the event is redelivered with the new revision, and uses no attempt";
    ASK_GONE = "T0318" 404 AfterRefresh "ask is gone"
        "take the ID from an answers event, and read the answers before you ack it; `tidings state get` lists a \
         key's asks";
    OUT_OF_DESCRIPTORS = "T0320" 503 SameRequest "too many open files"
        "retry the same request, or send it to another node; run `tidings status` for details";
    BAD_TICKET = "T0321" 422 Never "invalid ticket"
        "pass the leased event's `ticket` unchanged; nothing was done";
    BAD_ASK = "T0322" 422 Never "invalid ask"
        "fix the ask as described in the detail; nothing was done";
    RENAMED_FIELD = "T0326" 422 Never "schema renames an optional field"
        "docs/reference/events.md shows how to rename a field; nothing was changed";
    NOT_CANCELLABLE = "T0329" 403 Never "handler is not cancellable"
        "set the handler's `cancellable` option, or ask one of the service's operators; nothing was changed";
    NOT_LIVE = "T0330" 503 SameRequest "process cannot recover"
        "restart the process; the detail gives the cause, and no events are lost";
    DISK_SLOW = "T0331" 503 SameRequest "this node's disk is slow"
        "send the request to another node; nothing was done";
    NOT_SETTLED = "T0340" 409 Never "test events did not settle"
        "check the handler named in the detail, or advance in smaller steps; the clock stays where it is";
    NO_CAPACITY_FOR_STEPS = "T0351" 507 Never "no capacity for steps"
        "stop the handler, and report the outcome `unavailable`; the event is redelivered, and uses no attempt";
    STEPS_TOO_LARGE = "T0352" 413 Never "steps are too large"
        "report the outcome `unstorable`; keep large results elsewhere, and record where they are";
    CELL_UNAVAILABLE = "T0360" 503 SameRequest "another cell does not answer"
        "retry the same request; `tidings cell ls` shows the cells";
    CELL_OUTCOME_UNKNOWN = "T0361" 504 Unknown "outcome in another cell unknown"
        "the change may have been made; `tidings cell ls` shows the cells, and `tidings credential audit` their changes";
    CELLS_NOT_ERASED = "T0362" 409 SameRequest "erasure did not reach all cells"
        "the other cells have erased the keys; repeat the erasure when `tidings cell ls` shows all cells running";
    CELLS_NOT_CHANGED = "T0363" 409 SameRequest "change did not reach all cells"
        "the other cells have made the change; repeat it when `tidings cell ls` shows all cells running";
    CELLS_NOT_MOVED = "T0364" 409 Never "seek did not reach all cells"
        "the other cells have moved the service, and a retry would move it again; check the service in each named \
         cell, and repeat the seek only there, with --this-cell";
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A code names one row: two rows of one code would explain each other's errors.
    #[test]
    fn codes_are_unique_and_well_formed() {
        for (at, row) in ALL.iter().enumerate() {
            assert_eq!(row.code.len(), 5, "{}", row.code);
            assert!(row.code.starts_with('T'));
            assert!(row.code[1..].bytes().all(|byte| byte.is_ascii_digit()));
            assert!(ALL[..at].iter().all(|other| other.code != row.code), "{}", row.code);
            assert_eq!(find(row.code), Some(row));
        }
        assert_eq!(find("T9999"), None);
    }

    /// The HTTP reference lists every code with its title.
    #[test]
    fn codes_are_documented() {
        let reference = include_str!("../../../../docs/reference/http.md");
        for row in ALL {
            let is_row = |line: &&str| line.starts_with(&format!("| {} |", row.code));
            let line = reference.lines().find(is_row).unwrap_or_default();
            assert!(line.ends_with(&format!("| {} |", row.title)), "{}: {line:?}", row.code);
        }
    }

    /// Errors after which something may have been done are 504 or 500, and no other error has these
    /// statuses.
    #[test]
    fn statuses_keep_the_promise() {
        for row in ALL {
            let is_open = matches!(row.status, 500 | 504) && row.code != LOG_UNREADABLE.code;
            assert_eq!(row.retry == RetryClass::Unknown, is_open, "{}", row.code);
        }
    }
}
