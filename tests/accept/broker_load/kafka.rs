//! Fills a topic of Kafka, and reads it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, Message, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::{Client, Result};

const N_PARTITIONS: i32 = 6;
/// By default, Kafka refuses messages that are too large for an event.
const MESSAGE_BYTES_MAX: &str = "2000000";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// As many replicas as the cluster gives a topic by default.
const REPLICATION: TopicReplication<'static> = TopicReplication::Fixed(-1);

pub(crate) struct Kafka {
    config: ClientConfig,
    producer: FutureProducer,
}

impl Kafka {
    fn consumer(&self) -> Result<BaseConsumer> {
        let mut config = self.config.clone();
        config.set("group.id", "broker_load").set("enable.auto.commit", "false");
        Ok(config.set("enable.partition.eof", "true").create()?)
    }

    fn partitions(consumer: &BaseConsumer, place: &str) -> Result<Vec<i32>> {
        let metadata = consumer.fetch_metadata(Some(place), REQUEST_TIMEOUT)?;
        let topic = metadata.topics().first().ok_or("there is no such topic")?;
        Ok(topic.partitions().iter().map(|partition| partition.id()).collect())
    }
}

impl Client for Kafka {
    async fn connect(url: &str) -> Result<Self> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", url.trim_start_matches("kafka://"));
        let mut producer = config.clone();
        producer.set("enable.idempotence", "true").set("partitioner", "murmur2_random");
        // Readers need a client that was built with zstd.
        producer.set("message.max.bytes", MESSAGE_BYTES_MAX).set("compression.type", "zstd");
        Ok(Self { producer: producer.set("linger.ms", "2").create()?, config })
    }

    async fn create(&self, place: &str) -> Result<()> {
        if Self::partitions(&self.consumer()?, place).is_ok_and(|found| !found.is_empty()) {
            return Ok(());
        }
        let admin: AdminClient<DefaultClientContext> = self.config.create()?;
        let topic = NewTopic::new(place, N_PARTITIONS, REPLICATION);
        let topic = topic.set("max.message.bytes", MESSAGE_BYTES_MAX);
        for created in admin.create_topics([&topic], &AdminOptions::new()).await? {
            if let Err((name, code)) = created
                && code != RDKafkaErrorCode::TopicAlreadyExists
            {
                return Err(format!("{name}: {code}").into());
            }
        }
        Ok(())
    }

    async fn delete(&self, place: &str) -> Result<()> {
        let admin: AdminClient<DefaultClientContext> = self.config.create()?;
        let options = AdminOptions::new().operation_timeout(Some(REQUEST_TIMEOUT));
        for deleted in admin.delete_topics(&[place], &options).await? {
            deleted.map_err(|(name, code)| format!("{name}: {code}"))?;
        }
        Ok(())
    }

    async fn publish(
        &self,
        place: &str,
        messages: Vec<(String, Vec<u8>)>,
        headers: &[(&str, &str)],
    ) -> Result<()> {
        let (topic, partition) = match place.split_once('.') {
            Some((topic, partition)) => (topic, Some(partition.parse::<i32>()?)),
            None => (place, None),
        };
        let mut sent = Vec::with_capacity(messages.len());
        for (key, payload) in &messages {
            let headers = headers.iter().fold(OwnedHeaders::new(), |headers, &(key, value)| {
                headers.insert(Header { key, value: Some(value) })
            });
            let mut record = FutureRecord::to(topic).key(key).payload(payload).headers(headers);
            record.partition = partition;
            sent.push(self.producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for confirmed in join_all(sent).await {
            confirmed?.map_err(|(error, _)| error)?;
        }
        Ok(())
    }

    async fn read(
        &self,
        place: &str,
        n: u64,
        mut each: impl FnMut(&str, &[u8]) + Send,
    ) -> Result<()> {
        let consumer = self.consumer()?;
        let mut unfinished = BTreeSet::from_iter(Self::partitions(&consumer, place)?);
        let mut partitions = TopicPartitionList::new();
        for &partition in &unfinished {
            partitions.add_partition_offset(place, partition, Offset::Beginning)?;
        }
        consumer.assign(&partitions)?;
        let mut n_read = 0;
        while n_read < n && !unfinished.is_empty() {
            match consumer.poll(REQUEST_TIMEOUT).ok_or("the broker is silent")? {
                Ok(message) => {
                    let key = str::from_utf8(message.key().unwrap_or_default())?;
                    each(key, message.payload().unwrap_or_default());
                    n_read += 1;
                }
                Err(KafkaError::PartitionEOF(partition)) => _ = unfinished.remove(&partition),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
