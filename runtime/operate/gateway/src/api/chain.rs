//! Follows an event or a key through all services: `GET /v1/chain`.

use axum::extract::State;
use serde::Deserialize;
use tidings_admin::ChainOf;
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, ok};
use crate::error_codes;
use crate::params::{QueryParams, topic};
use crate::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChainQuery {
    id: Option<String>,
    key: Option<String>,
    topic: Option<String>,
    offset: Option<u64>,
}

pub(crate) async fn show(
    State(api): State<Api>,
    QueryParams(query): QueryParams<ChainQuery>,
) -> ApiResult {
    let of = match (query.id, query.key, query.topic, query.offset) {
        (Some(id), None, None, None) => ChainOf::Id(id),
        (Some(id), None, Some(name), None) => {
            let name = topic(name)?;
            let offset = api.admin().find_offset(&name, &id).await?;
            ChainOf::Position(name, offset)
        }
        (None, Some(key), None, None) if !key.is_empty() => ChainOf::Key(key),
        (None, None, Some(name), Some(offset)) => {
            ChainOf::Position(topic(name)?, Offset::new(offset))
        }
        _ => {
            let detail = "give `id` with or without `topic`, or a `key` that is not empty, or `topic` and `offset`";
            return Err(Problem::new(error_codes::BAD_QUERY, detail));
        }
    };
    ok(&api.admin().chain(&of).await?)
}
