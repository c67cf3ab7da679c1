//! The whole system at one moment, and how it did in the last hour.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tidings_state::{GroupView, TopicView};
use tidings_types::name::TopicName;
use tracing::warn;

use crate::api::{HistoryInfo, NodeInfo, OverviewInfo, TopicInfo};
use crate::bridge_status::bridge_name;
use crate::error::CallError;
use crate::handle::NodeHandle;
use crate::handle::bridges::merge;
use crate::handle::views::ClusterView;
use crate::history::{SAMPLE_INTERVAL, Sample};
use crate::problems::problems;

/// How often a node looks for problems while nobody asks.
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(2);

impl NodeHandle {
    /// All topics, groups and nodes, and the problems that need attention. Also updates the metric
    /// and the log lines of problems, so that they agree with the result.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn overview(&self) -> Result<OverviewInfo, CallError> {
        let view = self.cluster_view().await?;
        let (topics, groups) = self.sample(&view).await?;
        let topics = self.topic_infos(topics, &groups, &view);
        let (nodes, groups) = (view.nodes(), self.group_infos(groups, &view).await?);
        let bridges = merge(view.bridges(), &groups);
        let problems = problems(&nodes, &groups, &bridges);
        let mut log = self.shared.problem_log.lock().unwrap_or_else(PoisonError::into_inner);
        let uptime = self.shared.clock.now().saturating_sub(self.shared.started);
        log.update(uptime, &problems, &self.shared.metrics);
        Ok(OverviewInfo { time_ms: self.wall_ms(), problems, nodes, topics, groups, bridges })
    }

    /// All topics.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn topics(&self) -> Result<Vec<TopicInfo>, CallError> {
        let view = self.cluster_view().await?;
        let (topics, groups) = self.sample(&view).await?;
        Ok(self.topic_infos(topics, &groups, &view))
    }

    /// All nodes of the cluster, including nodes that cannot be reached.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn nodes(&self) -> Result<Vec<NodeInfo>, CallError> {
        Ok(self.cluster_view().await?.nodes())
    }

    /// The last hour, since this node was started.
    pub fn history(&self) -> HistoryInfo {
        let group_name = |group| self.shared.groups.name_of(group);
        self.shared.lock_history().info(|topic| self.topic_text(topic), group_name)
    }

    /// Looks for problems until the node stops.
    pub(crate) async fn watch_problems(self) {
        loop {
            tokio::time::sleep(PROBLEMS_INTERVAL).await;
            match self.overview().await {
                Ok(_) => {}
                Err(CallError::Stopped) => return,
                Err(error) => warn!(%error, "cannot look for problems; this node is overloaded"),
            }
        }
    }

    /// Records the history until the node stops.
    pub(crate) async fn record_history(self) {
        // An overloaded node does not answer in time, and misses a sample.
        while !matches!(self.sample_cluster().await, Err(CallError::Stopped)) {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn sample_cluster(&self) -> Result<(), CallError> {
        self.sample(&self.cluster_view().await?).await.map(drop)
    }

    /// Reads all topics and groups, and notes in the history how far they are.
    async fn sample(
        &self,
        view: &ClusterView,
    ) -> Result<(Vec<TopicView>, Vec<GroupView>), CallError> {
        let query = |core: &tidings_replica::Replica| {
            let state = core.state();
            (state.topics().collect::<Vec<_>>(), state.groups().collect::<Vec<_>>())
        };
        let (topics, groups) = self.inspect(query).await?;
        let handled = |group: &GroupView| view.delivery(group.name.as_str()).handled_per_second;
        let sample = Sample::new(self.shared.clock.now(), &topics, &groups, handled);
        self.shared.lock_history().add(&Arc::new(sample));
        Ok((topics, groups))
    }

    pub(super) fn topic_infos(
        &self,
        topics: Vec<TopicView>,
        groups: &[GroupView],
        view: &ClusterView,
    ) -> Vec<TopicInfo> {
        let mut readers = BTreeMap::<String, Vec<String>>::new();
        for group in groups {
            for subscription in &group.subscriptions {
                // A group that reads the copy of a topic reads the topic.
                let topic = self.topic_text(subscription.topic);
                if bridge_name(group.name.as_str()).is_some()
                    && TopicName::new(&*topic).is_ok_and(|it| self.shared.stored_at(&it).is_some())
                {
                    // This group only sends the events that handlers emit to the broker.
                    continue;
                }
                readers.entry(topic).or_default().push(group.name.to_string());
            }
        }
        let now = self.shared.clock.now();
        let history = self.shared.lock_history();
        let published = |topic: &TopicView| history.published(now, topic.id, topic.end.get());
        // For a topic at a broker, this node only knows the events that its groups get.
        let dead: Vec<_> = topics.iter().filter_map(|it| it.name.dead_letter_topic()).collect();
        let mut copied = BTreeMap::<String, f64>::new();
        for copy in &topics {
            if let Some((topic, _)) = copy.name.copied() {
                let fastest = copied.entry(topic.to_owned()).or_default();
                *fastest = fastest.max(published(copy));
            }
        }
        let info = |topic: TopicView| TopicInfo {
            name: topic.name.to_string(),
            start: topic.start.get(),
            end: topic.end.get(),
            broker: self.shared.stored_at(&topic.name).map(str::to_owned),
            overrun: if topic.drops { "drop" } else { "keep" }.to_owned(),
            groups: readers.remove(topic.name.as_str()).unwrap_or_default(),
            publishers: view.publishers(topic.name.as_str()),
            published_per_second: copied
                .get(topic.name.as_str())
                .copied()
                .unwrap_or_else(|| published(&topic)),
        };
        // Copies, and dead letters on their way to the broker, are no topics for people.
        let hidden =
            |topic: &TopicView| topic.name.copied().is_some() || dead.contains(&topic.name);
        topics.into_iter().filter(|topic| !hidden(topic)).map(info).collect()
    }
}
