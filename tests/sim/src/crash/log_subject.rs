//! Crash subject: a log alone, as on a follower, with conflicts, votes, purges and snapshots.

use std::sync::Arc;

use bytes::Bytes;
use tidings_log::{Checkpoint, HardState, Log, LogEntry, MemoryDisk, WriteJob, Writer, checkpoint};
use tidings_types::id::NodeId;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::seam::{Rng, SplitMix};

use crate::crash::log_model::{Expected, Model, Op};
use crate::crash::subject::{CrashSubject, Ending, Starts, Stop};
use crate::crash::unsynced::UnsyncedBytes;

/// Steps of a complete run.
const STEPS: u64 = 64;
/// Entry size that makes a frame 1 KiB long. So frames of an unfinished batch start where frames of
/// the next batch end.
const BODY: usize = 1024 - 48;

/// Runs a log and compares it with a model after each crash.
pub(crate) struct LogSubject {
    rng: SplitMix,
    starts: Starts,
    expected: Expected,
    unsynced: Arc<UnsyncedBytes>,
    /// The newest durable checkpoint.
    checkpoint: LogIndex,
    n_restarts: u64,
}

impl Default for LogSubject {
    fn default() -> Self {
        Self {
            rng: SplitMix::new(5),
            starts: Starts::default(),
            expected: Expected::default(),
            unsynced: Arc::default(),
            checkpoint: LogIndex::ZERO,
            n_restarts: 0,
        }
    }
}

/// A running process.
struct Running<'a> {
    subject: &'a mut LogSubject,
    disk: &'a MemoryDisk,
    log: Log,
    writer: Writer,
    /// Jobs for the next write, and the operations that they contain.
    jobs: Vec<WriteJob>,
    ops: Vec<Op>,
    /// The model after the next write.
    next: Model,
}

impl CrashSubject for LogSubject {
    fn run(&mut self, disk: &MemoryDisk, ending: Ending) -> Result<(), Stop> {
        disk.observer(self.unsynced.clone());
        let mut running = self.start(disk)?;
        for step in 0..STEPS {
            running.step(step)?;
        }
        match ending {
            Ending::Closed => running.writer.close()?,
            Ending::Idle => running.writer.idle_mark()?,
        }
        Ok(())
    }

    fn restart(&mut self, disk: &MemoryDisk) -> Result<(), Stop> {
        self.n_restarts += 1;
        let n_restarts = self.n_restarts;
        let mut running = self.start(disk)?;
        // Starts with frames of equal size, which may end where an old frame starts.
        let n_entries = 1 + running.subject.rng.below(3);
        for _ in 0..n_entries {
            running.append(1, BODY);
            running.write()?;
        }
        running.writer.prepare()?;
        if n_restarts > 1 {
            for step in 0..6 {
                running.step(n_restarts * 7 + step)?;
            }
        }
        Ok(())
    }
}

impl LogSubject {
    fn start<'a>(&'a mut self, disk: &'a MemoryDisk) -> Result<Running<'a>, Stop> {
        let mut opened = self.starts.open(disk)?;
        let mut replayed = Vec::new();
        for entry in opened.replay.by_ref() {
            replayed.push(entry?);
        }
        self.expected.compare(Model::of(&opened, &replayed)?)?;
        let found = opened.checkpoint.as_ref().map_or(LogIndex::ZERO, |found| found.index);
        if found < self.checkpoint {
            let known = self.checkpoint;
            return Err(Stop::Refused(format!("checkpoint {known} is gone, {found} is there")));
        }
        let mut log = opened.log;
        log.restore(replayed);
        let next = self.expected.acked().clone();
        log.applied(next.hard_state.commit.max(found));
        let jobs = Vec::new();
        let ops = Vec::new();
        let writer = opened.writer;
        Ok(Running { subject: self, disk, log, writer, jobs, ops, next })
    }
}

impl Running<'_> {
    fn step(&mut self, step: u64) -> Result<(), Stop> {
        let n = 1 + self.subject.rng.below(4);
        match step % 16 {
            1 => self.vote(),
            3 => {
                // A new leader replaces uncommitted entries.
                self.conflict();
                self.append(n, 300);
            }
            5 => {
                self.append(n, 40);
                self.write()?;
                self.writer.idle_mark()?;
            }
            7 => {
                self.append(6, BODY);
                self.commit(2);
                self.append(3, 900);
            }
            10 => self.commit(0),
            11 => self.checkpoint_and_purge()?,
            14 if step > 32 => self.install()?,
            _ => {
                let n_bytes = match step % 3 {
                    0 => BODY,
                    1 => 17,
                    _ => 2000,
                };
                self.append(n + 2, n_bytes);
            }
        }
        self.write()?;
        self.writer.prepare()?;
        Ok(())
    }

    fn term(&self) -> Term {
        self.next.hard_state.term.max(Term::new(1))
    }

    fn add_job(&mut self, job: WriteJob, ops: impl IntoIterator<Item = Op>) {
        self.jobs.push(job);
        for op in ops {
            self.ops.push(op);
            self.next.apply(op);
        }
    }

    fn append(&mut self, n_entries: u64, n_bytes: usize) {
        let last = self.next.last();
        let term = self.term();
        self.append_behind(last, n_entries, n_bytes, term);
    }

    fn append_behind(&mut self, last: LogIndex, n_entries: u64, n_bytes: usize, term: Term) {
        let entry = |n| {
            let index = last.plus(n);
            let filler = index.get().wrapping_mul(31).wrapping_add(term.get()) as u8 | 1;
            LogEntry { index, term, kind: 1, data: Bytes::from(vec![filler; n_bytes]) }
        };
        let entries: Vec<LogEntry> = (1..=n_entries).map(entry).collect();
        let ops: Vec<Op> = entries.iter().map(Op::entry).collect();
        let job = self.log.append(entries, None);
        self.add_job(job, ops);
    }

    fn put_hard_state(&mut self, hard_state: HardState) {
        let job = self.log.append(Vec::new(), Some(hard_state));
        self.add_job(job, [Op::HardState(hard_state)]);
    }

    fn vote(&mut self) {
        let term = Term::new(self.term().get() + 1);
        let vote = Some(NodeId::new(1 + (term.get() % 3) as u32));
        let commit = self.next.hard_state.commit;
        self.put_hard_state(HardState { term, vote, commit });
    }

    fn conflict(&mut self) {
        self.vote();
        let hard_state = self.next.hard_state;
        let n_open = self.next.last().get() - hard_state.commit.get();
        if let Some(back) = n_open.checked_sub(1).map(|n| 1 + n.min(2)) {
            let last = LogIndex::new(self.next.last().get() - back);
            self.append_behind(last, 1, 77, hard_state.term);
        }
    }

    /// Commits and applies all but `n_open` entries.
    fn commit(&mut self, n_open: u64) {
        let hard_state = self.next.hard_state;
        let commit = LogIndex::new(self.next.last().get().saturating_sub(n_open));
        if hard_state.commit < commit {
            self.put_hard_state(HardState { commit, ..hard_state });
        }
    }

    /// Writes all jobs, and records the entries that the writer acknowledges.
    fn write(&mut self) -> Result<(), Stop> {
        if self.jobs.is_empty() {
            return Ok(());
        }
        self.subject.expected.submit(std::mem::take(&mut self.ops));
        let done = self.writer.write(std::mem::take(&mut self.jobs))?;
        let unsynced = self.subject.unsynced.unsynced();
        if unsynced > 0 {
            return Err(Stop::wrong(format!("{unsynced} bytes are acknowledged and not synced")));
        }
        self.log.persisted(&done);
        self.subject.expected.ack();
        self.log.applied(self.next.hard_state.commit);
        Ok(())
    }

    fn checkpoint_of(&mut self, index: LogIndex, term: Term) -> Checkpoint {
        let consensus = vec![1; 9];
        let state = vec![index.get() as u8; 5000];
        Checkpoint { index, term, consensus, state, local: self.log.local_part() }
    }

    fn checkpoint_and_purge(&mut self) -> Result<(), Stop> {
        let index = self.next.hard_state.commit;
        let Some(term) = self.next.term(index) else { return Ok(()) };
        let made = self.checkpoint_of(index, term);
        if checkpoint::write(self.disk, &made).is_err() {
            // The node continues without this checkpoint, so the previous checkpoint stays the
            // newest.
            return Ok(());
        }
        self.log.checkpointed(index);
        self.subject.checkpoint = index;
        let purged = LogIndex::new(index.get() - index.get().min(3));
        if let Some(term) = self.next.term(purged) {
            let job = self.log.purge(purged);
            self.add_job(job, [Op::Purge(EntryId { index: purged, term })]);
        }
        Ok(())
    }

    /// Installs a snapshot from the leader, which is ahead of this log or replaces its uncommitted
    /// end.
    fn install(&mut self) -> Result<(), Stop> {
        let is_ahead = self.subject.rng.below(2) == 0;
        let hard_state = self.next.hard_state;
        let term = Term::new(hard_state.term.get() + 1);
        let from = if is_ahead { self.next.last() } else { hard_state.commit };
        let index = from.plus(1 + self.subject.rng.below(3));
        let made = self.checkpoint_of(index, term);
        let made = Checkpoint { local: Vec::new(), ..made };
        let Ok(digest) = checkpoint::write_installed(self.disk, &made) else { return Ok(()) };
        let last = EntryId { index, term };
        let job = self.log.reset(last, digest);
        self.add_job(job, [Op::Reset(last)]);
        self.put_hard_state(HardState { term, vote: None, commit: index });
        self.append(2, 200);
        self.write()?;
        self.subject.checkpoint = index;
        Ok(())
    }
}
