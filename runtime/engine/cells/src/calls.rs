//! Runs the errands of the receivers: it answers calls, and sends the messages that nobody waits for.

use futures_util::{StreamExt, stream};
use tidings_types::cell::Channel;
use tokio::sync::mpsc;
use tracing::debug;

use crate::link::{CellLink, LinkError};
use crate::mirror_source;
use crate::receiving::Errand;
use crate::wire::{Call, CallKind, Message};

/// The most errands that run at a time.
const RUNNING_MAX: usize = 256;
/// How far the clocks of two cells may differ before calls are dropped as too late.
const CLOCK_SKEW_MS: u64 = 5_000;

/// Runs errands until their receivers have ended.
pub(crate) async fn run(link: &CellLink, mut errands: mpsc::Receiver<Errand>) {
    let run_one = |errand| async move {
        let result = match errand {
            Errand::Send { channel, message } => link.send(channel, &message).await.map(drop),
            Errand::Answer { channel, call } => answer(link, channel, call).await,
        };
        if let Err(error) = result {
            debug!(%error, "a message to another cell is dropped");
        }
    };
    stream::poll_fn(|context| errands.poll_recv(context))
        .for_each_concurrent(RUNNING_MAX, run_one)
        .await;
}

async fn answer(link: &CellLink, channel: Channel, call: Call) -> Result<(), LinkError> {
    if call.deadline_ms.saturating_add(CLOCK_SKEW_MS) < link.host.wall_ms() {
        return Ok(());
    }
    let body = match call.kind {
        CallKind::Repeatable | CallKind::Once => link.host.answer(call.body.clone()).await,
        CallKind::Mirror => Some(mirror_source::answer_call(link, &call.body).await),
    };
    match (body, channel) {
        (Some(body), _) => {
            link.send(Channel::Cell(call.caller), &Message::Reply { id: call.id, body }).await?;
        }
        // The next owner begins to read after this call, so it gets a new copy.
        (None, Channel::Partition(partition)) => {
            if !link
                .read(move |state| state.cells().ownership().is_some_and(|it| it.owns(partition)))
                .await?
            {
                link.send(channel, &Message::Call(call)).await?;
            }
        }
        (None, _) => {}
    }
    Ok(())
}
