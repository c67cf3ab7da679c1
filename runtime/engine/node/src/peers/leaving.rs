//! The processes that are shutting down, and that need this node for a majority until they are drained.

use std::collections::BTreeSet;

use ractor::RpcReplyPort;
use tidings_actors::messages::address::send_reply;
use tidings_types::id::NodeId;

/// The linked nodes and instances that still drain, and the callers that wait for them.
#[derive(Default)]
pub(crate) struct LeavingProcesses {
    draining: BTreeSet<NodeId>,
    callers: Vec<RpcReplyPort<()>>,
}

impl LeavingProcesses {
    /// Notes whether a process that is shutting down still needs a majority.
    pub(crate) fn set_drained(&mut self, process: NodeId, is_drained: bool) {
        if is_drained {
            self.forget(process);
        } else {
            self.draining.insert(process);
        }
    }

    /// Stops waiting for a process, as at the end of its link.
    pub(crate) fn forget(&mut self, process: NodeId) {
        self.draining.remove(&process);
        self.reply_if_drained();
    }

    /// Replies once no process drains any more.
    pub(crate) fn wait(&mut self, port: RpcReplyPort<()>) {
        self.callers.push(port);
        self.reply_if_drained();
    }

    fn reply_if_drained(&mut self) {
        if self.draining.is_empty() {
            self.callers.drain(..).for_each(|port| send_reply(port, ()));
        }
    }
}
