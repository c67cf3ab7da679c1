//! Measures what would move with some partitions. Large tables and topics are sampled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tidings_types::cell::moves::{
    Catalog, MoveLoad, MoveRefused, RowTotals, ServiceLoad, TopicLoad,
};
use tidings_types::cell::{LogPlace, partition_key};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::headers;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::layout::transfer::{BATCH_BYTES, Selection};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::ownership::Role;
use tidings_types::store::{KeyRange, Table};

use crate::host::HostError;
use crate::link::CellLink;
use crate::moves::common::{MoveError, Pages};

/// The most reads of one table or topic.
const READS_MAX: u64 = 16;

/// The part of some items that was looked at.
#[derive(Clone, Copy)]
struct Sample {
    n_seen: u64,
    n_all: u64,
}

impl Sample {
    const fn is_partial(self) -> bool {
        self.n_seen < self.n_all
    }

    /// Extrapolates a number that was counted in the sample.
    fn scale(self, number: u64) -> u64 {
        let n_all = self.n_all.max(self.n_seen);
        (u128::from(number) * u128::from(n_all) / u128::from(self.n_seen.max(1))) as u64
    }
}

/// A measurement, which may be extrapolated from a sample.
struct Measured<T> {
    value: T,
    is_estimate: bool,
}

pub(super) async fn measure(
    link: &CellLink,
    selection: Selection<'_>,
) -> Result<MoveLoad, HostError> {
    let mut load = MoveLoad::default();
    let n_owned = link.layout.borrow().ownership.with_role(Role::Owned).count();
    for (&id, group) in &selection.catalog.groups {
        let Some(view) = link.read(move |state| state.group_by_id(id)).await? else { continue };
        let n_keys = view.state.map_or(0, |totals| totals.n_keys);
        let state = measure_state(link, selection, id, n_keys).await?;
        let dead = measure_dead_letters(link, selection, id, view.n_dead as u64).await?;
        // Jobs spread evenly over the partitions.
        let all_step_bytes = link.read(move |state| state.steps().disk_bytes(id)).await?;
        let step_bytes = all_step_bytes / n_owned.max(1) as u64 * selection.epochs.len() as u64;
        load.is_estimate |= state.is_estimate || dead.is_estimate || step_bytes > 0;
        let service = ServiceLoad {
            state: state.value,
            step_bytes,
            filters: view.filters,
            is_paused: view.is_paused,
            ..dead.value
        };
        load.services.insert(group.name.clone(), service);
    }
    let catalog = &selection.catalog;
    for (&id, name) in catalog.topics.iter().filter(|&(&id, _)| catalog.is_shared(id)) {
        let events = measure_events(link, selection, id).await?;
        load.is_estimate |= events.is_estimate;
        load.topics.insert(name.clone(), events.value);
    }
    Ok(load)
}

/// Checks that no moving service emits to a stateful service that stays. After the move, a key's events would reach
/// that service in the other cell, where the key has no state.
///
/// Services don't declare where they emit, so this looks at the stored events.
pub(super) async fn check_no_state_stays_behind(
    link: &CellLink,
    catalog: &Catalog,
    local_topics: BTreeMap<TopicId, (TopicName, GroupName)>,
) -> Result<(), MoveError> {
    let is_moving = |service: GroupName| catalog.groups.values().any(|group| group.name == service);
    for (id, (topic, service)) in local_topics {
        let Some(view) = link.read(move |state| state.topic(id)).await? else { continue };
        let mut has_moving_emitter = false;
        sample_events(link, id, view.start..view.end, |event, _| {
            let pairs = headers::parse(event.headers()).unwrap_or_default();
            has_moving_emitter |= headers::emitter(&pairs).is_some_and(is_moving);
        })
        .await?;
        if has_moving_emitter {
            return Err(
                MoveRefused::UnsharedTopic { cell: link.cell.number, service, topic }.into()
            );
        }
    }
    Ok(())
}

/// The partition of a key has nothing to do with its order, so the first rows are a fair sample.
async fn measure_state(
    link: &CellLink,
    selection: Selection<'_>,
    group: GroupId,
    n_keys: u64,
) -> Result<Measured<RowTotals>, HostError> {
    let mut totals = RowTotals::default();
    let mut sample = Sample { n_seen: 0, n_all: n_keys };
    let mut pages = Pages::new(Table::State(group), KeyRange::ALL);
    for _ in 0..READS_MAX {
        for (key, row) in pages.next(link).await?.unwrap_or_default() {
            sample.n_seen += 1;
            if selection.has_key(&key) {
                totals.add_row(&key, &row);
            }
        }
    }
    let totals = RowTotals {
        n_keys: sample.scale(totals.n_keys),
        n_entries: sample.scale(totals.n_entries),
        n_bytes: sample.scale(totals.n_bytes),
        n_timers: sample.scale(totals.n_timers),
        // A plan does not estimate workflow runs.
        ..RowTotals::default()
    };
    Ok(Measured { value: totals, is_estimate: sample.is_partial() })
}

async fn measure_dead_letters(
    link: &CellLink,
    selection: Selection<'_>,
    group: GroupId,
    n_rows: u64,
) -> Result<Measured<ServiceLoad>, HostError> {
    let mut load = ServiceLoad::default();
    let mut sample = Sample { n_seen: 0, n_all: n_rows };
    let mut pages = Pages::new(Table::DeadLetters(group), KeyRange::ALL);
    for _ in 0..READS_MAX {
        for (_, value) in pages.next(link).await?.unwrap_or_default() {
            sample.n_seen += 1;
            let Ok(row) = DeadLetterRow::parse(&value) else { continue };
            let Some(event) = only_event(row.records.clone()) else { continue };
            if selection.catalog.topics.contains_key(&row.topic)
                && selection.has_key(partition_key(event.key(), event.id()))
            {
                load.n_dead_letters += 1;
                load.dead_letter_bytes += row.n_bytes();
            }
        }
    }
    load.n_dead_letters = sample.scale(load.n_dead_letters);
    load.dead_letter_bytes = sample.scale(load.dead_letter_bytes);
    Ok(Measured { value: load, is_estimate: sample.is_partial() })
}

async fn measure_events(
    link: &CellLink,
    selection: Selection<'_>,
    topic: TopicId,
) -> Result<Measured<TopicLoad>, HostError> {
    let mut load = TopicLoad::default();
    let Some(view) = link.read(move |state| state.topic(topic)).await? else {
        return Ok(Measured { value: load, is_estimate: false });
    };
    let ownership = Arc::clone(&link.layout.borrow().ownership);
    let sample = sample_events(link, topic, view.start..view.end, |event, place| {
        if selection.has_key(partition_key(event.key(), event.id()))
            && ownership.handles(event, place)
        {
            load.n_events += 1;
            load.n_bytes += event.encoded_bytes() as u64;
        }
    })
    .await?;
    let load = TopicLoad {
        n_events: sample.scale(load.n_events),
        n_bytes: sample.scale(load.n_bytes),
        retention: view.retention,
    };
    Ok(Measured { value: load, is_estimate: sample.is_partial() })
}

/// Visits all events of a small topic, and evenly spaced runs of a large one.
async fn sample_events(
    link: &CellLink,
    topic: TopicId,
    offsets: Range<Offset>,
    mut visit: impl FnMut(&Event, LogPlace),
) -> Result<Sample, HostError> {
    let mut sample = Sample { n_seen: 0, n_all: offsets.end.since(offsets.start) };
    let mut next = offsets.start;
    for number in 0..READS_MAX {
        let from = next.max(offsets.start.plus(sample.n_all / READS_MAX * number));
        if from >= offsets.end {
            break;
        }
        let blocks = match link.host.read_events(topic, from, BATCH_BYTES).await {
            Err(HostError::Trimmed) => continue,
            blocks => blocks?,
        };
        for block in blocks.iter().filter(|it| it.offsets().start < offsets.end) {
            let place = LogPlace { index: block.index, at: block.at };
            next = block.offsets().end.min(offsets.end);
            for (_, event) in block.events().filter(|(offset, _)| *offset >= from) {
                visit(&event, place);
            }
        }
        sample.n_seen += next.max(from).since(from);
    }
    Ok(sample)
}
