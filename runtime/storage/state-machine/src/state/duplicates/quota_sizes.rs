//! Which topic must give up ids when a table of ids is full.
//!
//! Topics to which the same credentials may publish form a *quota*. The largest topic of the largest quota loses its
//! oldest ids. So a flood costs only its own ids, over however many topics it is spread.

use std::collections::BTreeSet;

use tidings_types::id::TopicId;

use crate::collections::tally::Tally;

/// A hash of the names of the credentials that may publish to a topic.
pub(crate) type QuotaId = u64;

/// The capacity that topics and their quotas take, in the unit of their table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaSizes {
    topics: Tally<TopicId>,
    quotas: Tally<QuotaId>,
    topics_by_size: BTreeSet<(QuotaId, usize, TopicId)>,
    quotas_by_size: BTreeSet<(usize, QuotaId)>,
}

impl QuotaSizes {
    pub(crate) const fn sum(&self) -> usize {
        self.topics.sum()
    }

    pub(crate) fn of(&self, topic: TopicId) -> usize {
        self.topics.of(&topic)
    }

    /// The number of topics that take any capacity.
    pub(crate) fn n_topics(&self) -> usize {
        self.topics_by_size.len()
    }

    /// The largest topic of the largest quota.
    pub(crate) fn largest_topic(&self) -> Option<TopicId> {
        let &(_, quota) = self.quotas_by_size.last()?;
        let end_of_share = (quota, usize::MAX, TopicId::default());
        let &(.., topic) = self.topics_by_size.range(..end_of_share).next_back()?;
        Some(topic)
    }

    /// Replaces a part of the size of a topic by another. A topic must keep its quota while it takes any capacity.
    pub(crate) fn replace(
        &mut self,
        quota: QuotaId,
        topic: TopicId,
        n_removed: usize,
        n_added: usize,
    ) {
        if n_removed == n_added {
            return;
        }
        let n_before = self.of(topic);
        let was_in_quota = self.topics_by_size.remove(&(quota, n_before, topic));
        assert_eq!(was_in_quota, n_before > 0, "a topic keeps its quota");
        self.topics.replace(topic, n_removed, n_added);
        let topic_size = self.of(topic);
        if topic_size > 0 {
            self.topics_by_size.insert((quota, topic_size, topic));
        }

        self.quotas_by_size.remove(&(self.quotas.of(&quota), quota));
        self.quotas.replace(quota, n_removed, n_added);
        let quota_size = self.quotas.of(&quota);
        if quota_size > 0 {
            self.quotas_by_size.insert((quota_size, quota));
        }
    }
}
