//! `/v1/test`: lets a test advance the time of its node.

use std::time::Duration;

use tidings_api::error_codes;
use tidings_api::routes::AdvanceTime;
use tidings_api::{AdvanceInfo, AdvanceRequest};
use tidings_node::handle::test_time::AdvanceError;

use crate::api::{Api, ApiResult, Call, ok};
use crate::problem::Problem;

/// The default time limit of a wait. Many clients give up after 30 s, and would then miss the explanation.
const WAIT_MS_DEFAULT: u64 = 25_000;
const WAIT_MS_MAX: u64 = 600_000;

pub(crate) async fn advance(api: Api, call: Call<AdvanceTime>) -> ApiResult<AdvanceInfo> {
    let AdvanceRequest { ms, wait_ms } = api.read_json(call.request).await?;
    let wait_ms = wait_ms.unwrap_or(WAIT_MS_DEFAULT);
    if wait_ms > WAIT_MS_MAX {
        let detail = format!("wait_ms {wait_ms} exceeds {WAIT_MS_MAX}");
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    let [by, timeout] = [ms, wait_ms].map(Duration::from_millis);
    api.handle().advance_time(by, timeout).await.map_err(problem)?;
    ok(&AdvanceInfo { now_ms: api.handle().wall_ms() })
}

fn problem(error: AdvanceError) -> Problem {
    let code = match &error {
        AdvanceError::NoTestMode => error_codes::COMMAND_REFUSED,
        AdvanceError::TooFar { .. } => error_codes::WRONG_SHAPE,
        AdvanceError::Busy { .. } => error_codes::NOT_SETTLED,
        AdvanceError::Call(error) => return error.into(),
    };
    Problem::new(code, error.to_string())
}
