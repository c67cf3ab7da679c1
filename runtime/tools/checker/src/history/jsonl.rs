//! Reads and writes a history as JSON lines.
//!
//! A run may be cut short, by a full disk or by its user. The lines written until then are still
//! useful, so an incomplete last line is distinguished from an invalid line.

use std::io::{self, BufRead, Write};

use thiserror::Error;

use crate::history::Line;

/// The length of the longest line. Longer lines are refused before they are read completely.
pub const LINE_BYTES_MAX: u64 = 16 << 20;

/// Why a line cannot be read. Lines are counted from 1.
#[derive(Debug, Error)]
pub enum ReadError {
    #[error("line {line} of the history cannot be read: {source}")]
    Io { line: u64, source: io::Error },
    /// The line is complete and not valid.
    #[error("line {line} of the history is invalid: {source}")]
    Wrong { line: u64, source: serde_json::Error },
    /// The line exceeds [`LINE_BYTES_MAX`].
    #[error("line {line} of the history exceeds 16 MiB")]
    TooLong { line: u64 },
    /// The last line has no line break: the run was cut short. All lines before it are valid.
    #[error("line {line} of the history is incomplete: the run was cut short")]
    CutShort { line: u64 },
}

/// Iterator over the lines of a history. Stops after the first error.
#[derive(Debug)]
pub struct Lines<R> {
    source: R,
    n_read: u64,
    buffer: Vec<u8>,
    is_over: bool,
}

/// Starts to read a history.
pub fn read<R: BufRead>(source: R) -> Lines<R> {
    Lines { source, n_read: 0, buffer: Vec::new(), is_over: false }
}

impl<R: BufRead> Lines<R> {
    fn next_line(&mut self) -> Result<Option<Line>, ReadError> {
        self.buffer.clear();
        let line = self.n_read + 1;
        let mut bounded = io::Read::take(&mut self.source, LINE_BYTES_MAX + 1);
        bounded
            .read_until(b'\n', &mut self.buffer)
            .map_err(|source| ReadError::Io { line, source })?;
        if self.buffer.is_empty() {
            return Ok(None);
        }
        if self.buffer.len() as u64 > LINE_BYTES_MAX {
            return Err(ReadError::TooLong { line });
        }
        self.n_read = line;
        let is_whole = self.buffer.last() == Some(&b'\n');
        match serde_json::from_slice(&self.buffer) {
            Ok(read) => Ok(Some(read)),
            Err(_) if !is_whole => Err(ReadError::CutShort { line }),
            Err(source) => Err(ReadError::Wrong { line, source }),
        }
    }
}

impl<R: BufRead> Iterator for Lines<R> {
    type Item = Result<Line, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_over {
            return None;
        }
        let next = self.next_line().transpose();
        self.is_over = !matches!(next, Some(Ok(_)));
        next
    }
}

/// A history in memory.
#[derive(Debug)]
pub struct Loaded {
    /// The history's complete lines.
    pub lines: Vec<Line>,
    /// Whether an incomplete line followed.
    pub is_cut_short: bool,
}

/// Reads a whole history. A truncated history is returned up to its end; it has no
/// [`End`](crate::history::HistoryEvent::End), so its verdict is at best unknown.
///
/// # Errors
/// All of [`ReadError`] except `CutShort`.
pub fn load(source: impl BufRead) -> Result<Loaded, ReadError> {
    let mut loaded = Loaded { lines: Vec::new(), is_cut_short: false };
    for line in read(source) {
        match line {
            Ok(line) => loaded.lines.push(line),
            Err(ReadError::CutShort { .. }) => loaded.is_cut_short = true,
            Err(error) => return Err(error),
        }
    }
    // Several processes write the history, so a line can come after a later line.
    loaded.lines.sort_by_key(|line| line.at_us);
    Ok(loaded)
}

/// Writes one line with its line break. The target should be buffered.
pub fn write(line: &Line, target: &mut impl Write) -> io::Result<()> {
    serde_json::to_writer(&mut *target, line)?;
    target.write_all(b"\n")
}
