//! A member of a consumer group, through which all messages of Kafka are read.
//!
//! It belongs to a thread of its own, because the client blocks. The code on that thread is the commit
//! policy: [`inbound`](super::inbound) commits a message once it is stored, and
//! [`partitions`](super::partitions) once it is handled.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Headers, Message as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tidings_types::offset::EventPosition;
use tracing::debug;

use super::cursor::{Arrival, Cursor};
use super::record::Record;
use super::{REQUEST_TIMEOUT, Reports, consumer_config, unreachable};
use crate::broker::{Bridge, BrokerError};
use crate::lineage::{Lineage, Wire};
use crate::message::Message;

/// How often a consumer stores its positions without new messages; see [`Cursor::to_commit`].
pub(super) const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a seek is tried. The client refuses it until it has started the partition.
const SEEK_INTERVAL: Duration = Duration::from_millis(5);

/// Reads one topic. It leaves its group when it is dropped.
pub(super) struct Member<C: ConsumerContext + AsRef<Reports>> {
    pub(super) client: BaseConsumer<C>,
    pub(super) topic: String,
    cursors: RefCell<BTreeMap<u32, Cursor>>,
    /// Whether only the group has its positions. Otherwise source offsets notice and report lost messages.
    has_joined: bool,
}

impl<C: ConsumerContext + AsRef<Reports> + 'static> Member<C> {
    /// Joins the group, whose coordinator then assigns partitions.
    pub(super) fn join(bridge: &Bridge, group: &str, context: C) -> Result<Self, BrokerError> {
        let config = consumer_config(&bridge.config.connection, group);
        let mut member = Self::new(bridge, &config, context)?;
        member.has_joined = true;
        member.client.subscribe(&[&member.topic]).map_err(unreachable)?;
        Ok(member)
    }

    /// A consumer without partitions.
    pub(super) fn new(
        bridge: &Bridge,
        config: &ClientConfig,
        context: C,
    ) -> Result<Self, BrokerError> {
        let client = config.create_with_context(context).map_err(unreachable)?;
        let topic = bridge.config.read.clone();
        Ok(Self { client, topic, cursors: RefCell::default(), has_joined: false })
    }

    pub(super) fn n_partitions(&self) -> KafkaResult<usize> {
        let found = self.client.fetch_metadata(Some(&self.topic), REQUEST_TIMEOUT)?;
        match found.topics().iter().find_map(|topic| topic.error()) {
            Some(error) => Err(KafkaError::MetadataFetch(error.into())),
            None => Ok(found.topics().iter().map(|topic| topic.partitions().len()).sum()),
        }
    }

    pub(super) fn reports(&self) -> &Reports {
        C::as_ref(self.client.context())
    }

    pub(super) fn failure(&self, error: &KafkaError) -> BrokerError {
        BrokerError::Unreachable(self.reports().describe(error))
    }

    /// Starts partitions that were just assigned at the positions of the group.
    ///
    /// The client would start there by itself. But only for a seek does it ask whether the partition still has the
    /// history of that position, and go back if not. It would skip the messages that have got the offsets of lost ones.
    pub(super) fn start(&self, gained: &TopicPartitionList) -> KafkaResult<()> {
        if gained.count() == 0 {
            return Ok(());
        }
        let mut with_position = TopicPartitionList::new();
        for known in self.client.committed_offsets(gained.clone(), REQUEST_TIMEOUT)?.elements() {
            known.error()?;
            let start = number(known.offset());
            let cursor = Cursor::at(start.unwrap_or_default());
            self.cursors.borrow_mut().insert(known.partition().unsigned_abs(), cursor);
            if start.is_some() {
                with_position.add_partition(&self.topic, known.partition());
            }
        }
        if with_position.count() == 0 {
            return Ok(());
        }
        // Only a list from the client has the leader epochs, which identify a history.
        let positions = self.client.committed_offsets(with_position, REQUEST_TIMEOUT)?;
        let began = Instant::now();
        loop {
            let sought = self.client.seek_partitions(positions.clone(), REQUEST_TIMEOUT)?;
            let result = sought.elements().iter().try_for_each(|it| it.error());
            if result.is_ok() || began.elapsed() >= REQUEST_TIMEOUT {
                return result;
            }
            #[expect(clippy::disallowed_methods, reason = "a member has a thread of its own")]
            thread::sleep(SEEK_INTERVAL);
        }
    }

    /// Gives `take` the messages that have arrived, as long as it returns `true`. Waits only for the first message.
    /// Polling also answers the group coordinator.
    pub(super) fn poll(
        &self,
        mut wait: Duration,
        mut take: impl FnMut(Message) -> bool,
    ) -> Result<(), BrokerError> {
        while let Some(polled) = self.client.poll(wait) {
            match polled {
                Ok(message) => {
                    let message = to_message(&message);
                    if self.is_new(&message)? && !take(message) {
                        break;
                    }
                }
                Err(error) => self.reports().check_interruption(&error)?,
            }
            wait = Duration::ZERO;
        }
        if self.reports().is_topic_new.load(Ordering::Relaxed) {
            return Err(self.rewound("was created again at the broker"));
        }
        // A poll ends with each rebalance, so no message of these partitions was taken yet.
        match self.reports().take_gained() {
            Some(gained) => self.start(&gained).map_err(|error| self.failure(&error)),
            None => Ok(()),
        }
    }

    /// Fails if a message has the offset of one that was read, because that one may not be done yet.
    fn is_new(&self, message: &Message) -> Result<bool, BrokerError> {
        let EventPosition { partition, offset } = message.at;
        let arrival = self.cursors.borrow_mut().entry(partition).or_default().read(message);
        let loss = || format!("has lost its newest messages from position {partition}:{offset} on");
        match arrival {
            Arrival::New => Ok(true),
            Arrival::Repeated => Ok(false),
            Arrival::BeforeStart => {
                self.report_loss(&loss());
                Ok(true)
            }
            Arrival::Rewound => Err(self.rewound(&loss())),
        }
    }

    fn rewound(&self, loss: &str) -> BrokerError {
        self.report_loss(loss);
        BrokerError::Unreachable(format!("{} {loss}", self.topic))
    }

    fn report_loss(&self, loss: &str) {
        if self.has_joined {
            self.reports().status.lost(format!(
                "{} {loss}. Messages that were not handled yet are lost. Reading continues with the messages that \
                 replaced them.",
                self.topic
            ));
        }
    }

    /// Notes that the messages below these positions are done, and stores the positions that the client then commits by
    /// itself. A partition that another process has taken over is left out, and that process reads the messages again.
    pub(super) fn store_positions(&self, done: impl Iterator<Item = EventPosition>) {
        for EventPosition { partition, offset } in done {
            self.cursors.borrow_mut().entry(partition).or_default().set_done(offset.get());
        }
        log_refused(self.to_commit().and_then(|list| self.client.store_offsets(&list)));
    }

    /// Commits the stored positions, and waits for the answer.
    pub(super) fn commit(&self) -> KafkaResult<()> {
        match self.client.commit(&self.to_commit()?, CommitMode::Sync) {
            Err(KafkaError::ConsumerCommit(Code::NoOffset)) => Ok(()),
            result => result,
        }
    }

    /// For each partition, the offset below which all messages were polled.
    pub(super) fn polled(&self) -> KafkaResult<Vec<EventPosition>> {
        let list = self.client.position()?;
        let elements = list.elements();
        let known = elements.iter().filter_map(|it| {
            Some(EventPosition::new(it.partition().unsigned_abs(), number(it.offset())?))
        });
        Ok(known.collect())
    }

    /// The positions to commit. They are made from those of the client, so that they have its leader epochs.
    fn to_commit(&self) -> KafkaResult<TopicPartitionList> {
        let list = self.client.position()?;
        let cursors = self.cursors.borrow();
        for mut element in list.elements() {
            let cursor = cursors.get(&element.partition().unsigned_abs()).copied();
            let offset = number(element.offset())
                .and_then(|position| cursor.unwrap_or_default().to_commit(position));
            element.set_offset(
                offset.map_or(Offset::Invalid, |it| Offset::Offset(it.cast_signed())),
            )?;
        }
        Ok(list)
    }

    /// Positions in the form that the client takes.
    pub(super) fn list(
        &self,
        positions: impl Iterator<Item = EventPosition>,
    ) -> TopicPartitionList {
        let mut list = TopicPartitionList::new();
        for EventPosition { partition, offset } in positions {
            let offset = Offset::Offset(offset.get().cast_signed());
            let added = list.add_partition_offset(&self.topic, partition.cast_signed(), offset);
            added.expect("it is not negative");
        }
        list
    }
}

impl<C: ConsumerContext + AsRef<Reports>> Drop for Member<C> {
    fn drop(&mut self) {
        C::as_ref(self.client.context()).is_closing.store(true, Ordering::Relaxed);
    }
}

/// Starts the thread of a member.
pub(super) fn spawn(
    bridge: &Bridge,
    run: impl FnOnce() + Send + 'static,
) -> Result<(), BrokerError> {
    let thread = thread::Builder::new().name(format!("bridge {}", bridge.name));
    thread.spawn(run).map(drop).map_err(|error| BrokerError::Unreachable(error.to_string()))
}

pub(super) fn log_refused(result: KafkaResult<()>) {
    if let Err(error) = result {
        debug!(%error, "consumer request failed");
    }
}

/// An offset as a number, if it is one.
pub(super) fn number(offset: Offset) -> Option<u64> {
    u64::try_from(offset.to_raw()?).ok()
}

pub(super) fn to_message(message: &BorrowedMessage<'_>) -> Message {
    let own = || message.headers().into_iter().flat_map(|headers| headers.iter());
    let read = || own().map(|it| (it.key.to_owned(), it.value.map(<[u8]>::to_vec))).collect();
    // The client panics if a name is not UTF-8.
    let headers = panic::catch_unwind(AssertUnwindSafe(read));
    let error = headers.is_err().then(|| "the name of a header is not UTF-8".to_owned());
    let record = Record {
        key: message.key().map(<[u8]>::to_vec),
        payload: message.payload().map(|payload| payload.to_vec().into()),
        time_ms: message.timestamp().to_millis(),
        headers: headers.unwrap_or_default(),
    };
    let topic = message.topic();
    let partition = message.partition();
    let offset = message.offset();
    let position = format!("kafka:{topic}:{partition}:{offset}");
    let at = EventPosition::new(partition.unsigned_abs(), offset.unsigned_abs());
    let wire = Wire {
        address: topic,
        key: message.key().unwrap_or_default(),
        payload: message.payload().unwrap_or_default(),
    };
    let message = record.into_message();
    Message { position, at, error, lineage: Lineage::of(&message.headers, wire), ..message }
}
