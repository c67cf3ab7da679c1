//! Consumers in any language open and record steps, below `/v1/services/{service}/steps` or with native frames.

use tidings_api::routes::{OpenSteps, RecordStep};
use tidings_api::{
    NewStep, OpenStepsInfo, OpenStepsRequest, RecordStepRequest, RecordedStepInfo, StepInfo,
    StepState,
};
use tidings_node::http_consumers::NamedToken;
use tidings_types::step::{STEP_NAME_BYTES_MAX, Step, StepHistory, StepResult};

use crate::api::service_call::{Found, ServiceCall};
use crate::api::{Api, ApiResult, Call, ok_cleared};
use crate::consumer::{within, wrong};
use crate::limits::{COMMAND_BYTES_MAX, REPORT_BYTES_MAX};
use crate::payload::into_bytes;
use crate::problem::Problem;

/// The hex digits of the hash of an input.
const HASH_DIGITS: usize = 16;

pub(crate) async fn open(api: Api, call: Call<OpenSteps>) -> ApiResult<OpenStepsInfo> {
    let call = ServiceCall::read(&api, call.path.service, call.request, COMMAND_BYTES_MAX).await?;
    open_steps(&api, &call).await
}

pub(crate) async fn open_steps(api: &Api, call: &ServiceCall) -> ApiResult<OpenStepsInfo> {
    let clearance = call.clearance()?;
    let OpenStepsRequest { token, from_step } = call.parse(api).await?;
    let token = NamedToken { token: token.parse()?, is_release: false };
    let attempts = match call.find(api, &[token], OpenSteps::path).await? {
        Found::Here(attempts) => attempts,
        Found::Forwarded(reply) => return Ok(reply),
    };
    let opened = attempts.open_steps(from_step, call.caller.secret()).await?;
    let steps = opened.steps.iter().map(StepInfo::new).collect();
    let info = OpenStepsInfo {
        key_prefix: opened.key_prefix,
        steps,
        next_step: opened.next_step,
        now_ms: api.handle().wall_ms(),
        cancelling: opened.is_cancelling,
    };
    ok_cleared(clearance, &info)
}

pub(crate) async fn record(api: Api, call: Call<RecordStep>) -> ApiResult<RecordedStepInfo> {
    let call = ServiceCall::read(&api, call.path.service, call.request, REPORT_BYTES_MAX).await?;
    record_step(&api, &call).await
}

pub(crate) async fn record_step(api: &Api, call: &ServiceCall) -> ApiResult<RecordedStepInfo> {
    let clearance = call.clearance()?;
    let RecordStepRequest { token, step } = call.parse(api).await?;
    let token = NamedToken { token: token.parse()?, is_release: false };
    let step = parse_step(step)?;
    let attempts = match call.find(api, &[token], RecordStep::path).await? {
        Found::Here(attempts) => attempts,
        Found::Forwarded(reply) => return Ok(reply),
    };
    let earlier = attempts.record_step(0, step, call.caller.secret()).await?;
    ok_cleared(clearance, &RecordedStepInfo { step: earlier.as_ref().map(StepInfo::new) })
}

/// The step of a request. The leader sets its attempt.
pub(crate) fn parse_step(step: NewStep) -> Result<Step, Problem> {
    let NewStep { name, input_hash, result, error, started_ms, duration_ms, state, .. } = step;
    within("the length of the step's name", name.len() as u64, 1..=STEP_NAME_BYTES_MAX as u64)?;
    if step.after_failure && state != Some(StepState::Running) {
        return Err(wrong("only a running step can have after_failure"));
    }
    if step.abandoned && (state.is_some() || result.is_some() || error.is_some()) {
        return Err(wrong("an abandoned step cannot have a state, a result or an error"));
    }
    let is_abandoned = step.abandoned;
    let result = match (state, result, error) {
        (_, Some(_), Some(_)) => return Err(wrong("a step cannot have both result and error")),
        (None | Some(StepState::Succeeded), json, None) => {
            StepResult::Value(json.map_or_else(|| "null".into(), into_bytes))
        }
        (None | Some(StepState::Failed), None, Some(text)) => StepResult::Failed(text),
        (Some(StepState::Retrying), None, Some(text)) => StepResult::Retrying(text),
        (Some(StepState::Cancelled), None, _) => StepResult::Cancelled,
        (Some(StepState::Running), None, _) => {
            StepResult::Running { is_after_failure: step.after_failure }
        }
        (Some(_), ..) => {
            return Err(wrong(
                "a step must be succeeded with a result, failed or retrying with an error, running, or cancelled",
            ));
        }
    };
    let history = StepHistory {
        n_calls: step.calls.unwrap_or(1),
        n_failures: step.failures,
        failing_since_ms: step.failing_since_ms,
        retry_at_ms: step.retry_at_ms,
        is_outcome_unknown: step.outcome_unknown,
        is_handled: false,
    };
    let input_hash = input_hash.as_deref().map(parse_hash).transpose()?;
    let mut step = Step { name, input_hash, result, started_ms, duration_ms, attempt: 0, history };
    if is_abandoned {
        step.abandon();
    }
    Ok(step)
}

fn parse_hash(text: &str) -> Result<u64, Problem> {
    let is_hex = text.len() == HASH_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let hash = u64::from_str_radix(text, 16).ok().filter(|_| is_hex);
    hash.ok_or_else(|| wrong(format!("input_hash must have {HASH_DIGITS} hex digits")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(fields: &str) -> Result<Step, Problem> {
        let json = format!(r#"{{"name": "a", "started_ms": 1, "duration_ms": 2, {fields}}}"#);
        parse_step(serde_json::from_str(&json).unwrap())
    }

    #[test]
    fn a_step_is_shown_as_it_was_sent() {
        let step = parsed(r#""input_hash": "00000000000000ff", "result": null"#).unwrap();
        assert_eq!(
            serde_json::to_string(&StepInfo::new(&step)).unwrap(),
            r#"{"name":"a","input_hash":"00000000000000ff","result":null,"started_ms":1,"duration_ms":2,"attempt":0,"state":"succeeded","calls":1,"failures":0}"#
        );
    }

    #[test]
    fn a_step_has_one_result_and_a_whole_hash() {
        for bad in [
            r#""result": 1, "error": "declined""#,
            r#""result": 1, "state": "running""#,
            r#""state": "retrying""#,
            r#""state": "asleep""#,
            r#""result": 1, "abandoned": true"#,
            r#""result": 1, "after_failure": true"#,
            r#""result": 1, "input_hash": "ff""#,
            r#""result": 1, "input_hash": "+0000000000000ff""#,
        ] {
            assert_eq!(parsed(bad).unwrap_err().status().as_u16(), 422, "{bad}");
        }
    }
}
