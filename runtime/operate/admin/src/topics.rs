//! Topics: list, show, create, change and remove.

mod lost_events;

use std::collections::BTreeMap;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::{OverrunPolicy, RemovedTopicInfo, RetentionInfo, TopicChangeInfo, TopicInfo};
use tidings_config::quantity::show_duration;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::Control;
use tidings_node::handle::reports::{Reports, Scope};
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::{GroupView, StateMachine, TopicView};
use tidings_types::credential::Forbidden;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::retention::{FOREVER, Retention, TopicRetention};

use crate::admin::Admin;
use crate::dry_run::{run_or_preview, side_effects};
use crate::error::FindError;
use crate::view::ClusterView;

/// Manages topics.
#[derive(Clone, Copy)]
pub struct Topics<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    control: &'a Control,
}

impl Admin {
    pub const fn topics(&self) -> Topics<'_> {
        Topics {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            control: &self.control,
        }
    }
}

impl Topics<'_> {
    /// All topics.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn list(self) -> Result<Vec<TopicInfo>, CallError> {
        let view = self.admin.cluster().view().await?;
        let (topics, groups) = self.admin.health().sample(&view).await?;
        Ok(self.infos(topics, &groups, &view))
    }

    /// One topic by its name.
    ///
    /// # Errors
    /// If the topic does not exist, or the node does not reply.
    pub async fn get(self, name: &TopicName) -> Result<TopicInfo, FindError> {
        self.describe_topic(self.find(name).await?).await
    }

    /// Creates a topic within the quota of `credential`. Returns `false` if it exists already.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn create(
        self,
        name: TopicName,
        credential: Option<&CredentialName>,
    ) -> Result<bool, CommandError> {
        let reply = self
            .node
            .run(Command::CreateTopic { name, creator: None }.on_behalf_of(credential))
            .await?;
        Ok(matches!(reply, CommandReply::Topic { is_new: true, .. }))
    }

    /// Changes the retention settings of a topic, unless this is a dry run.
    ///
    /// # Errors
    /// If the topic does not exist, a timer topic would drop events, or the command fails.
    pub async fn change_retention(
        self,
        name: &TopicName,
        change: impl FnOnce(&mut TopicRetention),
        dry_run: bool,
    ) -> Result<TopicChangeInfo, FindError> {
        Forbidden::check_changeable(name).map_err(|it| CommandError::Refused(it.into()))?;
        let found = self.find(name).await?;
        let topic = found.id;
        let info = self.describe_topic(found).await?;
        let mut retention = self.reader.topic(name).await?.retention;
        change(&mut retention);
        let cluster = self.reports.retention();
        let now_ms = self.node.cluster_ms();
        let state = self.node.read_state(|state| Box::new(state.clone())).await?;
        let expired = state.retention().expired_with(topic, retention, &cluster, now_ms);
        let discarded = state
            .dry_run_retention(topic, retention, cluster, now_ms)
            .map_err(CommandError::Refused)?;
        if !dry_run {
            self.node.run(Command::SetRetention { topic, retention }).await?;
        }
        let topic = TopicInfo {
            retention: retention_info(&retention.for_topic(name), &cluster),
            overrun: overrun_policy(&retention),
            ..info
        };
        Ok(TopicChangeInfo {
            topic,
            expired_events: expired.n_events,
            expired_bytes: expired.n_bytes,
            also_discards: side_effects(discarded),
        })
    }

    /// Removes a topic that no group needs. Returns its last description.
    ///
    /// # Errors
    /// If the topic does not exist, a group needs it, or the command fails.
    pub async fn remove(
        self,
        name: &TopicName,
        dry_run: bool,
    ) -> Result<RemovedTopicInfo, FindError> {
        Forbidden::check_changeable(name).map_err(|it| CommandError::Refused(it.into()))?;
        let found = self.find(name).await?;
        let topic = found.id;
        let info = self.describe_topic(found).await?;
        let discarded = run_or_preview(self.node, Command::RemoveTopic { topic }, dry_run).await?;
        Ok(RemovedTopicInfo { topic: info, also_discards: side_effects(discarded) })
    }

    pub(crate) async fn find(self, name: &TopicName) -> Result<TopicView, FindError> {
        let wanted = name.clone();
        let found = self.node.read_state(move |state| state.topic(state.topic_id(&wanted)?));
        found.await?.ok_or_else(|| FindError::NotFound { what: format!("topic {name}") })
    }

    async fn describe_topic(self, topic: TopicView) -> Result<TopicInfo, FindError> {
        let name = topic.name.clone();
        let what = format!("topic {}", topic.name);
        let query = move |state: &StateMachine| {
            let readers = state.topics().readers_by_name(name.as_str()).into_iter();
            readers.filter_map(|group| Some(state.groups().topics_of(group)?.0.clone())).collect()
        };
        let mut readers: Vec<GroupName> = self.node.read_state(query).await?;
        readers.retain(|group| !self.reader.only_forwards(group, topic.name.as_str()));
        let view = self.admin.cluster().view_of(Scope::topic(&topic.name)).await?;
        let info = self.infos(vec![topic], &[], &view).pop().ok_or(FindError::NotFound { what })?;
        Ok(TopicInfo { services: readers.iter().map(ToString::to_string).collect(), ..info })
    }

    pub(crate) fn infos(
        self,
        topics: Vec<TopicView>,
        groups: &[GroupView],
        view: &ClusterView,
    ) -> Vec<TopicInfo> {
        let mut readers = BTreeMap::<String, Vec<String>>::new();
        for group in groups {
            for subscription in &group.subscriptions {
                let topic = self.reader.topic_text(subscription.topic);
                if !self.reader.only_forwards(&group.name, &topic) {
                    readers.entry(topic).or_default().push(group.name.to_string());
                }
            }
        }
        let now = self.node.now();
        let cluster = self.reports.retention();
        let history = self.admin.history.lock();
        let published = |topic: &TopicView| history.published(now, topic.id, topic.end.get());
        let info = |(topic, published_per_second): (TopicView, f64)| TopicInfo {
            name: topic.name.to_string(),
            start: topic.start.get(),
            end: topic.end.get(),
            events: topic.n_events,
            broker: self.reader.address_of(&topic.name).map(str::to_owned),
            bytes: topic.n_bytes,
            uncompressed_bytes: topic.uncompressed_bytes,
            retention: retention_info(&topic.retention.for_topic(&topic.name), &cluster),
            overrun: overrun_policy(&topic.retention),
            services: readers.remove(topic.name.as_str()).unwrap_or_default(),
            publishers: view.publishers(topic.name.as_str()),
            published_per_second,
        };
        self.reader.shown_topics(topics, published).into_iter().map(info).collect()
    }
}

fn retention_info(own: &TopicRetention, cluster: &Retention) -> RetentionInfo {
    let age = own.age_in(cluster);
    RetentionInfo {
        age: if age == FOREVER { "forever".to_owned() } else { show_duration(age) },
        is_default_age: own.age.is_none() && !own.compacts,
        compact: own.compacts,
        bytes: own.bytes,
        shared_bytes: (own.quotas_bytes() && cluster.bytes != 0).then_some(cluster.bytes),
    }
}

const fn overrun_policy(retention: &TopicRetention) -> OverrunPolicy {
    if retention.drops { OverrunPolicy::Drop } else { OverrunPolicy::Keep }
}

/// The topic of a group that is [shown](TopicName::shown) with this name, also if the group does not read it any more.
pub(crate) fn topic_of(state: &StateMachine, group: GroupId, name: &TopicName) -> Option<TopicId> {
    let is_read = |&topic: &TopicId| state.topics().readers(topic).any(|reader| reader == group);
    state.topics().shown_as(name.as_str()).find(is_read).or_else(|| state.topic_id(name))
}
