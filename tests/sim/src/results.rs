//! The file with the results of all seeds that were ever run, one line per range.

use std::fs;
use std::io;
use std::ops::Range;
use std::path::Path;

use crate::seed_sweep::Summary;
use crate::stats::Stats;

const HEAD: &str = "# Seeds that were run\n\n\
    Each line is one or more calls of `cargo run --profile seeds -p tidings-sim -- ledger`. A commit \
    with a `+` had changes that were not committed.\n\n\
    | commit | nodes | seeds | runs | simulated hours | publishes acknowledged | deliveries | \
    faults | violations |\n\
    |---|---|---|---|---|---|---|---|---|\n";

/// Formats the line of one range.
pub fn line(commit: &str, nodes: usize, seeds: &Range<u64>, summary: &Summary<Stats>) -> String {
    let stats = &summary.stats;
    let faults = stats.kills
        + stats.powercuts
        + stats.suspensions
        + stats.cuts
        + stats.disk_errors
        + stats.flips
        + stats.rollbacks
        + stats.other_faults;
    let failure = summary.failure.as_ref();
    let failure =
        failure.map_or("0".to_owned(), |(seed, failure)| format!("seed {seed}: {}", failure.what));
    format!(
        "| {commit} | {nodes} | {}..{} | {} | {:.1} | {} | {} | {faults} | {failure} |\n",
        seeds.start,
        seeds.end,
        stats.runs,
        stats.simulated_us as f64 / 3.6e9,
        stats.acked,
        stats.deliveries,
    )
}

/// Adds a line to the table in the file, which is created if it does not exist.
///
/// # Errors
/// If the file cannot be read or written.
pub fn add(path: &Path, line: &str) -> io::Result<()> {
    let mut text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => HEAD.to_owned(),
        Err(error) => return Err(error),
    };
    // Inserts after the last row of the table. Text below the table is kept.
    let at = text.rfind("\n|").and_then(|at| Some(at + 2 + text.get(at + 2..)?.find('\n')?));
    text.insert_str(at.map_or(text.len(), |at| at + 1), line);
    fs::write(path, text)
}
