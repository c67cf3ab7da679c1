//! Reads events: `GET /v1/topics/{topic}/events` and `GET /v1/events/{id}`.
//!
//! Reading acknowledges nothing: readers keep their own offset. They continue at `next`, which is
//! in the page and in the header `tidings-next`, until a page is empty. A restore uses offsets again, so
//! readers also keep the id of the cluster.

use axum::http::{HeaderName, HeaderValue, header};
use tidings_admin::EventFilter;
use tidings_api::error_codes;
use tidings_api::routes::{ReadEvents, ShowEvent, ShowEventAt};
use tidings_api::{DeliveryHistoryInfo, EventInfo, EventPage, PageQuery};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, Call, cleared, ok_cleared, ok_for};
use crate::limits::{PAGE_EVENTS_DEFAULT, PAGE_EVENTS_MAX, READ_BYTES_AIM, READ_EVENTS_FIRST};
use crate::page::Page;
use crate::params::{field, page_format, page_limit, topic};
use crate::problem::Problem;

/// Response header with the offset of the next page.
const NEXT: HeaderName = HeaderName::from_static("tidings-next");

pub(crate) async fn read(api: Api, call: Call<ReadEvents>) -> ApiResult<EventPage> {
    let name = topic(call.path.topic)?;
    let query = call.query;
    let clearance = call.request.identity().clear_topic(&name)?;
    let events_max = page_limit(query.limit, PAGE_EVENTS_DEFAULT, PAGE_EVENTS_MAX)?;
    // A search may begin beyond the end.
    if let Some(seen) = query.from.or_else(|| query.cluster.as_ref().and(query.before)) {
        api.admin().events().check_seen(&name, Offset::new(seen), query.cluster.clone()).await?;
    }
    let PageQuery { key, kind, text, .. } = query.clone();
    let filter = EventFilter { key, kind, text };
    if query.before.is_some() || filter != EventFilter::default() {
        return ok_cleared(clearance, &search(&api, &name, &query, filter, events_max).await?);
    }
    let from = match query.from {
        Some(from) => Offset::new(from),
        None => Offset::new(api.admin().topics().get(&name).await?.start),
    };
    let format = page_format(call.request.http.headers());
    let mut page = Page::new(format, &name, from, events_max);
    // With many slow readers, each gets a short page instead of a long wait.
    page.limit_bytes(api.responses().available(call.request.caller().credential()) / 2);
    let page = fill(&api, &name, page).await?;
    let next = HeaderValue::from(page.next().get());
    let content_type = HeaderValue::from_static(format.media_type());
    let headers = [(header::CONTENT_TYPE, content_type), (NEXT, next)];
    cleared(clearance, (headers, page.finish(&api.handle().cluster_id())))
}

async fn search(
    api: &Api,
    name: &TopicName,
    query: &PageQuery,
    filter: EventFilter,
    events_max: usize,
) -> Result<EventPage, Problem> {
    if query.from.is_some() {
        let detail = "`from` reads forwards and cannot be combined with a search; use `before`";
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    let before = query.before.map(Offset::new);
    let page = api.admin().events().search(name, before, &filter, events_max).await?;
    let events = page.events.iter().map(|(offset, event)| EventInfo::new(*offset, event));
    let topic = name.to_string();
    let searched_to = Some(page.searched_to.get());
    Ok(EventPage { topic, events: events.collect(), searched_to, ..EventPage::default() })
}

/// Reads until the page is full or the topic ends. The number of events per read adapts to their
/// size, so that ten thousand events of one mebibyte are never in memory together.
async fn fill(api: &Api, name: &TopicName, mut page: Page) -> Result<Page, Problem> {
    let end = api.handle().reader().topic(name).await?.end;
    let mut n_step = if page.bytes_max() < READ_BYTES_AIM { 1 } else { READ_EVENTS_FIRST };
    while !page.is_full() {
        let n_events = n_step.min(page.n_left());
        let events = api.admin().events().read(name, page.next(), n_events).await?;
        if events.is_empty() {
            page.skip_to(end);
            break;
        }
        let n_bytes: usize = events.iter().map(|(_, event)| event.encoded_bytes()).sum();
        n_step = next_step(events.len(), n_bytes, page.bytes_max());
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
fn next_step(n_events: usize, n_bytes: usize, page_bytes: usize) -> usize {
    let bytes_each = n_bytes.div_ceil(n_events.max(1)).max(1);
    (READ_BYTES_AIM.min(page_bytes) / bytes_each).clamp(1, PAGE_EVENTS_MAX)
}

pub(crate) async fn history(api: Api, call: Call<ShowEvent>) -> ApiResult<DeliveryHistoryInfo> {
    let admin = api.admin();
    let id = call.path.id;
    let with_related = call.query.related.unwrap_or(true);
    let Some(name) = field(error_codes::BAD_QUERY, "topic", call.query.topic)? else {
        return ok_for(
            &call.request.identity(),
            admin.deliveries().history(&id, with_related).await?,
        );
    };
    ok_for(
        &call.request.identity(),
        admin
            .deliveries()
            .history_at(&name, admin.events().find_offset(&name, &id).await?, with_related)
            .await?,
    )
}

pub(crate) async fn history_at(
    api: Api,
    call: Call<ShowEventAt>,
) -> ApiResult<DeliveryHistoryInfo> {
    let bad = |_| Problem::new(error_codes::BAD_PATH, "the offset is not a non-negative integer");
    let offset = call.path.offset.parse().map_err(bad)?;
    let name = topic(call.path.topic)?;
    let with_related = call.query.related.unwrap_or(true);
    ok_for(
        &call.request.identity(),
        api.admin().deliveries().history_at(&name, Offset::new(offset), with_related).await?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_the_size_of_events() {
        assert_eq!(next_step(16, 16 * 1_024, READ_BYTES_AIM), 1_024);
        assert_eq!(next_step(16, 16 << 20, READ_BYTES_AIM), 1);
        assert_eq!(next_step(1, 0, READ_BYTES_AIM), PAGE_EVENTS_MAX);
        assert_eq!(next_step(1, usize::MAX, READ_BYTES_AIM), 1);
    }
}
