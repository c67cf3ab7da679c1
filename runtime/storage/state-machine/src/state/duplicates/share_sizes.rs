//! Which topic must give up ids when a table of ids is full.
//!
//! Topics to which the same credentials may publish form a *share*. The largest topic of the largest share loses its
//! oldest ids. So a flood costs only its own ids, over however many topics it is spread.

use std::collections::BTreeSet;

use tidings_types::id::TopicId;

use crate::collections::tally::Tally;

/// A hash of the names of the credentials that may publish to a topic.
pub(crate) type Share = u64;

/// The room that topics and their shares take, in the unit of their table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShareSizes {
    topics: Tally<TopicId>,
    shares: Tally<Share>,
    topics_by_size: BTreeSet<(Share, usize, TopicId)>,
    shares_by_size: BTreeSet<(usize, Share)>,
}

impl ShareSizes {
    pub(crate) const fn sum(&self) -> usize {
        self.topics.sum()
    }

    pub(crate) fn of(&self, topic: TopicId) -> usize {
        self.topics.of(&topic)
    }

    /// The number of topics that take any room.
    pub(crate) fn n_topics(&self) -> usize {
        self.topics_by_size.len()
    }

    /// The largest topic of the largest share.
    pub(crate) fn largest_topic(&self) -> Option<TopicId> {
        let &(_, share) = self.shares_by_size.last()?;
        let end_of_share = (share, usize::MAX, TopicId::default());
        let &(.., topic) = self.topics_by_size.range(..end_of_share).next_back()?;
        Some(topic)
    }

    /// Replaces a part of the size of a topic by another. A topic must keep its share while it takes any room.
    pub(crate) fn replace(
        &mut self,
        share: Share,
        topic: TopicId,
        n_removed: usize,
        n_added: usize,
    ) {
        if n_removed == n_added {
            return;
        }
        let n_before = self.of(topic);
        let was_in_share = self.topics_by_size.remove(&(share, n_before, topic));
        assert_eq!(was_in_share, n_before > 0, "a topic keeps its share");
        self.topics.replace(topic, n_removed, n_added);
        let topic_size = self.of(topic);
        if topic_size > 0 {
            self.topics_by_size.insert((share, topic_size, topic));
        }

        self.shares_by_size.remove(&(self.shares.of(&share), share));
        self.shares.replace(share, n_removed, n_added);
        let share_size = self.shares.of(&share);
        if share_size > 0 {
            self.shares_by_size.insert((share_size, share));
        }
    }
}
