//! Member session: the newest session of a member, and how far it has resumed.

use crate::session::{Resume, SessionId};

/// A session with the parts of its resume.
#[derive(Debug, Default)]
pub(super) struct MemberSession {
    /// Messages of older sessions are ignored.
    pub(super) session: SessionId,
    /// Parts that have arrived.
    pub(super) parts: Vec<Resume>,
    /// Number of parts, services and batches, to limit their size.
    pub(super) n_items: usize,
}
