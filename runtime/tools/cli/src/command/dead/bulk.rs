//! Redrives or discards any number of dead letters, with one request for each part.

use std::num::NonZeroU32;
use std::time::Duration;

use tidings::api::SelectionRequest;
use tidings::api::routes::{Discard, Redrive};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_command::progress;
use tokio::time::{MissedTickBehavior, interval};

/// The fate of the selected dead letters.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Redrive,
    Discard,
}

/// Sends one request. Returns its number of dead letters, and the cursor if work is left.
async fn step(
    client: &NodeClient,
    group: &str,
    action: Action,
    body: &SelectionRequest,
) -> Result<(u32, Option<String>), ClientError> {
    match action {
        Action::Redrive => {
            client.call(Redrive::request(group, body)).await.map(|it| (it.redriven, it.cursor))
        }
        Action::Discard => {
            client.call(Discard::request(group, body)).await.map(|it| (it.discarded, it.cursor))
        }
    }
}

/// Sends `request` to the route `redrive` or `discard` of a group until the work is complete, for at most `rate`
/// dead letters per second. Returns their number.
///
/// # Errors
/// If a request fails. The work of earlier requests stays done.
pub(super) async fn run(
    context: &Context,
    group: &str,
    action: Action,
    mut request: SelectionRequest,
    rate: Option<u32>,
) -> Result<u32, CliError> {
    let client = context.client()?;
    let output = &context.output;
    if request.dry_run {
        return count(&client, group, action, request).await;
    }
    // Only the progress bar needs the number.
    let n_all = if output.is_for_people() {
        count(&client, group, action, request.clone()).await?
    } else {
        0
    };
    let mut ticks = rate.map(|rate| {
        let n_each = (rate / 10).max(1);
        request.limit = NonZeroU32::new(n_each);
        let mut ticks = interval(Duration::from_secs(n_each.into()) / rate);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    });
    let bar = progress::bar(output, n_all.into(), "events");
    let mut n_done = 0;
    let mut has_waited = false;
    loop {
        if let Some(ticks) = &mut ticks {
            ticks.tick().await;
        }
        let (n_now, cursor) = step(&client, group, action, &request).await.inspect_err(|_| {
            bar.finish_and_clear();
            let done = count_noun(n_done.into(), "dead letter");
            output.hint(&format!("stopped after {done}; repeat the command for the rest"));
        })?;
        n_done += n_now;
        bar.inc(n_now.into());
        let Some(cursor) = cursor else {
            bar.finish_and_clear();
            return Ok(n_done);
        };
        if request.cursor.as_ref() == Some(&cursor) && !has_waited {
            has_waited = true;
            let hint = format!(
                "waiting until earlier redriven events are settled; `tidings service show {group}` shows why \
                 they are waiting. If you press Ctrl-C, the rest remain dead letters"
            );
            bar.suspend(|| output.hint(&hint));
        }
        request.cursor = Some(cursor);
    }
}

/// Counts the dead letters that a request selects.
async fn count(
    client: &NodeClient,
    group: &str,
    action: Action,
    mut request: SelectionRequest,
) -> Result<u32, CliError> {
    request.dry_run = true;
    let mut n_all = 0;
    loop {
        let (n_now, cursor) = step(client, group, action, &request).await?;
        n_all += n_now;
        let Some(cursor) = cursor else { return Ok(n_all) };
        request.cursor = Some(cursor);
    }
}
