//! The type whose methods the other files of this folder implement.

use tidings_node::handle::NodeHandle;
use tidings_node::storage::reader::EventReader;

use crate::admin::Admin;

/// Follows an event's causes and consequences.
#[derive(Clone, Copy)]
pub struct Chains<'a> {
    pub(super) admin: &'a Admin,
    pub(super) node: &'a NodeHandle,
    pub(super) reader: &'a EventReader,
}

impl Admin {
    pub const fn chains(&self) -> Chains<'_> {
        Chains { admin: self, node: &self.node, reader: &self.reader }
    }
}
