//! The progress that a running handler reports.

use serde::{Deserialize, Serialize};
use serde_json::Number;

/// The size at which a progress message is truncated.
pub const PROGRESS_MESSAGE_BYTES_MAX: usize = 256;

/// A running handler's progress, in units of its choice. It is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProgressInfo {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub done: Option<Number>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub total: Option<Number>,
    /// A human-readable message, truncated to 256 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
