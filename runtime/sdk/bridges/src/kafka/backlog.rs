//! Finds out when a consumer group has committed the messages that a topic has now.
//!
//! A committed position can stay below the end of its partition for ever, because aborted and compacted messages have
//! offsets that no reader gets. So a probe also reads at that position, to see whether a message is left.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::oneshot;

use super::member::spawn;
use super::probe::Probe;
use super::{REQUEST_TIMEOUT, client_config, unreachable};
use crate::broker::{Bridge, BrokerError};

/// How often the broker is asked for the committed position.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the client reads at that position. Each read can fetch a megabyte.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until a group has committed the messages that the topic of a bridge has now.
pub(super) async fn wait(bridge: &Bridge, group: &str) -> Result<(), BrokerError> {
    let watcher = Watcher::new(bridge, group).map_err(unreachable)?;
    let (to_caller, result) = oneshot::channel();
    spawn(bridge, move || {
        let waited = watcher.wait(&|| to_caller.is_closed());
        // This fails only if the caller has given up.
        let _ = to_caller.send(waited.map_err(unreachable));
    })?;
    result
        .await
        .unwrap_or_else(|_| Err(BrokerError::Unreachable("the thread has panicked".to_owned())))
}

/// A client that watches a group. Its methods block.
struct Watcher {
    probe: Probe,
}

/// The offsets that a partition had at the start of the wait.
struct Backlog {
    partition: i32,
    offsets: Range<i64>,
}

impl Watcher {
    fn new(bridge: &Bridge, group: &str) -> KafkaResult<Self> {
        let mut config = client_config(&bridge.config.connection, &[]);
        config.set("group.id", group);
        Ok(Self { probe: Probe::new(config, &bridge.config.read)? })
    }

    fn wait(&self, is_cancelled: &dyn Fn() -> bool) -> KafkaResult<()> {
        for Backlog { partition, offsets } in self.find_backlogs()? {
            let mut read_at = Instant::now();
            while !is_cancelled() {
                let uncommitted = self.committed(partition)?.max(offsets.start)..offsets.end;
                if uncommitted.is_empty() {
                    break;
                }
                if Instant::now() >= read_at {
                    if !self.may_have_message(partition, uncommitted) {
                        break;
                    }
                    read_at = Instant::now() + READ_INTERVAL;
                }
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the watcher has a thread of its own"
                )]
                thread::sleep(CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    fn find_backlogs(&self) -> KafkaResult<Vec<Backlog>> {
        let metadata =
            self.probe.client.fetch_metadata(Some(&self.probe.topic), REQUEST_TIMEOUT)?;
        let found = metadata.topics().iter().flat_map(|topic| topic.partitions());
        let partitions: Vec<_> = found.map(|partition| partition.id()).collect();
        if partitions.is_empty() {
            return Err(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition));
        }
        let mut backlogs = Vec::new();
        for partition in partitions {
            let (oldest, end) = self.probe.client.fetch_watermarks(
                &self.probe.topic,
                partition,
                REQUEST_TIMEOUT,
            )?;
            backlogs.push(Backlog { partition, offsets: oldest..end });
        }
        Ok(backlogs)
    }

    /// The position of the group in a partition; 0 if it has none.
    fn committed(&self, partition: i32) -> KafkaResult<i64> {
        let mut asked = TopicPartitionList::new();
        asked.add_partition(&self.probe.topic, partition);
        let known = self.probe.client.committed_offsets(asked, REQUEST_TIMEOUT)?;
        let offset = known.find_partition(&self.probe.topic, partition).map(|it| it.offset());
        match offset {
            Some(Offset::Offset(position)) => Ok(position),
            _ => Ok(0),
        }
    }

    /// Whether a partition may have a message with one of these offsets. Returns `false` only if a reader certainly
    /// gets no message with one of these offsets.
    fn may_have_message(&self, partition: i32, offsets: Range<i64>) -> bool {
        match self.probe.read(partition, offsets.start) {
            Ok(found) => found.is_some_and(|it| it.at.offset.get().cast_signed() < offsets.end),
            Err(_) => true,
        }
    }
}
