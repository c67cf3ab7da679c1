//! The broker as a link sees it: its requests are slow, fail, and are stored although they fail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tidings_cells::broker::{Broker, BrokerFailure, ChannelReader, Extent, StoredMessage};
use tidings_types::cell::Channel;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use crate::cells::world::{Sim, World};

/// The longest time from the start of an append to its effect.
pub(super) const APPEND_DELAY_MAX_MS: u64 = 1_500;
/// The time after which a reader notices that its offset is beyond the end, unless new messages have filled the gap.
const MISPLACED_AFTER: Duration = Duration::from_secs(1);

pub(super) struct SimBroker(pub(super) Sim);

struct SimReader {
    sim: Sim,
    channel: Channel,
    next: u64,
    n_incidents: u64,
}

/// What happens to an append.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Stored,
    Slow,
    Lost,
    /// It fails at once, and is stored later, maybe after its own repeat.
    Unconfirmed,
    Doubled,
}

/// What a reader finds at its offset.
enum Found {
    Message(StoredMessage),
    End(Arc<Notify>),
    Misplaced,
}

fn failure(reason: &str) -> BrokerFailure {
    BrokerFailure(reason.to_owned())
}

fn has_fault(world: &mut World) -> bool {
    world.env.count_request();
    world.env.rng.percent(world.env.faults.broker_percent)
}

impl SimBroker {
    /// A request that changes nothing.
    async fn ask<T>(&self, answer: impl FnOnce(&mut World) -> T) -> Result<T, BrokerFailure> {
        let is_faulty = self.0.with(has_fault);
        self.0.pause(1, if is_faulty { 300 } else { 2 }).await;
        let answer = self.0.with(|world| {
            let fails = world.channels.is_down || is_faulty && world.env.rng.percent(30);
            (!fails).then(|| answer(world))
        });
        self.0.pause(0, 1).await;
        answer.ok_or_else(|| failure("the request has failed"))
    }
}

impl Broker for SimBroker {
    fn append(
        &self,
        channel: Channel,
        message: Bytes,
    ) -> BoxFuture<'_, Result<u64, BrokerFailure>> {
        Box::pin(async move {
            let fate = self.0.with(|world| {
                let faults = [Fate::Slow, Fate::Lost, Fate::Unconfirmed, Fate::Doubled];
                has_fault(world)
                    .then(|| world.env.rng.pick(&faults))
                    .flatten()
                    .unwrap_or(Fate::Stored)
            });
            // The message is on its way, whether its sender lives or not.
            let (confirm, confirmed) = oneshot::channel();
            let confirm = (fate != Fate::Unconfirmed).then_some(confirm);
            self.0.spawn(store(self.0.clone(), channel, message, fate, confirm));
            if fate == Fate::Unconfirmed {
                return Err(failure("the append has timed out"));
            }
            let offset = confirmed.await.map_err(|_| failure("the append has failed"));
            self.0.pause(0, 2).await;
            offset
        })
    }

    fn open(
        &self,
        channel: Channel,
        from: u64,
    ) -> BoxFuture<'_, Result<Box<dyn ChannelReader>, BrokerFailure>> {
        Box::pin(self.ask(move |world| -> Box<dyn ChannelReader> {
            let next = from.min(world.channels.log(channel).messages.len() as u64);
            let n_incidents = world.channels.n_incidents;
            Box::new(SimReader { sim: self.0.clone(), channel, next, n_incidents })
        }))
    }

    fn extent(&self, channel: Channel) -> BoxFuture<'_, Result<Extent, BrokerFailure>> {
        Box::pin(self.ask(move |world| {
            let end = world.channels.log(channel).messages.len() as u64;
            Extent { oldest: 0, end, retention: None }
        }))
    }

    fn cells(&self) -> BoxFuture<'_, Result<Vec<u16>, BrokerFailure>> {
        Box::pin(self.ask(|world| {
            let number = |channel: &Channel| match *channel {
                Channel::Cell(number) => Some(number),
                Channel::Partition(_) | Channel::Moves(_) => None,
            };
            world.channels.logs.keys().filter_map(number).collect()
        }))
    }

    fn n_incidents(&self) -> u64 {
        self.0.world().channels.n_incidents
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

async fn store(
    sim: Sim,
    channel: Channel,
    message: Bytes,
    fate: Fate,
    confirm: Option<oneshot::Sender<u64>>,
) {
    let is_late = matches!(fate, Fate::Slow | Fate::Unconfirmed);
    sim.pause(1, if is_late { APPEND_DELAY_MAX_MS } else { 3 }).await;
    let World { channels, env, .. } = &mut *sim.world();
    if channels.is_down || channels.stalled == Some(channel) || fate == Fate::Lost {
        return;
    }
    if fate == Fate::Doubled {
        env.stats.doubled_appends += 1;
        channels.append(channel, message.clone(), env);
    }
    let offset = channels.append(channel, message, env);
    match confirm {
        Some(confirm) => _ = confirm.send(offset),
        None => env.stats.unconfirmed_appends += 1,
    }
}

impl SimReader {
    fn look(&mut self) -> Result<Found, BrokerFailure> {
        let channels = &mut self.sim.world().channels;
        if channels.n_incidents != self.n_incidents {
            return Err(failure("the connection is broken"));
        }
        let log = channels.log(self.channel);
        let Some(n_unread) = (log.messages.len() as u64).checked_sub(self.next) else {
            return Ok(Found::Misplaced);
        };
        let Some(stored) = log.messages.get(self.next as usize) else {
            return Ok(Found::End(Arc::clone(&log.changed)));
        };
        let offset = self.next;
        self.next += 1;
        let bytes = stored.bytes.clone();
        Ok(Found::Message(StoredMessage {
            offset,
            stored_ms: stored.wall_ms,
            bytes,
            n_pending: n_unread - 1,
        }))
    }
}

impl ChannelReader for SimReader {
    fn next(&mut self) -> BoxFuture<'_, Result<StoredMessage, BrokerFailure>> {
        Box::pin(async move {
            if self.sim.with(|world| has_fault(world) && world.env.rng.percent(30)) {
                self.sim.pause(1, 500).await;
            }
            let mut was_misplaced = false;
            loop {
                match self.look()? {
                    Found::Message(message) => return Ok(message),
                    Found::End(changed) => changed.notified().await,
                    Found::Misplaced if was_misplaced => {
                        return Err(failure("the offset is out of range"));
                    }
                    Found::Misplaced => {
                        was_misplaced = true;
                        sleep(MISPLACED_AFTER).await;
                    }
                }
            }
        })
    }
}
