//! The contract of the channels between cells, with real servers and without a node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::json;
use tidings_bridges::cell_broker;
use tidings_cells::broker::{
    Broker as Channels, BrokerFailure, ChannelReader, MESSAGE_BYTES_MAX, StoredMessage,
};
use tidings_config::config::CellConfig;
use tidings_types::cell::Channel;
use tokio::time::{sleep, timeout};

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::nats::request;
use crate::brokers::nats_cluster::NatsCluster;
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::*;

const WAIT_MAX: Duration = secs(120);
const N_PARTITIONS: u16 = 6;
const RETENTION: Duration = secs(3_600);
const FIRST: Channel = Channel::Partition(0);

fn settings(url: &str) -> CellConfig {
    let mut config = CellConfig::default();
    config.number = 1;
    config.connection.url = url.to_owned();
    config.name = new_place();
    config.partitions = N_PARTITIONS;
    config.retention = RETENTION;
    config
}

fn partitions() -> impl Iterator<Item = Channel> {
    (0..N_PARTITIONS).map(Channel::Partition)
}

/// Repeats a request until it succeeds, as the link does.
async fn persist<T>(mut attempt: impl AsyncFnMut() -> Result<T, BrokerFailure>) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < WAIT_MAX, "{error}"),
        }
        sleep(millis(100)).await;
    }
}

async fn append(channels: &dyn Channels, channel: Channel, text: &str) -> u64 {
    persist(async || channels.append(channel, text.to_owned().into()).await).await
}

async fn open(channels: &dyn Channels, channel: Channel, from: u64) -> Box<dyn ChannelReader> {
    persist(async || channels.open(channel, from).await).await
}

async fn next(reader: &mut Box<dyn ChannelReader>) -> Result<StoredMessage, BrokerFailure> {
    timeout(WAIT_MAX, reader.next()).await.expect("a message or an error comes")
}

async fn next_bytes(reader: &mut Box<dyn ChannelReader>) -> Bytes {
    next(reader).await.unwrap().bytes
}

/// What the link relies on while the broker works.
pub(super) async fn assert_contract_holds(kind: Kind) {
    let server = Broker::own(kind, "");
    let config = settings(&server.url);
    let channels = cell_broker(&config).unwrap();
    let channels = &*channels;
    assert_channels_are_created(channels).await;
    assert_readers_begin_within_the_channel(channels).await;
    assert_a_slow_reader_stops_no_other(channels).await;
    assert_reopened_readers_get_no_stale_message(channels).await;
    let warnings = channels.warnings();
    assert!(matches!(&warnings[..], [only] if only.contains("do not survive")), "{warnings:?}");

    if kind == Kind::Kafka {
        let mut other = config.clone();
        other.partitions += 1;
        let refusal = cell_broker(&other).unwrap().extent(FIRST).await.unwrap_err().to_string();
        assert!(refusal.contains("has 6 partitions at the broker, but cell.partitions is 7"));
    }
}

async fn assert_channels_are_created(channels: &dyn Channels) {
    assert_eq!(persist(async || channels.cells().await).await, [0_u16; 0]);
    let empty = persist(async || channels.extent(Channel::Cell(10)).await).await;
    assert_eq!(empty.oldest, empty.end);
    // Kafka deletes only whole segments.
    assert!([RETENTION, RETENTION + RETENTION / 8].contains(&empty.retention.unwrap()));
    assert_eq!(append(channels, Channel::Cell(10), "hello").await, empty.end);
    drop(open(channels, Channel::Cell(2), 0).await);
    append(channels, Channel::Moves(3), "rows").await;
    assert_eq!(channels.cells().await.unwrap(), [2, 10]);
}

/// The three readers exist at the same time.
async fn assert_readers_begin_within_the_channel(channels: &dyn Channels) {
    let first = append(channels, FIRST, "a").await;
    assert_eq!(append(channels, FIRST, "b").await, first + 1);
    let mut from_oldest = open(channels, FIRST, 0).await;
    let mut from_second = open(channels, FIRST, first + 1).await;
    let mut from_end = open(channels, FIRST, u64::MAX).await;
    let message = next(&mut from_oldest).await.unwrap();
    assert_eq!((message.offset, &*message.bytes, message.n_pending), (first, &b"a"[..], 1));
    assert!(message.stored_ms > 1_700_000_000_000);
    assert_eq!(next_bytes(&mut from_oldest).await, "b");
    assert_eq!(next_bytes(&mut from_second).await, "b");
    assert!(timeout(millis(100), from_end.next()).await.is_err(), "the future is dropped");
    append(channels, FIRST, "c").await;
    for reader in [&mut from_oldest, &mut from_second, &mut from_end] {
        let message = next(reader).await.unwrap();
        assert_eq!((message.offset, message.n_pending), (first + 2, 0));
    }
}

/// Its backlog has more bytes than a reader holds, and more messages than one request brings.
async fn assert_a_slow_reader_stops_no_other(channels: &dyn Channels) {
    let mut slow = open(channels, Channel::Partition(1), 0).await;
    let mut quick = open(channels, Channel::Partition(2), 0).await;
    let size_of = |number: usize| if number < 24 { MESSAGE_BYTES_MAX } else { 1 };
    let message_of = |number: usize| Bytes::from(vec![number as u8; size_of(number)]);
    for number in 0..1_100 {
        channels.append(Channel::Partition(1), message_of(number)).await.unwrap();
    }
    append(channels, Channel::Partition(2), "quick").await;
    assert_eq!(next_bytes(&mut quick).await, "quick");
    for number in 0..1_100 {
        assert!(next_bytes(&mut slow).await == message_of(number), "message {number}");
    }
}

/// Each reader leaves messages behind that its client has fetched already.
async fn assert_reopened_readers_get_no_stale_message(channels: &dyn Channels) {
    let channel = Channel::Partition(3);
    let first = append(channels, channel, "0").await;
    for number in 1..10 {
        append(channels, channel, &number.to_string()).await;
    }
    for skipped in [0, 5, 2, 2, 9, 0] {
        let began = Instant::now();
        let mut reader = open(channels, channel, first + skipped).await;
        assert_eq!(next_bytes(&mut reader).await, skipped.to_string());
        println!("a new reader has had its first message after {:?}", began.elapsed());
    }
}

/// The link must learn of an outage both as a reader and as a sender, and the same client must work afterwards.
async fn assert_an_outage_is_noticed(kind: Kind) {
    let mut server = Broker::own(kind, "");
    let channels = cell_broker(&settings(&server.url)).unwrap();
    let first = append(&*channels, FIRST, "before").await;
    let mut reader = open(&*channels, FIRST, 0).await;
    assert_eq!(next_bytes(&mut reader).await, "before");
    let n_incidents = channels.n_incidents();
    server.crash();
    wait_until(WAIT_MAX, || channels.n_incidents() > n_incidents);
    println!("{}", next(&mut reader).await.unwrap_err());
    println!("{}", channels.append(Channel::Partition(1), "lost".into()).await.unwrap_err());
    drop(reader);

    server.start();
    append(&*channels, FIRST, "after").await;
    assert_eq!(next_bytes(&mut open(&*channels, FIRST, first + 1).await).await, "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn an_outage_of_nats_is_noticed() {
    assert_an_outage_is_noticed(Kind::Nats).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn an_outage_of_kafka_is_noticed() {
    assert_an_outage_is_noticed(Kind::Kafka).await;
}

/// The reader of the old channel is beyond the end of the new one, and must not wait there.
async fn assert_a_deleted_channel_comes_back(
    channels: Arc<dyn Channels>,
    delete_first: impl FnOnce(),
) {
    let first = append(&*channels, FIRST, "old").await;
    let mut reader = open(&*channels, FIRST, 0).await;
    for _ in 0..10 {
        append(&*channels, FIRST, "old").await;
        next(&mut reader).await.unwrap();
    }
    next(&mut reader).await.unwrap();
    delete_first();
    assert_eq!(append(&*channels, FIRST, "new").await, first);
    println!("{}", next(&mut reader).await.unwrap_err());
    drop(reader);
    assert_eq!(next_bytes(&mut open(&*channels, FIRST, 0).await).await, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_deleted_stream_comes_back() {
    let server = Broker::own(Kind::Nats, "");
    let config = settings(&server.url);
    let subject = format!("$JS.API.STREAM.DELETE.{}-packs-0", config.name);
    let delete = || assert_eq!(request(&server, &subject, &[], "")["success"], json!(true));
    assert_a_deleted_channel_comes_back(cell_broker(&config).unwrap(), delete).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_deleted_topic_comes_back() {
    let kafka = KafkaCluster::start("auto.create.topics.enable=false");
    let config = settings(&kafka.url);
    let words = format!("topics --delete --topic {}.packs", config.name);
    let delete = || drop(kafka.tool(&words).text());
    assert_a_deleted_channel_comes_back(cell_broker(&config).unwrap(), delete).await;
}

/// No setting asks for replicas. Each reader goes on where it was, as the link does after an error.
async fn assert_channels_survive(channels: &dyn Channels, kill_server: impl FnOnce()) {
    let mut readers = Vec::new();
    for channel in partitions() {
        let offset = append(channels, channel, "before").await;
        let mut reader = open(channels, channel, offset).await;
        assert_eq!(next_bytes(&mut reader).await, "before");
        readers.push((channel, offset + 1, reader));
    }
    assert_eq!(channels.warnings(), [""; 0]);
    kill_server();
    let began = Instant::now();
    for (channel, offset, mut reader) in readers {
        append(channels, channel, "after").await;
        // An append that has failed can have stored a copy.
        while !next(&mut reader).await.is_ok_and(|it| it.bytes == "after") {
            assert!(began.elapsed() < WAIT_MAX, "{channel} stays silent");
            reader = open(channels, channel, offset).await;
        }
    }
    println!("all channels have worked again after {:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn channels_survive_a_server_of_nats() {
    let mut cluster = NatsCluster::start();
    let channels = cell_broker(&settings(&cluster.url())).unwrap();
    assert_channels_survive(&*channels, || cluster.servers[0].crash()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn channels_survive_a_broker_of_kafka() {
    let defaults = "default.replication.factor=1 min.insync.replicas=1";
    let mut kafka = KafkaCluster::of_three(&format!("--separate-controller {defaults}"));
    let config = settings(&kafka.url);
    let channels = cell_broker(&config).unwrap();
    assert_channels_survive(&*channels, || kafka.kill(2)).await;

    // With one replica, a dead broker takes some partitions with it, but only these.
    kafka.revive(&[2]);
    let mut fragile = settings(&kafka.url);
    fragile.replicas = 1;
    let channels = cell_broker(&fragile).unwrap();
    let mut readers = Vec::new();
    for channel in partitions() {
        let offset = append(&*channels, channel, "before").await;
        readers.push((channel, open(&*channels, channel, offset + 1).await));
    }
    kafka.kill(3);
    let mut n_working = 0;
    for (channel, mut reader) in readers {
        let appended = channels.append(channel, "after".into()).await;
        let read = next(&mut reader).await;
        assert_eq!(appended.is_ok(), read.is_ok(), "{channel}: {appended:?}, {read:?}");
        n_working += u16::from(read.is_ok());
    }
    assert_eq!(n_working, N_PARTITIONS / 3 * 2);
}
