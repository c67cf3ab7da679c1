//! Follows an event or a key through all services: `GET /v1/chain`.

use tidings_admin::ChainOf;
use tidings_api::ChainInfo;
use tidings_api::error_codes;
use tidings_api::routes::ShowChain;
use tidings_types::offset::Offset;

use crate::api::{Api, ApiResult, Call, ok_for};
use crate::params::topic;
use crate::problem::Problem;

pub(crate) async fn show(api: Api, call: Call<ShowChain>) -> ApiResult<ChainInfo> {
    let of = match (call.query.id, call.query.key, call.query.topic, call.query.offset) {
        (Some(id), None, None, None) => ChainOf::Id(id),
        (Some(id), None, Some(name), None) => {
            let name = topic(name)?;
            let offset = api.admin().events().find_offset(&name, &id).await?;
            ChainOf::Position(name, offset)
        }
        (None, Some(key), None, None) if !key.is_empty() => ChainOf::Key(key),
        (None, None, Some(name), Some(offset)) => {
            ChainOf::Position(topic(name)?, Offset::new(offset))
        }
        _ => {
            let detail = "specify `id` with or without `topic`, or a non-empty `key`, or `topic` and `offset`";
            return Err(Problem::new(error_codes::BAD_QUERY, detail));
        }
    };
    ok_for(&call.request.identity(), api.admin().chains().get(&of).await?)
}
