//! Backpressure between cells: a topic that has used up its disk quota in one cell stops its publishers in all cells.
//!
//! The full cell repeats its announcement, and the other cells forget it unless it is repeated. So a lost message only
//! delays the backpressure, and a cell that goes down while it is full blocks no topic.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tidings_types::cell::Channel;
use tidings_types::id::TopicId;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::name::TopicName;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::link::CellLink;
use crate::wire::Message;

const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// How long an announcement counts. It outlasts a failover in the full cell.
const VALID_FOR: Duration = Duration::from_secs(15);

/// The announcement of another cell.
pub(crate) struct FullTopics {
    pub(crate) cell: u16,
    pub(crate) topics: Vec<TopicName>,
}

/// Tells the other cells which topics are full here, and when none is any more. It never returns.
pub(crate) async fn announce(link: &CellLink) {
    loop {
        let mut topics = link.until(|it| !it.full_topics.is_empty()).await.full_topics.clone();
        while !topics.is_empty() {
            send_to_all(link, topics).await;
            sleep(REPEAT_INTERVAL).await;
            topics = link.layout.borrow().full_topics.clone();
        }
        send_to_all(link, topics).await;
    }
}

/// Failures are not reported here, because the sender and the receivers report a broker that is down.
async fn send_to_all(link: &CellLink, topics: Vec<TopicName>) {
    let Ok(cells) = link.cells().await else { return };
    let message = Message::FullTopics(topics);
    let others = cells.into_iter().filter(|&cell| cell != link.cell.number);
    join_all(others.map(|cell| link.send(Channel::Cell(cell), &message))).await;
}

/// Keeps the valid announcements of other cells in the replicated state. It never returns.
pub(crate) async fn follow(link: &CellLink, mut announcements: mpsc::Receiver<FullTopics>) {
    // The announcements that an earlier leader has heard count from now on.
    let mut valid_until: BTreeMap<(TopicId, u16), Instant> = BTreeMap::new();
    for (&topic, &cell) in &link.layout.borrow().full_elsewhere {
        valid_until.insert((topic, cell), Instant::now() + VALID_FOR);
    }
    let mut is_idle = valid_until.is_empty();
    loop {
        let announcement = if is_idle {
            announcements.recv().await
        } else {
            timeout(REPEAT_INTERVAL, announcements.recv()).await.ok().flatten()
        };
        let is_quiet = announcement.is_none();
        let now = Instant::now();
        let layout = link.layout.borrow().clone();
        if let Some(FullTopics { cell, topics }) = announcement {
            valid_until.retain(|&(_, of_cell), _| of_cell != cell);
            for topic in topics.iter().filter_map(|name| layout.topic_id(name)) {
                valid_until.insert((topic, cell), now + VALID_FOR);
            }
        }
        valid_until.retain(|_, until| now < *until);
        let full: BTreeMap<TopicId, u16> = valid_until.keys().copied().collect();
        let is_stored = full == layout.full_elsewhere;
        // The layout may not show the previous command yet, so the task rests only after a quiet round.
        is_idle = is_quiet && is_stored && full.is_empty();
        if !is_stored {
            // A command that fails is repeated in the next round.
            _ = link.run(CellCommand::SetFullElsewhere(full)).await;
        }
    }
}
