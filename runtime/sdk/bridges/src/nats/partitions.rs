//! Partitions of a topic that NATS stores: ranges of subjects, such as `orders.3.>`.
//!
//! Each partition has a durable consumer for each group, and the server pins one reader to it. A
//! process that holds more than its share gives a partition back. No process needs a list of the
//! other processes: the server counts the readers that wait. A stream with other subjects is one
//! partition.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::Stream;
use futures_util::future::join_all;
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::connection::{Connection, connect, connect_for_reading, unreachable};
use super::settings::replicas_warning;
use super::streams::{
    count_partitions, create_stream, find_stream, stream_error, stream_of, subjects_of,
};
use super::{NatsReader, PRIORITY_GROUP, Receipt, Source};
use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError, Reader};
use crate::topics::feed::{Copier, ReadMessage, Rebalancing};
use crate::topics::partitions::{OPEN_EVENTS_MAX, PartitionSession};

/// The time without a request after which a reader loses its pin. Handlers may start events for a while after the
/// server was asked. So this is longer than for bridges.
const PIN_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause after giving a partition back, which is long enough for another process to be pinned.
const REST: Duration = Duration::from_secs(2);
/// How long after the start of a session a reset is taken for the late reset of another reader. Every reader that waits
/// resets a consumer which has no pinned reader, and such a reset can arrive after another reader has got the pin.
/// Later resets come from operators, who want events to be handled again.
const LATE_RESET_WITHIN: Duration = PIN_TIMEOUT;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the server is asked whether a read model has caught up.
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time after which the server forgets a process that read all events by itself.
const INACTIVE_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
const INACTIVE_REPLAY_MAX: Duration = Duration::from_secs(3_600);
/// How often the reader checks the settings of the streams.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

impl Rebalancing for NatsReader {
    /// A hyphen and no dot, because a stream can have all subjects that begin with `TOPIC.`, and a subject belongs to
    /// one stream.
    const SEPARATOR: char = '-';

    async fn run(copier: Copier<Self>) -> Result<(), BrokerError> {
        let bridge = &copier.feed.bridge;
        let connection = connect_for_reading(bridge).await?;
        let topic = &bridge.config.read;
        let stream = create_stream(&connection.context, topic, bridge).await;
        let stream = stream.map_err(|error| connection.incidents.explain(error))?;
        let n_partitions = count_partitions(stream.cached_info(), topic);
        bridge.status.connected(wall_ms());
        info!(bridge = bridge.name, n_partitions, "broker connected");
        let partition = |partition| hold_again(&copier, &connection, partition, n_partitions);
        let mut holding = pin!(join_all((0..n_partitions.max(1)).map(partition)));
        tokio::select! {
            _ = &mut holding => return Ok(()),
            () = grow(&copier, &connection.context, n_partitions) => copier.feed.restart(),
            never = watch_dead_letters(&copier.feed.dead_letters) => match never {},
        }
        holding.await;
        Ok(())
    }

    async fn wait_for_backlog(bridge: &Bridge, consumer: &str) -> Result<(), BrokerError> {
        let connection = connect(bridge).await?;
        let topic = &bridge.config.read;
        let stream = find_stream(&connection.context, topic).await?;
        let last = stream.cached_info().state.last_sequence;
        let n_partitions = count_partitions(stream.cached_info(), topic);
        for name in (0..n_partitions.max(1)).map(|it| consumer_of(consumer, it)) {
            while !has_acknowledged(&stream, &name, last).await? {
                sleep(BACKLOG_CHECK_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// The name of the durable consumer of one partition. Such names have no dots.
fn consumer_of(consumer: &str, partition: u16) -> String {
    format!("{}-{partition}", consumer.replace('.', "_"))
}

/// Whether a consumer has acknowledged all its messages up to a sequence of the stream.
async fn has_acknowledged(stream: &Stream, consumer: &str, last: u64) -> Result<bool, BrokerError> {
    match stream.consumer_info(consumer).await {
        Ok(info) => {
            // The message at that sequence may be deleted, or belong to another partition.
            let is_drained = info.num_pending == 0 && info.num_ack_pending == 0;
            Ok(is_drained || info.ack_floor.stream_sequence >= last)
        }
        // The reader is about to create it.
        Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => Ok(false),
        Err(error) => Err(unreachable(error)),
    }
}

/// Waits until the topic has more partitions. After other changes, the consumers would have the wrong subjects.
async fn grow(copier: &Copier<NatsReader>, context: &Context, n_partitions: u16) {
    let Bridge { config, status, .. } = &copier.feed.bridge;
    loop {
        sleep(CHECK_INTERVAL).await;
        // The readers report the failure.
        let Ok(stream) = find_stream(context, &config.read).await else { continue };
        status.set_warning("replicas", replicas_warning(stream.cached_info()));
        if n_partitions > 0 && count_partitions(stream.cached_info(), &config.read) > n_partitions {
            return;
        }
    }
}

/// Creates the stream for dead letters, and reports its problems before the first dead letter needs it.
/// No reader waits for this.
async fn watch_dead_letters(bridge: &Bridge) -> Infallible {
    let mut backoff = Backoff::new();
    loop {
        match Box::pin(check_dead_letters(bridge)).await {
            Ok(()) => {
                if backoff.has_failed() {
                    bridge.status.connected(wall_ms());
                }
                backoff = Backoff::new();
                sleep(CHECK_INTERVAL).await;
            }
            Err(error) => {
                bridge.status.failed(&error.to_string(), wall_ms());
                backoff.wait().await;
            }
        }
    }
}

/// Finds or creates the stream for dead letters, and warns if it has too few replicas. It has a connection of its own,
/// because a reader stops at each complaint of the server about its connection, such as a missing permission to create
/// this stream.
async fn check_dead_letters(bridge: &Bridge) -> Result<(), BrokerError> {
    let connection = connect(bridge).await?;
    let stream = create_stream(&connection.context, &bridge.config.write, bridge).await;
    let stream = stream.map_err(|error| connection.incidents.explain(error))?;
    bridge.status.set_warning("replicas", replicas_warning(stream.cached_info()));
    Ok(())
}

/// Holds a partition whenever it gets it.
async fn hold_again(
    copier: &Copier<NatsReader>,
    connection: &Connection,
    partition: u16,
    n_partitions: u16,
) {
    let feed = &copier.feed;
    let mut backoff = Backoff::new();
    while feed.is_wanted() {
        let holding =
            hold(copier, connection.clone(), partition, n_partitions, backoff.has_failed());
        let held = Box::pin(holding).await;
        feed.partitions().lose(partition.into());
        match held {
            Ok(()) => {
                backoff = Backoff::new();
                let rested = Instant::now() + REST;
                while feed.is_wanted() && Instant::now() < rested {
                    sleep(POLL_INTERVAL).await;
                }
            }
            Err(error) => {
                let stream = stream_of(&feed.bridge.config.read);
                let error = stream_error(&stream, connection.incidents.explain(error));
                feed.bridge.status.failed(&error.to_string(), wall_ms());
                feed.note_interruption();
                backoff.wait().await;
            }
        }
    }
}

/// Waits for the partition, and copies its events until another process should have it.
async fn hold(
    copier: &Copier<NatsReader>,
    connection: Connection,
    number: u16,
    n_partitions: u16,
    has_failed: bool,
) -> Result<(), BrokerError> {
    let feed = &copier.feed;
    let topic = &copier.feed.bridge.config.read;
    let partition = number.into();
    let source = Source {
        stream: stream_of(topic),
        consumer: consumer_of(&copier.consumer(), number),
        subjects: (n_partitions > 0).then(|| subjects_of(topic, number)),
        starts_at_end: feed.starts_at_end,
        inactive_max: match (feed.is_broadcast, feed.replay.is_none()) {
            (false, _) => Duration::ZERO,
            (true, true) => INACTIVE_MAX,
            // Only this process uses it.
            (true, false) => INACTIVE_REPLAY_MAX,
        },
        pin_timeout: PIN_TIMEOUT,
        is_out_of_order: true,
        unacked_max: OPEN_EVENTS_MAX,
    };
    let mut reader = NatsReader::open(&feed.bridge, connection, source, None, has_failed).await?;
    // Only the server can stop the flow, because a reader that sends no requests loses its pin. It counts
    // messages and no bytes, and can have a lower limit.
    let unacked_max = usize::try_from(reader.consumer.cached_info().config.max_ack_pending);
    feed.partitions().set_window(unacked_max.unwrap_or(u32::MAX as usize), usize::MAX);
    feed.bridge.status.connected(wall_ms());
    let copied = copy(copier, partition, n_partitions, &mut reader).await;
    if copied.is_err() && reader.is_pinned() {
        // Otherwise the server would wait for this reader. If this fails, too, the first error is
        // reported.
        return copied.and(reader.unpin().await);
    }
    copied
}

async fn copy(
    copier: &Copier<NatsReader>,
    partition: u32,
    n_partitions: u16,
    reader: &mut NatsReader,
) -> Result<(), BrokerError> {
    let feed = &copier.feed;
    let mut session = 0;
    // The pin of the session, and its start.
    let mut began: Option<(Option<String>, Instant)> = None;
    while feed.is_wanted() && !has_more_than_its_share(copier, reader, n_partitions) {
        let read = reader.read_now().await?;
        let until = reader.pinned_until.unwrap_or_else(Instant::now);
        match read.first() {
            Some((_, Receipt::Sequence(_))) => {
                copy_unreadable(copier, partition, reader, read).await?;
                began = None;
                continue;
            }
            // No other process has had the partition meanwhile, so the session goes on.
            Some(_)
                if began.as_ref().is_some_and(|(pin, at)| {
                    *pin == reader.pin && at.elapsed() < LATE_RESET_WITHIN
                }) => {}
            // After a reset, everything that is not acknowledged comes again.
            Some((_, Receipt::Read { consumer_sequence: 1, .. })) => {
                let Some(gained) = feed.gain(partition, until) else { break };
                session = gained;
                began = Some((reader.pin.clone(), Instant::now()));
            }
            _ => {}
        }
        feed.partitions().extend(partition, until);
        if !read.is_empty() {
            feed.bridge.status.connected(wall_ms());
            let session = PartitionSession { partition, session };
            let new = with_offsets(read).into_iter().filter_map(|read| {
                let ReadMessage { offset, message, receipt } = read;
                let receipt = feed.partitions().take_repeat(session, offset, receipt)?;
                Some(ReadMessage { offset, message, receipt })
            });
            let new = new.collect();
            copier.store(session, new).await?;
        }
        acknowledge(copier, partition, reader).await?;
        if feed.partitions().is_interrupted(partition) {
            return Err(unreachable("this process was suspended"));
        }
    }
    give_back(copier, partition, reader).await
}

type Read = Vec<(crate::message::Message, Receipt)>;

fn with_offsets(read: Read) -> Vec<ReadMessage<Receipt>> {
    let with_offset = |(message, receipt)| {
        let (Receipt::Read { stream_sequence, .. } | Receipt::Sequence(stream_sequence)) = receipt;
        ReadMessage { offset: Offset::new(stream_sequence), message, receipt }
    };
    read.into_iter().map(with_offset).collect()
}

/// Copies messages that the client cannot read, and the messages before them. The server can only
/// skip all of them at once. So all must be finished first.
async fn copy_unreadable(
    copier: &Copier<NatsReader>,
    partition: u32,
    reader: &mut NatsReader,
    read: Read,
) -> Result<(), BrokerError> {
    let feed = &copier.feed;
    let mut finished = Vec::new();
    let expires = || Instant::now() + PIN_TIMEOUT;
    let Some(session) = feed.gain(partition, expires()) else { return Ok(()) };
    let read = with_offsets(read);
    let n_read = read.iter().map(|it| it.offset).collect::<BTreeSet<_>>().len();
    copier.store(PartitionSession { partition, session }, read).await?;
    while finished.len() < n_read && feed.is_wanted() {
        sleep(POLL_INTERVAL).await;
        feed.partitions().extend(partition, expires());
        finished.extend(feed.partitions().take_confirmed(partition));
        if feed.partitions().is_interrupted(partition) {
            return Err(unreachable("this process was suspended"));
        }
    }
    if finished.len() == n_read {
        reader.acknowledge(finished).await?;
    }
    feed.partitions().lose(partition);
    Ok(())
}

impl NatsReader {
    /// Whether no other reader can be pinned now.
    fn is_pinned(&self) -> bool {
        self.pinned_until.is_some_and(|until| Instant::now() < until)
    }

    async fn unpin(&self) -> Result<(), BrokerError> {
        self.stream.unpin_consumer(self.name(), PRIORITY_GROUP).await.map_err(unreachable)
    }
}

/// Whether other processes wait for partitions, and this process holds more of them than each would
/// get.
fn has_more_than_its_share(
    copier: &Copier<NatsReader>,
    reader: &NatsReader,
    n_partitions: u16,
) -> bool {
    let n_owned = copier.feed.partitions().owned().count();
    let share = usize::from(n_partitions.max(1)).div_ceil(reader.n_waiting.max(1));
    reader.pinned_until.is_some() && n_owned > share
}

async fn acknowledge(
    copier: &Copier<NatsReader>,
    partition: u32,
    reader: &mut NatsReader,
) -> Result<(), BrokerError> {
    let confirmed = copier.feed.partitions().take_confirmed(partition);
    reader.acknowledge(confirmed).await
}

/// Finishes the events that have started, and lets another process continue.
async fn give_back(
    copier: &Copier<NatsReader>,
    partition: u32,
    reader: &mut NatsReader,
) -> Result<(), BrokerError> {
    let feed = &copier.feed;
    let mut hand_over = feed.leave(&[partition]);
    while let n_unfinished @ 1.. = feed.n_unfinished(&[partition])
        && !hand_over.is_overdue(n_unfinished, Instant::now())
    {
        // Requests renew the pin. Their messages go to the next owner.
        match timeout(POLL_INTERVAL, reader.read_now()).await {
            Ok(read) => drop(read?),
            Err(_) => drop(reader.check_pin().await?),
        }
        if let Some(until) = reader.pinned_until {
            feed.partitions().extend(partition, until);
        }
        acknowledge(copier, partition, reader).await?;
    }
    feed.warn_of_repeats(&[partition]);
    acknowledge(copier, partition, reader).await?;
    if reader.is_pinned() { reader.unpin().await } else { Ok(()) }
}
