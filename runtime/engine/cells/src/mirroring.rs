//! Keeps the [mirrors](tidings_types::cell::mirror) of this cell current.
//!
//! It asks each cell for the next events of the topics that have a read model here, and commits them with their cursors.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::mem;
use std::time::Duration;

use futures_util::future::join_all;
use tidings_state_machine::MIRROR_CURSORS_MAX;
use tidings_types::cell::Channel;
use tidings_types::codec;
use tidings_types::effect::Refused;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::{CellCommand, Mirrored};
use tidings_types::layout::records::with_topic;
use tidings_types::name::TopicName;
use tokio::time::{sleep, timeout};

use crate::host::HostError;
use crate::link::{CellLink, LinkError, RETRY_PAUSE};
use crate::mirror_source::{self, HOLD_MAX, MirrorBatch, MirrorRequest, MirrorSection};
use crate::wire::CallKind;

/// How long a request waits for an event after an answer with news. It doubles with each empty answer.
const HOLD_MIN: Duration = Duration::from_secs(2);
/// How long the answer of another cell may take beyond the hold of its request.
const ANSWER_MARGIN: Duration = Duration::from_secs(2);
/// After so many refused answers in a row, the status shows that a mirror stands still.
const QUIET_REFUSALS_MAX: u32 = 5;
/// How often the broker is asked for new cells.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a mirror stays current after its last read model has gone. So a process that restarts need not wait for a
/// cell that is down.
const KEPT_FOR: Duration = Duration::from_secs(3_600);

/// Mirrors the topics that need it. It never returns.
pub(crate) async fn run(link: &CellLink) {
    let mirroring = async {
        loop {
            let topics = link.until(|it| !it.mirrored.is_empty()).await.mirrored.clone();
            tokio::select! {
                biased;
                _ = link.until(|it| it.mirrored != topics) => {}
                () = follow_cells(link, &topics) => {}
            }
            link.report(|status| {
                status.n_mirrors_behind = 0;
                status.mirror_limit = None;
                status.mirror_failures.clear();
            });
        }
    };
    tokio::join!(mirroring, end_unread(link));
}

/// Follows all cells that the broker knows of. It never returns.
async fn follow_cells(link: &CellLink, topics: &BTreeSet<TopicId>) {
    // Nothing has caught up while the state is read.
    link.report(|status| status.n_mirrors_behind = 1);
    let topics = &topics_with_capacity(link, topics).await;
    if topics.is_empty() {
        link.report(|status| status.n_mirrors_behind = 0);
        return pending().await;
    }
    // This cell needs no broker for its own partitions.
    let mut listed: Option<Vec<u16>> = None;
    loop {
        let cells: BTreeSet<_> = listed.iter().flatten().chain([&link.cell.number]).collect();
        let followers: Vec<_> =
            cells.into_iter().map(|&cell| Follower { link, topics, cell }).collect();
        link.report(|status| {
            status.n_mirrors_behind = followers.len() + usize::from(listed.is_none());
            status.mirror_failures.clear();
        });
        let following = async {
            join_all(followers.iter().map(Follower::run)).await;
            pending().await
        };
        let cells = tokio::select! {
            biased;
            cells = wait_for_other_cells(link, listed.as_deref()) => cells,
            cells = following => cells,
        };
        listed = Some(cells);
    }
}

/// Names those of the topics whose mirrors have capacity, and reports the others.
async fn topics_with_capacity(
    link: &CellLink,
    topics: &BTreeSet<TopicId>,
) -> BTreeMap<TopicName, TopicId> {
    let without_capacity = loop {
        let wanted = topics.clone();
        let found = link
            .read(move |state| state.cells().mirrors_without_capacity(wanted.into_iter()))
            .await;
        if let Ok(found) = found {
            break found;
        }
        sleep(RETRY_PAUSE).await;
    };
    let shared = link.layout.borrow().topics.clone();
    if let Some(name) = without_capacity.first().and_then(|topic| shared.get(topic)) {
        let n_others = without_capacity.len() - 1;
        let sentence = format!(
            "The read models of {name} and of {n_others} other topics get no events from other cells, because a cell \
             mirrors at most {MIRROR_CURSORS_MAX} partitions over all topics."
        );
        link.report(|status| status.mirror_limit = Some(sentence));
    }
    let has_capacity =
        |topic: &TopicId| topics.contains(topic) && !without_capacity.contains(topic);
    let named = shared.into_iter().filter(|(topic, _)| has_capacity(topic));
    named.map(|(topic, name)| (name, topic)).collect()
}

async fn wait_for_other_cells(link: &CellLink, known: Option<&[u16]>) -> Vec<u16> {
    loop {
        // The receivers report a broker that is down.
        if let Ok(cells) = link.cells().await
            && known != Some(&cells[..])
        {
            return cells;
        }
        sleep(LIST_INTERVAL).await;
    }
}

/// Ends the mirrors that no read model has needed for [`KEPT_FOR`]. It never returns.
async fn end_unread(link: &CellLink) {
    loop {
        let topics = link.until(|it| !it.unread_mirrors.is_empty()).await.unread_mirrors.clone();
        if timeout(KEPT_FOR, link.until(|it| it.unread_mirrors != topics)).await.is_err() {
            // After a failure, they are kept for the same time again.
            _ = link.run(CellCommand::EndMirrors(topics)).await;
        }
    }
}

/// Follows one cell.
struct Follower<'a> {
    link: &'a CellLink,
    topics: &'a BTreeMap<TopicName, TopicId>,
    cell: u16,
}

/// What the last answers of a cell say about the next request.
struct NextRequest {
    /// The partitions that the cell owns, whose cursors suffice. `None` before its first answer.
    owned: Option<BTreeSet<u16>>,
    hold: Duration,
}

impl Follower<'_> {
    /// It never returns.
    async fn run(&self) {
        let link = self.link;
        let mut is_behind = true;
        let mut failure = None;
        let mut pause = RETRY_PAUSE;
        let mut next = NextRequest { owned: None, hold: HOLD_MIN };
        let mut n_refusals = 0_u32;
        loop {
            let result = self.step(is_behind, &mut next).await;
            // The answer of another owner or an erasure has come first.
            let is_refused =
                result == Err(LinkError::Host(HostError::Refused(Refused::CellChanged)));
            n_refusals = if is_refused { n_refusals.saturating_add(1) } else { 0 };
            // The read models do not wait for a cell that is down, unless they have never had its keys.
            if is_behind && !is_refused && result != Ok(true) {
                is_behind = false;
                link.report(|status| status.n_mirrors_behind -= 1);
            }
            let reason = if is_refused {
                (n_refusals > QUIET_REFUSALS_MAX).then(|| {
                    "erasures, moves or a restore keep this cell from storing its answers"
                        .to_owned()
                })
            } else {
                result.err().map(|error| error.to_string())
            };
            if reason != failure {
                failure = reason;
                link.report(|status| match &failure {
                    Some(reason) => drop(status.mirror_failures.insert(self.cell, reason.clone())),
                    None => drop(status.mirror_failures.remove(&self.cell)),
                });
            }
            if failure.is_some() {
                sleep(pause).await;
                pause = (pause * 2).min(10 * RETRY_PAUSE);
            } else {
                pause = RETRY_PAUSE;
            }
        }
    }

    /// Stores the next events of the cell, for which it waits a while unless it `is_behind`. Returns whether that cell
    /// has more.
    async fn step(&self, is_behind: bool, next: &mut NextRequest) -> Result<bool, LinkError> {
        let Self { link, topics, cell } = *self;
        let names = topics.clone();
        let stored = link.read(move |state| {
            let cursors =
                names.into_iter().map(|(name, topic)| (name, state.cells().mirror_cursors(topic)));
            (cursors.collect::<BTreeMap<_, _>>(), state.erasures().last_erasure_entry())
        });
        let (mut cursors, last_erasure) = stored.await?;
        if cursors.values().all(BTreeMap::is_empty) {
            // This cell has always owned all partitions.
            if !is_behind {
                link.until(|it| it.ownership.tenures().any(|(_, it)| !it.is_founding())).await;
            }
            return Ok(false);
        }
        if let Some(owned) = &next.owned {
            for of_topic in cursors.values_mut() {
                of_topic.retain(|partition, _| owned.contains(partition));
            }
        }
        let hold = if is_behind { Duration::ZERO } else { mem::replace(&mut next.hold, HOLD_MIN) };
        let request = MirrorRequest { cursors, owned: next.owned.clone(), hold };
        let MirrorBatch { cursors, sections, owned, has_more, has_gap } = self.ask(request).await?;
        next.owned = Some(owned);
        if cursors.is_empty() {
            next.hold = (hold * 2).clamp(HOLD_MIN, HOLD_MAX);
            return Ok(has_more);
        }
        // The log refuses a topic that was not asked for.
        let id_of = |name: &TopicName| topics.get(name).copied().unwrap_or_default();
        let cursors = cursors.into_iter().map(|(name, it)| (id_of(&name), it)).collect();
        let sections = sections
            .into_iter()
            .map(|MirrorSection { topic, records }| with_topic(records, id_of(&topic)).into())
            .collect();
        link.run(CellCommand::Mirror(Mirrored { cursors, sections, last_erasure })).await?;
        if has_gap {
            link.report_loss(format!(
                "Cell {cell} has deleted events before this cell could mirror them, so the read \
                 models here may be missing some. Increase the retention of their topics."
            ));
        }
        Ok(has_more)
    }

    async fn ask(&self, request: MirrorRequest) -> Result<MirrorBatch, LinkError> {
        if self.cell == self.link.cell.number {
            return Ok(mirror_source::answer(self.link, request).await?);
        }
        let channel = Channel::Cell(self.cell);
        let within = request.hold + ANSWER_MARGIN;
        let request = codec::encode(&request).into();
        let answer = self.link.call(channel, CallKind::Mirror, request, within).await?;
        let answer: Result<MirrorBatch, String> = codec::decode(&answer).unwrap_or_else(|_| {
            Err("its answer cannot be decoded; run the same release in all cells".to_owned())
        });
        Ok(answer.map_err(HostError::Unavailable)?)
    }
}
