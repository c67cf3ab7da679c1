//! The load of a run: publishes events and records the result of each call.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_checker::history::HistoryEvent;
use tidings_client::PublishOutcome;
use tidings_types::seam::{Rng, SplitMix};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::harness::journal::Names;
use crate::harness::load::{Address, Load, LoadClient};
use crate::harness::recorder::Recorder;
use crate::harness::workload::{PlannedEvent, Workload, id_of};

const PUBLISHERS: u32 = 48;
/// The number of publishers for a broker, which takes longer to confirm. Fewer publishers would not
/// reach the requested rate.
const PUBLISHERS_WITHOUT_BATCHES: u32 = 256;
/// The average number of publishes among which one is a batch.
const BATCH_EVERY: u64 = 16;
const BATCH_MIN: u64 = 2;
const BATCH_MAX: u64 = 16;
/// Pause after a refusal, because the next publish would be refused too.
const REFUSED_WAIT: Duration = Duration::from_millis(5);
/// Pause before a publish is repeated at another node.
const REPEAT_AFTER: Duration = Duration::from_millis(20);

/// Acknowledgements so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Acks {
    /// When the newest acknowledged publish was sent.
    pub(super) newest_us: u64,
    pub(super) n_events: u64,
}

impl Acks {
    /// A publish that was sent at this time is acknowledged.
    pub(super) fn add(&mut self, sent_us: u64, n_events: u64) {
        self.newest_us = self.newest_us.max(sent_us);
        self.n_events += n_events;
    }
}

/// Starts the load; the receiver reports the acknowledgements.
pub(super) fn start(
    workload: &Arc<Workload>,
    names: &Names,
    recorder: &Recorder,
    addresses: watch::Receiver<Vec<Address>>,
    has_batches: bool,
) -> (Load, watch::Receiver<Acks>) {
    let (acks, seen) = watch::channel(Acks::default());
    let (n_publishers, batch_every) = if has_batches {
        (PUBLISHERS, BATCH_EVERY)
    } else {
        (PUBLISHERS_WITHOUT_BATCHES, u64::MAX)
    };
    // If a user's load is the only load, `acks` is dropped, and no fault waits for an acknowledgement.
    let n_publishers = if workload.rate() == 0 { 0 } else { n_publishers };
    let run = |number, client| {
        let workload = Arc::clone(workload);
        let names = names.clone();
        publish(number, client, workload, names, batch_every, recorder.clone(), acks.clone())
    };
    (Load::start(n_publishers, workload.rate(), workload.wall, addresses, run), seen)
}

/// Publishes an event that has an id, at one node after the other, until it is acknowledged. Returns its offset, or
/// `None` if the load ends first.
pub(super) async fn until_stored(
    client: &mut LoadClient,
    op: u64,
    topic: &str,
    event: &Value,
    recorder: &Recorder,
    acks: &watch::Sender<Acks>,
) -> Option<u64> {
    loop {
        let sent_us = now_us();
        let failure = match client.client.publish(topic, false, event.to_string()).await {
            PublishOutcome::Stored { first } => {
                recorder.record(HistoryEvent::Published { op, first });
                acks.send_modify(|acks| acks.add(sent_us, 1));
                return Some(first);
            }
            PublishOutcome::Refused { error } => HistoryEvent::Refused { op, error },
            PublishOutcome::Unknown { error } => HistoryEvent::Unknown { op, error },
        };
        recorder.record(failure);
        sleep(REPEAT_AFTER).await;
        if !client.connect_elsewhere().await {
            return None;
        }
    }
}

async fn publish(
    publisher: u32,
    mut client: LoadClient,
    workload: Arc<Workload>,
    names: Names,
    batch_every: u64,
    recorder: Recorder,
    acks: watch::Sender<Acks>,
) {
    let mut rng = SplitMix::new(workload.seed ^ (u64::from(publisher) << 40));
    loop {
        // The events of a batch have the same topic.
        let n_events = match rng.below(batch_every) {
            0 if workload.streams.len() == 1 => BATCH_MIN + rng.below(BATCH_MAX - BATCH_MIN + 1),
            _ => 1,
        };
        // The number of the first event also identifies the call.
        let Some(op) = client.next(n_events).await else { return };
        let Some(stream) = workload.streams.get(workload.place(op).0) else { return };
        let kind = Value::from(stream.kind.as_str());
        let mut body = String::new();
        let mut events = Vec::new();
        for number in op..op + n_events {
            let PlannedEvent { key, key_text, data, .. } = workload.event(number);
            let id = id_of(number);
            let key_text = Value::from(key_text);
            body += &format!(
                "{{\"id\":\"{id}\",\"type\":{kind},\"key\":{key_text},\"data\":{data}}}\n"
            );
            events.push((number, key));
        }
        let topic = names.topic(&stream.topic).unwrap_or_default();
        recorder.record(HistoryEvent::Publish { op, publisher, events, topic, place: None });
        let sent_us = now_us();
        match client.client.publish(&stream.topic, n_events > 1, body).await {
            PublishOutcome::Stored { first } => {
                recorder.record(HistoryEvent::Published { op, first });
                acks.send_modify(|acks| acks.add(sent_us, n_events));
            }
            PublishOutcome::Refused { error } => {
                recorder.record(HistoryEvent::Refused { op, error });
                sleep(REFUSED_WAIT).await;
            }
            PublishOutcome::Unknown { error } => {
                recorder.record(HistoryEvent::Unknown { op, error })
            }
        }
    }
}
