//! The problem of a cluster that gets more ids than it can remember for the whole duplicate window.

use std::time::Duration;

use tidings_api::ProblemInfo;
use tidings_types::limits::{DUPLICATE_WINDOW, DUPLICATE_WINDOW_IDS_MAX};

use crate::problems::text::problem;

/// `window` is how far back duplicates are still recognized.
pub(crate) fn shortened_window(window: Duration) -> ProblemInfo {
    let (window_s, whole_s) = (window.as_secs(), DUPLICATE_WINDOW.as_secs());
    ProblemInfo {
        detail: format!(
            "The cluster remembers the newest {DUPLICATE_WINDOW_IDS_MAX} ids from publishers and bridges, \
             which cover {window_s} s instead of {whole_s} s. An event that is published again after that \
             time is stored twice. Generated ids do not count."
        ),
        command: "tidings topic ls".to_owned(),
        ..problem(1, "duplicate_window", "Duplicates are recognized for a shorter time")
    }
}
