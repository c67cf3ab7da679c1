//! Publishes to a topic of the broker. Publishers get their result once the broker has confirmed.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidings_core::error::PublishError;
use tidings_core::supervision::Restart;
use tidings_node::broker_topics::{BrokerBatch, Published};
use tidings_node::service::{ServiceEnv, TaskSpec};
use tidings_types::layout::records::Event;
use tidings_types::limits::PUBLISH_TIMEOUT;
use tokio::sync::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use crate::broker::{Bridge, BrokerError, Stored, Writer};
use crate::outbound::{Connection, Sender};

/// Events that are sent together.
const EVENTS_MAX: usize = 2_000;
/// After this time, publishers get an error.
const RETRY_MAX: Duration = PUBLISH_TIMEOUT.saturating_sub(Duration::from_secs(1));
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The task that sends published events to the broker.
pub(crate) fn task<W: Writer>(
    bridge: Arc<Bridge>,
    batches: UnboundedReceiver<BrokerBatch>,
) -> TaskSpec {
    // A restarted task continues with the next batch.
    let batches = Arc::new(Mutex::new(batches));
    let run = Arc::new(move |_: &ServiceEnv| {
        let mut sender = Sender::<W>::new(Arc::clone(&bridge), Connection::new());
        let batches = Arc::clone(&batches);
        let publishing = async move {
            let mut batches = batches.lock().await;
            while let Some(first) = batches.recv().await {
                let (mut n_events, mut waiting) = (first.events.len(), vec![first]);
                while n_events < EVENTS_MAX
                    && let Ok(next) = batches.try_recv()
                {
                    n_events += next.events.len();
                    waiting.push(next);
                }
                publish(&mut sender, waiting).await;
            }
            Ok(())
        };
        Box::pin(publishing) as Pin<Box<dyn Future<Output = _> + Send>>
    });
    TaskSpec { name: "publish", restart: Restart::Permanent, run }
}

/// Sends all events, and gives each publisher its result.
async fn publish<W: Writer>(sender: &mut Sender<W>, batches: Vec<BrokerBatch>) {
    let events: Vec<Event> = batches.iter().flat_map(|batch| &batch.events).cloned().collect();
    let mut results = send(sender, &events).await.into_iter();
    for BrokerBatch { events, reply, .. } in batches {
        let published = result_of(results.by_ref().take(events.len()).collect());
        // The publisher may have stopped waiting.
        let _ = reply.send(published);
    }
}

/// The result of one publish, from the results of its events.
fn result_of(sent: Vec<Result<Stored, BrokerError>>) -> Published {
    let (mut positions, mut indexes, mut last_reason) = (Vec::new(), Vec::new(), None);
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
        if unsent.is_empty() || RETRY_MAX <= began.elapsed() {
            return results;
        }
        if slots.iter().any(|result| !matches!(result, Err(BrokerError::HeldBack))) {
            sleep(RETRY_PAUSE).await;
        }
        let sent = sender.send(&unsent).await;
        slots.into_iter().zip(sent).for_each(|(slot, result)| *slot = result);
    }
}
