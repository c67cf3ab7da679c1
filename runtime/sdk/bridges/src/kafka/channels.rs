//! The channels of cells at Kafka. Each is one partition of a topic.
//!
//! Large messages have a producer of their own, and the channel of the cell has a consumer of its own. So no small call
//! or reply waits behind packs in a connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use tidings_cells::broker::{Broker, BrokerFailure, ChannelReader, Extent};
use tidings_config::config::{BridgeConfig, CellConfig};
use tidings_types::cell::Channel;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;

use super::channel_reader::Consumers;
use super::incidents::{Incidents, Place};
use super::topic::{Settings, find_fault, prepare};
use super::{REQUEST_TIMEOUT, client_config, unreachable};
use crate::backoff::wall_ms;
use crate::broker::{Bridge, BrokerError};
use crate::channels::{
    CellBroker, LINK_NAME, append_in_turn, is_bulk, numbers_after, replicas_warning, with_deadline,
};
use crate::flow::Flow;

const PRODUCER: [(&str, &str); 10] = [
    ("acks", "all"),
    // The link recognizes repeats. After a failure, an idempotent producer would stop all partitions to start anew.
    ("enable.idempotence", "false"),
    // Packs are batches, and compressed already.
    ("linger.ms", "0"),
    ("compression.type", "none"),
    ("socket.nagle.disable", "true"),
    ("message.timeout.ms", "5000"),
    ("request.timeout.ms", "5000"),
    // By default, a cell would notice only after ten seconds that the broker is back.
    ("reconnect.backoff.max.ms", "1000"),
    ("topic.metadata.propagation.max.ms", "5000"),
    ("statistics.interval.ms", "5000"),
];
/// How often a question about offsets is repeated while its partition gets a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a failed append waits for the metadata that may explain it.
const FAULT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct KafkaBroker {
    config: CellConfig,
    /// `None` only while the broker is dropped.
    producers: Option<Producers>,
    outgoing: Arc<Flow>,
    incidents: Incidents,
    bulk_consumers: Consumers,
    control_consumers: Consumers,
    topics: Mutex<BTreeMap<String, Arc<Topic>>>,
}

struct Producers {
    bulk: FutureProducer<Incidents>,
    control: FutureProducer<Incidents>,
}

/// A topic with channels.
struct Topic {
    /// Its status collects the warnings about the topic.
    bridge: Bridge,
    /// `None` until the topic is known to exist. Whoever holds the lock finds or creates the topic.
    settings: tokio::sync::Mutex<Option<Arc<Settings>>>,
    /// 0 until it is known.
    n_replicas: AtomicUsize,
}

impl CellBroker for KafkaBroker {
    fn new(config: &CellConfig) -> Result<Self, BrokerError> {
        let n_incidents = Arc::<AtomicU64>::default();
        let incidents = Incidents::new(Arc::clone(&n_incidents));
        let settings = client_config(&config.connection, &PRODUCER);
        let producer = || settings.create_with_context(incidents.clone()).map_err(unreachable);
        Ok(Self {
            config: config.clone(),
            producers: Some(Producers { bulk: producer()?, control: producer()? }),
            outgoing: Arc::default(),
            incidents,
            bulk_consumers: Consumers::new(config, Arc::clone(&n_incidents)),
            control_consumers: Consumers::new(config, n_incidents),
            topics: Mutex::default(),
        })
    }

    async fn check_channels(&self) {
        let topics: Vec<_> = self.topics.lock().values().cloned().collect();
        for topic in topics {
            if let Err(error) = self.prepare(&topic).await {
                debug!(%error, "cannot check the topic of a channel");
                return;
            }
        }
    }
}

impl Broker for KafkaBroker {
    fn append(
        &self,
        channel: Channel,
        message: Bytes,
    ) -> BoxFuture<'_, Result<u64, BrokerFailure>> {
        append_in_turn(&self.outgoing, message.len(), async move {
            let place = self.place_of(channel);
            let settings = self.settings(&place).await?;
            let Producers { bulk, control } = self.producers();
            let producer = if is_bulk(message.len()) { bulk } else { control };
            let record = FutureRecord::<(), [u8]>::to(&place.topic)
                .partition(place.partition)
                .payload(&*message);
            let enqueued = producer.send_result(record).map_err(|(error, _)| error);
            let error = match enqueued {
                Ok(delivery) => match delivery.await {
                    Ok(Ok(delivery)) => return Ok(delivery.offset.unsigned_abs()),
                    Ok(Err((error, _))) => error,
                    Err(_) => KafkaError::Canceled,
                },
                Err(error) => error,
            };
            self.incidents.count();
            Err(self.explain(&place, &settings, &error).await)
        })
    }

    fn open(
        &self,
        channel: Channel,
        from: u64,
    ) -> BoxFuture<'_, Result<Box<dyn ChannelReader>, BrokerFailure>> {
        with_deadline(async move {
            let place = self.place_of(channel);
            let Extent { oldest, end, .. } = self.find_extent(&place).await?;
            let consumers = match channel {
                Channel::Cell(_) => &self.control_consumers,
                Channel::Partition(_) | Channel::Moves(_) => &self.bulk_consumers,
            };
            let reader = consumers.open(place, from.clamp(oldest, end), end)?;
            Ok(Box::new(reader) as Box<dyn ChannelReader>)
        })
    }

    fn extent(&self, channel: Channel) -> BoxFuture<'_, Result<Extent, BrokerFailure>> {
        with_deadline(async move { self.find_extent(&self.place_of(channel)).await })
    }

    fn cells(&self) -> BoxFuture<'_, Result<Vec<u16>, BrokerFailure>> {
        let prefix = format!("{}.cell.", self.config.name);
        with_deadline(async move {
            let found = self.ask(move |producer| {
                let metadata = producer.client().fetch_metadata(None, REQUEST_TIMEOUT)?;
                Ok(numbers_after(&prefix, metadata.topics().iter().map(|topic| topic.name())))
            });
            let explain = |error| self.incidents.describe(&self.config.name, &error);
            found.await.map_err(explain)
        })
    }

    fn n_incidents(&self) -> u64 {
        self.incidents.n_incidents()
    }

    fn warnings(&self) -> Vec<String> {
        let topics = self.topics.lock();
        let replicas =
            topics.iter().map(|(name, it)| (name.as_str(), it.n_replicas.load(Ordering::Relaxed)));
        let remedy = format!(
            "Run three brokers, add replicas to the topics that begin with {}. using kafka-reassign-partitions, and \
             set their min.insync.replicas to 2.",
            self.config.name
        );
        let few_replicas = replicas_warning(replicas.filter(|(_, n)| *n > 0), &remedy);
        let mut warnings: Vec<_> =
            topics.values().flat_map(|it| it.bridge.status.info(wall_ms()).warnings).collect();
        // Each topic repeats the warnings about the client.
        warnings.sort_unstable();
        warnings.dedup();
        few_replicas.into_iter().chain(warnings).collect()
    }
}

impl KafkaBroker {
    fn place_of(&self, channel: Channel) -> Place {
        let name = &self.config.name;
        match channel {
            Channel::Partition(partition) => {
                Place { topic: self.packs_topic(), partition: partition.into() }
            }
            Channel::Cell(number) => Place { topic: format!("{name}.cell.{number}"), partition: 0 },
            Channel::Moves(number) => {
                Place { topic: format!("{name}.moves.{number}"), partition: 0 }
            }
        }
    }

    fn packs_topic(&self) -> String {
        format!("{}.packs", self.config.name)
    }

    fn producers(&self) -> &Producers {
        self.producers.as_ref().expect("it is not dropped yet")
    }

    fn topic(&self, name: &str) -> Arc<Topic> {
        let new = || {
            let n_partitions = if name == self.packs_topic() { self.config.partitions } else { 1 };
            let places = BridgeConfig { write: name.to_owned(), ..BridgeConfig::default() };
            let bridge = Bridge::of_cell(LINK_NAME.to_owned(), &self.config, n_partitions, places);
            Arc::new(Topic {
                bridge,
                settings: tokio::sync::Mutex::default(),
                n_replicas: AtomicUsize::new(0),
            })
        };
        Arc::clone(self.topics.lock().entry(name.to_owned()).or_insert_with(new))
    }

    /// The settings of a topic, which is created if it is missing.
    async fn settings(&self, place: &Place) -> Result<Arc<Settings>, BrokerError> {
        let topic = self.topic(&place.topic);
        let mut known = topic.settings.lock().await;
        if let Some(settings) = &*known {
            return Ok(Arc::clone(settings));
        }
        let settings = Arc::new(self.prepare(&topic).await?);
        *known = Some(Arc::clone(&settings));
        Ok(settings)
    }

    async fn prepare(&self, topic: &Topic) -> Result<Settings, BrokerError> {
        let name = topic.bridge.config.write.clone();
        let settings = Box::pin(prepare(&topic.bridge, &name)).await?;
        topic.n_replicas.store(settings.placement.n_replicas, Ordering::Relaxed);
        if name == self.packs_topic() {
            topic.bridge.check_partitions(settings.placement.n_partitions)?;
        }
        // A producer may remember that the topic was missing. If this fails, so does its next request.
        let bulk = self.producers().bulk.clone();
        let refresh = move |control: &FutureProducer<Incidents>| {
            control.client().fetch_metadata(Some(&name), REQUEST_TIMEOUT)?;
            bulk.client().fetch_metadata(Some(&name), REQUEST_TIMEOUT).map(drop)
        };
        let _ = self.ask(refresh).await;
        Ok(settings)
    }

    /// The producer asks, because the connections of a consumer wait for messages most of the time.
    async fn find_extent(&self, place: &Place) -> Result<Extent, BrokerError> {
        let settings = self.settings(place).await?;
        let began = Instant::now();
        loop {
            let Place { topic, partition } = place.clone();
            let found = self
                .ask(move |it| it.client().fetch_watermarks(&topic, partition, REQUEST_TIMEOUT));
            match found.await {
                Ok((oldest, end)) => {
                    let [oldest, end] =
                        [oldest, end].map(|it| u64::try_from(it).unwrap_or_default());
                    let retention = settings.retention();
                    return Ok(Extent { oldest: oldest.min(end), end, retention });
                }
                Err(error) if began.elapsed() >= REQUEST_TIMEOUT / 2 => {
                    return Err(self.explain(place, &settings, &error).await);
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Makes a request that blocks.
    async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&FutureProducer<Incidents>) -> KafkaResult<T> + Send + 'static,
    ) -> KafkaResult<T> {
        let producer = self.producers().control.clone();
        spawn_blocking(move || request(&producer)).await.unwrap_or(Err(KafkaError::Canceled))
    }

    /// Finds out why a request has failed. If the topic is gone, the next request creates it again.
    async fn explain(&self, place: &Place, settings: &Settings, error: &KafkaError) -> BrokerError {
        let name = place.topic.clone();
        let in_sync_min = settings.in_sync_min();
        let found = self.ask(move |producer| {
            let metadata = producer.client().fetch_metadata(Some(&name), FAULT_TIMEOUT)?;
            match metadata.topics().iter().find_map(|topic| topic.error()) {
                Some(code) => Err(KafkaError::MetadataFetch(code.into())),
                None => Ok(find_fault(&metadata, in_sync_min)),
            }
        });
        match found.await {
            Ok(Some(fault)) => return BrokerError::Unreachable(fault),
            Err(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition)) => {
                let topic = self.topic(&place.topic);
                topic.settings.lock().await.take();
            }
            Ok(None) | Err(_) => {}
        }
        self.incidents.describe(&place.topic, error)
    }
}

impl Drop for KafkaBroker {
    /// Drops the client on a thread of its own. The client waits for its threads, which must not stop the caller's.
    fn drop(&mut self) {
        let producers = self.producers.take();
        // Without a new thread, they are dropped here.
        let _ = thread::Builder::new().name("cell end".to_owned()).spawn(move || drop(producers));
    }
}
