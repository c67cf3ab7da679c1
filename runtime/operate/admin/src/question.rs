//! The questions that the admins of two nodes ask each other.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_node::handle::reports::Scope;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;
use tracing::warn;

use crate::admin::Admin;
use crate::cell_question::FromCell;

/// A question that one node asks another node. Questions and answers are sent as JSON, so that different versions
/// understand each other.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// How the node and its services are doing. The answer is a [`LocalView`](crate::view::LocalView).
    View(Scope),
    /// The recent incidents of the node.
    Incidents,
    /// The node's supervisors, for one service or for all.
    Supervisors(Option<GroupName>),
    /// Restarts a service. The answer has the node and the instances that restart it.
    RestartService(GroupName),
    /// Lets the node finish its events and hand over.
    Drain,
    /// Stops waiting for these nodes after a cut of the log. The answer says whether the node has waited.
    ContinueWithout(Vec<NodeId>),
    /// Tells the node that keys were erased. The node answers once it has forgotten them.
    ForgetErased,
    /// The first of these offsets that the node can read, or `null`.
    FirstIntact { topic: TopicId, offsets: Vec<Range<Offset>> },
    /// A question of another cell, for the leader.
    Cell(Box<FromCell>),
}

impl Admin {
    /// Answers another admin. `None` if the question is unknown, or this node has stopped or is stuck.
    pub(crate) async fn answer(self: &Arc<Self>, question: &[u8]) -> Option<Vec<u8>> {
        let question = serde_json::from_slice(question);
        let question =
            question.inspect_err(|error| warn!(%error, "cannot decode the question of a node"));
        Some(match question.ok()? {
            Question::View(scope) => json(&self.local_view(&scope).await.ok()?),
            Question::Incidents => json(&self.own_incidents()),
            Question::Supervisors(name) => json(&self.own_supervisors(name.as_ref())),
            Question::RestartService(name) => json(&self.control.restart_service(&name)),
            Question::ForgetErased => json(&self.forget_erased().await),
            Question::Cell(asked) => Box::pin(self.answer_cell(*asked)).await?,
            Question::FirstIntact { topic, offsets } => {
                json(&self.first_intact(topic, &offsets).await.ok()?)
            }
            Question::Drain => {
                self.control.drain();
                json(&true)
            }
            Question::ContinueWithout(nodes) => {
                json(&self.control.continue_without(nodes).await.ok()?)
            }
        })
    }
}

fn json(answer: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(answer).expect("answers are plain data")
}
