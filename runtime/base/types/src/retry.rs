//! Classifies errors by whether a caller may retry.

/// Whether and how a caller may retry after an error, independent of the error's reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// The same request will always fail.
    Never,
    /// Nothing was changed; the same request may succeed later.
    SameRequest,
    /// Nothing was changed; read the current state, then send a new request.
    AfterRefresh,
    /// The request may have been applied. Repeating it is safe where duplicates are detected.
    Unknown,
}

impl RetryClass {
    /// The name in HTTP error bodies.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::SameRequest => "same",
            Self::AfterRefresh => "after_refresh",
            Self::Unknown => "unknown",
        }
    }
}
