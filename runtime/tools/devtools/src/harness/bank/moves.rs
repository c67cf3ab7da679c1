//! Moves partitions between the cells of a run, with the command that an operator would use.

use std::ffi::OsString;
use std::ops::Range;
use std::time::Duration;

use tidings::api::routes::ShowStatus;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_client::Connection;
use tidings_types::cell::Cell;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::NoAnswer;
use crate::harness::bank::books::{Move, wall_ms};
use crate::harness::bank::restore::tidings;
use crate::harness::journal::Journal;

/// The partitions of one move.
pub const MOVE_PARTITIONS: u16 = 3;
/// The time after which a move is stuck. It outlasts several faults in a row.
const MOVE_TIMEOUT: Duration = Duration::from_secs(180);
const TRY_AGAIN: Duration = Duration::from_millis(200);
/// The time between two moves of a run without faults. It shows how long postings wait when nothing moves.
const REST: Duration = Duration::from_secs(1);

/// Waits until all cells have started, and then moves partitions until `end`. The first round gives each cell its share,
/// and each further round passes all partitions on to the next cell.
///
/// In a run with faults, one move follows the other at once, so that the faults hit moves.
pub(super) async fn move_until(
    end: Instant,
    cells: &[Cell],
    journal: &Journal,
    has_faults: bool,
) -> Result<Vec<Move>, NoAnswer> {
    let n_cells = cells.len() as u16;
    let n_blocks = cells.first().map_or(0, |cell| cell.n_partitions / MOVE_PARTITIONS);
    let ports_of = |number: u16| -> Vec<u16> {
        let addresses = journal.addresses().borrow().clone();
        let own = addresses.chunks(addresses.len() / cells.len()).nth(usize::from(number - 1));
        own.into_iter().flatten().filter_map(|address| address.port).collect()
    };
    for number in 1..=n_cells {
        while Instant::now() < end && !reads_broker(&ports_of(number)).await {
            sleep(TRY_AGAIN).await;
        }
    }
    let mut moves = Vec::new();
    let turns = (0..u16::MAX - n_blocks).flat_map(|round| (0..n_blocks).map(move |it| (round, it)));
    for (round, block) in turns.take_while(|_| Instant::now() < end) {
        let to = (block + round) % n_cells + 1;
        if round == 0 && to == 1 {
            continue;
        }
        let partitions = (block * MOVE_PARTITIONS..).take(MOVE_PARTITIONS.into()).collect();
        moves.push(move_to(to, partitions, || ports_of(to)).await?);
        if !has_faults {
            sleep(REST).await;
        }
    }
    Ok(moves)
}

/// Notes in which moves a fault has begun. The faults have the times of [`now_us`].
pub(super) fn mark_disturbed(moves: &mut [Move], faults_us: &[Range<u64>]) {
    for fault in faults_us {
        let at_ms = wall_ms() - (now_us() - fault.start) / 1_000;
        for done in &mut *moves {
            done.is_disturbed |= (done.began_ms..=done.ended_ms).contains(&at_ms);
        }
    }
}

/// Whether the cluster with these ports is a cell that has reached the broker.
async fn reads_broker(ports: &[u16]) -> bool {
    let Some(port) = ports.first() else { return false };
    let status = Connection::local(*port).call(ShowStatus::request()).await;
    status.is_ok_and(|status| status.cell.is_some_and(|cell| cell.unread.is_some()))
}

/// Repeats the command until it succeeds. `ports` returns the nodes that it can ask at present.
async fn move_to(
    to: u16,
    partitions: Vec<u16>,
    ports: impl Fn() -> Vec<u16>,
) -> Result<Move, NoAnswer> {
    let list = partitions.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    let words = format!("cell move --to {to} --partitions {list}");
    let mut done = Move { partitions, began_ms: wall_ms(), ..Move::default() };
    let mut last_error = "its command has not finished".to_owned();
    let repeat = async {
        loop {
            let urls: Vec<_> = ports().iter().map(|it| format!("http://127.0.0.1:{it}")).collect();
            if !urls.is_empty() {
                done.n_tries += 1;
                let line = format!("--server={} {words}", urls.join(","));
                let line: Vec<_> = line.split(' ').map(OsString::from).collect();
                match tidings(line).await {
                    Ok(()) => return,
                    Err(error) => last_error = error.to_string(),
                }
            }
            sleep(TRY_AGAIN).await;
        }
    };
    if timeout(MOVE_TIMEOUT, repeat).await.is_err() {
        return Err(format!("`tidings {words}` is stuck for {MOVE_TIMEOUT:?}: {last_error}").into());
    }
    Ok(Move { ended_ms: wall_ms(), ..done })
}
