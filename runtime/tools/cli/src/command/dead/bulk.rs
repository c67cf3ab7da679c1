//! Redrives or discards any number of dead letters, with one request for each part.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tidings_client::{JSON, NodeClient, segment};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_command::progress;
use tokio::time::{MissedTickBehavior, interval};

/// The response to one request.
#[derive(Deserialize)]
struct Step {
    #[serde(alias = "redriven", alias = "discarded")]
    n_done: u32,
    cursor: Option<String>,
}

/// Sends `request` to the route `redrive` or `discard` of a group until the work is complete, for at most `rate`
/// dead letters per second. Returns their number.
///
/// # Errors
/// If a request fails. The work of earlier requests stays done.
#[expect(clippy::indexing_slicing, reason = "the request is a JSON object")]
pub(super) async fn run(
    context: &Context,
    (group, route): (&str, &str),
    mut request: Value,
    rate: Option<u32>,
) -> Result<u32, CliError> {
    let (client, output) = (context.client()?, &context.output);
    let path = format!("/v1/groups/{}/dead/{route}", segment(group));
    if request["dry_run"] == true {
        return count(&client, &path, request).await;
    }
    // Only the progress bar needs the number.
    let n_all = match output.is_for_people() {
        true => count(&client, &path, request.clone()).await?,
        false => 0,
    };
    let mut ticks = rate.map(|rate| {
        let n_each = (rate / 10).max(1);
        request["limit"] = json!(n_each);
        let mut ticks = interval(Duration::from_secs(n_each.into()) / rate);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    });
    let bar = progress::bar(output, n_all.into(), "events");
    let (mut n_done, mut has_waited) = (0, false);
    loop {
        if let Some(ticks) = &mut ticks {
            ticks.tick().await;
        }
        let step: Step = client.post(&path, JSON, request.to_string()).await.inspect_err(|_| {
            bar.finish_and_clear();
            let done = count_noun(n_done.into(), "dead letter");
            output.hint(&format!("stopped after {done}; repeat the command for the rest"));
        })?;
        n_done += step.n_done;
        bar.inc(step.n_done.into());
        let Some(cursor) = step.cursor else {
            bar.finish_and_clear();
            return Ok(n_done);
        };
        if request["cursor"] == cursor && !has_waited {
            has_waited = true;
            let hint = format!(
                "waiting until earlier redriven events are settled; `tidings group show {group}` says why \
                 they wait. After Ctrl-C, the rest stay dead letters"
            );
            bar.suspend(|| output.hint(&hint));
        }
        request["cursor"] = json!(cursor);
    }
}

/// Counts the dead letters that a request selects.
#[expect(clippy::indexing_slicing, reason = "the request is a JSON object")]
async fn count(client: &NodeClient, path: &str, mut request: Value) -> Result<u32, CliError> {
    request["dry_run"] = json!(true);
    let mut n_all = 0;
    loop {
        let step: Step = client.post(path, JSON, request.to_string()).await?;
        n_all += step.n_done;
        let Some(cursor) = step.cursor else { return Ok(n_all) };
        request["cursor"] = json!(cursor);
    }
}
