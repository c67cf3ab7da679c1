//! The names of the attributes that have a meaning for tidings.

use tidings_types::layout::headers::CAUSE;
pub use tidings_types::layout::headers::SOURCE;

pub const VERSION: &str = "specversion";
pub const ID: &str = "id";
pub const TYPE: &str = "type";
pub const TIME: &str = "time";
/// The key of the event, by the extension "Partitioning".
pub const KEY: &str = "partitionkey";
pub const CONTENT_TYPE: &str = "datacontenttype";
/// W3C Trace Context. Tracing libraries look for plain headers of these names, and readers of
/// CloudEvents for attributes.
pub const TRACE_CONTEXT: [&str; 2] = ["traceparent", "tracestate"];
/// The topic of the event, in the request of a webhook. No header can become this attribute.
pub const TOPIC: &str = "tidingstopic";
/// The headers for which a message has no other place, as a JSON list of pairs.
pub(crate) const PACKED_HEADERS: &str = "tidingsheaders";

/// The value of [`VERSION`].
pub(crate) const VERSION_1: &str = "1.0";
/// The members of an envelope that hold the payload.
pub(crate) const DATA: &str = "data";
pub(crate) const DATA_BASE64: &str = "data_base64";

/// Whether CloudEvents allows an attribute of this name.
pub(crate) fn is_valid(name: &str) -> bool {
    !name.is_empty()
        && name != DATA
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// Whether no header of an event can become the attribute of this name.
pub(crate) fn is_reserved(name: &str) -> bool {
    [VERSION, ID, TYPE, TIME, KEY, DATA, DATA_BASE64, TOPIC, PACKED_HEADERS].contains(&name)
}

/// Whether a header of this name is an attribute by default: the specification defines it, or
/// tidings sets it.
pub(crate) fn is_known(name: &str) -> bool {
    const OF_DEAD_LETTERS: [&str; 4] =
        ["deadletterposition", "deadletterattempts", "deadletterreason", "deadlettererror"];
    [SOURCE, CONTENT_TYPE, "subject", "dataschema", CAUSE, "correlationid"].contains(&name)
        || TRACE_CONTEXT.contains(&name)
        || OF_DEAD_LETTERS.contains(&name)
}
