//! A broker in memory, which loses nothing, and refuses the messages that a test names.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::BoxFuture;
use tidings_cells::broker::{Broker, BrokerFailure, ChannelReader, Extent, StoredMessage};
use tidings_cells::wire::{Assembler, Envelope};
use tidings_types::cell::{Cell, Channel};
use tokio::sync::watch;

type Channels = BTreeMap<Channel, Vec<(u64, Bytes)>>;
type Rule = fn(&Envelope) -> bool;
type Outcome<'a, T> = BoxFuture<'a, Result<T, BrokerFailure>>;

pub(super) struct MemoryBroker {
    channels: watch::Sender<Channels>,
    wall_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    cell: Cell,
    is_refused: watch::Sender<Rule>,
    pub(super) n_refused: watch::Sender<u64>,
}

struct Reader {
    channels: watch::Receiver<Channels>,
    channel: Channel,
    next: usize,
}

impl MemoryBroker {
    pub(super) fn new(cell: Cell, wall_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            channels: watch::Sender::default(),
            wall_ms: Box::new(wall_ms),
            cell,
            is_refused: watch::Sender::<Rule>::new(|_| false),
            n_refused: watch::Sender::default(),
        }
    }

    pub(super) fn refuse(&self, is_refused: Rule) {
        self.is_refused.send_replace(is_refused);
    }

    /// The end of a channel, which is created if it is missing.
    fn end(&self, channel: Channel) -> u64 {
        self.channels.send_if_modified(|all| {
            all.entry(channel).or_default();
            false
        });
        self.channels.borrow().get(&channel).map_or(0, Vec::len) as u64
    }
}

impl Broker for MemoryBroker {
    fn append(&self, channel: Channel, message: Bytes) -> Outcome<'_, u64> {
        Box::pin(async move {
            let envelope = Assembler::new(self.cell).push(message.clone()).ok().flatten();
            if envelope.as_ref().is_some_and(*self.is_refused.borrow()) {
                self.n_refused.send_modify(|n| *n += 1);
                return Err(BrokerFailure("the test refuses it".to_owned()));
            }
            let offset = self.end(channel);
            let stored = ((self.wall_ms)(), message);
            self.channels.send_modify(|all| all.entry(channel).or_default().push(stored));
            Ok(offset)
        })
    }

    fn open(&self, channel: Channel, from: u64) -> Outcome<'_, Box<dyn ChannelReader>> {
        let next = from.min(self.end(channel)) as usize;
        let reader: Box<dyn ChannelReader> =
            Box::new(Reader { channels: self.channels.subscribe(), channel, next });
        Box::pin(async { Ok(reader) })
    }

    fn extent(&self, channel: Channel) -> Outcome<'_, Extent> {
        let retention = Some(Duration::from_secs(3_600));
        Box::pin(async move { Ok(Extent { oldest: 0, end: self.end(channel), retention }) })
    }

    fn cells(&self) -> Outcome<'_, Vec<u16>> {
        let number = |channel: &Channel| match channel {
            Channel::Cell(number) => Some(*number),
            _ => None,
        };
        let cells = self.channels.borrow().keys().filter_map(number).collect();
        Box::pin(async { Ok(cells) })
    }

    fn n_incidents(&self) -> u64 {
        0
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

impl Reader {
    fn peek(&mut self) -> Option<StoredMessage> {
        let all = self.channels.borrow_and_update();
        let messages = all.get(&self.channel)?;
        let (stored_ms, bytes) = messages.get(self.next)?.clone();
        let n_pending = (messages.len() - self.next - 1) as u64;
        Some(StoredMessage { offset: self.next as u64, stored_ms, bytes, n_pending })
    }
}

impl ChannelReader for Reader {
    fn next(&mut self) -> Outcome<'_, StoredMessage> {
        Box::pin(async {
            loop {
                if let Some(message) = self.peek() {
                    self.next += 1;
                    return Ok(message);
                }
                self.channels.changed().await.map_err(|it| BrokerFailure(it.to_string()))?;
            }
        })
    }
}
