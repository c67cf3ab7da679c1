//! Gives up corrupted events, after all nodes have confirmed that they cannot read them.

use std::ops::Range;
use std::time::Duration;

use tidings_api::{GivenUpEvents, LostEvents, OffsetSpan};
use tidings_node::error::ReadError;
use tidings_replica::Replica;
use tidings_state_machine::Loss;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::error::{FindError, GiveUpError};
use crate::rpcs::nodes::FirstIntact;
use crate::topics::Topics;

/// The maximum number of ranges in one command.
const RANGES_MAX: usize = 100;
/// Time limit of the RPC to another node, which tries to read each corrupted part.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The replica's facts about a loss.
struct LossFacts {
    topic: TopicId,
    retained: Range<Offset>,
    losses: Vec<Loss>,
    members: Vec<NodeId>,
}

impl Topics<'_> {
    /// Turns events of which no node has a good copy into gaps.
    ///
    /// # Errors
    /// If a node can read one of the events, or may be able to and the loss is not forced. Also if the topic does not
    /// retain the offsets, or the command fails.
    pub async fn give_up_events(
        self,
        name: &TopicName,
        lost: &LostEvents,
    ) -> Result<GivenUpEvents, GiveUpError> {
        let offsets = ranges(&lost.offsets).ok_or(GiveUpError::BadRanges { n_max: RANGES_MAX })?;
        let LossFacts { topic, retained, losses, members } =
            self.loss_facts(name, offsets.clone()).await?;
        if offsets.iter().any(|it| it.start < retained.start || it.end > retained.end) {
            let start = retained.start.get();
            let end = retained.end.get();
            return Err(GiveUpError::NotRetained { topic: name.to_string(), start, end });
        }

        let rpc = FirstIntact { topic, offsets: offsets.clone() };
        let mut answers = self.control.call_peers(&rpc, ANSWER_TIMEOUT).await;
        let own = self.first_intact(topic, &offsets).await.map_err(FindError::from)?;
        answers.insert(self.node.id(), own);
        if let Some((node, offset)) = answers.iter().find_map(|(&node, &it)| Some((node, it?))) {
            return Err(GiveUpError::Readable {
                node,
                topic: name.to_string(),
                offset: offset.get(),
            });
        }
        let silent = members.iter().filter(|node| !answers.contains_key(node));
        let silent_nodes: Vec<_> = silent.map(ToString::to_string).collect();
        if !silent_nodes.is_empty() && !lost.force {
            return Err(GiveUpError::Unanswered { nodes: silent_nodes.join(" and ") });
        }

        let events = offsets.iter().map(|it| it.end.since(it.start)).sum();
        if !lost.dry_run {
            self.node
                .run(Command::GiveUpEvents { topic, offsets })
                .await
                .map_err(FindError::from)?;
        }
        let of_group = |loss: Loss| Some((loss.group?.to_string(), loss.n_events));
        let unhandled = losses.into_iter().filter_map(of_group).collect();
        Ok(GivenUpEvents { topic: name.to_string(), events, unhandled, silent_nodes })
    }

    /// The first of these offsets that this node can read.
    pub(crate) async fn first_intact(
        self,
        topic: TopicId,
        offsets: &[Range<Offset>],
    ) -> Result<Option<Offset>, ReadError> {
        for range in offsets {
            if let Some(offset) = self.reader.first_intact(topic, range.clone()).await? {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Also finds the topics that users cannot read, such as timers, because their files can be corrupted too.
    async fn loss_facts(
        self,
        name: &TopicName,
        offsets: Vec<Range<Offset>>,
    ) -> Result<LossFacts, FindError> {
        let wanted = name.clone();
        let query = move |replica: &Replica| {
            let state = replica.state();
            let topic = state.topic(state.topic_id(&wanted)?)?;
            Some(LossFacts {
                topic: topic.id,
                retained: topic.start..topic.end,
                losses: state.losses().within(topic.id, &offsets),
                members: replica.members().into_keys().collect(),
            })
        };
        let missing = || FindError::NotFound { what: format!("topic {name}") };
        self.reports.replica(query).await?.ok_or_else(missing)
    }
}

/// `None` unless the spans are few enough, ascend, and do not overlap.
fn ranges(spans: &[OffsetSpan]) -> Option<Vec<Range<Offset>>> {
    let is_valid = (1..=RANGES_MAX).contains(&spans.len())
        && spans.iter().all(|it| it.first <= it.last && it.last < u64::MAX)
        && spans.is_sorted_by(|a, b| a.last < b.first);
    is_valid
        .then(|| spans.iter().map(|it| Offset::new(it.first)..Offset::new(it.last + 1)).collect())
}
