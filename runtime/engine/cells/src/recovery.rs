//! The recovery of a restored cell: finds what the cell has sent since its backup, so that it is not sent twice.
//!
//! Nothing of the search is committed but its result for the partitions. A new leader searches again.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tidings_state_machine::{IncomingPhase, Recovery, RestoreEpochs, StateMachine, request_name};
use tidings_types::answer::Answer;
use tidings_types::cell::Channel;
use tidings_types::cell::moves::Release;
use tidings_types::codec;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{
    CellCommand, Note, Received, RecoveryReport, RequestName,
};
use tidings_types::layout::headers::CAUSE;
use tidings_types::layout::records::Event;
use tidings_types::offset::Offset;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::link::{CellLink, LinkError};
use crate::lost::{LOST_EVENTS_MAX, Likeness, LostEvents, cause_hash, name_of};
use crate::moves::export::disown;
use crate::receiving::{Reading, follow};
use crate::scan::{LogScan, find_start};
use crate::status::Part;
use crate::wire::{Envelope, Message};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time without a repeated event after which the recovery ends. Timers, outboxes and ingress topics need it to catch up.
const QUIET: Duration = Duration::from_secs(5);
/// The same if some emitted events have not come again.
const QUIET_IF_MISSING: Duration = Duration::from_secs(30);
/// How long the sender still leaves the lost events out after the recovery. It may have to go back before its end.
const LOST_KEPT_FOR: Duration = Duration::from_secs(900);
/// The most events that a report names. The log lines name all of them.
const EXAMPLES_MAX: usize = 10;
/// The size from which on a command takes no further answer.
const ANSWERS_BYTES: usize = 512 << 10;

/// What the search has found.
#[derive(Default)]
struct Found {
    lost: LostEvents,
    /// The names of the lost events that handlers have emitted, each with the hash of its cause.
    emitted: HashMap<u64, u64>,
    /// The lost requests, each with its answer if that has come.
    requests: BTreeMap<RequestName, Option<Answer>>,
    is_incomplete: bool,
    searched: Vec<Searched>,
}

/// The part of a channel that was searched, and the marks of this cell in it.
struct Searched {
    partition: u16,
    offsets: Range<u64>,
    released: Vec<Release>,
}

/// Finds the lost events if the cell is recovering, and gives them to the sender. Then it returns the rest of the
/// recovery, which has to run beside the other tasks.
pub(crate) async fn begin<'a>(
    link: &'a CellLink,
    to_sender: &'a watch::Sender<Option<Arc<LostEvents>>>,
) -> Option<impl Future<Output = ()> + 'a> {
    let recovery =
        link.persist(Part::Recovery, || link.read(|it| it.cells().link().recovery.clone())).await?;
    info!("this cell was restored; searching the broker for what it has sent since its backup");
    let found = link.persist(Part::Recovery, || confirm(link, &recovery)).await;
    if found.is_incomplete {
        link.report_loss(format!(
            "This cell was restored, and had sent more than {LOST_EVENTS_MAX} events since its \
             backup. Other cells may receive some of them twice. Back up more often."
        ));
    }
    let lost = Arc::new(found.lost);
    to_sender.send_replace(Some(Arc::clone(&lost)));
    let Found { mut emitted, requests, searched, .. } = found;
    Some(async move {
        let gone =
            link.persist(Part::Recovery, || find_gone_causes(link, &searched, &emitted)).await;
        emitted.retain(|_, cause| !gone.contains(cause));
        let replay = Replay {
            link,
            lost,
            missing: emitted.into_keys().collect(),
            requests,
            inbox_next: recovery.inbox_offset,
            inbox_goal: recovery.inbox_offset,
            is_inbox_goal_stale: false,
            recovery,
        };
        replay.run().await;
        link.persist(Part::Recovery, || link.flush()).await;
        sleep(LOST_KEPT_FOR).await;
        to_sender.send_replace(None);
    })
}

/// Searches all partitions, and lets the groups run.
async fn confirm(link: &CellLink, recovery: &Recovery) -> Result<Found, LinkError> {
    let found = Mutex::new(Found::default());
    let searched = search_all(link, recovery, &|topic, event| {
        let mut found = found.lock();
        if !found.lost.insert(topic, event) {
            found.is_incomplete = true;
        } else if let Some(cause) = event.header(CAUSE) {
            found.emitted.insert(name_of(topic, event), cause_hash(cause));
        }
        if event.reply_address().is_some() && !found.is_incomplete {
            found.requests.insert(request_name(topic, event), None);
        }
    })
    .await?;
    // Each partition of a move has the same mark.
    let marks = searched.iter().flat_map(|it| &it.released).map(|it| (it.attempt, it.clone()));
    let released: Vec<_> = marks.collect::<BTreeMap<_, _>>().into_values().collect();
    disown(link, released.clone()).await?;
    let ends = searched.iter().map(|it| (it.partition, it.offsets.end)).collect();
    link.run(CellCommand::Confirm { released, ends }).await?;
    Ok(Found { searched, ..found.into_inner() })
}

/// Those causes of the emitted events that no handler of this cell gets again, because their keys were erased or have
/// moved away. Their events cannot come again, and are not missing.
async fn find_gone_causes(
    link: &CellLink,
    searched: &[Searched],
    emitted: &HashMap<u64, u64>,
) -> Result<HashSet<u64>, LinkError> {
    let mut gone = HashSet::new();
    if emitted.is_empty() {
        return Ok(gone);
    }
    let erased = link.read(|state| state.erasures().erased_keys()).await?;
    let causes: HashSet<_> = emitted.values().copied().collect();
    for Searched { partition, offsets, released } in searched {
        if released.is_empty() && erased.is_empty() {
            continue;
        }
        // A partition can return, so only the causes before a mark have moved.
        let mut unmoved = Vec::new();
        let visit = |Envelope { from, message }, stored_ms| {
            match message {
                Message::Released(_) if from == link.cell.number => gone.extend(unmoved.drain(..)),
                Message::Pack(pack) => {
                    for run in &pack.runs {
                        for (_, event) in run.events().unwrap_or_default() {
                            let cause = causes.get(&cause_hash(event.id())).copied();
                            if erased.covers_event(run.topic.as_str(), &event, stored_ms) {
                                gone.extend(cause);
                            } else {
                                unmoved.extend(cause);
                            }
                        }
                    }
                }
                _ => {}
            }
            None::<()>
        };
        link.search_with_times(Channel::Partition(*partition), offsets.clone(), visit).await?;
    }
    Ok(gone)
}

/// Gets the name of its topic with each lost event.
type Visit<'a> = dyn Fn(&str, &Event) + Sync + 'a;

async fn search_all(
    link: &CellLink,
    recovery: &Recovery,
    visit: &Visit<'_>,
) -> Result<Vec<Searched>, LinkError> {
    let restore_epochs = link.layout.borrow().restore_epochs.clone();
    let partitions = 0..link.cell.n_partitions;
    try_join_all(
        partitions.map(|partition| search(link, recovery, &restore_epochs, partition, visit)),
    )
    .await
}

/// Visits the lost events that the receiver of a partition gets. It leaves out the packs after a gap, as that does.
async fn search(
    link: &CellLink,
    recovery: &Recovery,
    restore_epochs: &RestoreEpochs,
    partition: u16,
    visit: &Visit<'_>,
) -> Result<Searched, LinkError> {
    let channel = Channel::Partition(partition);
    let own = link.cell.number;
    let extent = link.broker.extent(channel).await?;
    let last = recovery.sent.get(&partition).copied();
    let is_trimmed = last.is_none_or(|last| last.offset < extent.oldest);
    let mut start = extent.oldest;
    if let Some(last) = last.filter(|last| (extent.oldest..extent.end).contains(&last.offset)) {
        // A broker that has lost messages gives their offsets to later ones.
        let is_last = |it: Envelope| {
            Some(
                it.from == own
                    && matches!(it.message, Message::Pack(it) if it.through == last.through),
            )
        };
        if link.search(channel, last.offset..extent.end, is_last).await? == Some(true) {
            start = last.offset;
        }
    }
    let mut mark = last.map(|it| it.through).unwrap_or_default();
    let mut is_first = true;
    let mut released = Vec::new();
    let visit_message = |Envelope { from, message }| {
        match message {
            Message::Released(release) if from == own => released.push(release),
            Message::Pack(pack)
                if from == own && (pack.after <= mark || is_first && is_trimmed) =>
            {
                if pack.after > mark {
                    link.report_loss(format!(
                        "This cell was restored from a backup that is older than the retention at the broker. It \
                         lacks events of {channel} or sends them twice. Raise cell.retention."
                    ));
                }
                is_first = false;
                mark = mark.max(pack.through);
                for run in pack.runs.iter().filter(|run| !restore_epochs.has(run.last)) {
                    let events = run.events().unwrap_or_default();
                    let lost = events.iter().filter(|(serial, _)| !restore_epochs.has(*serial));
                    lost.for_each(|(_, event)| visit(run.topic.as_str(), event));
                }
            }
            _ => {}
        }
        None::<()>
    };
    link.search(channel, start..extent.end, visit_message).await?;
    Ok(Searched { partition, offsets: start..extent.end, released })
}

/// Follows the log while the handlers do their lost work again.
struct Replay<'a> {
    link: &'a CellLink,
    recovery: Arc<Recovery>,
    lost: Arc<LostEvents>,
    /// The names of the emitted events that have not come again.
    missing: HashSet<u64>,
    requests: BTreeMap<RequestName, Option<Answer>>,
    /// The offset of the next message to search for answers.
    inbox_next: u64,
    /// The receiver had read the inbox up to this offset when the last request was made again. It has dropped the
    /// answers before it whose requests were not in the log yet, so the replay must read that far.
    inbox_goal: u64,
    /// Whether a request was made again since `inbox_goal` was set.
    is_inbox_goal_stale: bool,
}

impl Replay<'_> {
    async fn run(mut self) {
        let link = self.link;
        let mut inbox = follow(link, Channel::Cell(link.cell.number), self.recovery.inbox_offset);
        let mut scan = link.persist(Part::Recovery, || self.start_scan()).await;
        let mut report = RecoveryReport::default();
        // The requests that were made again and left out, until their answers are committed.
        let mut waiting = Vec::new();
        let mut goal = None;
        let mut last_repeat = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            while let Some(Some(reading)) = inbox.next().now_or_never() {
                self.note_answers(reading);
            }
            let n_before = report.n_left_out;
            let stepped = async {
                self.compare(&mut scan, &mut report, &mut waiting).await?;
                self.answer(&mut waiting).await?;
                Ok(self.has_caught_up(&mut goal).await? && self.has_read_inbox().await?)
            };
            let has_caught_up: Result<bool, LinkError> = stepped.await;
            link.set_failure(Part::Recovery, has_caught_up.as_ref().err().map(ToString::to_string));
            if report.n_left_out > n_before || has_caught_up != Ok(true) {
                last_repeat = Instant::now();
            }
            if last_repeat.elapsed()
                >= if self.missing.is_empty() { QUIET } else { QUIET_IF_MISSING }
            {
                break;
            }
        }
        report.n_missing = self.missing.len() as u64;
        let names = link.persist(Part::Recovery, || self.name_missing()).await;
        report.examples.extend(names);
        report.examples.truncate(EXAMPLES_MAX);
        report.ended_ms = link.host.wall_ms();
        let end = || async {
            link.flush().await?;
            link.run(CellCommand::Recovered(report.clone())).await
        };
        link.persist(Part::Recovery, end).await;
        let RecoveryReport { n_left_out, n_changed, n_missing, .. } = report;
        info!(n_left_out, n_changed, n_missing, "the restored cell has caught up");
    }

    async fn start_scan(&self) -> Result<LogScan, LinkError> {
        let progress = self.link.progress.borrow().clone();
        let restore_epochs = &progress.layout.restore_epochs;
        let after = restore_epochs.end_of(self.recovery.restored_through);
        Ok(LogScan::new(
            &find_start(&*self.link.host, restore_epochs, after, &progress.ends).await?.offsets,
        ))
    }

    /// Keeps the answers to the lost requests. They can come before a handler has made its request again.
    fn note_answers(&mut self, reading: Reading) {
        let Reading::Arrived { arrival, .. } = reading else { return };
        self.inbox_next = arrival.offset + 1;
        let Some(Envelope { message: Message::Notes(notes), .. }) = arrival.envelope else {
            return;
        };
        for (_, note) in notes {
            if let Note::Answer { request, answer } = note
                && let Some(known) = self.requests.get_mut(&request)
            {
                known.get_or_insert(answer);
            }
        }
    }

    /// Compares the new events of the log with the lost ones, as the sender does.
    async fn compare(
        &mut self,
        scan: &mut LogScan,
        report: &mut RecoveryReport,
        waiting: &mut Vec<RequestName>,
    ) -> Result<(), LinkError> {
        let progress = self.link.progress.borrow().clone();
        scan.extend_to(&progress.ends);
        while let Some(scanned) = scan.next(&*self.link.host).await? {
            let Some(topic) = progress.layout.topics.get(&scanned.topic) else { continue };
            for (_, event) in scanned.events().filter(|(_, it)| !it.is_from_broker()) {
                let likeness = self.lost.compare(topic.as_str(), &event);
                if likeness == Likeness::New {
                    continue;
                }
                report.n_left_out += 1;
                self.missing.remove(&name_of(topic.as_str(), &event));
                if event.reply_address().is_some() {
                    waiting.push(request_name(topic.as_str(), &event));
                    self.is_inbox_goal_stale = true;
                }
                if likeness == Likeness::Changed {
                    warn!(%topic, id = event.id(), "an event was emitted again with other content, and is left out");
                    report.n_changed += 1;
                    if report.examples.len() < EXAMPLES_MAX {
                        report.examples.push(format!("{topic}/{}", event.id()));
                    }
                }
            }
        }
        Ok(())
    }

    /// Gives the requests that were left out the answers that their lost twins have got.
    async fn answer(&self, waiting: &mut Vec<RequestName>) -> Result<(), LinkError> {
        loop {
            let mut notes = Vec::new();
            let mut answered = BTreeSet::new();
            let mut n_bytes = 0;
            for &request in waiting.iter() {
                let Some(Some(answer)) = self.requests.get(&request) else { continue };
                if n_bytes >= ANSWERS_BYTES {
                    break;
                }
                let note = Note::Answer { request, answer: answer.clone() };
                n_bytes += codec::encoded_bytes(&note);
                notes.push(note);
                answered.insert(request);
            }
            if notes.is_empty() {
                return Ok(());
            }
            self.link.run(CellCommand::Receive(Received { notes, ..Received::default() })).await?;
            waiting.retain(|request| !answered.contains(request));
        }
    }

    /// Whether the log has the lost events, and their handlers have nothing left to emit. `goal` keeps the ends of the
    /// topics at the moment at which the log had them.
    async fn has_caught_up(
        &self,
        goal: &mut Option<BTreeMap<TopicId, Offset>>,
    ) -> Result<bool, LinkError> {
        if goal.is_none() && self.has_read_channels().await? {
            *goal = Some(self.link.progress.borrow().ends.clone());
        }
        let Some(goal) = goal.clone() else { return Ok(false) };
        // A service that nobody runs must not hold up the end for nothing.
        if self.missing.is_empty() {
            return Ok(true);
        }
        let are_settled = self.link.read(move |state| {
            let floors =
                state.groups().ids().flat_map(|group| state.subscriptions().floors_of(group));
            floors
                .into_iter()
                .all(|(topic, floor)| goal.get(&topic).is_none_or(|end| floor >= *end))
        });
        Ok(are_settled.await?)
    }

    /// Whether [`Self::note_answers`] has seen all answers that have come before their requests were made again.
    async fn has_read_inbox(&mut self) -> Result<bool, LinkError> {
        let link = self.link;
        let channel = Channel::Cell(link.cell.number);
        if self.is_inbox_goal_stale {
            self.inbox_goal =
                link.read(move |state| state.cells().link().cursor(channel).next).await?;
            self.is_inbox_goal_stale = false;
        }
        Ok(self.inbox_next >= self.inbox_goal
            || self.is_exhausted(channel, self.inbox_next).await?)
    }

    /// Whether the broker has no message from this offset on, for example because it has deleted or lost them.
    async fn is_exhausted(&self, channel: Channel, offset: u64) -> Result<bool, LinkError> {
        let extent = self.link.broker.extent(channel).await?;
        Ok(offset.max(extent.oldest) >= extent.end)
    }

    async fn has_read_channels(&self) -> Result<bool, LinkError> {
        // The partitions that have moved here since the backup have lost events too.
        let is_unpacking = |state: &StateMachine| {
            state
                .moves()
                .table()
                .incoming
                .as_ref()
                .is_some_and(|it| it.phase == IncomingPhase::Unpacking)
        };
        let has_read_moves = *self.link.has_read_moves.borrow();
        if !has_read_moves || self.link.read(is_unpacking).await? {
            return Ok(false);
        }
        let behind = self.link.read(|state| {
            let ends = state.cells().link().recovery.iter().flat_map(|it| it.ends.iter().flatten());
            let owned = ends.filter(|(partition, _)| {
                state.cells().ownership().is_some_and(|it| it.owns(**partition))
            });
            let cursors = owned.map(|(&partition, &end)| {
                let channel = Channel::Partition(partition);
                (channel, state.cells().link().cursor(channel).next, end)
            });
            cursors
                .filter(|(_, next, end)| next < end)
                .map(|(channel, next, _)| (channel, next))
                .collect::<Vec<_>>()
        });
        for (channel, next) in behind.await? {
            if !self.is_exhausted(channel, next).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes a log line for each missing event, and returns the first ones.
    async fn name_missing(&self) -> Result<Vec<String>, LinkError> {
        if self.missing.is_empty() {
            return Ok(Vec::new());
        }
        let names = Mutex::new(Vec::new());
        search_all(self.link, &self.recovery, &|topic, event| {
            if self.missing.contains(&name_of(topic, event)) {
                warn!(
                    topic,
                    id = event.id(),
                    "an event that was sent before the restore was not emitted again"
                );
                let mut names = names.lock();
                if names.len() < EXAMPLES_MAX {
                    names.push(format!("{topic}/{}", event.id()));
                }
            }
        })
        .await?;
        Ok(names.into_inner())
    }
}
