//! Starts the tasks of a link in their order.

use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use tidings_types::cell::CELLS_MAX;
use tokio::sync::{mpsc, watch};

use crate::link::CellLink;
use crate::receiving::Outputs;
use crate::sending::Inputs;
use crate::status::Part;
use crate::view::Progress;
use crate::{admission, calls, full_topics, mirroring, moves, notes, receiving, recovery, sending};

/// The most requests to send again, and the most errands, that wait.
const QUEUE_MAX: usize = 8_192;

/// Runs a link. It never returns; drop it when the node no longer leads. A second link of the same cell does no harm.
pub async fn run(link: &CellLink) {
    run_all(vec![
        Box::pin(follow_state(link)),
        Box::pin(admission::run(link)),
        Box::pin(exchange(link)),
    ])
    .await;
}

async fn exchange(link: &CellLink) {
    let lost = watch::Sender::default();
    let replay = recovery::begin(link, &lost).await;
    link.until_running().await;
    let (resends, resends_receiver) = mpsc::channel(QUEUE_MAX);
    let (errands, errands_receiver) = mpsc::channel(QUEUE_MAX);
    let (mirror_calls, mirror_calls_receiver) = mpsc::channel(QUEUE_MAX);
    let (full_topics, full_topics_receiver) = mpsc::channel(usize::from(CELLS_MAX));
    let outputs = Outputs { resends, errands, mirror_calls, full_topics };
    let mut tasks: Vec<BoxFuture<'_, ()>> = vec![
        Box::pin(sending::run(link, Inputs { resends: resends_receiver, lost: lost.subscribe() })),
        // A full disk holds up the partitions, but no answer.
        Box::pin(receiving::run(link, Part::Partitions, outputs.clone())),
        Box::pin(receiving::run(link, Part::Inbox, outputs)),
        Box::pin(notes::run(link)),
        Box::pin(calls::run(link, errands_receiver)),
        Box::pin(calls::run(link, mirror_calls_receiver)),
        Box::pin(mirroring::run(link)),
        Box::pin(moves::export::run(link)),
        Box::pin(moves::import::run(link)),
        Box::pin(moves::cleanup::run(link)),
        Box::pin(full_topics::announce(link)),
        Box::pin(full_topics::follow(link, full_topics_receiver)),
    ];
    if let Some(replay) = replay {
        tasks.push(Box::pin(replay));
    }
    run_all(tasks).await;
}

/// Runs futures together. They are polled in a fixed order, so that the simulator can repeat a run.
async fn run_all(tasks: Vec<BoxFuture<'_, ()>>) {
    join_all(tasks).await;
}

/// Reads the state after each change, once for all tasks.
async fn follow_state(link: &CellLink) {
    let mut changes = link.host.changes();
    loop {
        changes.mark_unchanged();
        let progress = link.persist(Part::State, || link.read(Progress::of)).await;
        let progress = progress.expect("a cell stays a cell");
        if *link.layout.borrow() != progress.layout {
            link.layout.send_replace(Arc::clone(&progress.layout));
        }
        link.progress.send_replace(progress);
        link.progress_changed.notify_waiters();
        if changes.changed().await.is_err() {
            return;
        }
    }
}
