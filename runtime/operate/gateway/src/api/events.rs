//! Reads events: `GET /v1/topics/{topic}/events` and `GET /v1/events/{id}`.
//!
//! Reading acknowledges nothing: readers keep their own offset. They continue at `next`, which is
//! in the page and in the header `tidings-next`, until a page is empty. A restore uses offsets again, so
//! readers also keep the id of the cluster.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use tidings_admin::EventFilter;
use tidings_api::EventInfo;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::limits::{PAGE_EVENTS_DEFAULT, PAGE_EVENTS_MAX, READ_BYTES_AIM, READ_EVENTS_FIRST};
use crate::page::Page;
use crate::params::{PathParams, QueryParams, page_format, topic};
use crate::problem::Problem;

/// Response header with the offset of the next page.
const NEXT: HeaderName = HeaderName::from_static("tidings-next");

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PageQuery {
    from: Option<u64>,
    /// The cluster that has given out `from` or `before`.
    cluster: Option<String>,
    limit: Option<usize>,
    // Any of these makes it a search, from the newest event back.
    before: Option<u64>,
    key: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    text: Option<String>,
}

impl PageQuery {
    /// The filter of the search, if the request is a search.
    fn filter(&self) -> Option<EventFilter> {
        let Self { key, kind, text, .. } = self.clone();
        let filter = EventFilter { key, kind, text };
        (self.before.is_some() || filter != EventFilter::default()).then_some(filter)
    }
}

/// `GET /v1/topics/{topic}/events`.
pub(crate) async fn read(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<PageQuery>,
    headers: HeaderMap,
) -> ApiResult {
    let name = topic(name)?;
    let events_max = query.limit.unwrap_or(PAGE_EVENTS_DEFAULT).clamp(1, PAGE_EVENTS_MAX);
    // A search may begin beyond the end.
    if let Some(seen) = query.from.or_else(|| query.cluster.as_ref().and(query.before)) {
        api.admin().check_seen(&name, Offset::new(seen), query.cluster.clone()).await?;
    }
    if let Some(filter) = query.filter() {
        return search(&api, &name, &query, filter, events_max).await;
    }
    let from = match query.from {
        Some(from) => Offset::new(from),
        None => Offset::new(api.admin().topic(&name).await?.start),
    };
    let format = page_format(&headers);
    let page = fill(&api, &name, Page::new(format, &name, from, events_max)).await?;
    let next = HeaderValue::from(page.next().get());
    let content_type = HeaderValue::from_static(format.media_type());
    let headers = [(header::CONTENT_TYPE, content_type), (NEXT, next)];
    Ok((StatusCode::OK, headers, page.finish(&api.handle().cluster_id())).into_response())
}

#[derive(Serialize)]
struct Found<'a> {
    topic: &'a str,
    /// The newest first.
    events: Vec<EventInfo>,
    searched_to: u64,
}

async fn search(
    api: &Api,
    name: &TopicName,
    query: &PageQuery,
    filter: EventFilter,
    events_max: usize,
) -> ApiResult {
    if query.from.is_some() {
        let detail = "`from` reads forwards and cannot be combined with a search; use `before`";
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    let before = query.before.map(Offset::new);
    let page = api.admin().search(name, before, &filter, events_max).await?;
    let events = page.events.iter().map(|(offset, event)| EventInfo::new(*offset, event));
    let searched_to = page.searched_to.get();
    ok(&Found { topic: name.as_str(), events: events.collect(), searched_to })
}

/// Reads until the page is full or the topic ends. The number of events per read adapts to their
/// size, so that ten thousand events of one mebibyte are never in memory together.
async fn fill(api: &Api, name: &TopicName, mut page: Page) -> Result<Page, Problem> {
    let mut n_step = READ_EVENTS_FIRST;
    while !page.is_full() {
        let n_events = n_step.min(page.n_left());
        let events = api.admin().read(name, page.next(), n_events).await?;
        if events.is_empty() {
            break;
        }
        let n_bytes: usize = events.iter().map(|(_, event)| event.encoded_bytes()).sum();
        n_step = next_step(events.len(), n_bytes);
        for (offset, event) in &events {
            if page.is_full() {
                break;
            }
            page.push(*offset, event);
        }
    }
    Ok(page)
}

/// Number of events for the next read, assuming that they have the size of the events in the last
/// read.
fn next_step(n_events: usize, n_bytes: usize) -> usize {
    let bytes_each = n_bytes.div_ceil(n_events.max(1)).max(1);
    (READ_BYTES_AIM / bytes_each).clamp(1, PAGE_EVENTS_MAX)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HistoryQuery {
    related: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct IdQuery {
    topic: Option<TopicName>,
    related: Option<bool>,
}

/// `GET /v1/events/{id}`.
pub(crate) async fn history(
    State(api): State<Api>,
    PathParams(id): PathParams<String>,
    QueryParams(query): QueryParams<IdQuery>,
) -> ApiResult {
    let (admin, with_related) = (api.admin(), query.related.unwrap_or(true));
    let Some(name) = query.topic else {
        return ok(&admin.delivery_history(&id, with_related).await?);
    };
    ok(&admin
        .delivery_history_at(&name, admin.find_offset(&name, &id).await?, with_related)
        .await?)
}

/// `GET /v1/topics/{topic}/events/{offset}`.
pub(crate) async fn history_at(
    State(api): State<Api>,
    PathParams((name, offset)): PathParams<(String, u64)>,
    QueryParams(query): QueryParams<HistoryQuery>,
) -> ApiResult {
    let (name, with_related) = (topic(name)?, query.related.unwrap_or(true));
    ok(&api.admin().delivery_history_at(&name, Offset::new(offset), with_related).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_the_size_of_events() {
        assert_eq!(next_step(16, 16 * 1_024), 1_024);
        assert_eq!(next_step(16, 16 << 20), 1);
        assert_eq!(next_step(1, 0), PAGE_EVENTS_MAX);
        assert_eq!(next_step(1, usize::MAX), 1);
    }
}
