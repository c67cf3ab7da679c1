//! The store alone on a real disk: a load, random updates with reads, a queue, and a start after a kill.
//!
//! `cargo bench -p tidings-benches --bench updates -- [ROWS [UPDATES [ROW_BYTES]]]`. The files are in the temporary directory.
#![expect(clippy::print_stdout, reason = "the figures are the result")]

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidings_benches::Result;
use tidings_log::page_file::STORE_PATH;
use tidings_log::{Identity, LogOptions, RealDisk};
use tidings_store::{Store, StoreError};
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId};
use tidings_types::limits::{STORE_BUFFER_BYTES_MAX, STORE_FLUSH_BYTES};
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::seam::{Rng, SplitMix};
use tidings_types::store::{KeyRange, StoreWrite, Table};

const STATE: Table = Table::State(GroupId::new(1));
const TIMERS: Table = Table::Timers(GroupId::new(1));
const ENTRY_ROWS: u64 = 100;

/// Applies entries and flushes on another thread, as a replica does.
struct Driver {
    store: Store,
    index: LogIndex,
    flush: Option<JoinHandle<Result<(), StoreError>>>,
    slowest_apply: Duration,
}

impl Driver {
    fn apply(&mut self, writes: &[StoreWrite]) -> Result<()> {
        let began = Instant::now();
        self.index = self.index.next();
        self.store.apply(EntryId { index: self.index, term: Term::new(1) }, writes);
        self.slowest_apply = self.slowest_apply.max(began.elapsed());
        let is_full = self.store.buffer_bytes() >= STORE_BUFFER_BYTES_MAX;
        if is_full || self.flush.as_ref().is_some_and(JoinHandle::is_finished) {
            self.wait()?;
        }
        if self.flush.is_none() && self.store.buffer_bytes() >= STORE_FLUSH_BYTES {
            self.store.freeze();
            let store = self.store.clone();
            self.flush = Some(thread::spawn(move || store.flush()));
        }
        Ok(())
    }

    fn wait(&mut self) -> Result<()> {
        let Some(flush) = self.flush.take() else { return Ok(()) };
        Ok(flush.join().map_err(|_| "a flush has panicked")??)
    }

    /// Runs `step` with the first row of each entry, and prints the rate including the last flush.
    fn measure(
        &mut self,
        name: &str,
        n_rows: u64,
        mut step: impl FnMut(&mut Self, u64) -> Result<()>,
    ) -> Result<()> {
        let began = Instant::now();
        (0..n_rows).step_by(ENTRY_ROWS as usize).try_for_each(|first| step(self, first))?;
        self.wait()?;
        self.store.freeze();
        self.store.flush()?;
        let rate = n_rows as f64 / began.elapsed().as_secs_f64();
        let slowest = std::mem::take(&mut self.slowest_apply);
        println!("{name}: {n_rows} rows, {rate:.0}/s, slowest apply {slowest:.1?}");
        Ok(())
    }
}

fn random_key(number: u64) -> Bytes {
    format!("{:016x}", SplitMix::new(number).next_u64()).into()
}

fn timer_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn main() -> Result<()> {
    let mut sizes = std::env::args().filter_map(|argument| argument.parse().ok());
    let [n_rows, n_updates, row_bytes] =
        [2_000_000, 500_000, 1_024].map(|it| sizes.next().unwrap_or(it));
    let dir = tempfile::tempdir()?;
    let mut rng = SplitMix::new(1);
    let cluster = ClusterId::new([1; 16]);
    let node = NodeId::new(1);
    let identity = Identity { cluster, node, incarnation: Incarnation::default() };
    let disk = Arc::new(RealDisk::open(dir.path())?);
    let reader = tidings_log::open(disk, LogOptions::small(1 << 20), identity)?.log.reader();
    let store = Store::open(reader.clone())?;
    let mut driver =
        Driver { store, index: LogIndex::ZERO, flush: None, slowest_apply: Duration::ZERO };
    let value: Bytes = (0..row_bytes).map(|_| rng.next_u64() as u8).collect();
    let put = |key| StoreWrite::Put { table: STATE, key, value: value.clone() };

    driver.measure("load", n_rows, |driver, first| {
        driver.apply(&(first..first + ENTRY_ROWS).map(random_key).map(put).collect::<Vec<_>>())
    })?;
    driver.measure("random reads and updates", n_updates, |driver, _| {
        let keys: Vec<_> = (0..ENTRY_ROWS).map(|_| random_key(rng.below(n_rows))).collect();
        assert!(driver.store.get(STATE, &keys)?.value.iter().all(Option::is_some));
        driver.apply(&keys.into_iter().map(put).collect::<Vec<_>>())
    })?;
    driver.measure("timers set", n_updates, |driver, first| {
        let put = |key| StoreWrite::Put { table: TIMERS, key, value: Bytes::new() };
        driver.apply(&(first..first + ENTRY_ROWS).map(timer_key).map(put).collect::<Vec<_>>())
    })?;
    driver.measure("timers scanned and deleted", n_updates, |driver, _| {
        let due = driver.store.scan(TIMERS, &KeyRange::ALL, ENTRY_ROWS as usize, usize::MAX)?;
        let deletes =
            due.value.rows.into_iter().map(|(key, _)| StoreWrite::Delete { table: TIMERS, key });
        driver.apply(&deletes.collect::<Vec<_>>())
    })?;

    drop(driver);
    let began = Instant::now();
    Store::open(reader)?;
    let file_mib = std::fs::metadata(dir.path().join(STORE_PATH))?.len() >> 20;
    println!("start after a kill: {:.1?}; the file's length is {file_mib} MiB", began.elapsed());
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().filter(|line| line.starts_with("VmHWM")).for_each(|line| println!("{line}"));
    Ok(())
}
