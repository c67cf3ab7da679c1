//! The bounded table of the erasures whose bytes some node may still have.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::Refused;
use tidings_types::erasure::{ALL_ERASURES_BYTES_MAX, Erasure, ErasureScope};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Erasures {
    /// Oldest first.
    pub(crate) pending: Arc<Vec<Arc<Erasure>>>,
}

impl Erasures {
    pub(crate) fn check_room(&self, scope: &ErasureScope) -> Result<(), Refused> {
        let n_bytes: usize = self.pending.iter().map(|it| it.scope.n_bytes()).sum();
        let has_room = n_bytes + scope.n_bytes() <= ALL_ERASURES_BYTES_MAX;
        has_room.then_some(()).ok_or(Refused::TooManyErasures)
    }

    /// Adds an erasure, after [`Self::check_room`].
    pub(crate) fn add(&mut self, erasure: Arc<Erasure>) {
        Arc::make_mut(&mut self.pending).push(erasure);
    }
}
