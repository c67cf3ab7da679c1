//! Trace of a run: always a hash, and text on request.
//!
//! The hash includes time, place and content of all events, so two runs with the same hash are
//! equal. Text is slow, so it is written only on request.

use std::fmt::Write;
use std::io;
use std::sync::mpsc;

use tracing::subscriber::DefaultGuard;

/// Hash and text of a run.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    hash: u64,
    text: Option<String>,
}

impl Trace {
    pub(crate) fn new(is_wanted: bool) -> Self {
        Self { hash: 0xCBF2_9CE4_8422_2325, text: is_wanted.then(String::new) }
    }

    /// Adds a number to the hash.
    pub(crate) const fn note(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
    }

    /// Adds a line to the text, if it was requested.
    pub(crate) fn line(&mut self, at_us: u64, line: impl FnOnce() -> String) {
        if let Some(text) = &mut self.text {
            let seconds = at_us / 1_000_000;
            let micros = at_us % 1_000_000;
            writeln!(text, "{seconds:3}.{micros:06} {}", line()).expect("a string takes all");
        }
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn into_text(self) -> String {
        self.text.unwrap_or_default()
    }
}

/// Collects what the engine logs on this thread, until it is dropped.
pub(crate) struct EngineLog {
    lines: mpsc::Receiver<String>,
    _subscription: DefaultGuard,
}

impl EngineLog {
    pub(crate) fn collect() -> Self {
        let (sender, lines) = mpsc::channel();
        let writer = move || LineSender(sender.clone());
        let subscriber =
            tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(writer).finish();
        Self { lines, _subscription: tracing::subscriber::set_default(subscriber) }
    }

    /// The lines since the last call.
    pub(crate) fn take(&self) -> impl Iterator<Item = String> {
        self.lines.try_iter()
    }
}

/// The subscriber writes each line with one call.
struct LineSender(mpsc::Sender<String>);

impl io::Write for LineSender {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.send(String::from_utf8_lossy(line).trim().to_owned()).map_err(io::Error::other)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
