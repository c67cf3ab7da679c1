//! The body of all error responses, and the explanation of their codes.

use std::fmt;

use serde::{Deserialize, Serialize};
use tidings_types::retry::RetryClass;

use crate::open_enum::open_enum;
use crate::schemas::FieldError;

/// An error, as in RFC 9457.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct Problem {
    /// The path that explains the code.
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    pub status: u16,
    pub detail: String,
    /// A stable code, such as `T0122`. Empty if the response does not come from a node.
    pub code: String,
    pub retry: RetryAdvice,
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub help: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The request line that caused the error, starting at 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u64>,
    /// The offset to read from, if the requested events were deleted or rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<u64>,
    /// The invalid fields of an event that does not match its schema, or the invalid part of a rejected schema.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldError>,
}

open_enum! {
    /// Whether and how a client may retry a request.
    pub enum RetryAdvice {
        /// The same request would fail again.
        Never = "never",
        /// Nothing was changed, and the same request may succeed later.
        Same = "same",
        /// Nothing was changed; check the current state first.
        AfterRefresh = "after_refresh",
        /// The change may have been applied.
        Unknown = "unknown",
    }
}

impl From<RetryClass> for RetryAdvice {
    fn from(class: RetryClass) -> Self {
        match class {
            RetryClass::Never => Self::Never,
            RetryClass::SameRequest => Self::Same,
            RetryClass::AfterRefresh => Self::AfterRefresh,
            RetryClass::Unknown => Self::Unknown,
        }
    }
}

/// The meaning of an error code.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErrorCodeInfo {
    pub code: String,
    pub status: u16,
    pub title: String,
    pub retry: RetryAdvice,
    pub help: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        let said = [&self.detail, &self.title].into_iter().find(|text| !text.is_empty());
        match said {
            Some(said) => f.write_str(said),
            None => write!(f, "status {}", self.status),
        }
    }
}
