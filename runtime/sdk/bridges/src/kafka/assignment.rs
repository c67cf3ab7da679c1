//! Gives a consumer of Kafka fixed partitions, and starts it at the bookmarks of its bridge.
//!
//! It joins no group, and commits to its group only so that Kafka's tools show its lag.

use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::{ClientConfig, Offset};
use tidings_types::cell::Cell;
use tidings_types::offset::EventPosition;

use super::member::{Member, log_refused};
use super::{CONSUMER, POLL_TIMEOUT, REQUEST_TIMEOUT, Reports, client_config, unreachable};
use crate::bookmarks::{Bookmarks, Extent};
use crate::broker::{Bridge, BrokerError};
use crate::claim::Claim;

/// The facts about a topic that decide where reading starts.
pub(super) struct Survey {
    pub(super) n_partitions: usize,
    /// The partitions to read, each with its committed offset.
    partitions: Vec<(Extent, Option<u64>)>,
}

impl Survey {
    /// The first message to read in each partition. That is the last stored message, which proves the history.
    pub(super) fn starts(
        &self,
        bridge: &Bridge,
        bookmarks: &mut Bookmarks,
    ) -> Result<Vec<EventPosition>, BrokerError> {
        let checked = bridge.check_partitions(self.n_partitions);
        if bookmarks.is_first_read() || self.n_partitions < bridge.n_partitions.into() {
            checked.clone()?;
        }
        // Kafka cannot remove partitions again, so running cells go on with their own number.
        let warning = |error| {
            format!("{error}. The cells refuse the messages of publishers that use the new number.")
        };
        bridge.status.set_warning("partitions", checked.err().map(warning));
        let start = |&(extent, committed): &(Extent, Option<u64>)| {
            // A new cell needs all events of its keys.
            let next = bookmarks.resume(extent, committed.filter(|_| bridge.cell.is_none()));
            let last =
                bookmarks.last_offset(extent.partition).filter(|&last| last >= extent.oldest);
            EventPosition::new(extent.partition, last.unwrap_or(next))
        };
        Ok(self.partitions.iter().map(start).collect())
    }
}

/// A consumer with fixed partitions. Its methods block.
pub(super) struct FixedConsumer {
    pub(super) member: Member<Reports>,
    config: ClientConfig,
    cell: Option<Cell>,
}

impl FixedConsumer {
    pub(super) fn new(bridge: &Bridge, claim: Option<Claim>) -> Result<Self, BrokerError> {
        let group = claim.map_or_else(|| bridge.consumer(), |claim| claim.to_string());
        let mut config = client_config(&bridge.config.connection, &CONSUMER);
        // Only its debug lines tell that a topic was created again; see `Reports::log`.
        let debug =
            config.get("debug").map_or_else(|| "topic".to_owned(), |it| format!("{it},topic"));
        config.set("debug", debug).set_log_level(RDKafkaLogLevel::Debug);
        config.set("group.id", group).set("auto.offset.reset", "error");
        Ok(Self {
            member: Member::new(bridge, &config, Reports::new(bridge))?,
            config,
            cell: bridge.cell,
        })
    }

    /// Asks the broker about the topic. Fails if other cells contradict the claim of a new cell.
    pub(super) fn survey(&self, new_claim: Option<Claim>) -> Result<Survey, BrokerError> {
        let explain = |error: KafkaError| {
            // Only now does the client report why it cannot connect.
            self.member.client.poll(POLL_TIMEOUT);
            BrokerError::Unreachable(
                self.member.reports().explain(format!("{}: {error}", self.member.topic)),
            )
        };
        let n_partitions = self.member.n_partitions().map_err(explain)?;
        if let Some(claim) = new_claim
            && let Some(conflict) = self.find_conflict(claim, n_partitions).map_err(explain)?
        {
            return Err(BrokerError::Unreachable(conflict));
        }
        let committed = self.committed(&self.member.client, n_partitions).map_err(explain)?;
        let mut partitions = Vec::new();
        for (partition, committed) in committed {
            if self.cell.is_none_or(|cell| cell.owns_partition(partition)) {
                partitions.push((self.extent(partition).map_err(explain)?, committed));
            }
        }
        Ok(Survey { n_partitions, partitions })
    }

    pub(super) fn assign(&self, starts: Vec<EventPosition>) -> Result<(), BrokerError> {
        let client = &self.member.client;
        let starts = self.member.list(starts.into_iter());
        // The claim of a cell is a group, which exists only with a commit.
        if self.cell.is_some() {
            log_refused(client.commit(&starts, CommitMode::Sync));
        }
        client.assign(&starts).map_err(unreachable)
    }

    fn find_conflict(&self, claim: Claim, n_partitions: usize) -> KafkaResult<Option<String>> {
        let Member { client, topic } = &self.member;
        let listed = client.fetch_group_list(None, REQUEST_TIMEOUT)?;
        for group in listed.groups().iter().map(|group| group.name()) {
            let Some(conflict) = claim.conflict_with(group) else { continue };
            let other: BaseConsumer = self.config.clone().set("group.id", group).create()?;
            if self.committed(&other, n_partitions)?.iter().any(|(_, offset)| offset.is_some()) {
                return Ok(Some(format!(
                    "{conflict}; check cell.number and cell.count. Only if that cluster is gone for good, delete its group \
                     {group} of the topic {topic}"
                )));
            }
        }
        Ok(None)
    }

    /// Each partition with the offset that the group of this client has committed.
    fn committed<C: ConsumerContext>(
        &self,
        client: &BaseConsumer<C>,
        n_partitions: usize,
    ) -> KafkaResult<Vec<(u32, Option<u64>)>> {
        let all = self.member.list((0..).take(n_partitions).map(|it| EventPosition::new(it, 0)));
        let known = client.committed_offsets(all, REQUEST_TIMEOUT)?;
        let offset_of = |offset: Offset| u64::try_from(offset.to_raw()?).ok();
        Ok(known
            .elements()
            .iter()
            .map(|it| (it.partition().unsigned_abs(), offset_of(it.offset())))
            .collect())
    }

    fn extent(&self, partition: u32) -> KafkaResult<Extent> {
        let Member { client, topic } = &self.member;
        let (oldest, end) =
            client.fetch_watermarks(topic, partition.cast_signed(), REQUEST_TIMEOUT)?;
        let [oldest, end] = [oldest, end].map(|it| u64::try_from(it).unwrap_or_default());
        Ok(Extent { partition, oldest, end, ..Extent::default() })
    }
}
