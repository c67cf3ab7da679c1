//! The type whose methods the other files of this folder implement.

use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::Reports;
use tidings_node::storage::reader::EventReader;

use crate::admin::Admin;
use crate::recorder::Recorder;

/// Lists a group's running, waiting, failed and finished events.
#[derive(Clone, Copy)]
pub struct Work<'a> {
    pub(super) admin: &'a Admin,
    pub(super) node: &'a NodeHandle,
    pub(super) reader: &'a EventReader,
    pub(super) reports: &'a Reports,
    pub(super) recorder: &'a Recorder,
}

impl Admin {
    pub fn work(&self) -> Work<'_> {
        Work {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            recorder: &self.recorder,
        }
    }
}
