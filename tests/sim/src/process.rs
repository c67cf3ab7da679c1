//! The process on a simulated machine, which is a node or an instance.

use std::time::Duration;

use tidings_core::{Leader, Process};
use tidings_node_core::{NodeInput, NodeOutput, NodeProcess};
use tidings_types::seam::TurnTime;

/// A node or an instance. The simulation drives both with the inputs and outputs of a node.
pub(crate) enum AnyProcess<R> {
    Node(Box<NodeProcess<R>>),
    Instance(Box<Process<R>>),
}

impl<R> AnyProcess<R> {
    pub(crate) fn as_node(&self) -> Option<&NodeProcess<R>> {
        match self {
            Self::Node(node) => Some(node),
            Self::Instance(_) => None,
        }
    }

    /// Handles one input, and returns its outputs.
    pub(crate) fn turn(&mut self, now: TurnTime, input: NodeInput<R>) -> Vec<NodeOutput<R>> {
        match (self, input) {
            (Self::Node(node), input) => {
                let mut out = Vec::new();
                node.turn(now, input, &mut out);
                out
            }
            (Self::Instance(instance), NodeInput::Process(input)) => {
                let mut out = Vec::new();
                instance.turn(now, input, &mut out);
                out.into_iter().map(NodeOutput::Process).collect()
            }
            (Self::Instance(_), _) => unreachable!("an instance gets no input of a server"),
        }
    }

    /// Does the next piece of delivery work, and returns its outputs. `None` if there is no work.
    pub(crate) fn deliver(&mut self, now: TurnTime) -> Option<Vec<NodeOutput<R>>> {
        match self {
            Self::Node(node) => {
                let mut out = Vec::new();
                node.deliver(now, &mut out).then_some(out)
            }
            Self::Instance(instance) => {
                let mut out = Vec::new();
                let has_worked = instance.deliver(now, &mut out);
                has_worked.then(|| out.into_iter().map(NodeOutput::Process).collect())
            }
        }
    }

    pub(crate) fn leader(&self) -> Leader {
        match self {
            Self::Node(node) => node.leader(),
            Self::Instance(instance) => instance.leader(),
        }
    }

    pub(crate) fn wake_at(&self) -> Duration {
        match self {
            Self::Node(node) => node.wake_at(),
            Self::Instance(instance) => instance.wake_at(),
        }
    }

    pub(crate) fn member_lease_end(&self) -> Duration {
        match self {
            Self::Node(node) => node.member_lease_end(),
            Self::Instance(instance) => instance.member_lease_end(),
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        match self {
            Self::Node(node) => node.is_drained(),
            Self::Instance(instance) => instance.is_drained(),
        }
    }
}
