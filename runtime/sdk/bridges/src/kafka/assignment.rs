//! Gives a consumer of Kafka fixed partitions, and starts it at the source offsets of its bridge.
//!
//! It joins no group, and commits to its group only so that Kafka's tools show its lag.

use std::collections::BTreeMap;

use rdkafka::ClientConfig;
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, KafkaResult};
use tidings_types::offset::EventPosition;

use super::member::{Member, number};
use super::probe::Probe;
use super::topic::{Settings, find_fault};
use super::{POLL_TIMEOUT, REQUEST_TIMEOUT, Reports, consumer_config, unreachable};
use crate::broker::{Bridge, BrokerError};
use crate::message::Message;
use crate::source_offsets::{Extent, SourceOffsets, Trail};

/// The facts about a topic that decide where reading starts.
pub(super) struct Survey {
    pub(super) n_partitions: usize,
    /// The partitions to read.
    partitions: Vec<SurveyedPartition>,
}

struct SurveyedPartition {
    extent: Extent,
    committed: Option<u64>,
    /// The newest landmark that it still has, if it has lost the last message that was read.
    landmark: Option<Message>,
}

impl Survey {
    /// The first message to read in each partition. That is the last stored message, which proves the history.
    pub(super) fn starts(
        &self,
        bridge: &Bridge,
        settings: &Settings,
        source_offsets: &mut SourceOffsets,
    ) -> Result<Vec<EventPosition>, BrokerError> {
        let checked = bridge.check_partitions(self.n_partitions);
        if source_offsets.is_first_read() || self.n_partitions < bridge.n_partitions.into() {
            checked.clone()?;
        }
        // Kafka cannot remove partitions again, so running cells go on with their own number.
        let warning = |error| {
            format!("{error}. The cells reject messages from publishers that use the new number.")
        };
        bridge.status.set_warning("cells", checked.err().map(warning));
        let mut starts = Vec::new();
        for SurveyedPartition { extent, committed, landmark } in &self.partitions {
            let next = source_offsets.resume(*extent, *committed);
            if let Some(landmark) = landmark {
                source_offsets.pass(landmark);
            }
            let last =
                source_offsets.last_offset(extent.partition).filter(|&last| last >= extent.oldest);
            if last.is_some() && settings.is_compacted() == Some(false) {
                source_offsets.expect_last(extent.partition);
            }
            starts.push(EventPosition::new(extent.partition, last.unwrap_or(next)));
        }
        Ok(starts)
    }
}

/// A consumer with fixed partitions. Its methods block.
pub(super) struct FixedConsumer {
    pub(super) member: Member<Reports>,
    config: ClientConfig,
    /// The partitions of an ingress topic; `None` for all.
    chosen: Option<Vec<u16>>,
}

impl FixedConsumer {
    pub(super) fn new(bridge: &Bridge, chosen: Option<&[u16]>) -> Result<Self, BrokerError> {
        let group = bridge.consumer();
        let mut config = consumer_config(&bridge.config.connection, &group);
        config.set("auto.offset.reset", "error");
        if chosen.is_some() {
            // Most ingress topics are idle, and no reader ever starts at their commits.
            config.set("auto.commit.interval.ms", "1000");
        }
        Ok(Self {
            member: Member::new(bridge, &config, Reports::new(bridge, Some(&group)))?,
            config,
            chosen: chosen.map(<[u16]>::to_vec),
        })
    }

    /// Asks the broker about the topic.
    pub(super) fn survey(&self, trails: &BTreeMap<u32, Trail>) -> Result<Survey, BrokerError> {
        let explain = |error: KafkaError| {
            // Only now does the client report why it cannot connect, or that the user may not use the group.
            let reported = self.member.poll(POLL_TIMEOUT, |_| true).err();
            reported.unwrap_or_else(|| self.member.failure(&error))
        };
        let n_partitions = self.member.n_partitions().map_err(explain)?;
        if (1..n_partitions).contains(&trails.len()) {
            self.member.reports().warn_of_new_partitions();
        }
        let committed = match &self.chosen {
            // A partition without a source offset begins at its oldest message.
            Some(chosen) => {
                let existing = chosen.iter().filter(|&&it| usize::from(it) < n_partitions);
                existing.map(|&it| (u32::from(it), None)).collect()
            }
            None => self.committed(n_partitions).map_err(explain)?,
        };
        let mut partitions = Vec::new();
        for (partition, committed) in committed {
            let extent = self
                .extent(partition)
                .map_err(|error| self.find_missing_leader().unwrap_or_else(|| explain(error)))?;
            let landmark = match trails.get(&partition) {
                Some(trail) => self.search(trail, extent).map_err(explain)?,
                None => None,
            };
            partitions.push(SurveyedPartition { extent, committed, landmark });
        }
        Ok(Survey { n_partitions, partitions })
    }

    fn find_missing_leader(&self) -> Option<BrokerError> {
        let Member { client, topic, .. } = &self.member;
        let metadata = client.fetch_metadata(Some(topic), REQUEST_TIMEOUT).ok()?;
        find_fault(&metadata, Some(1)).map(BrokerError::Unreachable)
    }

    fn search(&self, trail: &Trail, extent: Extent) -> KafkaResult<Option<Message>> {
        // Most trails need no search, and so no client.
        let mut probe: Option<Probe> = None;
        trail.search(extent, |offset| {
            let known = match probe.take() {
                Some(known) => known,
                None => Probe::new(self.config.clone(), &self.member.topic)?,
            };
            probe.insert(known).read(extent.partition.cast_signed(), offset.cast_signed())
        })
    }

    pub(super) fn assign(&self, starts: Vec<EventPosition>) -> Result<(), BrokerError> {
        self.member.client.assign(&self.member.list(starts.into_iter())).map_err(unreachable)
    }

    /// Each partition with the offset that the group has committed.
    fn committed(&self, n_partitions: usize) -> KafkaResult<Vec<(u32, Option<u64>)>> {
        let all = self.member.list((0..).take(n_partitions).map(|it| EventPosition::new(it, 0)));
        let known = self.member.client.committed_offsets(all, REQUEST_TIMEOUT)?;
        Ok(known
            .elements()
            .iter()
            .map(|it| (it.partition().unsigned_abs(), number(it.offset())))
            .collect())
    }

    fn extent(&self, partition: u32) -> KafkaResult<Extent> {
        let Member { client, topic, .. } = &self.member;
        let (oldest, end) =
            client.fetch_watermarks(topic, partition.cast_signed(), REQUEST_TIMEOUT)?;
        let [oldest, end] = [oldest, end].map(|it| u64::try_from(it).unwrap_or_default());
        Ok(Extent { partition, oldest, end, ..Extent::default() })
    }
}
