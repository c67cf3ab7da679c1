//! Publishes to a topic of the broker. Publishers get their result once the broker has confirmed.

use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidings_actors::cluster::BoxFuture;
use tidings_actors::publish::{Published, StoreReceipt};
use tidings_actors::service::{ServiceEnv, TaskSpec};
use tidings_core::error::PublishError;
use tidings_core::supervision::Restart;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::records::{Event, Records, RecordsBuilder};
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::sync::Permit;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::broker::{Bridge, BrokerError, Stored, Writer};
use crate::outbound::{Connection, Sender};

/// Events that are sent together.
const EVENTS_MAX: usize = 2_000;
/// The size from which on no further publish joins them.
const BYTES_MAX: usize = 1 << 20;
/// How long a publish waits for those before it. After a longer wait, it could time out on its way, and its retry would
/// load a slow link a second time.
const QUEUED_MAX: Duration = Duration::from_millis(PUBLISH_TIMEOUT.as_millis() as u64 / 2);
/// How long events are retried before their publishers get an error.
const RETRY_MAX: Duration = PUBLISH_TIMEOUT.saturating_sub(Duration::from_secs(1));
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Takes the events that are published to one topic.
pub(super) struct TopicPublisher(mpsc::UnboundedSender<Batch>);

/// The events of one publish.
struct Batch {
    events: Vec<Event>,
    queued_at: Instant,
    reply: oneshot::Sender<Published>,
    /// Bounds the events without a result.
    _permit: Permit,
}

impl TopicPublisher {
    /// Queues events for the broker. The future resolves when the broker has confirmed the events, or after
    /// [`PUBLISH_TIMEOUT`]. Then the events may still be published.
    pub(super) fn publish(
        &self,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
        permit: Permit,
    ) -> Result<StoreReceipt, PublishError> {
        let mut records = RecordsBuilder::with_capacity(0);
        records.push_all(events, checks);
        // No topic of the log has this id.
        let records = records.finish(TopicId::new(0), ProducerId::NONE, Sequence::new(0));
        let records = Records::parse(records).expect("it was just built");
        let events = records.events().map(|event| event.expect("it was just built")).collect();
        let (reply, result) = oneshot::channel();
        self.0
            .send(Batch { events, queued_at: Instant::now(), reply, _permit: permit })
            .map_err(|_| PublishError::Stopping)?;
        Ok(Box::pin(async {
            match timeout(PUBLISH_TIMEOUT, result).await {
                Ok(Ok(published)) => published,
                Ok(Err(_)) | Err(_) => Err(PublishError::Unknown),
            }
        }))
    }
}

/// The publisher of a topic, and the task that sends its events to the broker.
pub(super) fn new<W: Writer>(bridge: Arc<Bridge>) -> (TopicPublisher, TaskSpec) {
    let (publisher, batches) = mpsc::unbounded_channel::<Batch>();
    // A restarted task continues with the next batch.
    let batches = Arc::new(Mutex::new(batches));
    let run = Arc::new(move |_: &ServiceEnv| {
        let mut sender = Sender::<W>::new(Arc::clone(&bridge), Connection::new());
        let batches = Arc::clone(&batches);
        let publishing = async move {
            let mut batches = batches.lock().await;
            while let Some(first) = batches.recv().await {
                publish(&mut sender, take_together(first, &mut batches)).await;
            }
            Ok(())
        };
        Box::pin(publishing) as BoxFuture<'static, _>
    });
    (TopicPublisher(publisher), TaskSpec { name: "publish", restart: Restart::Permanent, run })
}

/// The next publishes, which are sent together. Those that have waited too long fail.
fn take_together(first: Batch, queue: &mut mpsc::UnboundedReceiver<Batch>) -> Vec<Batch> {
    let mut taken = Vec::new();
    let mut n_events = 0;
    let mut n_bytes = 0;
    for batch in iter::once(first).chain(iter::from_fn(|| queue.try_recv().ok())) {
        if batch.queued_at.elapsed() >= QUEUED_MAX {
            // The publisher may have stopped waiting.
            let _ = batch.reply.send(Err(PublishError::Unavailable));
            continue;
        }
        n_events += batch.events.len();
        n_bytes += batch.events.iter().map(Event::encoded_bytes).sum::<usize>();
        taken.push(batch);
        if n_events >= EVENTS_MAX || n_bytes >= BYTES_MAX {
            break;
        }
    }
    taken
}

/// Sends all events, and gives each publisher its result.
async fn publish<W: Writer>(sender: &mut Sender<W>, batches: Vec<Batch>) {
    if batches.is_empty() {
        return;
    }
    let events: Vec<Event> = batches.iter().flat_map(|batch| &batch.events).cloned().collect();
    let mut results = send(sender, &events).await.into_iter();
    for Batch { events, reply, .. } in batches {
        let published = result_of(results.by_ref().take(events.len()).collect());
        // The publisher may have stopped waiting.
        let _ = reply.send(published);
    }
}

/// The result of one publish, from the results of its events.
fn result_of(sent: Vec<Result<Stored, BrokerError>>) -> Published {
    let mut positions = Vec::new();
    let mut indexes = Vec::new();
    let mut last_reason = None;
    for (idx, sent) in sent.into_iter().enumerate() {
        match sent {
            Ok(stored) => positions.push(stored.at),
            Err(BrokerError::Permanent(reason)) => {
                indexes.push(idx);
                last_reason = Some(reason);
            }
            Err(_) => return Err(PublishError::Unknown),
        }
    }
    match last_reason {
        Some(reason) => Err(PublishError::RefusedByBroker { reason, indexes }),
        None => Ok(positions),
    }
}

/// Retries the events that the broker does not accept now. So events of one key keep their order.
async fn send<W: Writer>(
    sender: &mut Sender<W>,
    events: &[Event],
) -> Vec<Result<Stored, BrokerError>> {
    let began = Instant::now();
    let mut results = sender.send(events).await;
    loop {
        sender.report_retry(&results);
        let (unsent, slots): (Vec<_>, Vec<_>) = events
            .iter()
            .zip(&mut results)
            .filter(|(_, result)| !matches!(result, Ok(_) | Err(BrokerError::Permanent(_))))
            .map(|(event, result)| (event.clone(), result))
            .unzip();
        if unsent.is_empty() || began.elapsed() >= RETRY_MAX {
            return results;
        }
        if slots.iter().any(|result| !matches!(result, Err(BrokerError::HeldBack))) {
            sleep(RETRY_PAUSE).await;
        }
        let sent = sender.send(&unsent).await;
        slots.into_iter().zip(sent).for_each(|(slot, result)| *slot = result);
    }
}
