//! Drives the repair of a data directory that a start has refused, with links that carry nothing else.
//!
//! The node has no PubSub actor yet. A small actor takes its place at the links, and passes the messages for the
//! replica on. It has no state, and ends with the repair.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tidings_actors::messages::peer_message::PeerMessage;
use tidings_core::Message;
use tidings_link::cluster::remote::{BoxedDowncastErr, SerializedMessage, frame};
use tidings_link::cluster::{Carrier, LinkError, Links};
use tidings_link::{Body, LinkEvent};
use tidings_log::CorruptedPart;
use tidings_replica::{Output, StartFailure, StartInput, StartRepair};
use tidings_types::codec::decode_shared;
use tidings_types::id::NodeId;
use tidings_types::seam::Clock;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tracing::warn;

/// The messages that wait while a step reads the disk. Further messages are dropped, and their senders repeat them.
const WAITING_MESSAGES_MAX: usize = 32;
/// The time for which the links can connect before the first request. A request without a link costs its deadline.
const CONNECT_DELAY: Duration = Duration::from_millis(300);
/// The next part of a copy is requested at the next tick, so this interval limits the rate of a repair.
const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// How often the node says why it waits.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Why a repair has ended without success.
#[derive(Debug)]
pub(crate) enum RepairError {
    Directory(StartFailure),
    Link(LinkError),
    /// The runtime has stopped, or a step has panicked.
    Aborted(String),
}

/// One repair, and the means to run it.
pub(crate) struct RepairDriver {
    pub(crate) repair: StartRepair,
    /// The links, bound but not started; `None` on a lone node.
    pub(crate) links: Option<Arc<Links>>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The runtime whose blocking pool waits for the disk.
    pub(crate) core: Handle,
    pub(crate) problem: watch::Sender<Option<String>>,
}

impl RepairDriver {
    /// Runs the repair to its end, on the runtime of the links. Returns the parts that were corrupted.
    pub(crate) async fn run(self) -> Result<Vec<CorruptedPart>, RepairError> {
        let (tx, messages) = mpsc::channel(WAITING_MESSAGES_MAX);
        let Some(links) = self.links.clone() else { return self.take_steps(messages).await };
        let inbox = FrameReceiver { links: Arc::clone(&links), messages: tx };
        let spawned = Actor::spawn(None, inbox, ()).await;
        let (actor, stopped) = spawned.map_err(|error| RepairError::Aborted(error.to_string()))?;
        let result = match links.start(Handle::current(), |_| {}).await {
            Ok(()) => self.take_steps(messages).await,
            Err(error) => Err(RepairError::Link(error)),
        };
        links.stop().await;
        // The next links must find only the PubSub actor.
        actor.stop(None);
        stopped.await.map_err(|error| RepairError::Aborted(error.to_string()))?;
        result
    }

    async fn take_steps(
        self,
        mut messages: mpsc::Receiver<StartInput>,
    ) -> Result<Vec<CorruptedPart>, RepairError> {
        let Self { mut repair, links, clock, core, problem } = self;
        let delay = if links.is_some() { CONNECT_DELAY } else { Duration::ZERO };
        let mut ticks = interval_at(Instant::now() + delay, TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut announce_at = Duration::ZERO;
        loop {
            let input = tokio::select! {
                Some(message) = messages.recv() => message,
                _ = ticks.tick() => StartInput::Tick { peers: peers(links.as_deref()) },
            };
            let now = clock.now();
            let step = core.spawn_blocking(move || {
                let mut out = Vec::new();
                repair.turn(now, input, &mut out).map(|()| (repair, out))
            });
            let stepped = step.await.map_err(|error| RepairError::Aborted(error.to_string()))?;
            let out;
            (repair, out) = stepped.map_err(RepairError::Directory)?;
            if let Some(repaired) = repair.repaired() {
                return Ok(repaired.to_vec());
            }
            let Some(links) = &links else { continue };
            for output in out {
                if let Output::Send { to, bytes } = output {
                    links.send(to, Body::encoding(PeerMessage::Process(Message::Raft(bytes))));
                }
            }
            if now >= announce_at {
                announce_at = now + ANNOUNCE_INTERVAL;
                announce(repair.problem(), &problem, links);
            }
        }
    }
}

/// All known nodes, the linked ones first.
fn peers(links: Option<&Links>) -> Vec<NodeId> {
    let mut links = links.map(Carrier::links).unwrap_or_default();
    links.sort_by_key(|link| !link.is_up);
    links.into_iter().map(|link| link.peer).collect()
}

/// Tells the log, the HTTP port and the peers why the node does not run.
fn announce(reason: String, problem: &watch::Sender<Option<String>>, links: &Links) {
    if problem.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
        warn!("{reason}");
    }
    for peer in peers(Some(links)) {
        links.send(peer, Body::encoding(PeerMessage::Repairing { reason: reason.clone() }));
    }
}

/// The actor that receives the frames of other nodes.
struct FrameReceiver {
    links: Arc<Links>,
    messages: mpsc::Sender<StartInput>,
}

struct Frame(Bytes);

impl ractor::Message for Frame {
    fn serializable() -> bool {
        true
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        frame(message).map(Self)
    }
}

impl Actor for FrameReceiver {
    type Msg = Frame;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Frame>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Frame>,
        Frame(frame): Frame,
        _: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if let Some(LinkEvent::Message { from, body }) = self.links.receive(frame)
            && let Ok(PeerMessage::Process(Message::Raft(bytes))) = decode_shared(&body)
        {
            // The queue is full, or the repair has ended.
            let _ = self.messages.try_send(StartInput::Message { from, bytes });
        }
        Ok(())
    }
}
