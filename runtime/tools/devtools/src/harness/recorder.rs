//! Writes the history on its own thread.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_checker::history::{HistoryEvent, Line, jsonl};

/// Lines that may wait to be written; further writers block.
const WAITING_MAX: usize = 65_536;
const BUFFER_BYTES: usize = 256 << 10;

/// Records lines. Cheap to clone; all clones write the same history.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    began_us: u64,
    /// The way to the writer, or `None` after the end.
    lines: Arc<Mutex<Option<SyncSender<Line>>>>,
}

/// The writing thread.
#[derive(Debug)]
pub(super) struct Writing {
    thread: JoinHandle<io::Result<()>>,
    recorder: Recorder,
}

impl Recorder {
    /// Creates a new history file.
    pub(super) fn begin(path: &Path) -> io::Result<(Self, Writing)> {
        let file = File::create(path)?;
        let (sender, receiver) = sync_channel(WAITING_MAX);
        let thread = std::thread::Builder::new().name("verify-history".to_owned());
        let thread = thread.spawn(move || write(file, &receiver))?;
        // Everything comes after the first line, which has the time 0.
        let recorder = Self { began_us: now_us() - 1, lines: Arc::new(Mutex::new(Some(sender))) };
        Ok((recorder.clone(), Writing { thread, recorder }))
    }

    /// Adds a line. After the end, or after a write error, it does nothing; [`Writing::end`]
    /// returns that error.
    pub(super) fn record(&self, seen: HistoryEvent) {
        self.record_at(now_us(), seen);
    }

    /// Adds the first line of the history, which is known only after other lines.
    pub(super) fn record_first(&self, seen: HistoryEvent) {
        self.record_at(self.began_us, seen);
    }

    /// Adds a line with an earlier time. The history is sorted when it is read.
    pub(super) fn record_at(&self, at_us: u64, seen: HistoryEvent) {
        let lines = self.lines.lock();
        let at_us = at_us.saturating_sub(self.began_us);
        if let Some(lines) = lines.as_ref() {
            // Refused only after a write error, which ends the thread.
            let _ = lines.send(Line { at_us, seen });
        }
    }
}

impl Writing {
    /// Writes all recorded lines. Later lines are dropped.
    pub(super) fn end(self) -> io::Result<()> {
        self.recorder.lines.lock().take();
        self.thread.join().unwrap_or_else(|_| Err(io::Error::other("the writer panicked")))
    }
}

fn write(file: File, lines: &Receiver<Line>) -> io::Result<()> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
    for line in lines {
        jsonl::write(&line, &mut file)?;
    }
    file.flush()
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    /// Lines from many threads are written intact and with increasing times.
    #[test]
    fn lines_of_many_threads_are_in_one_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let (recorder, writing) = Recorder::begin(&path).unwrap();
        let threads: Vec<_> = (0..4)
            .map(|node| {
                let recorder = recorder.clone();
                std::thread::spawn(move || {
                    (0..500).for_each(|_| recorder.record(HistoryEvent::Up { node }))
                })
            })
            .collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        writing.end().unwrap();
        recorder.record(HistoryEvent::End);
        let history = jsonl::load(BufReader::new(File::open(&path).unwrap())).unwrap();
        assert_eq!((history.lines.len(), history.is_cut_short), (2_000, false));
        assert!(history.lines.is_sorted_by_key(|line| line.at_us));
    }
}
