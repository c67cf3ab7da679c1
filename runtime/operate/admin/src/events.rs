//! Events: read a topic page by page, and list scheduled events.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use tidings_api::{EventInfo, ScheduledEventInfo, time_text};
use tidings_node::error::ReadError;
use tidings_node::handle::NodeHandle;
use tidings_node::storage::reader::{EventReader, StoredEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::admin::Admin;
use crate::error::FindError;

mod cancel;
pub(crate) mod chain;
pub(crate) mod delivery_history;
mod results;
pub(crate) mod search;

/// Size limit of a page. A larger event gets a page of its own.
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Reads and searches events, and cancels scheduled ones.
#[derive(Clone, Copy)]
pub struct Events<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
}

impl Admin {
    pub const fn events(&self) -> Events<'_> {
        Events { admin: self, node: &self.node, reader: &self.reader }
    }
}

impl Events<'_> {
    /// Events starting at `from`: at most `limit` events and about 4 MiB. Empty at the end of the
    /// topic.
    ///
    /// # Errors
    /// If the topic does not exist, the events are no longer retained, or the log cannot be read.
    pub async fn read(
        self,
        topic: &TopicName,
        from: Offset,
        limit: usize,
    ) -> Result<Vec<(Offset, Event)>, ReadError> {
        let view = self.reader.topic(topic).await?;
        if from < view.start {
            let from = from.get();
            let start = view.start.get();
            return Err(ReadError::BelowStart { name: topic.to_string(), from, start });
        }
        let mut events = Vec::new();
        let mut n_bytes = 0;
        if from < view.end && limit > 0 {
            let add = |StoredEvent { offset, event, .. }| {
                n_bytes += event.encoded_bytes();
                events.push((offset, event));
                (events.len() == limit || n_bytes >= PAGE_BYTES_MAX).then_some(())
            };
            self.reader.scan(view.id, from, add).await?;
        }
        Ok(events)
    }

    /// Checks that the events before `end`, which a caller has seen in the cluster with the id `seen_in`, are the
    /// events of this cluster. Without that id, they only have to exist. The node must be up to date.
    ///
    /// # Errors
    /// [`FindError::OtherHistory`] if not, as after a restore. Also if the topic does not exist.
    pub async fn check_seen(
        self,
        topic: &TopicName,
        end: Offset,
        seen_in: Option<String>,
    ) -> Result<(), FindError> {
        let view = self.reader.topic(topic).await?;
        let cluster = self.node.cluster_id();
        let (what, common_end) = match seen_in.filter(|other| *other != cluster) {
            None if end <= view.end => return Ok(()),
            None => (format!("offset {end} of topic {topic}, which ends at {},", view.end), None),
            Some(other) => {
                let what = format!("the position in topic {topic} of cluster {other:.32}");
                (
                    what,
                    self.node
                        .read_state(move |state| state.restore().common_end(&other, view.id))
                        .await?,
                )
            }
        };
        if end <= common_end.unwrap_or_default() {
            return Ok(());
        }
        Err(FindError::OtherHistory { what, cluster, start: common_end.map(Offset::get) })
    }

    /// The events that are appended to their topic later, the next event first. Returns at most
    /// `max` of them with about 4 MiB, and their total number.
    ///
    /// # Errors
    /// If the topic does not exist, the node does not reply, or the store cannot be read.
    pub async fn scheduled(
        self,
        topic: Option<&TopicName>,
        max: usize,
    ) -> Result<(Vec<ScheduledEventInfo>, u64), FindError> {
        let topic = match topic {
            Some(name) => Some(self.admin.topics().find(name).await?.id),
            None => None,
        };
        let wanted = topic.map_or((Unbounded, Unbounded), |it| (Included(it), Included(it)));
        let topics = self.node.read_state(move |state| {
            state
                .scheduled()
                .topics()
                .range(wanted)
                .map(|(&topic, &totals)| (topic, totals))
                .collect()
        });
        let topics: BTreeMap<_, _> = topics.await?;
        let n_all: u64 = topics.values().map(|totals| totals.n_events).sum();
        let events = self.reader.scheduled(topics.into_keys(), max, PAGE_BYTES_MAX).await?;
        let info =
            |(scheduled, event): &(ScheduledRef, _)| self.scheduled_info(scheduled.topic, event);
        // The store can have events that are newer than the totals.
        Ok((events.iter().map(info).collect(), n_all.max(events.len() as u64)))
    }

    fn scheduled_info(self, topic: TopicId, event: &Event) -> ScheduledEventInfo {
        let EventInfo { id, kind, key, data, data_base64, headers, .. } =
            EventInfo::new(Offset::ZERO, event);
        let topic = self.reader.topic_text(topic);
        let deliver_at = time_text(event.time_ms);
        ScheduledEventInfo { deliver_at, topic, id, kind, key, data, data_base64, headers }
    }
}
