//! The answers of asks: `GET /v1/services/{service}/asks/{ask}/answers`, and the first pages that come with a lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_api::error_codes;
use tidings_api::routes::ReadAnswers;
use tidings_api::{AnswerPage, AnswerPageQuery};
use tidings_node::credentials::quotas::Reservation;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::LeasedEvent;
use tidings_types::ask::{AnswersPage, AnswersQuery, EndedAsk, is_answers_type};
use tidings_types::codec::encoded_bytes;
use tidings_types::name::GroupName;
use tidings_types::quota::Quota;

use crate::api::{Api, ApiResult, Call, ok_cleared};
use crate::caller::Caller;
use crate::limits::{BODIES_BYTES_MAX, LEASE_ANSWERS_BYTES_MAX};
use crate::params::group;
use crate::problem::Problem;

pub(crate) async fn read(api: Api, call: Call<ReadAnswers>) -> ApiResult<AnswerPage> {
    let name = group(call.path.service)?;
    let clearance = call.request.identity().clear_group(&name)?;
    let Ok(ask) = call.path.ask.parse() else {
        return Err(Problem::new(error_codes::BAD_PATH, "the ask must be a whole number"));
    };
    let AnswerPageQuery { from, late_from, late_to } = call.query;
    let late = match (late_from, late_to) {
        (None, None) => None,
        (Some(start), Some(end)) if start <= end => Some(start..end),
        _ => {
            let detail = "`late_from` and `late_to` must be the `start` and the `end` of `late` in the event";
            return Err(Problem::new(error_codes::BAD_QUERY, detail));
        }
    };
    let page = api.handle().read_answers(name, AnswersQuery { ask, late, from }).await?;
    ok_cleared(clearance, &AnswerPage::from(page))
}

/// The first pages for the events of a lease that stand for answers. They save the client a request for each event.
#[derive(Default)]
pub(super) struct FirstPages {
    /// The pages by the index of their event.
    pages: BTreeMap<usize, AnswersPage>,
    quota: Option<Reservation>,
}

impl FirstPages {
    /// Reads the pages that this node has, as far as the response and the caller's memory quota have capacity.
    pub(super) async fn read(
        node: &NodeHandle,
        caller: &Caller,
        group: &GroupName,
        events: &[Arc<LeasedEvent>],
    ) -> Self {
        let queries =
            events.iter().enumerate().filter_map(|(idx, it)| Some((idx, first_query(it)?)));
        let (indices, queries): (Vec<_>, Vec<_>) = queries.unzip();
        if queries.is_empty() {
            return Self::default();
        }
        // Boxed, because most leases have no answers, and their futures should stay small.
        let pages = Box::pin(node.read_answer_pages(group, queries, LEASE_ANSWERS_BYTES_MAX)).await;
        let reserve = |name| node.quotas().reservation(name, Quota::RequestBytes, BODIES_BYTES_MAX);
        let mut first = Self { pages: BTreeMap::new(), quota: caller.credential().map(reserve) };
        for (idx, page) in indices.into_iter().zip(pages) {
            let Some(page) = page else { continue };
            if first.quota.as_mut().is_some_and(|quota| quota.grow(encoded_bytes(&page)).is_err()) {
                break;
            }
            first.pages.insert(idx, page);
        }
        first
    }

    /// The page of the event with this index in its lease.
    pub(super) fn take(&mut self, idx: usize) -> Option<AnswerPage> {
        self.pages.remove(&idx).map(AnswerPage::from)
    }
}

/// The query for the first page of an event; `None` unless it stands for answers. The plan has left out all events of
/// such a type that the leader has not appended.
fn first_query(leased: &LeasedEvent) -> Option<AnswersQuery> {
    let event = &leased.delivery.event;
    if leased.is_routed || !is_answers_type(event.kind()) {
        return None;
    }
    let EndedAsk { ask, late, .. } = serde_json::from_slice(event.payload()).ok()?;
    Some(AnswersQuery { ask, late, from: 0 })
}
