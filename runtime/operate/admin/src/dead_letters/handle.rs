//! The type whose methods the other files of this folder implement.

use tidings_node::handle::NodeHandle;
use tidings_node::storage::reader::EventReader;

use crate::admin::Admin;

/// Lists, edits, redrives and discards dead letters.
#[derive(Clone, Copy)]
pub struct DeadLetters<'a> {
    pub(super) admin: &'a Admin,
    pub(super) node: &'a NodeHandle,
    pub(super) reader: &'a EventReader,
}

impl Admin {
    pub const fn dead_letters(&self) -> DeadLetters<'_> {
        DeadLetters { admin: self, node: &self.node, reader: &self.reader }
    }
}
