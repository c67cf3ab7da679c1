//! Tells another process when each handler starts and ends, for tests that check the handled events.
//!
//! The setting `log.handlers` names a Unix socket. A line is written before the handler starts, and
//! one before its event can be acknowledged. So the reader knows of everything that was handled, even
//! if the node crashes right after it. `tidings verify` uses this.
//!
//! ```text
//!   replay GROUP
//!   handler GROUP TOPIC TYPE
//!   start TIME GROUP WORKER TOPIC OFFSET ID ATTEMPT FENCE
//!   end TIME GROUP WORKER TOPIC OFFSET done|again|dead|void
//!   ignore TIME GROUP WORKER TOPIC OFFSET ID
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::str::{FromStr, SplitWhitespace};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::id::TopicId;

/// Exit code of a node whose journal is not read any more: it must not handle events unnoticed.
const EXIT_UNREAD: i32 = 3;

/// One line of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalLine {
    /// A service reads its topics from the beginning at each start. This precedes its handlers.
    Replay {
        /// Group of the service, without the name of a node.
        group: String,
    },
    /// The program has a handler. These lines precede all entries.
    Handler {
        /// Group of the service, without the name of a node.
        group: String,
        /// Topic of the events.
        topic: String,
        /// Type of the events.
        kind: String,
    },
    /// A worker did something with an event.
    Entry(JournalEntry),
}

/// One step of a worker with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalEntry {
    /// The time of the step, by the clock of [`now_us`].
    pub at_us: u64,
    /// Group of the service.
    pub group: String,
    /// Number of the worker's incarnation, unique in its process.
    pub worker: u64,
    /// Topic of the event.
    pub topic: String,
    /// Offset of the event.
    pub offset: u64,
    /// Whether the handler starts, or how it ended.
    pub step: HandlerStep,
}

/// Start or end of a handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandlerStep {
    /// It starts.
    Start {
        /// Id of the event.
        id: String,
        /// Number of the attempt.
        attempt: u32,
        /// Fencing token, as the handler gets it.
        fence: u64,
    },
    /// It has succeeded.
    Done,
    /// It has failed, and the event is retried if attempts are left.
    Again,
    /// It has failed, and the event becomes a dead letter.
    Dead,
    /// Its result does not count, and the event comes again: an earlier event of its key failed in the
    /// same batch, or the whole batch was cut off.
    Void,
    /// No handler runs, because the group has none for the type of the event.
    Ignored {
        /// Id of the event.
        id: String,
    },
}

impl fmt::Display for JournalEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at_us, group, worker, topic, offset, step } = self;
        let place = format_args!("{at_us} {group} {worker} {topic} {offset}");
        match step {
            HandlerStep::Start { id, attempt, fence } => {
                write!(f, "start {place} {id} {attempt} {fence}")
            }
            HandlerStep::Done => write!(f, "end {place} done"),
            HandlerStep::Again => write!(f, "end {place} again"),
            HandlerStep::Dead => write!(f, "end {place} dead"),
            HandlerStep::Void => write!(f, "end {place} void"),
            HandlerStep::Ignored { id } => write!(f, "ignore {place} {id}"),
        }
    }
}

/// Parses a line. `None` if it is not one of ours.
pub fn parse(line: &str) -> Option<JournalLine> {
    let mut words = line.split_whitespace();
    let verb = words.next()?;
    if verb == "replay" {
        return Some(JournalLine::Replay { group: words.next()?.to_owned() });
    }
    if verb == "handler" {
        let group = words.next()?.to_owned();
        let topic = words.next()?.to_owned();
        return Some(JournalLine::Handler {
            group,
            topic,
            kind: words.collect::<Vec<_>>().join(" "),
        });
    }
    let at_us = number(&mut words)?;
    let group = words.next()?.to_owned();
    let worker = number(&mut words)?;
    let topic = words.next()?.to_owned();
    let offset = number(&mut words)?;
    let step = match (verb, words.next()?) {
        ("start", id) => {
            let id = id.to_owned();
            let attempt = number(&mut words)?;
            HandlerStep::Start { id, attempt, fence: number(&mut words)? }
        }
        ("end", "done") => HandlerStep::Done,
        ("end", "again") => HandlerStep::Again,
        ("end", "dead") => HandlerStep::Dead,
        ("end", "void") => HandlerStep::Void,
        ("ignore", id) => HandlerStep::Ignored { id: id.to_owned() },
        _ => return None,
    };
    let entry = JournalEntry { at_us, group, worker, topic, offset, step };
    words.next().is_none().then_some(JournalLine::Entry(entry))
}

fn number<T: FromStr>(words: &mut SplitWhitespace<'_>) -> Option<T> {
    words.next()?.parse().ok()
}

/// Microseconds of the system's monotonic clock, which all processes share.
pub fn now_us() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    seconds * 1_000_000 + u64::try_from(time.tv_nsec).unwrap_or_default() / 1_000
}

/// The writing end of the journal.
#[derive(Debug)]
pub struct HandlerJournal {
    stream: Mutex<UnixStream>,
    n_workers: AtomicU64,
}

impl HandlerJournal {
    pub fn connect(socket: &Path) -> std::io::Result<Self> {
        let stream = Mutex::new(UnixStream::connect(socket)?);
        Ok(Self { stream, n_workers: AtomicU64::new(0) })
    }

    /// The number of a new worker.
    pub fn add_worker(&self) -> u64 {
        self.n_workers.fetch_add(1, Ordering::Relaxed)
    }

    /// Tells that this service reads its topics from the beginning at each start.
    pub fn add_replay(&self, group: &str) {
        self.write(format_args!("replay {group}"));
    }

    /// Tells that the program has this handler.
    pub fn add_handler(&self, group: &str, topic: &str, kind: &str) {
        self.write(format_args!("handler {group} {topic} {kind}"));
    }

    /// Tells that a worker has no handler for this event.
    pub fn ignore(&self, place: Place<'_>, delivery: &Delivery) {
        self.write(entry(place, delivery, HandlerStep::Ignored { id: id_word(delivery) }));
    }

    fn write(&self, line: impl fmt::Display) {
        let line = format!("{line}\n");
        let mut stream = self.stream.lock();
        if stream.write_all(line.as_bytes()).is_err() {
            std::process::exit(EXIT_UNREAD);
        }
    }
}

/// The worker that has an event, and the topic of that event.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The group of the service.
    pub group: &'a str,
    /// The number that [`HandlerJournal::add_worker`] has given the worker.
    pub worker: u64,
    /// The name of the topic.
    pub topic: &'a str,
}

fn entry(place: Place<'_>, delivery: &Delivery, step: HandlerStep) -> JournalEntry {
    let Place { group, worker, topic } = place;
    let (_, offset) = place_of(delivery);
    let group = group.to_owned();
    let topic = topic.to_owned();
    JournalEntry { at_us: now_us(), group, worker, topic, offset, step }
}

/// Topic and position of an event. Offsets repeat in each partition.
fn place_of(delivery: &Delivery) -> (TopicId, u64) {
    (delivery.topic, delivery.position().number())
}

/// Publishers choose ids freely, and an id must be one word of a line.
fn id_word(delivery: &Delivery) -> String {
    delivery.event.id().replace(char::is_whitespace, "_")
}

/// A running handler. If it panics or exceeds its timeout, it ends when this is dropped.
#[derive(Debug)]
pub struct RunningHandler {
    journal: Arc<HandlerJournal>,
    /// The entry that is written when the handler ends.
    entry: JournalEntry,
}

impl RunningHandler {
    pub fn start(journal: &Arc<HandlerJournal>, place: Place<'_>, delivery: &Delivery) -> Self {
        let id = id_word(delivery);
        let attempt = delivery.attempt;
        let fence = delivery.fence();
        let entry = entry(place, delivery, HandlerStep::Start { id, attempt, fence });
        journal.write(&entry);
        let entry = JournalEntry { step: HandlerStep::Again, ..entry };
        Self { journal: Arc::clone(journal), entry }
    }

    pub fn end(mut self, result: &DeliveryResult) {
        self.entry.step = match result {
            DeliveryResult::Retry { .. } => HandlerStep::Again,
            DeliveryResult::NotStarted | DeliveryResult::Checkpoint => HandlerStep::Void,
            DeliveryResult::DeadLetter { .. } | DeliveryResult::GiveUp { .. } => HandlerStep::Dead,
            _ => HandlerStep::Done,
        };
    }
}

impl Drop for RunningHandler {
    fn drop(&mut self) {
        self.entry.at_us = now_us();
        self.journal.write(&self.entry);
    }
}

/// The running handlers of a mixed batch. Their events are finished together, so a result is certain
/// only at the end of the whole batch.
#[derive(Debug)]
pub struct RunningBatch {
    /// The handlers, by the topic and position of their events. Empty without a journal.
    handlers: BTreeMap<(TopicId, u64), RunningHandler>,
    has_several: bool,
}

impl RunningBatch {
    pub const fn new(n_events: usize) -> Self {
        Self { handlers: BTreeMap::new(), has_several: n_events > 1 }
    }

    pub fn add(&mut self, delivery: &Delivery, mut handler: RunningHandler) {
        if self.has_several {
            // After a panic or a timeout, only the first event of each key loses an attempt.
            handler.entry.step = HandlerStep::Void;
        }
        self.handlers.insert(place_of(delivery), handler);
    }

    /// Ends the handlers. `results` has all events of the batch, in the order of delivery.
    pub fn end<'a>(mut self, results: impl Iterator<Item = (&'a Delivery, &'a DeliveryResult)>) {
        if self.handlers.is_empty() {
            return;
        }
        let mut failed_keys = BTreeSet::new();
        for (delivery, result) in results {
            let key = delivery.event.key_hash;
            let result =
                if failed_keys.contains(&key) { &DeliveryResult::NotStarted } else { result };
            if !result.is_success() {
                failed_keys.insert(key);
            }
            if let Some(handler) = self.handlers.remove(&place_of(delivery)) {
                handler.end(result);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_read_back_as_written() {
        let start = HandlerStep::Start { id: "v7".to_owned(), attempt: 2, fence: 4 };
        let ends = [HandlerStep::Done, HandlerStep::Again, HandlerStep::Dead, HandlerStep::Void];
        for step in [start, HandlerStep::Ignored { id: "v7".to_owned() }].into_iter().chain(ends) {
            let group = "mail".to_owned();
            let topic = "users".to_owned();
            let entry = JournalEntry { at_us: 1, group, worker: 2, topic, offset: 3, step };
            assert_eq!(parse(&entry.to_string()), Some(JournalLine::Entry(entry)));
        }
        for bad in [
            "",
            "start",
            "start 1 mail 2 users 3 v7 2",
            "start 1 mail 2 users 3 v7 2 4 5",
            "end 1 mail 2 users 3 lost",
            "end 1 mail 2 users 3",
            "end -1 mail 2 users 3 done",
            "ended 1 mail 2 users 3 done",
        ] {
            assert_eq!(parse(bad), None, "{bad:?}");
        }
    }
}
