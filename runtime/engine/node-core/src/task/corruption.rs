//! Reports a row that cannot be parsed as store corruption.

use tidings_store::StoreError;
use tidings_types::layout::Malformed;

pub(super) fn corrupted(error: Malformed) -> StoreError {
    StoreError::Corrupted { why: error.to_string() }
}
