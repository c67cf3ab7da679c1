//! Retries rejected messages with the bridge's current settings, when an operator asks for that.
//!
//! The log remembers how far the reports have been retried, as the position of a source without events. It moves after
//! the events and the new reports are stored, so an interrupted retry repeats some messages, which are deduplicated.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::error::CommandError;
use tidings_actors::status::retries::{RETRY_TIME_MAX, Retry, RetryError};
use tidings_api::{RetryRejectedInfo, RetryRejectedRequest};
use tidings_cloudevents::Binding;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::SourceBatch;
use tidings_node::storage::reader::StoredEvent;
use tidings_types::effect::Refused;
use tidings_types::erasure::REPORT_TYPE;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::SOURCE;
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use crate::backoff::wall_ms;
use crate::broker::Bridge;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::Decoder;
use crate::inbound::failure::Failure;
use crate::inbound::originals::Report;
use crate::inbound::publishing::Publishing;
use crate::record_ids::RecordIds;

/// How often a node with rejected messages looks whether another node has retried them.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The reports of one request, and the bytes after which it takes no further one.
const PAGE_REPORTS: usize = 1_000;
const PAGE_BYTES: usize = 4 << 20;
/// How long a report may wait for its parts while later reports are stored.
const PARTS_WITHIN_MS: u64 = 60_000;
/// The same for the newest report, whose parts may wait for capacity for as long as a reader holds a message.
const LAST_PARTS_WITHIN_MS: u64 = 30 * 60_000;

/// The reports that wait for a retry.
struct Backlog {
    topic: TopicId,
    offsets: Range<Offset>,
    /// The position of the source that remembers the first offset.
    position: u64,
}

/// Consecutive reports, with their parts.
#[derive(Default)]
struct Page {
    reports: Vec<PageReport>,
    /// The index of each report that lacks parts, by its ID.
    incomplete: HashMap<String, usize>,
    n_bytes: usize,
    /// The first report that it has left to the next page.
    next: Option<Offset>,
    /// The newest report that was seen, also beyond the page.
    last_report: Offset,
}

struct PageReport {
    offset: Offset,
    time_ms: u64,
    /// `None` if it has no original.
    report: Option<Report>,
}

/// Serves the requests for retries, one at a time.
pub(super) async fn serve(bridge: &Bridge, node: &NodeHandle, binding: Binding) -> Infallible {
    let mut requests = bridge.status.retries().serve();
    loop {
        let Ok(Some(Retry { request, reply })) = timeout(CHECK_INTERVAL, requests.recv()).await
        else {
            note_if_all_retried(bridge, node).await;
            continue;
        };
        let retrying = Box::pin(async {
            let retried = retry(bridge, node, binding, request).await;
            note_if_all_retried(bridge, node).await;
            retried.map_err(|failure| RetryError::Failed(failure.to_string()))
        });
        let result = timeout(RETRY_TIME_MAX, retrying).await.unwrap_or(Err(RetryError::Unknown));
        // The operator may have stopped waiting.
        let _ = reply.send(result);
    }
}

/// Warns until the reports from before this task's start are retried, because the count of rejections begins at zero.
pub(super) async fn warn_of_earlier_reports(bridge: &Bridge, node: &NodeHandle) {
    while node.catch_up().await.is_err() {
        sleep(CHECK_INTERVAL).await;
    }
    let Ok(Some(earlier)) = find_backlog(bridge, node).await else { return };
    let warning = format!(
        "The topic {} has earlier reports that were not retried. Read them, fix the cause, and run `tidings bridge \
         retry {}`.",
        bridge.refused_topic(),
        bridge.name
    );
    while let Ok(Some(backlog)) = find_backlog(bridge, node).await
        && backlog.topic == earlier.topic
        && backlog.offsets.start < earlier.offsets.end
    {
        bridge.status.set_warning("retry", Some(warning.clone()));
        sleep(CHECK_INTERVAL).await;
    }
    bridge.status.set_warning("retry", None);
}

async fn retry(
    bridge: &Bridge,
    node: &NodeHandle,
    binding: Binding,
    request: RetryRejectedRequest,
) -> Result<RetryRejectedInfo, Failure> {
    node.catch_up().await?;
    let Some(backlog) = find_backlog(bridge, node).await? else {
        return Ok(RetryRejectedInfo::default());
    };
    let Range { start, end } = backlog.offsets;
    let end = request.end.map_or(end, |wanted| Offset::new(wanted).min(end));
    let mut info = RetryRejectedInfo { next: start.get(), end: end.get(), ..Default::default() };
    if start >= end {
        return Ok(info);
    }
    let mut page = Page::default();
    let fill_page = |stored: StoredEvent| {
        page.take(&stored, end);
        page.ends_with(&stored.event.as_new()).then_some(())
    };
    node.reader().scan(backlog.topic, start, fill_page).await?;
    let next = page.end_before_unfinished(wall_ms()).unwrap_or(end).min(end);
    if next == start {
        return Err(Failure::UnfinishedReport(start));
    }
    let n_reports = page.reports.len();
    let reports = page.reports.into_iter();
    let messages: Vec<_> = reports.filter_map(|found| found.report?.into_message()).collect();

    let mut publishing = Publishing {
        bridge,
        node,
        topic: node.publisher().topic(&bridge.topic()).await?,
        types: &CopiedTypes::default(),
        ids: RecordIds::default(),
        erased: node.keys_erased_after(None).await?,
        broker_keeps_messages: false,
        hold_time: Duration::ZERO,
    };
    let mut decoder = Decoder::new(bridge, binding, Duration::ZERO)?;
    let outcome = publishing.publish(&mut decoder, &messages).await?;

    let mut batch = SourceBatch::after(backlog.position);
    let offset = Bytes::copy_from_slice(&next.get().to_le_bytes());
    batch.end_at(backlog.position + 1, [(backlog.topic.get(), offset)].into());
    match node.append_from_source(&source_name(bridge), batch).await {
        // Another node may have retried the same reports meanwhile.
        Ok(_) | Err(CommandError::Refused(Refused::SourceMoved { .. })) => {}
        Err(error) => return Err(error.into()),
    }
    info.next = next.get();
    info.retried = messages.len() as u64;
    info.skipped = (n_reports - messages.len()) as u64;
    info.copied = outcome.n_events;
    info.rejected = outcome.n_rejected;
    Ok(info)
}

/// Its source offsets are by topic ID, so a topic that is created again starts anew.
fn source_name(bridge: &Bridge) -> String {
    format!("retries of {}", bridge.name)
}

/// Returns `None` if the bridge has no topic for reports.
async fn find_backlog(bridge: &Bridge, node: &NodeHandle) -> Result<Option<Backlog>, CommandError> {
    let topic = bridge.refused_topic();
    let source = source_name(bridge);
    let found = node.read_state(move |state| {
        let topic = state.topic(state.topic_id(&topic)?)?;
        let source = state.sources().get_or_default(&source);
        let retried = source.source_offsets.get(&topic.id.get());
        let retried = retried.and_then(|bytes| bytes.first_chunk().copied());
        let start = Offset::new(retried.map_or(0, u64::from_le_bytes)).max(topic.start);
        Some(Backlog { topic: topic.id, offsets: start..topic.end, position: source.position })
    });
    Ok(found.await?)
}

/// Ends the notice about this node's rejected messages once no report waits.
async fn note_if_all_retried(bridge: &Bridge, node: &NodeHandle) {
    let info = bridge.status.info(wall_ms());
    if info.refused <= info.retried || !is_all_retried(bridge, node).await {
        return;
    }
    // A follower may not have applied its own last report yet.
    let has_caught_up = node.catch_up().await.is_ok();
    if has_caught_up && is_all_retried(bridge, node).await {
        bridge.status.set_retried(info.refused);
    }
}

async fn is_all_retried(bridge: &Bridge, node: &NodeHandle) -> bool {
    match find_backlog(bridge, node).await {
        Ok(Some(backlog)) => backlog.position > 0 && backlog.offsets.is_empty(),
        Ok(None) | Err(_) => false,
    }
}

impl Page {
    /// Takes the next event of the topic. Reports at or after `end` belong to a later retry.
    fn take(&mut self, stored: &StoredEvent, end: Offset) {
        let StoredEvent { offset, event, .. } = stored;
        self.n_bytes += event.payload().len();
        // Whoever may publish to this topic must not get events into the bridge's topic that way.
        if event.publisher().is_some() || event.header(SOURCE).is_some() {
            return;
        }
        if event.kind() == REPORT_TYPE {
            self.take_report(*offset, &event.as_new(), end);
        } else {
            self.take_part(&event.as_new());
        }
    }

    fn take_report(&mut self, offset: Offset, event: &NewEvent<'_>, end: Offset) {
        self.last_report = offset;
        let is_full = self.reports.len() >= PAGE_REPORTS
            || (self.n_bytes >= PAGE_BYTES && !self.reports.is_empty());
        if is_full || offset >= end {
            self.next.get_or_insert(offset);
            return;
        }
        let report = Report::parse(event.payload);
        if report.as_ref().is_some_and(|report| !report.is_complete()) {
            self.incomplete.insert(event.id.to_owned(), self.reports.len());
        }
        self.reports.push(PageReport { offset, time_ms: event.time_ms, report });
    }

    fn take_part(&mut self, event: &NewEvent<'_>) {
        if let Some(id) = Report::id_for(event)
            && let Some(&idx) = self.incomplete.get(id)
            && let Some(PageReport { report: Some(report), .. }) = self.reports.get_mut(idx)
        {
            report.add(event);
            if report.is_complete() {
                self.incomplete.remove(id);
            }
        }
    }

    /// Whether the page needs none of the events after this one.
    fn ends_with(&self, event: &NewEvent<'_>) -> bool {
        let waits = |&idx: &usize| {
            let found = self.reports.get(idx);
            found.is_some_and(|found| {
                event.time_ms < found.time_ms + PARTS_WITHIN_MS || event.kind != REPORT_TYPE
            })
        };
        self.next.is_some() && !self.incomplete.values().any(waits)
    }

    /// Ends the page before the first report whose parts may still come, and returns where the next page begins.
    /// The message of any other incomplete report was not acknowledged, so the bridge has read it again.
    fn end_before_unfinished(&mut self, now_ms: u64) -> Option<Offset> {
        let is_unfinished = |found: &PageReport| {
            let is_last = found.offset == self.last_report;
            let within_ms = if is_last { LAST_PARTS_WITHIN_MS } else { PARTS_WITHIN_MS };
            found.report.as_ref().is_some_and(|report| !report.is_complete())
                && now_ms < found.time_ms + within_ms
        };
        match self.reports.iter().position(is_unfinished) {
            Some(idx) => self.reports.drain(idx..).next().map(|found| found.offset),
            None => self.next,
        }
    }
}
