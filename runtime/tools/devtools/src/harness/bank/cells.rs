//! The bank on several cells: when all cells have settled.

use tidings::Event;
use tidings::api::NewTopic;
use tidings::api::routes::{CreateTopic, ShowStatus};
use tidings_client::Connection;
use tokio::time::{Instant, sleep};

use crate::harness::NoAnswer;
use crate::harness::bank::account::{Posting, Receipt};
use crate::harness::bank::audit::first_stranded;
use crate::harness::bank::auditor::{Auditor, PATIENCE, POLL_INTERVAL};

/// Closes the books of all cells, again and again, until no event is on its way and no topic grows. `cells` has the
/// name and the port of each node.
pub(super) async fn close(
    auditors: &mut [Auditor],
    cells: &[Vec<(String, u16)>],
) -> Result<(), NoAnswer> {
    let ports: Vec<u16> = cells.iter().filter_map(|nodes| Some(nodes.first()?.1)).collect();
    for (auditor, port) in auditors.iter_mut().zip(&ports) {
        let mut client = Connection::local(*port);
        // A cell that has never had an event lacks these topics.
        for name in [Posting::TOPIC, Receipt::TOPIC] {
            client.call(CreateTopic::request(&NewTopic { name: name.to_owned() })).await?;
        }
        let status = client.call(ShowStatus::request()).await?;
        if let Some((books, cell)) = auditor.books.cell.as_mut().zip(status.cell) {
            books.partitions = cell.partitions;
        }
    }
    let n_events = |all: &[Auditor]| all.iter().map(|it| it.books.log.len()).sum::<usize>();
    let mut n_least = u64::MAX;
    let mut progress_at = Instant::now();
    loop {
        let is_last_try = progress_at.elapsed() > PATIENCE;
        match n_on_their_way(&ports).await {
            Some(0) => {
                let n_before = n_events(auditors);
                // This takes longer than a lag is old, so the next lags are newer than the last send.
                for (auditor, nodes) in auditors.iter_mut().zip(cells) {
                    auditor.close(nodes).await?;
                }
                let mut is_settled = n_on_their_way(&ports).await == Some(0);
                for (auditor, port) in auditors.iter_mut().zip(&ports) {
                    is_settled &= auditor.read_log(*port).await.is_ok();
                }
                // No lag shows a pack that the broker has lost, so its sender gets the time to repeat it.
                let has_stranded = first_stranded(auditors.iter().map(|it| &it.books)).is_some();
                if n_events(auditors) > n_before {
                    n_least = u64::MAX;
                    progress_at = Instant::now();
                } else if is_last_try || (is_settled && !has_stranded) {
                    return Ok(());
                }
            }
            Some(n_left) if n_left < n_least => {
                n_least = n_left;
                progress_at = Instant::now();
            }
            _ if is_last_try => {
                let what = "the broker is unavailable, or the events between the cells are stuck";
                return Err(format!("{what}, for {PATIENCE:?}").into());
            }
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The events that these cells have not sent or not read. It is unknown while the broker is away.
async fn n_on_their_way(ports: &[u16]) -> Option<u64> {
    let mut n_events = 0;
    for port in ports {
        let cell = Connection::local(*port).call(ShowStatus::request()).await.ok()?.cell?;
        n_events += cell.unsent + cell.unread?;
    }
    Some(n_events)
}
