//! Follows a chain of events through the log: back to its first event, and on to all consequences.
//!
//! An emitted event names its cause in a header, so the way back is a series of lookups by id. The way
//! forward needs a search of all topics. Most consequences are stored a moment after their cause, and some
//! after days of retries. So the search is repeated with a growing horizon, and says which horizon it has reached.
//! A timer counts as a consequence of the event whose handler has set it, and so do the answers of an ask.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_api::{CauseInfo, ChainEventInfo, ChainInfo, time_text};
use tidings_node::storage::reader::StoredEvent;
use tidings_node::storage::reader::search::{LOOKUP_MAX, Span};
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::error::FindError;
use crate::events::chain::asks::{REQUESTS_MAX, is_further_request};
use crate::events::chain::handle::Chains;
use crate::events::search::Cause;

pub(crate) mod handle;

mod asks;
mod timers;

const EVENTS_MAX: usize = 100;
/// The most timers that the way back follows. The past of a timer that sets itself again would fill the chain.
const EARLIER_TIMERS_MAX: usize = 10;
/// The newest events of a key that are shown. The rest of a chain is for their causes and consequences.
const KEY_EVENTS_MAX: usize = 20;
/// Time limit of each of the searches for a key, for causes and for consequences.
const SEARCH_MAX: Duration = Duration::from_millis(1_500);
/// How long after its cause an event is looked for, in milliseconds and in words.
const HORIZONS: [(u64, &str); 5] = [
    (1_000, "a second"),
    (60_000, "a minute"),
    (3_600_000, "an hour"),
    (86_400_000, "a day"),
    (u64::MAX, "any time"),
];
/// How far before its cause a consequence is searched. A new leader's clock can be behind, so a consequence can seem to
/// be older than its cause.
const CLOCK_SLACK_MS: u64 = 1_000;

/// The events from which a chain is followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChainOf {
    /// The event with this id.
    Id(String),
    /// The event at this position.
    Position(TopicName, Offset),
    /// The newest 20 events with this key, in all topics.
    Key(String),
}

/// The events that were found so far.
#[derive(Default)]
struct Chain {
    events: Vec<StoredEvent>,
    /// The shown topic and the id of each event. All copies of an event count as one event.
    known: BTreeSet<(String, String)>,
    gaps: BTreeSet<String>,
}

impl Chain {
    /// Returns `None` if the chain is full.
    fn add(&mut self, topic: String, stored: StoredEvent) -> Option<()> {
        let name = (topic, stored.event.id().to_owned());
        if self.known.contains(&name) {
            return Some(());
        }
        if self.events.len() == EVENTS_MAX {
            self.gaps.insert(format!("the chain has more than {EVENTS_MAX} events"));
            return None;
        }
        self.known.insert(name);
        self.events.push(stored);
        Some(())
    }
}

impl Chains<'_> {
    /// The events that have led to an event, and all events that they have led to, each with its state in every
    /// group. For a key, only the consequences of its own events are followed.
    ///
    /// The events come from the log, so a restart loses none. The searches take at most 6 s together; the `gaps`
    /// of the result say if that was not enough. A key without events has an empty chain.
    ///
    /// # Errors
    /// If the event does not exist, the search for its id runs out of time, the log cannot be read, or the node
    /// does not reply.
    pub async fn get(self, of: &ChainOf) -> Result<ChainInfo, FindError> {
        let mut chain = Chain::default();
        let found = match of {
            ChainOf::Id(id) => vec![self.admin.events().find_event(id, LOOKUP_MAX).await?],
            ChainOf::Position(topic, offset) => {
                vec![self.admin.deliveries().find_event_at(topic, *offset).await?]
            }
            ChainOf::Key(key) => self.find_key(key, &mut chain.gaps).await?,
        };
        for stored in found {
            chain.add(self.reader.topic_text(stored.topic), stored);
        }
        if matches!(of, ChainOf::Key(_)) {
            self.follow_consequences(&mut chain).await?;
            self.follow_causes(&mut chain).await?;
        } else {
            self.follow_causes(&mut chain).await?;
            self.follow_consequences(&mut chain).await?;
        }
        self.chain_info(chain).await
    }

    /// The newest events with this key, oldest first.
    async fn find_key(
        self,
        key: &str,
        gaps: &mut BTreeSet<String>,
    ) -> Result<Vec<StoredEvent>, FindError> {
        let deadline = self.node.now() + SEARCH_MAX;
        let mut found = Vec::new();
        let mut spans = self.admin.events().spans().await?;
        // Small topics come first, and leave their time to the large topics.
        spans.sort_by_key(|span| span.end.get() - span.start.get());
        for (n_left, &span) in (1..=spans.len()).rev().zip(&spans) {
            let now = self.node.now();
            let until = now + deadline.saturating_sub(now).div_f64(n_left as f64);
            let has_key = |event: &Event| event.key() == key.as_bytes();
            let page = self.reader.search_back(span, has_key, KEY_EVENTS_MAX + 1, until).await?;
            if page.searched_to > span.start && page.events.len() <= KEY_EVENTS_MAX {
                let topic = self.reader.topic_text(span.topic);
                gaps.insert(format!("older events of {topic} were not searched for the key"));
            }
            for (offset, _) in page.events.into_iter().rev() {
                found.extend(self.reader.stored_event_at(span.topic, offset).await?);
            }
            found.sort_by_key(|stored| stored.stored_ms);
            if found.len() > KEY_EVENTS_MAX {
                found.drain(..found.len() - KEY_EVENTS_MAX);
                gaps.insert(format!("the key has more than {KEY_EVENTS_MAX} events"));
            }
        }
        Ok(found)
    }

    async fn follow_causes(self, chain: &mut Chain) -> Result<(), FindError> {
        let deadline = self.node.now() + SEARCH_MAX;
        let mut idx = 0;
        let mut n_timers = 0;
        while let Some(stored) = chain.events.get(idx).cloned() {
            idx += 1;
            if self.has_cause_among(&chain.events, &stored) {
                continue;
            }
            let event = &stored.event;
            let limit = deadline.saturating_sub(self.node.now());
            let found = match (Cause::of(event), self.timer_of(&stored)) {
                (Some(cause), _) => {
                    self.admin.events().find_cause(cause, stored.stored_ms, limit).await
                }
                (None, Some(timer)) if n_timers < EARLIER_TIMERS_MAX => {
                    n_timers += 1;
                    self.find_setter(&timer, stored.stored_ms, limit).await
                }
                (None, Some(_)) => {
                    chain.gaps.insert(format!("the chain began more than {n_timers} timers ago"));
                    continue;
                }
                (None, None) => continue,
            };
            match found {
                Ok(stored) => _ = chain.add(self.reader.topic_text(stored.topic), stored),
                Err(FindError::NotFound { .. }) => {
                    chain.gaps.insert(format!("the cause of {} is not in the log", event.id()));
                }
                Err(FindError::Incomplete { .. }) => {
                    chain.gaps.insert("the search for causes ran out of time".to_owned());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn has_cause_among(self, events: &[StoredEvent], stored: &StoredEvent) -> bool {
        match Cause::of(&stored.event) {
            Some(cause) => events.iter().any(|other| other.event.id() == cause.id),
            None => {
                self.timer_of(stored).is_some_and(|it| self.setter_among(events, &it).is_some())
            }
        }
    }

    async fn follow_consequences(self, chain: &mut Chain) -> Result<(), FindError> {
        let deadline = self.node.now() + SEARCH_MAX;
        let spans = self.admin.events().spans().await?;
        let newest_ms = self.newest_stored_ms(&spans).await?;
        let mut gap = "the search for emitted events ran out of time".to_owned();
        for (horizon_ms, horizon) in HORIZONS {
            // Each round looks for the consequences of the events that the round before it has found.
            let mut n_followed = 0;
            while let Some(causes) = chain.events.get(n_followed..).filter(|it| !it.is_empty()) {
                let times = windows(causes.iter().map(|cause| cause.stored_ms), horizon_ms);
                n_followed = chain.events.len();
                if self.add_emitted(chain, &spans, &times, deadline).await?.is_none() {
                    return Ok(());
                }
                if self.node.now() >= deadline {
                    chain.gaps.insert(gap);
                    return Ok(());
                }
            }
            if chain.events.iter().all(|it| newest_ms <= it.stored_ms.saturating_add(horizon_ms)) {
                break;
            }
            gap = format!(
                "the search ended {horizon} after each event; later consequences may exist"
            );
        }
        Ok(())
    }

    /// Adds the events that were stored at these times, and whose cause is in the chain. Returns `None` if the
    /// chain is full.
    async fn add_emitted(
        self,
        chain: &mut Chain,
        spans: &[Span],
        times: &[RangeInclusive<u64>],
        deadline: Duration,
    ) -> Result<Option<()>, FindError> {
        let ids: BTreeSet<_> = chain.events.iter().map(|it| it.event.id().to_owned()).collect();
        for times in times {
            let add_until_full = |stored: StoredEvent| {
                let is_consequence = match Cause::of(&stored.event) {
                    Some(cause) => ids.contains(cause.id),
                    None => self.has_cause_among(&chain.events, &stored),
                };
                if !is_consequence {
                    return None;
                }
                if is_further_request(&stored.event) {
                    chain.gaps.insert(format!(
                        "only the first {REQUESTS_MAX} requests of an ask are followed"
                    ));
                    return None;
                }
                chain.add(self.reader.topic_text(stored.topic), stored).is_none().then_some(())
            };
            let full = self.admin.events().scan_stored_within(
                spans,
                times.clone(),
                deadline,
                add_until_full,
            );
            if full.await?.is_some() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// When the newest of these events was stored. The clock cannot tell, because it may have been set back.
    async fn newest_stored_ms(self, spans: &[Span]) -> Result<u64, FindError> {
        let mut newest_ms = 0;
        for span in spans.iter().rev() {
            if !self.reader.has_stored_since(span.topic, newest_ms + 1) {
                continue;
            }
            let last = self.reader.stored_ms_at(span.topic, Offset::new(span.end.get() - 1));
            newest_ms = newest_ms.max(last.await?.unwrap_or_default());
        }
        Ok(newest_ms)
    }

    async fn chain_info(
        self,
        Chain { mut events, gaps, .. }: Chain,
    ) -> Result<ChainInfo, FindError> {
        events.sort_by_key(|stored| (stored.stored_ms, stored.topic, stored.offset));
        let timers: Vec<_> = events.iter().map(|stored| self.timer_of(stored)).collect();
        let mut links: Vec<ChainLink<'_>> = Vec::new();
        for (StoredEvent { event, .. }, timer) in events.iter().zip(&timers) {
            let setter = timer.as_ref().and_then(|timer| {
                let id = self.setter_among(&events, timer)?.event.id();
                Some(Cause { id, group: timer.group.as_str() })
            });
            links.push(ChainLink { id: event.id(), cause: setter.or_else(|| Cause::of(event)) });
        }
        let order = tree_order(&links);
        let mut infos = Vec::<ChainEventInfo>::new();
        let mut stored_ms = Vec::new();
        for (idx, cause_idx) in order {
            let stored = events.get(idx).expect("the order has the indexes of the events");
            let link = links.get(idx).and_then(|link| link.cause);
            let cause = cause_idx.zip(link).map(|(index, Cause { group, .. })| {
                let after_ms =
                    stored_ms.get(index).map_or(0, |&at| stored.stored_ms.saturating_sub(at));
                CauseInfo { index, service: group.to_owned(), after_ms }
            });
            stored_ms.push(stored.stored_ms);
            infos.push(self.chain_event_info(stored, cause, &events).await?);
        }
        Ok(ChainInfo { events: infos, gaps: gaps.into_iter().collect() })
    }

    async fn chain_event_info(
        self,
        stored: &StoredEvent,
        cause: Option<CauseInfo>,
        chain: &[StoredEvent],
    ) -> Result<ChainEventInfo, FindError> {
        let (StoredEvent { topic, offset, event, .. }, groups) =
            self.admin.deliveries().deliveries_of(stored.clone(), false).await?;
        let pending_timers = self.pending_timers(stored, &groups, chain).await?;
        let position = event.position(offset);
        let key = event.key();
        Ok(ChainEventInfo {
            topic: self.reader.topic_text(topic),
            partition: position.partition,
            offset: position.offset.get(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            key: (!key.is_empty()).then(|| String::from_utf8_lossy(key).into_owned()),
            stored_at: time_text(stored.stored_ms),
            published_by: event.shown_publisher().map(str::to_owned),
            timer: self.timer_of(stored).map(|timer| timer.name),
            pending_timers,
            request: self.request_of(stored).await?,
            answers: self.answers_of(stored),
            cause,
            services: groups,
        })
    }
}

/// The times from each of these times until the horizon, without overlaps.
fn windows(times_ms: impl Iterator<Item = u64>, horizon_ms: u64) -> Vec<RangeInclusive<u64>> {
    let mut windows: Vec<RangeInclusive<u64>> = Vec::new();
    for time_ms in times_ms.collect::<BTreeSet<_>>() {
        let from_ms = time_ms.saturating_sub(CLOCK_SLACK_MS);
        let overlapping = windows.pop_if(|last| from_ms <= *last.end());
        let from_ms = overlapping.map_or(from_ms, |last| *last.start());
        windows.push(from_ms..=time_ms.saturating_add(horizon_ms));
    }
    windows
}

/// An event of a chain, with its cause.
struct ChainLink<'a> {
    id: &'a str,
    cause: Option<Cause<'a>>,
}

/// Orders events so that each event is followed by its consequences. Returns the old index of each event, and the
/// new index of its cause.
///
/// Publishers choose ids and can set any header, so ids may repeat, and causes may form a circle.
fn tree_order(links: &[ChainLink<'_>]) -> Vec<(usize, Option<usize>)> {
    let cause_of = |(idx, link): (usize, &ChainLink<'_>)| {
        let is_cause =
            |other: &usize| links.get(*other).map(|it| it.id) == link.cause.map(|it| it.id);
        (0..idx).rev().chain(idx + 1..links.len()).find(is_cause)
    };
    let causes: Vec<_> = links.iter().enumerate().map(cause_of).collect();
    let caused_by =
        |cause| (0..links.len()).filter(|&idx| causes.get(idx) == Some(&cause)).collect::<Vec<_>>();
    let roots = caused_by(None).into_iter().chain(0..links.len());
    let mut stack: Vec<_> = roots.rev().map(|idx| (idx, None)).collect();
    let mut order: Vec<(usize, Option<usize>)> = Vec::new();
    while let Some((idx, cause)) = stack.pop() {
        if order.iter().all(|&(placed, _)| placed != idx) {
            stack.extend(caused_by(Some(idx)).into_iter().rev().map(|it| (it, Some(order.len()))));
            order.push((idx, cause));
        }
    }
    order
}

#[cfg(test)]
mod chain_test;
